//! Limits the memory of the old versions that a core's shards retain for readers of long replies.
//!
//! A reader that goes away does not release its version, and one that is slow looks the same. So versions that are not being read have a
//! second, lower limit, which leaves most of the free memory to new commands.

use generation_engine::Shard;
use generation_env::types::memory::Room;

use crate::shard::local::LocalShards;

/// Idle versions may hold one byte for every so many that are free.
const FREE_PER_IDLE_BYTE: i64 = 3;

/// The limits of one core.
#[derive(Debug)]
pub(super) struct OldVersions {
    limit_bytes: usize,
    idle_limit_bytes: usize,
}

impl OldVersions {
    pub(super) const fn new(cap_bytes: usize) -> Self {
        Self {
            limit_bytes: cap_bytes,
            idle_limit_bytes: cap_bytes,
        }
    }

    /// Sets the limits from a reading of the pool. Versions are absent nearly always, so what they hold is not counted for it.
    pub(super) fn follow_pool(&mut self, room: &Room, least_bytes: usize, cap_bytes: usize) {
        self.limit_bytes = room.tolerates(0, least_bytes, cap_bytes);
        let idle_bytes = usize::try_from(room.free_bytes / FREE_PER_IDLE_BYTE).unwrap_or(0);
        self.idle_limit_bytes = idle_bytes.max(least_bytes);
    }

    /// Drops versions until the `active` shards are within both limits.
    pub(super) fn enforce(&self, shards: &mut LocalShards, active: &[u16]) {
        let holds_any = |shard: &u16| shards.member_mut(*shard).with(|state| state.retained_bytes()) > Some(0);
        let holders: Vec<u16> = active.iter().copied().filter(holds_any).collect();
        let mut shrink = |limit_bytes: usize, held: fn(&Shard) -> u64, drop_one: fn(&mut Shard)| {
            let of_shard = |shard: &u16| Some((shards.member_mut(*shard).with(|state| held(state))?, *shard));
            let mut all: Vec<(u64, u16)> = holders.iter().filter_map(of_shard).collect();
            // The shard that holds the most gives one up.
            while all.iter().map(|(bytes, _)| bytes).sum::<u64>() > limit_bytes as u64
                && let Some((bytes, shard)) = all.iter_mut().max()
            {
                let left = shards.member_mut(*shard).with(|state| {
                    drop_one(state);
                    held(state)
                });
                *bytes = left.unwrap_or(0);
            }
        };
        shrink(
            self.idle_limit_bytes,
            Shard::idle_retained_bytes,
            Shard::drop_idle_version,
        );
        shrink(self.limit_bytes, Shard::retained_bytes, Shard::drop_retained_version);
    }
}
