//! Redis's dump format, in and out: files, `DUMP` and `RESTORE`, and exports to a server.

use std::fs;
use std::io::Write as _;

use redis::Value;
use serde_json::json;

use super::node::Node;
use super::valkey::{Valkey, ask, import};

/// Files that releases of Redis wrote after `tests/data/every-type.redis`.
const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/seeds/rdb_reader");

/// So that few items take every encoding.
const SMALL_NODES: &str = "--list-max-ziplist-size 16 --list-compress-depth 1 --stream-node-max-entries 3";

/// The keys that `--verify` lists, in order.
#[track_caller]
pub(super) fn differences(node: &Node, source: &str, options: &[&str]) -> Vec<String> {
    let patient = ["--timeout", "60s", "--expiry-tolerance", "10m"];
    let run = node.kv(&[&["import", source, "--verify", "--json"], &patient[..], options].concat());
    let mut lines = run.json_lines();
    let summary = lines.pop().unwrap_or_else(|| panic!("{run:?}"));
    assert!(
        summary["different"] == lines.len() && run.code == i32::from(!lines.is_empty()),
        "{run:?}"
    );
    let text = |line: &serde_json::Value| format!("{} {} {}", line["database"], line["key"], line["difference"]);
    let mut lines: Vec<_> = lines.iter().map(|line| text(line).replace('"', "")).collect();
    lines.sort();
    lines
}

pub(super) const NONE: [&str; 0] = [];

/// Adds values that take several requests, or have a length at which a packed encoding changes.
fn add_large_values(server: &Valkey) {
    let mut fill = redis::pipe();
    fill.rpush("large:list", (0..20_000).collect::<Vec<u32>>())
        .expire("large:list", 3_600);
    fill.set("large:string", vec![b'x'; 1 << 20])
        .rpush("large:element", vec![b'y'; 100_000]);
    for (id, len) in (1..).zip([125, 126, 4_095, 4_096, 16_377, 16_379, 300_000]) {
        fill.cmd("XADD")
            .arg("large:stream")
            .arg(id)
            .arg("f")
            .arg(vec![b'z'; len]);
    }
    fill.exec(&mut server.connect(0).unwrap()).unwrap();
}

/// All that a server shows of its keys, except the layout of a stream and the times of expiry.
fn digest(server: &Valkey) -> (String, Vec<Value>) {
    let mut stream: Vec<Value> = server.ask("XINFO STREAM stream FULL");
    stream.drain(2..6);
    (server.ask("DEBUG DIGEST"), stream)
}

#[test]
fn a_round_trip_through_dump_files_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let options = format!("{SMALL_NODES} --enable-debug-command yes");
    let Some(old) = Valkey::start(directory.path(), &options) else {
        return;
    };
    old.fill();
    add_large_values(&old);
    // Earlier servers store this length differently.
    old.ask::<()>(&format!("XADD large:stream * f {}", "z".repeat(16_378)));
    old.ask::<()>("SAVE");
    let node = Node::start(&["--shards", "2"]);
    let file = directory.path().join("dump.rdb");
    let path = file.to_str().unwrap();

    let summary = import(&node, path, &[], 0).json();
    assert_eq!(json!([summary["imported"], summary["collections"]]), json!([27, 18]));
    assert_eq!(differences(&node, &old.url(), &[]), NONE);
    assert_eq!(differences(&node, path, &[]), NONE);
    assert_eq!(node.must(&format!("kv export {path} --json")).json()["exported"], 27);
    assert!(fs::read(&file).unwrap().starts_with(b"REDIS0011"));
    let new = Valkey::start(directory.path(), &options).unwrap();
    assert_eq!(digest(&new), digest(&old));
    assert_eq!(new.ask::<u64>("PEXPIRETIME list:nodes"), 9_000_000_000_001);
    assert_eq!(differences(&node, &new.url(), &[]), NONE);

    assert!(
        node.must("kv export - --format rdb --database 5")
            .stdout
            .starts_with(b"REDIS0006")
    );
    assert!(
        node.must("kv export - --format rdb --rdb-version 9")
            .stdout
            .starts_with(b"REDIS0009")
    );

    old.ask::<()>(
        "SET text other; DEL set:short; SET hash:small v; PERSIST lasting; EXPIRE list:nodes 9000; SADD new a; LSET large:list 19999 0; ZADD zset:small 2 a;
         XACK stream workers 1-5; SELECT 5; EXPIRE list 100",
    );
    let wanted = [
        "0 hash:small type",
        "0 large:list value",
        "0 lasting expiry",
        "0 list:nodes expiry",
        "0 new missing",
        "0 set:short extra",
        "0 stream value",
        "0 text value",
        "0 zset:small value",
        "5 list expiry",
    ];
    assert_eq!(differences(&node, &old.url(), &[]), wanted);
}

#[test]
fn the_files_of_redis_6_to_8_hold_the_same_keys() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    valkey.fill();
    let node = Node::start(&["--shards", "1"]);
    import(&node, &valkey.url(), &[], 0);
    for release in ["6.2", "7.4", "8.8"] {
        assert_eq!(
            differences(&node, &format!("{RELEASES}/redis-{release}.rdb"), &[]),
            NONE,
            "{release}"
        );
    }
}

#[test]
fn a_dump_is_checked_whole_before_anything_is_written() {
    let node = Node::start(&["--shards", "1"]);
    let file = fs::read(format!("{RELEASES}/redis-8.8.rdb")).unwrap();
    let piped = |bytes: &[u8], options: &[&str]| {
        node.kv_with_input(&[&["import", "-", "--timeout", "60s"], options].concat(), bytes)
    };
    let changed = |at: usize, byte| [&file[..at], &[byte], &file[at + 1..]].concat();
    let last = file.len() - 1;
    for (bytes, options, code, part) in [
        (file[..1_000].to_vec(), &[][..], 7, "at byte 1000: it ends too early"),
        (changed(last, !file[last]), &[], 7, "checksum"),
        ([&file[..], b"*1\r\n"].concat(), &[], 7, "bytes follow its end"),
        (b"REDIS0044\x63".to_vec(), &[], 2, "version 44"),
        (file.clone(), &["--database", "1"], 2, "databases 0, 5"),
        (file.clone(), &["--from-database", "1"], 2, "is empty"),
        (file.clone(), &["--resume-from", "2"], 2, "for NDJSON and CSV"),
    ] {
        let run = piped(&bytes, options);
        assert!(run.code == code && run.stderr.contains(part), "{run:?}");
    }
    let extras = format!("{RELEASES}/redis-8.8-extras.rdb");
    let named = "keys of the type array (1), idempotent producers of streams (1)";
    assert!(import(&node, &extras, &[], 1).stderr.contains(named));
    assert_eq!(node.must("kv keys").text(), "");

    assert!(
        import(&node, &extras, &["--allow-loss", "--database", "1"], 0)
            .stderr
            .contains(named)
    );
    // Only the array is missing.
    let verify = ["--verify", "--database", "1", "--expiry-tolerance", "10m"];
    assert_eq!(import(&node, &extras, &verify, 1).error()["code"], "unsupported");
    import(&node, &extras, &[&verify[..], &["--allow-loss"]].concat(), 0);
    let mut queues = node.redis(1, 1);
    let fields = ["packed", "table"].map(|key| {
        ask::<Vec<bool>>(
            &mut queues,
            &format!("MULTI; HEXISTS {key} expiring; HEXISTS {key} expired; EXEC"),
        )
    });
    assert_eq!(fields, [[true, false], [true, false]]);
    for key in ["packed", "table"] {
        assert!(ask::<Vec<i64>>(&mut queues, &format!("HTTL {key} FIELDS 1 expiring"))[0] > 0);
    }
    // The entry that `XNACK` has released can be claimed at once, and the other cannot.
    let (_, claimed, _): (String, Vec<String>, Value) =
        ask(&mut queues, "XAUTOCLAIM released workers second 1000000000000 0 JUSTID");
    assert_eq!(claimed, ["1-0"]);

    let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    compressed.write_all(&file).unwrap();
    let compressed = compressed.finish().unwrap();
    assert_eq!(
        piped(&compressed, &["--from-database", "5", "--into-database", "2"]).code,
        0
    );
    assert_eq!(node.must("kv keys --database 2").text().lines().count(), 2);
    assert_eq!(node.must("kv keys").text(), "");
    fs::write(node.directory().join("saved"), compressed).unwrap();
    assert_eq!(node.must("kv import saved --json").json()["imported"], 23);
}

#[test]
fn values_are_exchanged_with_dump_and_restore() {
    let node = Node::start(&["--shards", "1"]);
    Valkey::each(SMALL_NODES, |server, _| {
        server.fill();
        add_large_values(server);
        let mut theirs = server.connect(0).unwrap();
        let mut ours = node.redis(1, 0);
        let mut back = server.connect(1).unwrap();
        // Redis before 7.2 cannot load all of a stream's consumers.
        let is_old = server.ask::<String>("INFO server").contains("redis_version:6");
        let copy = |key: &[u8], from: &mut redis::Connection, to: &mut redis::Connection| {
            let payload: Vec<u8> = redis::cmd("DUMP").arg(key).query(from).unwrap();
            let ttl_ms: i64 = redis::cmd("PTTL").arg(key).query(from).unwrap();
            let restored = redis::cmd("RESTORE")
                .arg(key)
                .arg(ttl_ms.max(0))
                .arg(payload)
                .arg("REPLACE")
                .exec(to);
            assert!(
                restored.is_ok() || (is_old && key.starts_with(b"stream")),
                "{}: {restored:?}",
                key.escape_ascii()
            );
        };
        for key in ask::<Vec<Vec<u8>>>(&mut theirs, "KEYS *") {
            copy(&key, &mut theirs, &mut ours);
            copy(&key, &mut ours, &mut back);
        }
        let differing = |database: u8| {
            let mut lines = differences(&node, &format!("{}/{database}", server.url()), &["--database", "0"]);
            lines.retain(|line| !(is_old && line.starts_with("0 stream")));
            lines
        };
        assert_eq!([differing(0), differing(1)], [NONE, NONE]);
        assert!(ask::<i64>(&mut back, "TTL large:list") > 0);
    });
}

#[test]
fn restore_answers_as_valkey_does() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let mut sides = [valkey.connect(0).unwrap(), node.redis(1, 0)];
    let list: Vec<u8> = valkey.ask("RPUSH other a b; DUMP other");
    let cut = &list[1..];
    for (time, payload, options) in [
        ("0", &list[..], ""),
        ("0", &list, ""),
        ("0", &list, "REPLACE IDLETIME 5"),
        ("9000000000000", &list, "REPLACE ABSTTL FREQ 5"),
        ("0", cut, "REPLACE"),
        ("0", b"", "REPLACE"),
        ("-1", &list, "REPLACE"),
        ("x", &list, "REPLACE"),
        ("0", &list, "FREQ 256"),
        ("0", &list, "IDLETIME -1"),
        ("0", &list, "IDLETIME 1 FREQ 1"),
        ("0", &list, "FREQ"),
        ("5", &list, "REPLACE ABSTTL"),
    ] {
        let [theirs, ours] = sides.each_mut().map(|side| {
            let options: Vec<_> = options.split_whitespace().collect();
            let reply = redis::cmd("RESTORE")
                .arg("key")
                .arg(time)
                .arg(payload)
                .arg(options)
                .exec(side);
            (
                reply.map_err(|error| error.to_string()),
                ask::<Value>(side, "MULTI; LRANGE key 0 -1; PEXPIRETIME key; EXEC"),
            )
        });
        assert_eq!(ours, theirs, "{time} {options}");
    }
    let ours = &mut sides[1];
    assert_eq!(ask::<Value>(ours, "DUMP key"), Value::Nil);
}

#[test]
fn fields_keep_their_expiries_to_and_from_every_server_that_has_them() {
    const TIMES: &str = "HPEXPIRETIME small FIELDS 2 a b";
    let node = Node::start(&["--shards", "2"]);
    let ours = &mut node.redis(1, 0);
    let times = vec![4_000_000_000_123_i64, -1];
    ask::<()>(ours, "HSET small a 1 b 2; HPEXPIREAT small 4000000000123 FIELDS 1 a");
    let mut fill = redis::pipe();
    for number in 0..3_000_u64 {
        let expiry = ["PXAT".to_owned(), (4_000_000_000_000 + number).to_string()];
        let command = fill
            .cmd("HSETEX")
            .arg("large")
            .arg(&expiry[..2 * usize::from(number % 3 > 0)]);
        command.arg("FIELDS").arg(1).arg(number).arg(vec![b'x'; 100]);
    }
    fill.exec(ours).unwrap();
    Valkey::each("--enable-debug-command yes", |server, directory| {
        let url = server.url();
        let dump = directory.join("dump.rdb");
        let warnings = node.must(&format!("kv export {url}")).stderr;
        let path = dump.to_str().unwrap();
        if server.ask::<Vec<Value>>("COMMAND INFO HEXPIRE") == [Value::Nil] {
            assert!(warnings.contains("without their expiry times"), "{warnings}");
            return assert_eq!(differences(&node, &url, &[]), ["0 large value", "0 small value"]);
        }
        let is_valkey = !server.info("valkey_version").is_empty();
        let assert_equal = |step: &str| {
            assert_eq!(server.ask::<Vec<i64>>(TIMES), times, "{step}");
            assert_eq!(differences(&node, &url, &[]), NONE, "{step}");
        };
        assert_equal("an export to the server");
        node.must(&format!(
            "kv export {path}{}",
            if is_valkey { " --rdb-version 80" } else { "" }
        ));
        server.ask::<()>("FLUSHALL; DEBUG RELOAD NOSAVE");
        assert_equal("an export to a file");
        server.ask::<()>("SAVE");
        for source in [path, &url] {
            ask::<()>(ours, "FLUSHALL");
            import(&node, source, &[], 0);
            assert_equal(source);
        }
        let restore = |key: &str, payload: Vec<u8>| {
            redis::cmd("RESTORE")
                .arg(key)
                .arg(0)
                .arg(payload)
                .arg("REPLACE")
                .clone()
        };
        for key in ["small", "large"] {
            restore(key, server.ask(&format!("DUMP {key}"))).exec(ours).unwrap();
            let dumped = restore(key, ask(ours, &format!("DUMP {key}")));
            dumped.exec(ours).unwrap();
            assert_eq!(dumped.exec(&mut server.connect(0).unwrap()).is_err(), is_valkey);
        }
        assert_equal("DUMP and RESTORE");
    });
}

#[test]
fn an_export_fills_a_server_and_leaves_out_no_database_silently() {
    let node = Node::start(&["--shards", "2"]);
    import(&node, &format!("{RELEASES}/redis-8.8.rdb"), &[], 0);
    let run = node.run("kv export all.ndjson");
    assert!(run.code == 1 && run.stderr.contains("keys in database 5"), "{run:?}");
    let run = node.must("kv export all.ndjson --prefix s");
    assert!(run.stderr.contains("keys in database 5"), "{run:?}");
    assert_eq!(node.must("kv export all.ndjson --database 0").stderr, "");
    Valkey::each("", |server, _| {
        let url = server.url();
        server.ask::<()>("SET stale 1; SELECT 9; SET other 1");
        let run = node.run(&format!("kv export {url}"));
        assert!(
            run.code == 2 && run.stderr.contains("--replace") && !run.stderr.contains("s3cr3t"),
            "{run:?}"
        );
        assert_eq!(node.run(&format!("kv export {url}/9 --replace")).code, 2);
        let run = node.run(&format!("kv export {url} --prefix s --replace"));
        assert!(run.code == 2 && run.stderr.contains("outside --prefix"), "{run:?}");
        node.must(&format!("kv export {url} --merge"));
        assert_eq!(differences(&node, &url, &[]), ["0 stale missing", "9 other missing"]);
        node.must(&format!("kv export {url} --replace"));
        assert_eq!(differences(&node, &url, &[]), ["9 other missing"]);
        node.must(&format!("kv export {url}/9 --database 5 --replace"));
        assert_eq!(differences(&node, &format!("{url}/9"), &["--database", "5"]), NONE);
    });
}
