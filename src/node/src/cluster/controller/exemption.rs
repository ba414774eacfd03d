//! The lease that a member of a cache's controller grants itself, if nothing can be reassigned without its vote.
//!
//! Its log then has every suspension and recreation that is committed, and any later one is committed after the lease has begun. That is
//! all that a leader's grant says, so a recreation waits out such a lease like any other. It ends by itself once the
//! member has accepted a change of the members, because it is not renewed.

use generation_engine::batch::Batch;
use generation_engine::{Command, Version};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::records::{RecordKey, Shard, parse_key};
use generation_placement::cluster::{Cluster, cache, departures};

use super::group::RecordGroup;

/// The count of recreations for a lease that has begun before this call, if this node may grant it to itself.
pub(super) async fn grant(group: &RecordGroup) -> Option<u64> {
    if !departures::are_followed(&group.records.get()) || group.pending_restart().is_some() {
        return None;
    }
    let tail = group.replica()?.tail_if_indispensable().await?;
    group.load_applied_records();
    let records = group.records.get();
    // A disk that was restored from a copy has a log that others have gone beyond.
    let is_complete = Version::from(records.version()).index() <= tail.last_index;
    let is_in_doubt = tail.unapplied.iter().any(|entry| may_recreate(&records, entry));
    (is_complete && (!is_in_doubt || active(Mutant::UnappliedRecreationIgnored))).then(|| cache::recoveries(&records))
}

/// Whether a log entry, if it is committed, suspends or recreates a shard beyond what `records` say.
fn may_recreate(records: &Cluster, entry: &[u8]) -> bool {
    let recreates = |command: &Command<'_>| {
        let Command::Put { key, value, .. } = command else {
            return false;
        };
        let Ok(RecordKey::Shard(number)) = parse_key(key) else {
            return false;
        };
        let known = records.shard(number).map_or(0, cache::recoveries_of);
        Shard::decode(number, value).map_or(true, |shard| cache::recoveries_of(&shard) > known)
    };
    Batch::parse(entry).map_or(true, |batch| {
        let mut commands = batch.as_slice().iter().filter_map(|operation| operation.command());
        commands.any(recreates)
    })
}
