//! A child process that ends with its test.

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use generation_launch::Output;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::{NamedTempFile, TempPath};

use crate::waiting::{WAIT_TIMEOUT, comes_true};

/// How long a cluster may take to start on a busy machine.
const START_TIMEOUT: Duration = Duration::from_mins(5);

/// How many lines of a log a failing test prints.
const LINES_SHOWN: usize = 200;

/// A process that is killed when this is dropped. Its standard error goes to a log, which a failing test prints.
#[derive(Debug)]
pub struct Process {
    child: Child,
    output: Output,
    /// Deletes a log that the test has not named.
    temporary_log: Option<TempPath>,
}

impl Process {
    /// Starts a command with a log of its own.
    pub fn start(command: &mut Command) -> Self {
        let log = NamedTempFile::new().unwrap().into_temp_path();
        let mut process = Self::start_with_log(command, &log);
        process.temporary_log = Some(log);
        process
    }

    /// Starts a command that appends to `log`.
    pub fn start_with_log(command: &mut Command, log: &Path) -> Self {
        let (child, output) = generation_launch::spawn(command, log).unwrap();
        Self {
            child,
            output,
            temporary_log: None,
        }
    }

    /// Waits for the line that `generation dev --json` and `generation serve --json` print once they serve.
    pub fn ready(&mut self) -> Value {
        self.output.ready(START_TIMEOUT).unwrap()
    }

    /// The next line of its standard output; `None` at the end.
    pub fn line(&self) -> Option<String> {
        self.output.line(WAIT_TIMEOUT)
    }

    /// Its log so far.
    pub fn errors(&self) -> String {
        self.output.errors()
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Whether it has not ended yet.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    /// Waits for its end. Returns its exit code, or -1 after a fatal signal, and its log.
    pub fn end(&mut self) -> (i32, String) {
        assert!(comes_true(|| !self.is_running()), "the process does not end");
        (self.child.wait().unwrap().code().unwrap_or(-1), self.errors())
    }

    /// Sends a signal, at which it must exit with code 0.
    pub fn stop(&mut self, signal: Signal) {
        self.signal(signal);
        assert_eq!(self.end().0, 0, "the exit code after {signal:?}");
    }

    /// Kills it, unless it has ended, and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let errors = self.errors();
            let lines: Vec<&str> = errors.lines().collect();
            let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
            eprintln!("the end of {}:\n{}", self.output.log().display(), last.join("\n"));
        }
    }
}

/// The tests of `generation_launch`, which has no test executable.
#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;
    use std::time::Duration;

    use generation_launch::spawn;
    use serde_json::Value;

    fn ready(script: &str, timeout: Duration) -> Result<Value, String> {
        let log = std::env::temp_dir().join(format!("generation-launch-{}.log", std::process::id()));
        let mut command = Command::new("sh");
        let (mut child, output) = spawn(command.args(["-c", script]), &log).unwrap();
        let ready = output.ready(timeout);
        child.kill().unwrap();
        child.wait().unwrap();
        fs::remove_file(log).unwrap();
        ready.map_err(|error| error.to_string())
    }

    #[test]
    fn a_start_ends_with_the_ready_line_or_says_why_not() {
        let long = Duration::from_mins(1);
        assert_eq!(ready(r#"echo '{"ready":true,"pid":7}'"#, long).unwrap()["pid"], 7);
        let ended = ready("echo 'no disk' >&2", long).unwrap_err();
        assert_eq!(ended, "it ended before it served: no disk");
        assert_eq!(
            ready("echo usage", long).unwrap_err(),
            "it printed `usage`: its log is empty"
        );
        let late = ready("exec sleep 60", Duration::from_millis(10)).unwrap_err();
        assert!(late.starts_with("it did not serve within 10ms"), "{late}");
    }
}
