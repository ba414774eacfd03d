//! A comparison as a process, on real nodes. What it counts is checked, not how long anything takes.

use std::process::Command;

use generation_bench::compare::RowResult;
use generation_bench::report::Report;

#[test]
fn a_variant_runs_in_the_same_rounds_and_the_warm_up_is_left_out() {
    // Not in /tmp, which may be a file system that does not know O_DIRECT.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = directory.path().join("report.json");
    let output = Command::new(env!("CARGO_BIN_EXE_generation-bench"))
        .args([
            "compare",
            "--durability",
            "sync",
            "--peers",
            "generation-memory",
            "--variant=--shards=2",
        ])
        .args([
            "--rows",
            "get:1x1",
            "--rounds",
            "1",
            "--seconds",
            "0.2",
            "--keys",
            "500",
            "--memory",
            "64",
        ])
        .arg("--files")
        .arg(directory.path())
        .arg("--json")
        .arg(&json)
        .output()
        .unwrap();
    let Ok(Report::Comparison { comparison, .. }) = Report::read(&json) else {
        panic!("{output:?}")
    };
    assert_eq!(comparison.error, None);
    assert_eq!(
        comparison.servers,
        ["generation", "generation[--shards=2]", "generation-memory"]
    );
    for row in &comparison.rows {
        assert_eq!(
            row.rounds.iter().map(Vec::len).collect::<Vec<_>>(),
            [4],
            "the warm-up is left out"
        );
        for run in row.baseline_runs() {
            assert_eq!((run.sent, run.misses), (run.completed + run.failed(), 0));
            assert!(
                run.findings.iter().any(|count| count.name == "journal growth"),
                "{run:?}"
            );
        }
    }
}

#[test]
fn the_scenario_cache_measures_three_nodes_with_one_copy() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = directory.path().join("report.json");
    let options = "compare --scenario cache --peers generation-memory --rows get:1x1,put:1x1 --rounds 1 --seconds 0.2 --keys 500 --memory 64";
    let mut command = Command::new(env!("CARGO_BIN_EXE_generation-bench"));
    command.args(options.split(' ')).arg("--files").arg(directory.path());
    let output = command.arg("--json").arg(&json).output().unwrap();
    let Ok(Report::Comparison { comparison, .. }) = Report::read(&json) else {
        panic!("{output:?}")
    };
    assert_eq!((&comparison.error, comparison.rows.len()), (&None, 2));
    assert_eq!(comparison.servers, ["generation-3", "generation-memory-3"]);
    assert!(comparison.environment.durability["generation-3"].starts_with("cache"));
    for run in comparison.rows.iter().flat_map(RowResult::baseline_runs) {
        assert_eq!((run.sent, run.misses), (run.completed + run.failed(), 0));
    }
}
