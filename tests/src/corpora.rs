//! Replays the corpus of every fuzz target, without libFuzzer or a sanitizer.
//!
//! A corpus is the files in `tests/fuzz/seeds/TARGET`, the protocol's golden vectors, and for each of them every prefix and a fixed
//! series of single-byte changes.

use std::fs;
use std::path::{Path, PathBuf};

use crate::workspace_root;

/// Turns a fuzz target into a function.
#[macro_export]
macro_rules! fuzz_target {
    (|$data:ident: &[u8]| $body:block) => {
        pub(crate) fn run($data: &[u8]) $body
    };
}

macro_rules! targets {
    ($($name:ident: $path:literal, $golden:literal;)*) => {
        $(
            #[allow(unused_attributes, unused_imports, unreachable_pub, clippy::pedantic, reason = "written as the root of a binary")]
            #[path = $path]
            mod $name;

            #[test]
            fn $name() {
                replay(stringify!($name), $golden, $name::run);
            }
        )*
        const TARGETS: &[&str] = &[$(stringify!($name)),*];
    };
}

targets! {
    cluster_records: "../fuzz/src/bin/cluster_records.rs", ".request.hex";
    collections: "../fuzz/src/bin/collections.rs", "load.request.hex";
    engine_operations: "../fuzz/src/bin/engine_operations.rs", ".request.hex";
    frame_decoder: "../fuzz/src/bin/frame_decoder.rs", ".hex";
    gossip_message: "../fuzz/src/bin/gossip_message.rs", ".peer.hex";
    lua_libraries: "../fuzz/src/bin/lua_libraries.rs", ".lua.hex";
    peer_decoder: "../fuzz/src/bin/peer_decoder.rs", ".peer.hex";
    rdb_reader: "../fuzz/src/bin/rdb_reader.rs", ".rdb.hex";
    reply_decoder: "../fuzz/src/bin/reply_decoder.rs", ".reply.hex";
    request_decoder: "../fuzz/src/bin/request_decoder.rs", ".request.hex";
    resp_parser: "../fuzz/src/bin/resp_parser.rs", ".resp.hex";
    transactions: "../fuzz/src/bin/transactions.rs", ".request.hex";
}

/// Variations are made at this many places of an input, at most.
const PLACES: usize = 48;

#[test]
fn every_fuzz_target_is_replayed() {
    let sources = files(&workspace_root().join("tests/fuzz/src/bin"));
    let names: Vec<_> = sources.iter().map(|path| path.file_stem().unwrap()).collect();
    assert_eq!(names, TARGETS);
}

fn replay(target: &str, golden_suffix: &str, run: fn(&[u8])) {
    let root = workspace_root();
    let seeds = files(&root.join("tests/fuzz/seeds").join(target));
    let mut inputs: Vec<_> = seeds.iter().map(|path| (path, fs::read(path).unwrap())).collect();
    let golden = files(&root.join("proto/golden"));
    for path in golden
        .iter()
        .filter(|path| path.to_string_lossy().ends_with(golden_suffix))
    {
        inputs.push((path, from_hex(&fs::read_to_string(path).unwrap())));
    }
    assert!(!inputs.is_empty(), "{target} has no corpus");
    for (path, mut input) in inputs {
        // Shown when the test fails.
        println!("{}", path.display());
        run(&input);
        for place in (0..input.len()).step_by(input.len().div_ceil(PLACES).max(1)) {
            run(&input[..place]);
            for mask in [0x01, 0x80, 0xff] {
                input[place] ^= mask;
                run(&input);
                input[place] ^= mask;
            }
        }
    }
}

/// The files of a directory, sorted; none if it does not exist.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

fn from_hex(text: &str) -> Vec<u8> {
    let code = text.lines().flat_map(|line| line.split('#').next().unwrap().chars());
    let digits: Vec<u32> = code.filter_map(|digit| digit.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8).collect()
}
