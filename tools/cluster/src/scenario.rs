//! A run of a script's events on a new cluster.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use generation_bench::system::Environment;
use generation_cluster_load::client::block_on;
use generation_cluster_load::program::Program;
use generation_cluster_load::{LoadError, observe};

use crate::cluster::{Cluster, EVEN, WAIT_TIMEOUT};
use crate::events::Player;
use crate::hosts::Hosts;
use crate::nodes::Nodes;
use crate::probe::lost;
use crate::progress::Progress;
use crate::report::{Measured, Report, Settling};
use crate::script::Script;
use crate::threads::sleep;
use crate::timeline::{Observed, under_load};

pub(crate) fn run(
    script: &Script,
    hosts: &Hosts,
    program: &Program,
    progress: &Progress,
    stop: &AtomicBool,
) -> Result<Report, LoadError> {
    let environment = Environment::capture();
    progress.stage(format_args!("starting {} nodes", script.cluster.nodes));
    let (cluster, startup) = Cluster::start(script, hosts, program)?;
    progress.stage("measuring idle CPU time");
    let idle_cpu = idle_cpu(&cluster.nodes, script.idle, stop);
    // No sooner: leaders can be even in number while some are still on their way home from the founding.
    let before = observe::leaders(cluster.client())?;
    let spin = !cluster.shares_cpus(1);
    let mut events = Vec::new();
    let Observed {
        mut probes,
        load,
        cache_aside,
    } = under_load(script, hosts, &cluster.keyspace, spin, progress, stop, |timeline| {
        events = Player::new(&cluster, timeline).play();
    })?;
    let left_stopped = cluster.nodes.stopped();
    if !left_stopped.is_empty() {
        progress.stage(format_args!("starting the nodes {left_stopped:?}, which do not run"));
    }
    progress.stage("waiting until the cluster is whole and its leaders are even");
    let settling = match settle(&cluster, &left_stopped) {
        // The other hosts may still have every acknowledged write.
        Err(_) if !hosts.failures().is_empty() => None,
        // The event is the cause, and only the report names it.
        Err(_) if events.iter().any(|event| event.error.is_some()) => None,
        settled => Some(settled?),
    };
    progress.stage("reading the results");
    let keeps = script.cluster.policy == "no-evict";
    let lost = keeps
        .then(|| block_on(lost(&cluster.keyspace, &mut probes.ledgers)))
        .transpose()?;
    let mut after = observe::leaders(cluster.client())?;
    let members = cluster.nodes.ids();
    after.led.retain(|node, led| *led > 0 || members.contains(node));
    let gossip_bytes = observe::gossip_bytes(cluster.client())?;
    progress.stage("stopping the nodes");
    // It fails only on a lost host, which the report names.
    let _ = cluster.nodes.stop(&cluster.nodes.ids());
    Ok(Report::from(Measured {
        environment,
        script: script.clone(),
        hosts: hosts.reports(),
        startup: Some(startup),
        idle_cpu,
        events,
        probes: probes.shards,
        unserved: probes.unserved,
        left_stopped,
        lost,
        terms: after.terms.saturating_sub(before.terms),
        leaders: [before.led, after.led],
        settling,
        gossip_bytes,
        load,
        cache_aside,
    }))
}

/// Starts the nodes that were left stopped, so that acknowledged writes are looked for on a whole cluster.
fn settle(cluster: &Cluster<'_>, stopped: &[u64]) -> Result<Settling, LoadError> {
    let began = Instant::now();
    cluster.nodes.start(stopped)?;
    cluster.wait_until_whole(WAIT_TIMEOUT)?;
    let whole_ms = began.elapsed().as_secs_f64() * 1e3;
    let even = observe::wait_until_even_among(cluster.client(), &cluster.nodes.ids(), EVEN)?;
    Ok(Settling {
        whole_ms,
        even_ms: even.map(|even| even.as_secs_f64() * 1e3),
    })
}

/// Each node's CPU while nobody asks for anything, over the second half of `idle`: the first is for shards to quiesce.
fn idle_cpu(nodes: &Nodes<'_>, idle: Duration, stop: &AtomicBool) -> BTreeMap<u64, f64> {
    sleep(idle / 2, stop);
    let before = nodes.running();
    let began = Instant::now();
    sleep(idle / 2, stop);
    let after = nodes.running();
    let lasted = began.elapsed();
    let share = |(id, ns): (u64, u64)| {
        let since = ns.saturating_sub(*before.get(&id)?);
        Some((id, since as f64 / lasted.as_nanos() as f64))
    };
    after.into_iter().filter_map(share).collect()
}
