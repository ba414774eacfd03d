//! Keeps the request service within the node's memory limit by lowering the limits of its buffers when memory is short.
//!
//! Replies, watch histories, Raft logs and other buffers each have a configured maximum, their *cap*. Together the caps can exceed the
//! memory that is free. The core therefore measures its share of the free memory, its [pool](generation_env::types::memory::Pool), and this
//! module turns each measurement into new limits. A component may keep what it holds and take a share of what is free, up to its cap. Even
//! the lowest limits let one request with a value of the maximum length through.
//!
//! This module only sets the limits. Each component enforces its own, and the core's [`Arbiter`] chooses who waits or must give up memory.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Holdings, Pool, Room};
use generation_env::types::origin::ChannelRef;
use generation_proto::arbiter::Arbiter;

use super::Service;

const MIB: usize = 1 << 20;

/// The memory that the watch history leaves free in a core's pool, so that the history never makes a client wait.
const HISTORY_MARGIN_BYTES: i64 = 4 << 20;

/// The watch history keeps its cap divided by this number until the pool is overdrawn. Watches need some history to survive a failover.
const HISTORY_KEPT_SHARE: usize = 8;

/// Returns the limit for a watch history that currently holds `held` bytes.
///
/// A buffer drains, but a history only grows to its limit. If it could take all free memory, the pool would stay empty.
fn history_limit(room: &Room, held: usize, cap: usize) -> usize {
    let fitting = held.saturating_add_signed(room.free_bytes.saturating_sub(HISTORY_MARGIN_BYTES) as isize);
    fitting
        .max(cap / HISTORY_KEPT_SHARE)
        .min(room.tolerates(held, MIB, cap))
}

/// Estimates the node's free memory, including what the watch histories would release if each core's history holds `held` bytes.
///
/// The histories shrink only after the memory has been taken, so the estimate is limited to what the pool can tolerate until then.
fn available_bytes(room: &Room, held: usize, cores: usize) -> usize {
    let share = room.free_bytes.saturating_add_unsigned(held as u64);
    let share = usize::try_from(share.min(room.tolerated_bytes)).unwrap_or(0);
    share.saturating_mul(cores).max(room.node_bytes)
}

impl Service {
    /// The arbiter of the buffers of this core's clients.
    pub(crate) fn arbiter(&self) -> Rc<RefCell<Arbiter>> {
        Rc::clone(self.replies.arbiter())
    }

    /// The bytes of replies that wait in some channels.
    pub(crate) fn output_bytes(&self, channels: &[ChannelRef]) -> usize {
        let found = channels
            .iter()
            .filter_map(|channel| self.replies.channels().get(*channel));
        found.map(|channel| channel.output().len()).sum()
    }

    /// Measures the pool, sets the limits of the service's components from the result, and returns the measurement.
    ///
    /// No limit exceeds its value in `caps`. `frontend_bytes` is the memory that the front ends hold, which the service cannot count
    /// itself.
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
        let buffers = frontend_bytes + self.replies.buffered_bytes() + logs + copies;
        let budget_bytes = self.shards.node_budget();
        let mut room = pool.read(now, budget_bytes, buffers as u64, || {
            caps.claims.set_budget(self.shards.budget_with_spare());
            let mut holdings = Holdings {
                passing_bytes: (buffers + history) as u64,
                ..Holdings::default()
            };
            for member in self.shards.members_mut() {
                member.with(|shard| {
                    let stats = shard.stats();
                    holdings.entry_bytes += stats.resident_bytes - stats.snapshot_bytes;
                    holdings.deferred_bytes += shard.deferred_bytes();
                });
            }
            holdings
        });
        room.node_bytes = available_bytes(&room, history, usize::from(self.router.cores()));
        self.counters.pool_empty_time = pool.empty_time();

        // Replication and snapshots may use the pool's reserve, so they are the last to be restricted.
        let value = self.limits.max_value_len;
        if let Some(context) = self.shards.context() {
            let log_bytes = room.tolerates(logs, (4 * value).max(16 * MIB), caps.log_bytes);
            let copy_bytes = room.tolerates(copies, (2 * value).max(16 * MIB), caps.snapshot_copy_bytes);
            context.shards.limit_memory(log_bytes, copy_bytes);
        }
        let history_bytes = history_limit(&room, history, caps.watch_history_bytes);
        self.watches.histories().set_limit(history_bytes);
        // These two are small or absent nearly always, and are not counted between ticks.
        self.node_limits.old_version_bytes = room.tolerates(0, 8 * MIB + value, caps.old_version_bytes);
        self.node_limits.waiter_bytes = room.tolerates(0, 4 * MIB, caps.waiter_bytes);
        self.node_limits.key_bytes = match room.lasting_bytes {
            0 => caps.key_bytes.min(MIB as u64),
            _ => caps.key_bytes,
        };
        self.clients.openings.follow_pool(&room);
        self.replies.follow_pool(&room, caps, now);
        self.budgets.write_gate.follow_pool(room.writes);
        pool.note_demand(self.budgets.write_gate.take_demand());
        self.packer.set_tight(room.is_reclaiming);
        self.watches.follow_pool(&room, caps);
        self.procedures.follow_pool(&room, pool);
        if let Some(forwarder) = &mut self.forwarder {
            forwarder.follow_pool(&room);
        }
        room
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::memory::WriteRoom;

    use super::*;

    /// A reading of one of two cores, each of which may overdraw 22 MiB.
    fn room(free_mib: i64) -> Room {
        Room {
            free_bytes: free_mib << 20,
            tolerated_bytes: (free_mib + 22) << 20,
            lasting_bytes: 0,
            node_bytes: 2 * usize::try_from(free_mib << 20).unwrap_or(0),
            possible_bytes: 0,
            writes: WriteRoom::Unchecked,
            is_reclaiming: false,
            is_critical: false,
        }
    }

    #[test]
    fn the_history_shrinks_before_clients_have_to_wait() {
        for (free, held, limit) in [(100, 0, 32), (10, 20, 26), (0, 20, 16), (-15, 20, 4), (-30, 4, 1)] {
            assert_eq!(history_limit(&room(free), held * MIB, 32 * MIB), limit * MIB, "{free}");
        }
    }

    #[test]
    fn the_history_counts_as_free_as_far_as_the_pool_tolerates() {
        for (free, held, available) in [(11, 0, 22), (11, 10, 42), (11, 32, 66), (-5, 4, 0), (-30, 32, 0)] {
            assert_eq!(available_bytes(&room(free), held * MIB, 2), available * MIB, "{free}");
        }
    }
}
