//! A restart after SIGKILL: how long the node takes to serve what its disk has, beside reading the same files from end to end.
//!
//! Both read past the page cache, one after the other, so that their ratio says what recovery adds to the disk.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::{ScenarioSettings, Watch};
use crate::BenchError;
use crate::compare::{count_keys, load_keys};
use crate::peers::Server;
use crate::result::{Finding, RunResult, Unit};
use crate::system::Probe;

/// Bytes read at once, a common read-ahead of large sequential reads.
const PIECE_BYTES: usize = 4 << 20;

/// What direct reads are aligned to.
const ALIGNMENT: usize = 4_096;

/// One restart.
struct Round {
    bytes: u64,
    read: Duration,
    restart: Duration,
    cpu: Duration,
}

impl Round {
    fn ratio(&self) -> f64 {
        self.read.as_secs_f64() / self.restart.as_secs_f64()
    }
}

/// Loads a running server and restarts it, `rounds` times.
pub fn restart(
    server: &mut Server,
    settings: &ScenarioSettings,
    rounds: usize,
    watch: &mut Watch<'_>,
) -> Result<RunResult, BenchError> {
    let workload = &settings.workload;
    let cpus = &settings.client_cpus;
    load_keys(server.connector(), workload, cpus, watch.stop, &mut *watch.progress)?;
    let mut done = Vec::new();
    for _ in 0..rounds.max(1) {
        let (bytes, read) = read_all(server)?;
        let restart = server.restart()?;
        let cpu = server.probe().sample().unwrap_or_default();
        done.push(Round {
            bytes,
            read,
            restart,
            cpu: Duration::from_nanos(cpu.cpu_ns),
        });
    }
    let found = count_keys(server.connector(), workload, cpus, watch.stop, &mut *watch.progress)?;
    let mut result = RunResult::empty(server.name(), workload, &settings.run_settings());
    if found < workload.keys {
        result.valid = false;
        let lost = workload.keys - found;
        result.invalid.push(format!(
            "{lost} of {} keys are missing after the restarts (--memory, --keys)",
            workload.keys
        ));
    }
    result.findings = findings(&mut done);
    Ok(result)
}

/// The round in the middle, and how far the others were from it.
fn findings(rounds: &mut [Round]) -> Vec<Finding> {
    rounds.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    let us = |time: Duration| time.as_secs_f64() * 1e6;
    let (Some(worst), Some(best), middle) = (rounds.first(), rounds.last(), &rounds[rounds.len() / 2]) else {
        return Vec::new();
    };
    vec![
        Finding::new("files", middle.bytes as f64, Unit::Bytes),
        Finding::new("sequential read of them", us(middle.read), Unit::Time),
        Finding::new("restart until it serves", us(middle.restart), Unit::Time),
        Finding::new("its processor time", us(middle.cpu), Unit::Time),
        Finding::new("recovery rate / sequential read", middle.ratio(), Unit::Ratio),
        Finding::new("in the worst round", worst.ratio(), Unit::Ratio),
        Finding::new("in the best round", best.ratio(), Unit::Ratio),
    ]
}

/// Reads everything that the server would read back: how much that is, and how long it took.
fn read_all(server: &Server) -> Result<(u64, Duration), BenchError> {
    loop {
        let files = server.files_to_recover()?;
        let begin = Instant::now();
        // A snapshot under way would slow the reading, and flatter the restart.
        let read = server.paused(|| {
            files
                .iter()
                .try_for_each(|(path, len_bytes)| read(path, *len_bytes).map_err(|error| (path, error)))
        });
        match read {
            Ok(()) => return Ok((files.iter().map(|(_, len_bytes)| len_bytes).sum(), begin.elapsed())),
            // A snapshot has taken its place.
            Err((_, error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err((path, error)) => return Err(unreadable(path, &error)),
        }
    }
}

/// Reads the first `len_bytes` of a file past the page cache.
fn read(path: &PathBuf, len_bytes: u64) -> io::Result<()> {
    let direct = rustix::fs::OFlags::DIRECT.bits().cast_signed();
    let mut file = File::options().read(true).custom_flags(direct).open(path)?;
    let mut buffer = vec![0; PIECE_BYTES + ALIGNMENT];
    let aligned = buffer.as_ptr().align_offset(ALIGNMENT);
    let piece = &mut buffer[aligned..aligned + PIECE_BYTES];
    let mut left = len_bytes;
    while left > 0 {
        let wanted = left.next_multiple_of(ALIGNMENT as u64).min(PIECE_BYTES as u64);
        match file.read(&mut piece[..wanted as usize])? as u64 {
            0 => break,
            read => left = left.saturating_sub(read),
        }
    }
    Ok(())
}

fn unreadable(path: &Path, error: &io::Error) -> BenchError {
    BenchError::Load(format!(
        "{} cannot be read with direct I/O: {error}; name a directory on a disk with --files",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_in_the_middle_stands_for_all() {
        let round = |ms| Round {
            bytes: 1,
            read: Duration::from_millis(100),
            restart: Duration::from_millis(ms),
            cpu: Duration::ZERO,
        };
        let findings = findings(&mut [round(1_000), round(100), round(200)]);
        let value = |name: &str| findings.iter().find(|finding| finding.name == name).unwrap().value;
        assert!((value("recovery rate / sequential read") - 0.5).abs() < 1e-9);
        assert!((value("in the worst round") - 0.1).abs() < 1e-9);
        assert!((value("in the best round") - 1.0).abs() < 1e-9);
    }
}
