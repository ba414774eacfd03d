//! What happens to the cluster, and when.

mod schedule;
mod surges;

use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};
use rustix::process::Signal;

use crate::site::{ARCHIVE, CACHE, NODES, RESTORED, Site, address};

/// How long a killed node stays down.
const DOWN: Duration = Duration::from_secs(10);

/// The entries of the archive, and how many are written or read at a time.
const ARCHIVED: usize = 20_000;
const BATCH: usize = 200;

const TIMEOUT: Duration = Duration::from_secs(30);

type Event = fn(&Site) -> Result<(), LoadError>;

/// Each with the part of the time at which it is due.
const EVENTS: [(f64, &str, Event); 11] = [
    (0.06, "kill 1", |site| kill(site, 0)),
    (0.09, "reconnections", surges::reconnect),
    (0.12, "kill 2", |site| kill(site, 1)),
    (0.18, "rolling restart", restart_all),
    (0.22, "overload", surges::overload),
    (0.26, "wipe 3", |site| wipe(site, 2)),
    (0.33, "backup and restore", back_up_and_restore),
    (0.40, "split", split),
    (0.44, "scheduled backup", schedule::back_up_long_values),
    (0.48, "kill 3", |site| kill(site, 2)),
    (0.53, "flush", flush),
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

/// Carries out all events. Each is over when the cluster is whole again.
pub(crate) fn play(site: &Site, began: Instant, duration: Duration) -> Vec<Happened> {
    let play = |(part, name, event): (f64, &'static str, Event)| {
        thread::sleep(duration.mul_f64(part).saturating_sub(began.elapsed()));
        let at = began.elapsed();
        let error = event(site).and_then(|()| site.wait_until_whole()).err();
        let ended = began.elapsed();
        let took = ended.saturating_sub(at);
        let verdict = error
            .as_ref()
            .map_or_else(|| "ok".to_owned(), |error| format!("failed ({error})"));
        println!("{:5} s  {name}: {verdict} after {took:.1?}", at.as_secs());
        Happened { name, at, ended, error }
    };
    EVENTS.map(play).into()
}

fn kill(site: &Site, node: usize) -> Result<(), LoadError> {
    site.stop_node(node, Signal::KILL)?;
    thread::sleep(DOWN);
    site.start_node(node)
}

fn restart_all(site: &Site) -> Result<(), LoadError> {
    (0..NODES).try_for_each(|node| {
        site.stop_node(node, Signal::TERM)?;
        site.start_node(node)?;
        site.wait_until_whole()
    })
}

fn wipe(site: &Site, node: usize) -> Result<(), LoadError> {
    site.stop_node(node, Signal::KILL)?;
    site.wipe(node)?;
    site.start_node(node)?;
    // It is refused until the cluster has noticed that the node's former self is gone.
    let (join, began) = (format!("cluster join {}:7400 --wait 3m", address(node)), Instant::now());
    loop {
        match site.command(&join) {
            Err(_) if began.elapsed() < TIMEOUT => thread::sleep(Duration::from_secs(1)),
            outcome => return outcome.map(drop),
        }
    }
}

/// Backs the whole cluster up, and restores a database that does not change beside itself.
fn back_up_and_restore(site: &Site) -> Result<(), LoadError> {
    let failed = |error: generation_client::Error| LoadError::Client(error.to_string());
    let keys: Vec<String> = (0..ARCHIVED).map(|number| format!("archive:{number}")).collect();
    block_on(async {
        let client = connect_patiently(&site.client_config(), TIMEOUT).await?;
        let archive = client.in_database(ARCHIVE).exactly_once();
        for keys in keys.chunks(BATCH) {
            for written in archive.multi_put(keys.iter().map(|key| (key, key))).await {
                written.map_err(failed)?;
            }
        }
        client.close().await;
        Ok(())
    })?;
    site.command("backup create backups")?;
    // The cache has taken all free memory.
    site.command(&format!(
        "backup restore backups --database {ARCHIVE} --into-database {RESTORED} --policy keep --allow-eviction"
    ))?;
    block_on(async {
        let client = connect_patiently(&site.client_config(), TIMEOUT).await?;
        let restored = client.in_database(RESTORED);
        for keys in keys.chunks(BATCH) {
            for (key, read) in keys.iter().zip(restored.multi_get(keys).await) {
                if read
                    .map_err(failed)?
                    .value()
                    .is_none_or(|value| value != key.as_bytes())
                {
                    return Err(LoadError::Client(format!("{key} was not restored")));
                }
            }
        }
        client.close().await;
        Ok(())
    })
}

fn split(site: &Site) -> Result<(), LoadError> {
    site.command("cluster split 1 --wait 5m").map(drop)
}

fn flush(site: &Site) -> Result<(), LoadError> {
    let failed = |error: redis::RedisError| LoadError::Client(error.to_string());
    let mut connection = crate::load::connect(site, 0, CACHE).map_err(failed)?;
    redis::cmd("FLUSHDB").exec(&mut connection).map_err(failed)
}
