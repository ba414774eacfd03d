//! The client library as a target, and the nodes' counts, on a real node. `cargo test --workspace` builds that.

use std::path::Path;
use std::process::Command;

use generation_bench::peers::{DevSettings, Durability, Server};
use generation_bench::report::Report;

#[test]
fn every_operation_runs_through_the_client_library_and_the_node_counts_its_cost() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start_generation(&DevSettings {
        name: "generation".to_owned(),
        program: Path::new(env!("CARGO_BIN_EXE_generation-bench")).with_file_name("generation"),
        nodes: 1,
        memory_mib: 64,
        cpus: Vec::new(),
        durability: Some(Durability::Memory),
        files: None,
        arguments: Vec::new(),
    })
    .unwrap();
    let before = server.counts().unwrap();
    let json = directory.path().join("report.json");
    let output = Command::new(env!("CARGO_BIN_EXE_generation-bench"))
        .args([
            "run",
            "--target",
            "generation-client",
            "--closed",
            "--park",
            "--keys",
            "500",
        ])
        .args([
            "--mix",
            "get=1,put=1,cas=1,incr=1,multiget=1",
            "--connections",
            "2",
            "--depth",
            "16",
        ])
        .args(["--warmup", "0", "--seconds", "2", "--json"])
        .arg(&json)
        .arg("--config")
        .arg(server.client_config().unwrap())
        .output()
        .unwrap();
    let report = Report::read(&json).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    let run = report.every_run()[0];
    assert_eq!((run.failed(), run.misses, run.classes.len()), (0, 0, 5), "{output:?}");
    assert!(run.hits > 0);

    let counts = server.counts().unwrap().per_operation_since(&before);
    assert_eq!(counts.len(), 4);
    assert!(counts.iter().all(|count| count.value > 0.0), "{counts:?}");
}
