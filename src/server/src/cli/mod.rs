//! The command line: `generation_cli`, joined with the one command that needs the runtime.

mod reload;
mod restart;
mod running;
pub mod serve;
mod starting;

use std::process::ExitCode;

/// Parses the arguments of the process, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    generation_cli::main(env!("BUILD_COMMIT"), serve::run)
}
