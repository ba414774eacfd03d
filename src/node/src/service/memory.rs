//! Lowers the limits of the service's parts while the core's [pool](generation_env::types::memory::Pool) is short.
//!
//! Each part has its own way to stay within a limit, and to choose the identity that holds the most. Here each gets what it holds and a
//! share of what is free, up to its cap. The least limits let one request of the longest value through.

use std::time::Instant;

use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Holdings, Pool, Room};

use super::Service;

const MIB: usize = 1 << 20;

impl Service {
    /// Reads the pool, and applies the reading within `caps`. The front ends hold `frontend_bytes` beside what the service knows of.
    pub(crate) fn read_pool(
        &mut self,
        pool: &mut Pool,
        caps: &NodeLimits,
        frontend_bytes: usize,
        now: Instant,
    ) -> Room {
        let context = self.shards.context();
        let (logs, copies) = context.map_or((0, 0), |context| context.shards.memory_bytes());
        let history = self.watches.histories().used();
        let passing = frontend_bytes + self.replies.buffered_bytes() + logs + copies + history;
        let budget_bytes = self.shards.node_budget();
        let room = pool.read(now, budget_bytes, || {
            caps.claims.set_budget(budget_bytes);
            let members = self.shards.members_mut().iter_mut();
            let stats = members.filter_map(|member| member.with(|shard| shard.stats()));
            Holdings {
                entry_bytes: stats.map(|held| held.resident_bytes - held.snapshot_bytes).sum(),
                passing_bytes: passing as u64,
            }
        });
        self.counters.pool_empty_time = pool.empty_time();

        // Replication and snapshots may use the reserve, and are the last to give way.
        let value = self.limits.max_value_len;
        if let Some(context) = self.shards.context() {
            let log_bytes = room.tolerates(logs, (4 * value).max(16 * MIB), caps.log_bytes);
            let copy_bytes = room.tolerates(copies, (2 * value).max(16 * MIB), caps.snapshot_copy_bytes);
            context.shards.limit_memory(log_bytes, copy_bytes);
        }
        let history_bytes = room.tolerates(history, MIB, caps.watch_history_bytes);
        self.watches.histories().set_limit(history_bytes);
        // These two are small or absent nearly always, and are not counted between ticks.
        self.node_limits.old_version_bytes = room.tolerates(0, 8 * MIB + value, caps.old_version_bytes);
        self.node_limits.waiter_bytes = room.tolerates(0, 4 * MIB, caps.waiter_bytes);
        self.node_limits.key_bytes = match room.lasting_bytes {
            0 => caps.key_bytes.min(MIB as u64),
            _ => caps.key_bytes,
        };
        self.clients.openings.follow_pool(&room);
        self.replies.follow_pool(&room, caps);
        self.watches.follow_pool(&room, caps);
        self.procedures.follow_pool(&room);
        if let Some(forwarder) = &mut self.forwarder {
            forwarder.follow_pool(&room);
        }
        room
    }
}
