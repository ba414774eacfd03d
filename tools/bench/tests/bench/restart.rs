//! The scenario `restart` as a process, on a real node. What it counts is checked, not how long anything takes.

use std::process::Command;

use generation_bench::report::Report;
use generation_bench::result::RunResult;

const KEYS: u32 = 2_000;

fn restart(arguments: &[&str]) -> (Option<i32>, RunResult) {
    // Not in /tmp, which may be a file system that does not know O_DIRECT.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = directory.path().join("report.json");
    let output = Command::new(env!("CARGO_BIN_EXE_generation-bench"))
        .args(["compare", "--scenario", "restart", "--rounds", "2", "--memory", "64"])
        .args(["--keys", &KEYS.to_string()])
        .args(arguments)
        .arg("--files")
        .arg(directory.path())
        .arg("--json")
        .arg(&json)
        .output()
        .unwrap();
    let report = Report::read(&json).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    (output.status.code(), report.every_run()[0].clone())
}

#[test]
fn the_files_of_all_entries_are_read_and_every_key_is_found_again() {
    let (code, run) = restart(&[]);
    assert_eq!(code, Some(0), "{:?}", run.invalid);
    let files = run.findings.iter().find(|finding| finding.name == "files").unwrap();
    assert!(files.value >= f64::from(KEYS * (16 + 100)), "{files:?}");
}

#[test]
fn a_node_that_comes_back_without_some_keys_makes_the_run_invalid() {
    let (code, run) = restart(&["--generation-args=--max-records=1000"]);
    assert_eq!(code, Some(1));
    assert!(run.invalid[0].contains("are missing"), "{:?}", run.invalid);
}
