//! The measured part of a run: the probes and the load, with the events beside them.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use generation_bench::engine::RunSettings;
use generation_bench::result::{Event, RunResult};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::block_on;

use crate::aside::{self, Traffic};
use crate::fill;
use crate::generators::{self, Generators};
use crate::hosts::Hosts;
use crate::keyspace::Keyspace;
use crate::probe::{Probed, Prober};
use crate::progress::Progress;
use crate::script::Script;
use crate::threads::sleep;

/// How long a load may outlast its script's time while events are still being carried out.
const OVERTIME: Duration = Duration::from_hours(1);

/// The clock of the load, and the labels on its charts.
pub(crate) struct Timeline<'a> {
    began: Instant,
    progress: &'a Progress,
    stop: &'a AtomicBool,
    labels: RefCell<Vec<Event>>,
}

impl Timeline<'_> {
    /// Waits for a moment of the load; `false` if the run was interrupted.
    pub(crate) fn wait_until(&self, at: Duration) -> bool {
        let left = at.saturating_sub(self.began.elapsed());
        if !left.is_zero() {
            self.progress.stage(format_args!("under load until {at:?}"));
        }
        sleep(left, self.stop)
    }

    /// The flag that a signal sets.
    pub(crate) const fn stop(&self) -> &AtomicBool {
        self.stop
    }

    /// Seconds of the load so far.
    pub(crate) fn now_s(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Labels the present moment, at which a stage begins.
    pub(crate) fn note(&self, text: &str) {
        self.progress.stage(text);
        self.labels.borrow_mut().push(Event {
            at_s: self.now_s(),
            text: text.to_owned(),
        });
    }
}

/// What the clients of a run saw.
pub(crate) struct Observed {
    pub(crate) probes: Probed,
    pub(crate) load: Option<RunResult>,
    pub(crate) cache_aside: Option<Traffic>,
}

/// Runs `events` under load, which ends when they and the script's time are over. With `spin`, generators poll without pause.
pub(crate) fn under_load(
    script: &Script,
    hosts: &Hosts,
    keyspace: &Keyspace,
    spin: bool,
    progress: &Progress,
    stop: &AtomicBool,
    events: impl FnOnce(&Timeline<'_>),
) -> Result<Observed, LoadError> {
    if script.load.fill {
        progress.stage(format_args!("writing {} keys", script.load.keys));
        fill::write(keyspace, &script.load, stop)?;
    }
    progress.stage("connecting the clients");
    let settings = RunSettings {
        spin,
        ..generators::settings(script, script.load.rate, script.duration + OVERTIME)
    };
    let generators = (script.load.rate > 0.0)
        .then(|| Generators::connect(hosts, keyspace, script, &settings))
        .transpose()?;
    let timeline = Timeline {
        began: Instant::now(),
        progress,
        stop,
        labels: RefCell::default(),
    };
    let writers = Prober::start(keyspace.clone(), script.probe.clone(), timeline.began)?;
    let over = AtomicBool::new(false);
    let began = timeline.began;
    let timeout = script.probe.timeout;
    let application = |settings| block_on(aside::run(keyspace, settings, timeout, began, &over));
    let (probes, load, traffic) = std::thread::scope(|scope| {
        let traffic = scope.spawn(|| script.cache_aside.as_ref().map(application).transpose());
        let load = scope.spawn(|| generators.map(|generators| generators.run(&over)).transpose());
        events(&timeline);
        timeline.wait_until(script.duration);
        progress.stage("waiting for the last replies");
        over.store(true, Ordering::Relaxed);
        (
            writers.finish(),
            load.join().expect("invariant: generators return their errors"),
            traffic.join().expect("invariant: the application returns its errors"),
        )
    });
    let load = match load {
        // The probes are still worth a report, which names the hosts.
        Err(_) if !hosts.failures().is_empty() => None,
        load => load?,
    };
    let load = load.map(|load| RunResult {
        interrupted: stop.load(Ordering::Relaxed),
        events: timeline.labels.into_inner(),
        ..load
    });
    Ok(Observed {
        probes: probes?,
        load,
        cache_aside: traffic?,
    })
}
