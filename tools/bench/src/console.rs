//! Standard output and standard error of the tools. Unlike `println!`, a failed write does not panic.
//!
//! A run outlasts its reader, as in `| head`: it still writes its files, stops its servers and sets its exit code.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write as _};
use std::process::ExitCode;
use std::sync::OnceLock;

/// The first failure of standard output other than a closed pipe.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Prints to standard output.
#[macro_export]
macro_rules! out {
    ($($text:tt)*) => { $crate::console::write_output(format_args!($($text)*)) };
}

/// Prints a line to standard output.
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => { $crate::console::write_output(format_args!("{}\n", format_args!($($text)*))) };
}

/// Prints a line to standard error.
#[macro_export]
macro_rules! errln {
    ($($text:tt)*) => { $crate::console::write_error_line(format_args!($($text)*)) };
}

/// Writes to standard output, and keeps a failure for [`exit_code`].
pub fn write_output(text: Arguments<'_>) {
    let mut output = io::stdout().lock();
    if let Err(error) = output.write_fmt(text).and_then(|()| output.flush())
        && error.kind() != ErrorKind::BrokenPipe
    {
        FAILURE.get_or_init(|| error);
    }
}

/// Writes a line to standard error, whose failure cannot be reported anywhere.
pub fn write_error_line(text: Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Returns `code`, or 2 with a message if output was lost, for example on a full disk.
pub fn exit_code(code: ExitCode) -> ExitCode {
    FAILURE.get().map_or(code, |error| {
        write_error_line(format_args!("error: cannot write to standard output: {error}"));
        ExitCode::from(2)
    })
}
