//! `generation --version`.

use std::process::Command;

#[test]
fn the_version_names_the_commit_and_the_newest_format() {
    let output = Command::new(env!("CARGO_BIN_EXE_generation"))
        .arg("--version")
        .output()
        .unwrap();
    let version = env!("CARGO_PKG_VERSION");
    let commit = env!("BUILD_COMMIT");
    let format = generation_proto::format::NEWEST;
    assert!(output.status.success());
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        format!("generation {version} (commit {commit}, format {format})\n")
    );
}
