//! A command that runs when its owner is dropped, or when this process ends in any way, also by SIGKILL.
//!
//! A shell in a process group of its own waits for the end of a pipe that only this process holds.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use generation_cluster_load::LoadError;

/// A pending command.
pub(crate) struct Cleanup(Child);

impl Cleanup {
    /// Schedules a program with its arguments.
    pub(crate) fn new(words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Result<Self, LoadError> {
        Command::new("sh")
            .args(["-c", r#"trap '' HUP INT TERM; read -r _; exec "$@""#, "sh"])
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map(Self)
            .map_err(LoadError::system("cannot run sh"))
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // Waiting closes the pipe first.
        let _ = self.0.wait();
    }
}
