//! Signals for a command that is the first process of a container.
//!
//! The kernel drops a signal to that process unless it has a handler, so `docker stop` and Kubernetes would wait for their timeout.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::Command;

/// Makes the signals that would end `command` in any other process end it here too, with the exit code that a shell reports for them.
pub(crate) fn end_on_signals(command: &Command) {
    if std::process::id() != 1 {
        return;
    }
    for &signal in unhandled(command) {
        // Without the handler, the command still does its work.
        let _ = signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, Arc::new(AtomicBool::new(true)));
    }
}

/// The signals to stop for which a command installs no handler of its own.
fn unhandled(command: &Command) -> &'static [i32] {
    match command {
        Command::Dev(_) | Command::Serve(_) | Command::Lock(_) => &[],
        Command::Kv(args) if args.follows() => &[],
        Command::Kv(_) | Command::Backup(_) => &[SIGTERM],
        _ => &[SIGTERM, SIGINT],
    }
}
