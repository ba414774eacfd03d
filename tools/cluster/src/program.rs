//! The program that is tested, as an administrator uses it: through its command line.

use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use generation_launch::Output;

use crate::LoadError;

/// A node to be started.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct NodePlan {
    /// Its id, from 1.
    pub id: u64,
    /// Where it serves.
    pub addr: SocketAddr,
    /// Its zone; 0 = none.
    pub zone: u64,
    /// Its configuration.
    pub config: PathBuf,
    /// What it prints to standard error.
    pub log: PathBuf,
}

/// The program, and the directory that it is run in.
#[derive(Debug, Clone)]
pub struct Program {
    /// Where it is.
    pub path: PathBuf,
    /// Where the run's files are.
    pub directory: PathBuf,
}

impl Program {
    /// Runs a command to its end.
    pub fn run<A: AsRef<OsStr>>(&self, arguments: &[A]) -> Result<(), LoadError> {
        let shown = || {
            let words: Vec<_> = arguments.iter().map(|word| word.as_ref().to_string_lossy()).collect();
            format!("{} {}", self.path.display(), words.join(" "))
        };
        let output = Command::new(&self.path)
            .current_dir(&self.directory)
            .args(arguments)
            .output()
            .map_err(LoadError::system(&format!("cannot run {}", self.path.display())))?;
        if output.status.success() {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        // What it was at comes before why it failed.
        let reason = errors.rfind("\ngeneration: ").map_or(&*errors, |at| &errors[at..]);
        Err(LoadError::Program(format!("{}: {}", shown(), reason.trim())))
    }

    /// Runs `generation cluster` for the client of `config`, with what it is to do.
    pub fn cluster(&self, config: &Path, arguments: &[String]) -> Result<(), LoadError> {
        let mut all = vec!["cluster".to_owned()];
        all.extend_from_slice(arguments);
        all.extend(["--config".to_owned(), config.display().to_string()]);
        // Many nodes share few processors.
        all.extend(["--timeout".to_owned(), "30s".to_owned()]);
        self.run(&all)
    }
}

/// Starts a node with these variables in its environment. It dies with the thread that starts it.
pub fn serve(program: &Path, plan: &NodePlan, environment: &[(&str, &OsStr)]) -> io::Result<(Child, Output)> {
    let own = std::process::id().to_string();
    let mut command = Command::new(program);
    command
        .args(["serve", "--json", "--exit-with-parent", &own, "--config"])
        .arg(&plan.config)
        .envs(environment.iter().copied());
    generation_launch::spawn(&mut command, &plan.log)
}
