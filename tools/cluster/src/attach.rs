//! A run against a cluster that exists. It writes only under a prefix of its own, deletes that, and injects nothing.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use generation_bench::errln;
use generation_bench::system::Environment;
use generation_cluster_load::client::{block_on, connect};
use generation_cluster_load::{LoadError, observe};

use crate::hosts::Hosts;
use crate::keyspace::Keyspace;
use crate::probe::lost;
use crate::progress::Progress;
use crate::report::{Measured, Report};
use crate::script::Script;
use crate::timeline::{Observed, under_load};

/// Keys expire so long after the script's duration, in case the run is killed before it deletes them.
const EXPIRY_MARGIN: Duration = Duration::from_hours(1);
/// Timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Most passes of the deletion. A write that was in flight may arrive after one.
const PASSES: usize = 5;

pub(crate) fn run(
    script: Script,
    hosts: &Hosts,
    config: PathBuf,
    database: u8,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<Report, LoadError> {
    let prefix = format!("generation-load:{:016x}:", RandomState::new().hash_one(0));
    let ttl = script.duration + EXPIRY_MARGIN;
    let keyspace = Keyspace {
        config,
        database,
        prefix: prefix.clone(),
        ttl: Some(ttl),
    };
    progress.stage("connecting to the cluster");
    // Nothing is written by a client that could not delete it.
    delete(&keyspace)?;
    errln!("writing under the prefix {prefix} in database {database}");
    let report = measure(script, hosts, &keyspace, progress, stop);
    progress.stage("deleting the keys");
    let ttl = humantime::format_duration(ttl);
    let leftover = delete(&keyspace)
        .err()
        .map(|error| format!("keys under {prefix} remain for up to {ttl}: {error}"));
    if let Some(leftover) = &leftover {
        errln!("error: {leftover}");
    }
    report.map(|report| Report { leftover, ..report })
}

fn measure(
    script: Script,
    hosts: &Hosts,
    keyspace: &Keyspace,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<Report, LoadError> {
    let environment = Environment::capture();
    let before = observe::leaders(&keyspace.config)?;
    let spin = !hosts.share_cpus(0, 0, script.load.threads);
    let Observed {
        mut probes,
        load,
        cache_aside,
    } = under_load(&script, hosts, keyspace, spin, progress, stop, |_| ())?;
    progress.stage("reading the results");
    let missing = block_on(lost(keyspace, &mut probes.ledgers))?;
    let is_certain = missing == 0 || !observe::may_have_evicted(&keyspace.config)?;
    let after = observe::leaders(&keyspace.config)?;
    Ok(Report::from(Measured {
        environment,
        script,
        hosts: hosts.reports(),
        startup: None,
        idle_cpu: [].into(),
        events: Vec::new(),
        probes: probes.shards,
        unserved: probes.unserved,
        left_stopped: Vec::new(),
        lost: is_certain.then_some(missing),
        terms: after.terms.saturating_sub(before.terms),
        leaders: [before.led, after.led],
        settling: None,
        gossip_bytes: [].into(),
        load,
        cache_aside,
    }))
}

fn delete(keyspace: &Keyspace) -> Result<(), LoadError> {
    let failed =
        |cause: String| LoadError::Client(format!("cannot delete the keys under {}: {cause}", keyspace.prefix));
    block_on(async {
        let client = connect(&keyspace.config, TIMEOUT).await?.in_database(keyspace.database);
        for _ in 0..PASSES {
            if client
                .delete_prefix(&keyspace.prefix)
                .await
                .map_err(|error| failed(error.to_string()))?
                == 0
            {
                client.close().await;
                return Ok(());
            }
        }
        Err(failed("a generator still writes them".to_owned()))
    })
}
