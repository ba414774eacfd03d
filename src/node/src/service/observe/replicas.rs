//! The counters and gauges of one core's replicas and journal.

use bytes::BytesMut;
use generation_env::types::stats;
use generation_raft::catch_up::Progress;

use crate::shard::group::GroupContext;

/// Appends them to the core's part of `Stats`.
pub(super) fn encode(context: &GroupContext, out: &mut BytesMut) {
    let is_alive = |node| node == context.node || context.transport.is_alive(node);
    let mut led = 0;
    let mut leaderless = 0;
    let mut under_replicated = 0;
    for (shard, replica) in context.shards.replicas() {
        let has_leader = replica.leader().is_some_and(|leader| is_alive(leader.place.node));
        leaderless += u64::from(!has_leader || !replica.has_quorum(is_alive));
        if !replica.leads() {
            continue;
        }
        let members = replica.members();
        let voters = members.all.iter().filter(|(id, _)| members.voters.contains(id));
        let available = voters.filter(|(_, place)| is_alive(place.node)).count();
        led += 1;
        under_replicated += u64::from(available < context.views.with(|view| view.targets(shard).len()));
        // A node that is being given a new replica is listed with the old one too. Ids ascend.
        let followers = members.all.iter().filter(|(_, place)| place.node != context.node);
        let newest: std::collections::BTreeMap<u64, u64> = followers.map(|(id, place)| (place.node, *id)).collect();
        for (node, id) in newest {
            stats::encode_of_shard(shard, &[(&format!("follower.{node}.lag"), replica.lag(id))], out);
            if let Some(progress) = replica.catch_up_of(id).filter(|_| is_alive(node)) {
                encode_catch_up(shard, node, progress, out);
            }
        }
    }
    let (snapshots, snapshot_failures) = context.shards.snapshot_counts();
    for (name, value) in [
        ("shards_led", led),
        ("shards_leaderless", leaderless),
        ("shards_under_replicated", under_replicated),
        ("elections", context.ready.elections()),
        ("transfers_to_clients", context.leadership.transfers_to_clients()),
        ("snapshots", snapshots),
        ("snapshot_failures", snapshot_failures),
    ] {
        stats::encode_of_core(context.core, name, value, out);
    }
    if context.core == 0 {
        encode_fitness(context, out);
    }
    let journal = context.shards.journal();
    journal.sync_times().encode(context.core, "journal_sync", out);
    if context.core == 0
        && let Some(bytes) = journal.available_bytes()
    {
        stats::encode_of_node("disk_available_bytes", bytes, out);
    }
}

fn encode_fitness(context: &GroupContext, out: &mut BytesMut) {
    let fitness = context.leadership.fitness();
    stats::encode_of_node("link_lossy", fitness.is_lossy.into(), out);
    stats::encode_of_node("clock_wrong", fitness.clocks.wrong.contains(&context.node).into(), out);
    stats::encode_of_node("core_stuck", fitness.has_stuck_core.into(), out);
    stats::encode_of_node("cpu_starved", fitness.is_starved.into(), out);
    for node in &fitness.impaired {
        stats::encode_of_node(&format!("unfit_peer.{node}"), 1, out);
    }
}

fn encode_catch_up(shard: u16, node: u64, progress: Progress, out: &mut BytesMut) {
    let transfer = progress.transfer;
    for (name, value) in [
        ("lag_bytes", progress.lag_bytes),
        ("snapshots", progress.snapshots),
        ("snapshot_bytes", transfer.map_or(0, |transfer| transfer.len_bytes)),
        (
            "snapshot_sent_bytes",
            transfer.map_or(0, |transfer| transfer.sent_bytes),
        ),
        ("stalled_ms", progress.stalled.as_millis() as u64),
    ] {
        stats::encode_of_shard(shard, &[(&format!("follower.{node}.{name}"), value)], out);
    }
}
