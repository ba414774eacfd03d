//! What happens to the cluster, and when.

mod backup;
mod clock;
mod disk;
mod fill;
mod join;
mod losses;
mod markers;
mod observe;
mod planned;
mod restarts;
mod schedule;
mod surges;

use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;

use crate::mode::Mode;
use crate::site::{CACHE, Site};

const TIMEOUT: Duration = Duration::from_secs(30);

type Event = fn(&Site) -> Result<(), LoadError>;

/// Events with their names, each with the part of the time at which it is due.
type Schedule = &'static [(f64, &'static str, Event)];

const OF_STORE: Schedule = &[
    (0.04, "kill 1", |site| restarts::kill(site, 0)),
    (0.07, "reconnections", surges::reconnect),
    (0.10, "kill 2", |site| restarts::kill(site, 1)),
    (0.13, "wrong clock 3", |site| clock::restart_ahead(site, 2, 0)),
    (0.18, "rolling restart", restarts::restart_all),
    (0.22, "overload", surges::overload),
    (0.25, "wipe 3", |site| restarts::wipe(site, 2)),
    (0.29, "hung disk 2", disk::hang),
    (0.33, "backup and restore", backup::back_up_and_restore),
    (0.37, "split", split),
    (0.40, "scheduled backup", schedule::back_up_long_values),
    (0.43, "join 4", join::add_node),
    (0.49, "kill 3", |site| restarts::kill(site, 2)),
    (0.52, "flush", flush),
];

const OF_CACHE: Schedule = &[
    (0.04, "kill 1", |site| losses::kill(site, 0)),
    (0.08, "rolling restart", planned::restart_all),
    (0.13, "kill all", losses::kill_all),
    (0.17, "join 4", planned::add_node),
    (0.22, "fill", |site| fill::fill(site, 3)),
    (0.27, "reconnections", surges::reconnect),
    (0.30, "restart when full", restarts::restart_all),
    (0.36, "pause 2", |site| losses::pause(site, 1)),
    (0.39, "cut off 3", |site| losses::cut_off(site, 2)),
    (0.42, "wipe 1", |site| losses::wipe(site, 0)),
    (0.46, "refill", |site| fill::fill(site, 4)),
];

/// What became of an event.
pub(crate) struct Happened {
    pub(crate) name: &'static str,
    pub(crate) at: Duration,
    /// When the cluster was whole again.
    pub(crate) ended: Duration,
    pub(crate) error: Option<LoadError>,
}

impl Happened {
    pub(crate) fn failure(&self) -> Option<String> {
        self.error.as_ref().map(|error| format!("{}: {error}", self.name))
    }
}

/// Carries out all events. Each is over when the cluster is whole again, and every node leads.
pub(crate) fn play(site: &Site, began: Instant, duration: Duration) -> Vec<Happened> {
    let play = |&(part, name, event): &(f64, &'static str, Event)| {
        thread::sleep(duration.mul_f64(part).saturating_sub(began.elapsed()));
        let at = began.elapsed();
        let whole = event(site).and_then(|()| site.wait_until_whole());
        let error = whole.and_then(|()| observe::every_node_leads(site)).err();
        let ended = began.elapsed();
        let took = ended.saturating_sub(at);
        let verdict = error
            .as_ref()
            .map_or_else(|| "ok".to_owned(), |error| format!("failed ({error})"));
        println!("{:5} s  {name}: {verdict} after {took:.1?}", at.as_secs());
        Happened { name, at, ended, error }
    };
    let schedule = match site.mode {
        Mode::Store => OF_STORE,
        Mode::Cache => OF_CACHE,
    };
    schedule.iter().map(play).collect()
}

fn split(site: &Site) -> Result<(), LoadError> {
    site.command("cluster split 1 --wait 5m").map(drop)
}

fn flush(site: &Site) -> Result<(), LoadError> {
    let failed = |error: redis::RedisError| LoadError::Client(error.to_string());
    let mut connection = crate::load::connect(site, 0, CACHE).map_err(failed)?;
    redis::cmd("FLUSHDB").exec(&mut connection).map_err(failed)
}
