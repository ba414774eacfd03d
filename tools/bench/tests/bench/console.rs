//! The program with an output that cannot be written.

use std::fs::File;
use std::process::{Command, Stdio};

use generation_bench::report::{FORMAT, Report};
use generation_bench::system::Environment;

#[test]
fn a_closed_output_is_ignored_and_a_full_one_is_an_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let report = Report::Runs {
        format: FORMAT,
        environment: Box::new(Environment::capture()),
        runs: Vec::new(),
    };
    report.write(file.path()).unwrap();
    let closed = || Stdio::from(std::io::pipe().unwrap().1);
    let full = File::options().write(true).open("/dev/full").unwrap();
    for (output, code) in [(closed(), 0), (full.into(), 2)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_generation-bench"));
        command.arg("report").arg(file.path()).stdout(output).stderr(closed());
        assert_eq!(command.status().unwrap().code(), Some(code));
    }
}
