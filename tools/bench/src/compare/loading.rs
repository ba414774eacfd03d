//! What is written to a server before it is measured: the data set, and the first lap of its journals.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Footprint;
use crate::BenchError;
use crate::engine::{Mode, Progress, RunContext, RunSettings, run};
use crate::peers::Server;
use crate::result::RunResult;
use crate::target::Connector;
use crate::workload::{Class, CommandTemplate, KeyDistribution, Mix, SizeDistribution, WorkloadSpec};

/// The keys and the value size with which journals are filled. Large values fill them quickly, and these few take little memory.
const FILLER_KEYS: u64 = 256;
const FILLER_BYTES: u32 = 8 << 10;
/// The longest time for filling journals. Those of a very large data set may go on growing, which the report then says.
const FILL_TIME: Duration = Duration::from_mins(1);

/// Loads the data set into a server, by writes in batches, and tells what it costs in resident memory.
pub fn load(
    server: &Server,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    read_back: bool,
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Option<Footprint>, BenchError> {
    let before = server.probe().resident_bytes();
    load_keys(server.connector(), workload, client_cpus, stop, progress)?;
    let after = server.probe().resident_bytes();
    let found = read_back
        .then(|| count_keys(server.connector(), workload, client_cpus, stop, progress))
        .transpose()?;
    Ok(before.zip(after).map(|(before_bytes, after_bytes)| Footprint {
        before_bytes,
        after_bytes,
        entries: workload.keys,
        found,
    }))
}

/// Writes every key of a workload once.
pub fn load_keys(
    connector: &dyn Connector,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), BenchError> {
    load_with(None, connector, workload, client_cpus, stop, progress)
}

/// Sends `command`, or else a put, once for every key of a workload.
pub fn load_with(
    command: Option<&CommandTemplate>,
    connector: &dyn Connector,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), BenchError> {
    let mix = command.map_or(Mix::only(Class::Put), |_| Mix::NONE);
    let result = every_key(mix, command, connector, workload, client_cpus, stop, progress)?;
    if result.failed() > 0 && !result.interrupted {
        return Err(BenchError::Load(format!(
            "{} of {} writes failed: {:?}{}",
            result.failed(),
            workload.keys,
            result.failures,
            result
                .first_refusal
                .as_ref()
                .map_or_else(String::new, |text| format!("; first error: {text}"))
        )));
    }
    Ok(())
}

/// Reads every key of a workload once and counts those that are there.
pub fn count_keys(
    connector: &dyn Connector,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<u64, BenchError> {
    Ok(every_key(
        Mix::only(Class::Get),
        None,
        connector,
        workload,
        client_cpus,
        stop,
        progress,
    )?
    .hits)
}

/// Does one thing to every key, in batches.
fn every_key(
    mix: Mix,
    command: Option<&CommandTemplate>,
    connector: &dyn Connector,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<RunResult, BenchError> {
    let spec = WorkloadSpec {
        mix,
        commands: command.into_iter().cloned().collect(),
        ..workload.data_set()
    };
    let settings = in_batches(spec.keys, 64, client_cpus);
    let result = run(connector, &spec, &settings, RunContext::plain(stop, progress))?;
    match result.error {
        Some(error) => Err(BenchError::Load(error)),
        None => Ok(result),
    }
}

/// Writes to a Generation until its journals reuse their segments, and then restores the keys that it has used.
///
/// In its first lap a journal allocates and zeroes files, and no snapshot is due yet. A node that has run for a while does neither.
pub(super) fn fill_journals(
    server: &Server,
    workload: &WorkloadSpec,
    client_cpus: &[usize],
    stop: &AtomicBool,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), BenchError> {
    let Some(mut journals) = server.journals() else {
        return Ok(());
    };
    let used = WorkloadSpec {
        keys: workload.keys.min(FILLER_KEYS),
        ..workload.clone()
    };
    let filler = WorkloadSpec {
        mix: Mix::only(Class::Put),
        value_size: SizeDistribution::Fixed { bytes: FILLER_BYTES },
        distribution: KeyDistribution::Sequential,
        ..used.clone()
    };
    // A journal that still grows adds a segment within so many writes.
    let writes = 2 * journals.segments_of_node_bytes / u64::from(FILLER_BYTES);
    let mut settings = in_batches(writes, 4, client_cpus);
    let began = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        settings.duration = FILL_TIME.saturating_sub(began.elapsed());
        if settings.duration.is_zero() {
            break;
        }
        let result = run(
            server.connector(),
            &filler,
            &settings,
            RunContext::plain(stop, progress),
        )?;
        if let Some(error) = result.error {
            return Err(BenchError::Load(error));
        }
        match server.journals() {
            Some(after) if after.bytes > journals.bytes => journals = after,
            _ => break,
        }
    }
    load_keys(server.connector(), &used, client_cpus, stop, progress)
}

/// The settings of so many operations that must all get done, `depth` at a time on each connection.
fn in_batches(operations: u64, depth: u32, client_cpus: &[usize]) -> RunSettings {
    RunSettings {
        mode: Mode::Closed { depth, window: false },
        connections: 16,
        client_cpus: client_cpus.to_vec(),
        warmup: Duration::ZERO,
        duration: Duration::from_hours(1),
        operations: Some(operations),
        // Longer than a failover, or than the snapshots that a full journal waits for.
        repeat_for: Duration::from_secs(30),
        ..RunSettings::default()
    }
}
