//! A core's pool: its share of the memory that the process may still take.
//!
//! The pool is measured and not counted. Its use is the resident size of the process, so it includes what no counter knows: the
//! transport's buffers, Lua's heaps, the allocator's waste. Budget that entries do not use yet is free for buffers.
//!
//! ```text
//! resident   0 ────────────────────────────── empty ───────────── overdrawn ───────────── limit
//!              a part may take half of what is free   whoever holds most waits   they lose it
//!                                               └────────────────── reserve ─────────────────┘
//! ```
//!
//! The reserve is for replication, snapshots, administration, the kernel, and whatever one turn takes before the next reading.
//!
//! # Invariants
//! - Readings follow each other faster than memory can be written, so that the free part is not used up between two of them.
//! - What cannot be taken back, such as connections and idempotency keys, never gets the memory that entries will need.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::MemoryBound;

const MIB: u64 = 1 << 20;

/// The reserve is this much for the node and for each core, and a 64th of the limit.
const RESERVE_BYTES: u64 = 32 * MIB;
const CORE_RESERVE_BYTES: u64 = 24 * MIB;

/// What lasting uses leave for the buffers of each core.
const CORE_BUFFER_BYTES: u64 = 32 * MIB;

/// More than a core can write to fresh memory in a microsecond.
const BYTES_PER_MICROSECOND: u64 = 8 << 10;

/// The bounds of the time between two readings. A core that sleeps takes none.
const LEAST_INTERVAL: Duration = Duration::from_micros(500);
const MOST_INTERVAL: Duration = Duration::from_secs(1);

/// The least time between two requests to the allocator to return its free memory.
const RELEASE_INTERVAL: Duration = Duration::from_millis(20);

/// The time between two counts of what the core holds, and the same while little is left for lasting uses.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
const SHORT_COUNT_INTERVAL: Duration = Duration::from_millis(100);

/// How a core learns of the process's memory.
#[derive(Debug, Clone, Copy)]
pub struct MemoryProbe {
    /// The resident size of the process, in bytes; 0 if the system does not say.
    pub resident_bytes: fn() -> u64,
    /// The kernel's buffers of the process's sockets, in bytes.
    pub socket_bytes: fn() -> u64,
    /// Has the allocator return to the system what the calling thread has freed.
    pub release: fn(),
}

impl MemoryProbe {
    /// What a control group charges the process for: its resident size and its sockets.
    pub fn charged_bytes(&self) -> u64 {
        (self.resident_bytes)() + (self.socket_bytes)()
    }
}

/// What one core holds, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holdings {
    /// The memory of its replicas' entries.
    pub entry_bytes: u64,
    /// Buffers and logs, which shrink when the pool does.
    pub passing_bytes: u64,
}

/// The state that the pools of a node share. Clones are the same state.
#[derive(Debug, Clone, Default)]
pub struct PoolSignals(Arc<Signals>);

#[derive(Debug, Default)]
struct Signals {
    /// The sums of all cores' [`Holdings`].
    sums: [AtomicU64; 2],
    is_short: AtomicBool,
}

impl PoolSignals {
    /// Notes that work was refused or stopped for lack of free memory.
    pub(super) fn note_shortage(&self) {
        self.0.is_short.store(true, Ordering::Relaxed);
    }

    /// Whether that has happened since the last call.
    pub(super) fn take_shortage(&self) -> bool {
        self.0.is_short.swap(false, Ordering::Relaxed)
    }
}

/// The part of a node's limit that clients cannot use.
pub(super) fn reserve_bytes(limit_bytes: u64, cores: u64) -> u64 {
    (RESERVE_BYTES + cores * CORE_RESERVE_BYTES + limit_bytes / 64).min(limit_bytes / 4)
}

/// A reading of a core's pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// The core's share of what is free. It is negative while the reserve is in use.
    pub free_bytes: i64,
    /// The same, with the half of the reserve that may be used while buffers drain.
    pub tolerated_bytes: i64,
    /// The core's share of what is left for uses that cannot be taken back.
    pub lasting_bytes: usize,
    /// What is free in the whole node.
    pub node_bytes: usize,
    /// The most that the node could have free: if all buffers drained, and the entries returned their [loan](super::Lender).
    pub possible_bytes: usize,
}

impl Room {
    /// The limit up to which a part that holds `held` bytes takes more. It is at least `least`, unless its `cap` is lower.
    pub fn admits(&self, held: usize, least: usize, cap: usize) -> usize {
        within(held, self.free_bytes / 2, least, cap)
    }

    /// The limit above which such a part drops what it holds.
    pub fn tolerates(&self, held: usize, least: usize, cap: usize) -> usize {
        within(held, self.tolerated_bytes, least, cap)
    }

    /// The limit of a number of lasting things of `each` bytes, of which there are `count`. One holder may have seven eighths of it.
    pub fn count_limit(&self, count: usize, each: usize, least: usize, cap: usize) -> usize {
        let fitting = count.saturating_add(self.lasting_bytes / 2 / each);
        fitting.saturating_add(fitting / 7).max(least).min(cap)
    }
}

fn within(held: usize, more: i64, least: usize, cap: usize) -> usize {
    let more = isize::try_from(more).unwrap_or(if more < 0 { isize::MIN } else { isize::MAX });
    held.saturating_add_signed(more).max(least).min(cap)
}

/// See the module.
#[derive(Debug)]
pub struct Pool {
    probe: MemoryProbe,
    bound: MemoryBound,
    signals: PoolSignals,
    /// This core's part of the signals.
    published: Holdings,
    lasting_bytes: usize,
    possible_bytes: usize,
    /// Work has lacked memory since the last release.
    is_short: bool,
    /// Since when it has been empty, and for how long before that.
    empty_since: Option<Instant>,
    empty_time: Duration,
    next_reading: Instant,
    next_count: Instant,
    next_release: Instant,
}

impl Pool {
    /// A pool whose first reading is due.
    pub fn new(probe: MemoryProbe, bound: MemoryBound, signals: PoolSignals, now: Instant) -> Self {
        Self {
            probe,
            bound,
            signals,
            published: Holdings::default(),
            lasting_bytes: 0,
            possible_bytes: 0,
            is_short: false,
            empty_since: None,
            empty_time: Duration::ZERO,
            next_reading: now,
            next_count: now,
            next_release: now,
        }
    }

    /// Whether it is time to [read](Self::read).
    #[inline]
    pub fn is_due(&self, now: Instant) -> bool {
        self.next_reading <= now
    }

    /// For how long it has been empty in all, until the last reading.
    pub const fn empty_time(&self) -> Duration {
        self.empty_time
    }

    /// Notes that work has lacked free memory. The next reading has the allocator return what it keeps, and a cache returns some of its loan.
    pub fn note_shortage(&mut self) {
        self.is_short = true;
        self.signals.note_shortage();
    }

    /// Measures what is free with the budget in force. `count` is called now and then.
    pub fn read(&mut self, now: Instant, budget_bytes: u64, count: impl FnOnce() -> Holdings) -> Room {
        let cores = u64::from(self.bound.footprint.cores.max(1));
        let limit = self.bound.limit_bytes(budget_bytes);
        let reserve = reserve_bytes(limit, cores);
        let empty_at = limit - reserve;
        let mut resident = self.probe.charged_bytes();
        if (self.is_short || resident + reserve / 4 > empty_at) && self.next_release <= now {
            (self.is_short, self.next_release) = (false, now + RELEASE_INTERVAL);
            (self.probe.release)();
            resident = self.probe.charged_bytes();
        }
        if resident > empty_at + reserve / 2 {
            self.signals.note_shortage();
        }
        if self.next_count <= now {
            let all = self.publish(count());
            // Entries seldom take all that they may.
            let full = budget_bytes.saturating_add(budget_bytes / 8);
            let (awaited, beyond) = (
                full.saturating_sub(all.entry_bytes),
                all.entry_bytes.saturating_sub(full),
            );
            let borrowed = if self.bound.lends { beyond } else { 0 };
            let possible = empty_at.saturating_sub(all.entry_bytes - borrowed);
            self.possible_bytes = usize::try_from(possible).unwrap_or(usize::MAX);
            let taken = resident
                .saturating_sub(all.passing_bytes + borrowed)
                .saturating_add(awaited);
            let left = empty_at.saturating_sub(taken.saturating_add(cores * CORE_BUFFER_BYTES)) / cores;
            self.lasting_bytes = usize::try_from(left).unwrap_or(usize::MAX);
            let is_short = left < CORE_BUFFER_BYTES;
            self.next_count = now + if is_short { SHORT_COUNT_INTERVAL } else { COUNT_INTERVAL };
        }
        let free = empty_at.saturating_sub(resident);
        let interval = Duration::from_micros(free / cores / BYTES_PER_MICROSECOND);
        self.next_reading = now + interval.clamp(LEAST_INTERVAL, MOST_INTERVAL);
        if let Some(since) = std::mem::replace(&mut self.empty_since, (free == 0).then_some(now)) {
            self.empty_time += now.saturating_duration_since(since);
        }
        let share = |line: u64| {
            let share = (i128::from(line) - i128::from(resident)) / i128::from(cores);
            i64::try_from(share).unwrap_or(i64::MAX)
        };
        Room {
            free_bytes: share(empty_at),
            tolerated_bytes: share(empty_at + reserve / 2),
            lasting_bytes: self.lasting_bytes,
            node_bytes: usize::try_from(free).unwrap_or(usize::MAX),
            possible_bytes: self.possible_bytes,
        }
    }

    /// Replaces this core's part of the node's sums, and returns those.
    fn publish(&mut self, own: Holdings) -> Holdings {
        let before = std::mem::replace(&mut self.published, own);
        let change = |place: usize, before: u64, after: u64| {
            let difference = after.wrapping_sub(before);
            let sum = self.signals.0.sums[place].fetch_add(difference, Ordering::Relaxed);
            sum.wrapping_add(difference)
        };
        Holdings {
            entry_bytes: change(0, before.entry_bytes, own.entry_bytes),
            passing_bytes: change(1, before.passing_bytes, own.passing_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::types::memory::Footprint;

    thread_local! {
        /// The resident size, and the part of it that the allocator would return, in MiB.
        static PROCESS: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    }

    const BUDGET: u64 = 200 * MIB;

    /// The pools of a node of 512 MiB.
    fn pools<const CORES: usize>() -> ([Pool; CORES], Instant) {
        let probe = MemoryProbe {
            resident_bytes: || PROCESS.get().0 * MIB,
            socket_bytes: || 0,
            release: || PROCESS.set((PROCESS.get().0 - PROCESS.get().1, 0)),
        };
        let bound = MemoryBound {
            footprint: Footprint {
                cores: CORES as u16,
                has_logs_in_memory: false,
            },
            configured_bytes: Some(512 * MIB),
            ..MemoryBound::default()
        };
        #[expect(clippy::disallowed_methods, reason = "only differences count")]
        let (signals, now) = (PoolSignals::default(), Instant::now());
        let pool = |_| Pool::new(probe, bound.clone(), signals.clone(), now);
        (std::array::from_fn(pool), now)
    }

    #[test]
    fn a_part_gets_half_of_what_is_free_and_loses_only_what_overdraws_the_pool() {
        let ([mut pool], now) = pools();
        let mut limits = |resident| {
            PROCESS.set((resident, 0));
            let room = pool.read(now, BUDGET, Holdings::default);
            let (held, least, cap) = (50 << 20, 4 << 20, 128 << 20);
            (
                room.admits(held, least, cap) >> 20,
                room.tolerates(held, least, cap) >> 20,
            )
        };
        assert_eq!(limits(100), (128, 128));
        assert_eq!(limits(408), (70, 122));
        assert_eq!(limits(448), (50, 82));
        assert_eq!(limits(490), (29, 40));
        assert_eq!(limits(600), (4, 4));
    }

    #[test]
    fn memory_that_was_freed_is_returned_before_it_counts_and_readings_come_sooner_when_little_is_free() {
        let ([mut pool], now) = pools();
        PROCESS.set((500, 116));
        assert_eq!(pool.read(now, BUDGET, Holdings::default).free_bytes, 64 << 20);
        assert!(!pool.is_due(now + Duration::from_millis(8)) && pool.is_due(now + Duration::from_millis(9)));
        PROCESS.set((450, 0));
        for passed in [10, 40] {
            pool.read(now + Duration::from_millis(passed), BUDGET, Holdings::default);
            assert!(pool.is_due(now + Duration::from_millis(passed + 1)));
        }
        assert_eq!(pool.empty_time(), Duration::from_millis(30));
    }

    #[test]
    fn lasting_uses_get_the_same_room_whether_entries_and_buffers_are_there_or_not() {
        let ([mut first, mut second], mut now) = pools();
        for (resident, entries, passing) in [(65, 0, 0), (265, 100, 0), (405, 100, 70), (65, 0, 0)] {
            PROCESS.set((resident, 0));
            now += COUNT_INTERVAL;
            let each = || Holdings {
                entry_bytes: entries * MIB,
                passing_bytes: passing * MIB,
            };
            first.read(now, BUDGET, each);
            assert_eq!(second.read(now, BUDGET, each).lasting_bytes, 35 << 20);
        }
    }
}
