//! What records note of settled shards: how busy they are and, with nothing else to do, where their homes are.

use super::Plan;
use crate::cluster::leaders::Rates;
use crate::cluster::load::rate_of;
use crate::cluster::observed::Observed;
use crate::cluster::records::{Record, RecordKey, Shard};
use crate::cluster::view::Cluster;

/// Plans the step that records a shard's new level of load, unless its record `is_changed` by another step.
pub(super) fn note_load(
    cluster: &Cluster,
    seen: &Observed,
    shard: &Shard,
    is_changed: impl Fn(RecordKey) -> bool,
    plan: &mut Plan,
) {
    let key = RecordKey::Shard(shard.number);
    let Some((_, report)) = seen.report(seen.shards.get(&shard.number)) else {
        return;
    };
    let load = report.level(shard.load);
    if load != shard.load && !is_changed(key) {
        let text = format!("{key}: load is about {} operations per second", rate_of(load));
        plan.step(cluster, &Record::Shard(Shard { load, ..shard.clone() }), text);
    }
}

/// Plans the step that records a shard's home, if it is a new one.
pub(super) fn note_home(cluster: &Cluster, shard: &Shard, home: Option<u64>, plan: &mut Plan) {
    if home != shard.home {
        let name = home.map_or("unset".to_owned(), |home| format!("node {home}"));
        let text = format!("{}: preferred leader is {name}", RecordKey::Shard(shard.number));
        plan.step(cluster, &Record::Shard(Shard { home, ..shard.clone() }), text);
    }
}

/// The measurements for relieving busy nodes, in a cluster whose shards all have records.
///
/// A node takes part in an exchange when whatever is at home there is led from there, nothing else is, and it is known what all of that
/// serves. One that is not fit, or whose replica lags too far to take over, therefore takes part in none, and no exchange follows another
/// before it was seen what that has brought.
pub(super) fn rates(cluster: &Cluster, seen: &Observed) -> Rates {
    let mut free = seen.fit(cluster);
    let mut measured = Vec::new();
    for shard in cluster.shards() {
        let report = seen.report(seen.shards.get(&shard.number));
        let leader = report.map(|(leader, _)| leader);
        let rate = report.and_then(|(_, report)| report.load);
        if leader != shard.home || rate.is_none() {
            for node in leader.iter().chain(&shard.home) {
                free.remove(node);
            }
        }
        measured.push(rate.unwrap_or(0));
    }
    Rates { free, measured }
}
