//! The `generation` binary under test, and the directories it runs in.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The directory of the profile that the test was built with, such as `target/debug`. Tests run from below its `build`.
fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let build = test.ancestors().skip(1).find(|directory| directory.ends_with("build"));
    build
        .and_then(Path::parent)
        .expect("cargo has built this test")
        .to_owned()
}

/// The path of `generation`, which cargo builds with the server's integration tests.
pub fn binary() -> PathBuf {
    std::env::var_os("CARGO_BIN_EXE_generation").map_or_else(|| profile_directory().join("generation"), PathBuf::from)
}

/// A `generation` command that runs in `directory` and sees none of the user's configuration.
pub fn generation(directory: &Path) -> Command {
    let mut command = Command::new(binary());
    command
        .current_dir(directory)
        .env("HOME", directory)
        .env_remove("GENERATION_CONFIG")
        .env_remove("GENERATION_CONNECTION")
        .env_remove("GENERATION_SEEDS")
        .env_remove("GENERATION_LOG");
    command
}

/// A temporary directory under the target directory. The file system of `/tmp` may lack `O_DIRECT`.
pub fn scratch_directory() -> TempDir {
    let parent = profile_directory().with_file_name("tmp");
    std::fs::create_dir_all(&parent).unwrap();
    tempfile::tempdir_in(parent).unwrap()
}
