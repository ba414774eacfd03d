//! The applications, each on a thread of its own. A request may fail while something happens to the cluster, and the application then goes
//! on. What it was told must stay true.

pub(crate) mod cache;
mod commands;
mod counters;
mod error;
mod leases;
mod novelties;
mod queue;
mod revisions;
mod tally;
mod watches;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use generation_client::Client;
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};
use redis::{Connection, RedisResult, TlsCertificates};

pub(crate) use self::error::StepError;
pub(crate) use self::tally::{FailedStep, Tally};
use crate::mode::Mode;
use crate::site::{Site, address};

/// How long a client waits for a reply. It is above the time for which a node repeats a Redis command.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// A name, and what runs until the load is over.
type Application = (&'static str, fn(&Shared<'_>, &mut Tally));

/// The applications of both kinds of cluster.
const COMMON: &[Application] = &[
    ("cache, native", cache::native),
    ("cache, Redis", cache::redis),
    ("new scripts", novelties::scripts),
    ("new channels", novelties::channels),
    ("connections, Redis", novelties::redis_connections),
    ("connections, native", novelties::native_connections),
];

/// Those that need every write to last.
const OF_STORE: &[Application] = &[
    ("counters, native", counters::native),
    ("sessions", counters::sessions),
    ("long scripts", counters::long_scripts),
    ("watches", watches::run),
    ("leases", leases::run),
    ("queue", queue::run),
    ("queue, native", commands::run),
];

const OF_CACHE: &[Application] = &[
    ("revisions, native", revisions::native),
    ("revisions, Redis", revisions::redis),
];

pub(crate) fn applications(mode: Mode) -> impl Iterator<Item = &'static Application> {
    COMMON.iter().chain(match mode {
        Mode::Store => OF_STORE,
        Mode::Cache => OF_CACHE,
    })
}

/// What all applications know.
pub(crate) struct Shared<'a> {
    pub(crate) site: &'a Site,
    pub(crate) began: Instant,
    /// The time in which the cache's values go through all their sizes.
    pub(crate) drift: Duration,
    pub(crate) is_over: AtomicBool,
}

impl Shared<'_> {
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// The numbers from 0, one every `interval_ms`, until the load is over. Those that a slow reply has missed are not made up for.
    fn ticks(&self, interval_ms: u64) -> impl Iterator<Item = u64> {
        let mut due = Instant::now();
        (0..).take_while(move |_| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            due = due.max(Instant::now()) + Duration::from_millis(interval_ms);
            !self.is_over()
        })
    }

    /// Runs an application of the native client, which takes a step every `interval_ms`.
    fn natively(&self, tally: &mut Tally, interval_ms: u64, mut step: impl AsyncFnMut(&Client, u64, &mut Tally)) {
        let ended: Result<(), LoadError> = block_on(async {
            let client = connect_patiently(&self.site.client_config(), TIMEOUT).await?;
            for number in (0..).take_while(|_| !self.is_over()) {
                let due = tokio::time::sleep(Duration::from_millis(interval_ms));
                step(&client, number, tally).await;
                due.await;
            }
            client.close().await;
            Ok(())
        });
        tally.count(ended);
    }
}

pub(crate) fn run((name, application): &Application, shared: &Shared<'_>) -> Tally {
    let mut tally = Tally::new(name, shared.began);
    application(shared, &mut tally);
    tally.finish()
}

/// A connection to a node's Redis port.
pub(crate) fn connect(site: &Site, node: usize, database: u8) -> RedisResult<Connection> {
    let url = format!("rediss://:{}@{}/{database}", site.token, address(node % site.members()));
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(fs::read(site.ca())?),
    };
    let connection = redis::Client::build_with_tls(url, certificates)?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// A Redis client that goes on at the next node after a failure, and repeats nothing.
struct Redis<'a> {
    site: &'a Site,
    node: usize,
    database: u8,
    connection: Option<Connection>,
}

impl<'a> Redis<'a> {
    const fn new(site: &'a Site, node: usize, database: u8) -> Self {
        Self {
            site,
            node,
            database,
            connection: None,
        }
    }

    /// Does something on its connection, and counts the outcome.
    fn with<T>(&mut self, tally: &mut Tally, work: impl FnOnce(&mut Connection) -> RedisResult<T>) -> Option<T> {
        tally.count(self.attempt(work))
    }

    /// Does something on its connection, as a part of a step that the caller counts.
    fn attempt<T>(&mut self, work: impl FnOnce(&mut Connection) -> RedisResult<T>) -> RedisResult<T> {
        let known = self.connection.take().map(Ok);
        let outcome = known
            .unwrap_or_else(|| connect(self.site, self.node, self.database))
            .and_then(|mut connection| Ok((work(&mut connection)?, connection)));
        self.node += usize::from(outcome.is_err());
        let (result, connection) = outcome?;
        self.connection = Some(connection);
        Ok(result)
    }
}
