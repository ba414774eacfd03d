//! Keeps the old versions of collections that a core's shards retain for readers within one limit.

use crate::shard::local::LocalShards;

/// Drops versions, each from the shard that holds the most, until the `active` shards hold at most `limit_bytes`.
pub(super) fn enforce(shards: &mut LocalShards, active: &[u16], limit_bytes: usize) {
    let of_shard = |shard: &u16| Some((shards.member_mut(*shard).with(|state| state.retained_bytes())?, *shard));
    let mut held: Vec<(u64, u16)> = active
        .iter()
        .filter_map(of_shard)
        .filter(|(bytes, _)| *bytes > 0)
        .collect();
    while held.iter().map(|(bytes, _)| bytes).sum::<u64>() > limit_bytes as u64
        && let Some((bytes, shard)) = held.iter_mut().max()
    {
        let left = shards.member_mut(*shard).with(|state| {
            state.drop_retained_version();
            state.retained_bytes()
        });
        *bytes = left.unwrap_or(0);
    }
}
