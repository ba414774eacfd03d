//! A load on all generator hosts: equal shares, one start, one merged result.
//!
//! All generators connect before any is told to start, so their starts differ by the delay of one message. No clocks are compared.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use generation_bench::engine::{Mode, Part, RunSettings};
use generation_bench::merge::merge;
use generation_bench::result::RunResult;
use generation_bench::schedule::Arrival;
use generation_client::ClientConfig;
use generation_cluster_load::LoadError;

use crate::hosts::{Host, Hosts};
use crate::keyspace::Keyspace;
use crate::machine::{Request, Share};
use crate::script::Script;
use crate::threads::{in_parallel, sleep};

/// Interval at which the end of a load is polled.
const POLL: Duration = Duration::from_millis(10);

/// The settings of a script's load. The rate is that of all generators; threads and connections are those of each.
pub(crate) fn settings(script: &Script, rate_per_s: f64, duration: Duration) -> RunSettings {
    RunSettings {
        mode: Mode::Open {
            rate_per_s,
            arrival: Arrival::Poisson,
        },
        threads: script.load.threads,
        connections: script.load.connections * script.load.threads,
        warmup: Duration::ZERO,
        duration,
        interval: Duration::from_millis(200),
        spin: false,
        punctual: false,
        ..RunSettings::default()
    }
}

/// Connected generators that have not started.
pub(crate) struct Generators<'a> {
    hosts: &'a [Host],
    number: u64,
    mode: Mode,
}

impl<'a> Generators<'a> {
    pub(crate) fn connect(
        hosts: &'a Hosts,
        keyspace: &Keyspace,
        script: &Script,
        settings: &RunSettings,
    ) -> Result<Self, LoadError> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let hosts = hosts.generators();
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let generators = Self {
            hosts,
            number,
            mode: settings.mode,
        };
        let connected: Result<(), LoadError> = in_parallel(hosts.iter().enumerate(), |(index, host)| {
            let mut share = Share {
                config: copy_credentials(host, &keyspace.config, number)?,
                database: keyspace.database,
                reconnects: script.scale.is_none(),
                workload: keyspace.workload(&script.load),
                settings: settings.clone(),
            };
            // With equal seeds, an overload or the next step of a search would repeat the keys of the first load.
            share.workload.seed += number;
            share.settings.generator = Part {
                index,
                count: hosts.len(),
            };
            if let Mode::Open { rate_per_s, .. } = &mut share.settings.mode {
                *rate_per_s /= hosts.len() as f64;
            }
            host.call::<()>(Request::Connect(number, Box::new(share)))
        });
        connected.map(|()| generators)
    }

    /// Runs the load until its time is over or `stop` is set. If only some generators are lost, the result has their error.
    pub(crate) fn run(self, stop: &AtomicBool) -> Result<RunResult, LoadError> {
        let outcomes: Vec<_> = in_parallel(self.hosts, |host| self.run_on(host, stop));
        let failure = outcomes
            .iter()
            .find_map(|outcome| outcome.as_ref().err())
            .map(ToString::to_string);
        let Some(mut all) = merge(outcomes.into_iter().flatten()) else {
            return Err(LoadError::Program(failure.unwrap_or_default()));
        };
        all.settings.mode = self.mode;
        all.valid &= failure.is_none();
        all.error = failure.or(all.error);
        Ok(all)
    }

    fn run_on(&self, host: &Host, stop: &AtomicBool) -> Result<RunResult, LoadError> {
        let ended = AtomicBool::new(false);
        let mut result: RunResult = thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) && sleep(POLL, &ended) {}
                // The other call reports a lost host.
                let _ = host.call::<()>(Request::Interrupt(self.number));
            });
            let result = host.call(Request::Generate(self.number));
            ended.store(true, Ordering::Relaxed);
            result
        })?;
        for reason in result.invalid.iter_mut().chain(&mut result.error) {
            *reason = host.label(reason.replace("--threads", "load.threads"));
        }
        Ok(result)
    }
}

impl Drop for Generators<'_> {
    fn drop(&mut self) {
        let _: Vec<_> = in_parallel(self.hosts, |host| host.call::<()>(Request::Disconnect(self.number)));
    }
}

/// Gives a host the client's configuration, and returns its path there. Each load has a copy, because seeds change during a run.
fn copy_credentials(host: &Host, path: &Path, number: u64) -> Result<PathBuf, LoadError> {
    if !host.is_remote() {
        return Ok(path.to_owned());
    }
    let config = ClientConfig::load(path).map_err(|error| LoadError::Client(error.to_string()))?;
    // The host need not be in this machine's zone.
    let line = ClientConfig { zone: None, ..config }.to_connection_string();
    let line = line.map_err(|error| LoadError::Client(error.to_string()))?;
    let copy = PathBuf::from(format!("client-{number}/connection-string"));
    host.put(&copy, line.as_bytes())?;
    Ok(copy)
}
