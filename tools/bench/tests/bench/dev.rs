//! How the harness starts `generation dev`: what it asks for, and what the report says it got. The program is a script that
//! writes down its arguments.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use generation_bench::peers::{DevSettings, Durability, Reads, Server};
use generation_bench::system::Environment;

/// A program that serves nobody and reports the durability `level`.
fn program(directory: &Path, level: &str) -> PathBuf {
    let program = directory.join("generation");
    let script = format!(
        r#"#!/bin/sh
case "$*" in
dev*) echo "$*" > "{directory}/arguments"
      printf %s "$GENERATION_CLUSTER_LEASE_READS" > "{directory}/leases"
      echo '{{"ready":true,"client_config":"client.toml","nodes":[{{"addr":"127.0.0.1:1","pid":'$$'}}]}}'
      exec sleep 60 ;;
status*) echo '{{"durability":"{level}"}}' ;;
--version) echo "generation 9" ;;
esac
"#,
        directory = directory.display()
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    program
}

fn settings(program: PathBuf, durability: Option<Durability>, nodes: usize) -> DevSettings {
    DevSettings {
        name: "generation".to_owned(),
        program,
        nodes,
        memory_mib: 64,
        cpus: Vec::new(),
        durability,
        files: None,
        arguments: vec!["--shards=4".to_owned()],
    }
}

#[test]
fn the_durability_is_passed_on_and_the_report_says_what_the_nodes_serve_with() {
    let directory = tempfile::tempdir().unwrap();
    let program = program(directory.path(), "sync");
    let server = Server::start_generation(&settings(program, Some(Durability::Sync), 3)).unwrap();
    assert_eq!(server.name(), "generation-3");
    let arguments = fs::read_to_string(directory.path().join("arguments")).unwrap();
    assert!(
        arguments.contains("--nodes 3") && arguments.contains("--shards=4"),
        "{arguments}"
    );
    assert!(arguments.contains("--durability sync"), "{arguments}");
    let mut environment = Environment::capture();
    server.describe(&mut environment);
    assert_eq!(environment.versions["generation-3"], "generation 9");
    let durability = &environment.durability["generation-3"];
    assert!(durability.starts_with("sync: its files"), "{durability}");
}

#[test]
fn a_signal_from_the_terminal_does_not_reach_the_servers() {
    let directory = tempfile::tempdir().unwrap();
    let program = program(directory.path(), "memory");
    let server = Server::start_generation(&settings(program, None, 1)).unwrap();
    let group_of = |pid: u32| nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid.cast_signed()))).unwrap();
    assert_ne!(group_of(server.nodes()[0].pid), group_of(std::process::id()));
}

#[test]
fn a_node_in_memory_is_reported_without_files() {
    let directory = tempfile::tempdir().unwrap();
    let program = program(directory.path(), "memory");
    let server = Server::start_generation(&settings(program, Some(Durability::Memory), 1)).unwrap();
    let arguments = fs::read_to_string(directory.path().join("arguments")).unwrap();
    assert!(arguments.contains("--durability memory"), "{arguments}");
    let mut environment = Environment::capture();
    server.describe(&mut environment);
    assert_eq!(environment.durability["generation"], "memory");
}

#[test]
fn leases_are_set_either_way() {
    let directory = tempfile::tempdir().unwrap();
    let settings = settings(program(directory.path(), "sync"), None, 3);
    let start = |reads| {
        let _server = Server::start_generation_with(&settings, reads).unwrap();
        fs::read_to_string(directory.path().join("leases")).unwrap()
    };
    assert_eq!(start(Reads::Linearizable), "false");
    assert_eq!(start(Reads::Lease), "true");
}
