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

use std::time::{Duration, Instant};

use super::lines::Lines;
use super::signals::Sum;
use super::{MemoryBound, PoolSignals, Reserve};

const MIB: u64 = 1 << 20;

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

/// The time within which the allocator returns what a buffer has freed.
const PEAK_INTERVAL: Duration = Duration::from_millis(500);

/// How many times the length of a long write must be free for the allocator to keep its freed memory. That is more than the copies
/// which any write needs, so the next one of its size is not refused because of what is kept.
const AMPLE_COPIES: usize = 8;

/// How a core learns of the process's memory.
#[derive(Debug, Clone, Copy)]
pub struct MemoryProbe {
    /// The resident size of the process, in bytes; 0 if the system does not say.
    pub resident_bytes: fn() -> u64,
    /// The part of that which is the program's code and constants, in bytes.
    pub program_bytes: fn() -> u64,
    /// The kernel's buffers of the process's sockets, in bytes.
    pub socket_bytes: fn() -> u64,
    /// Has the allocator return to the system what the calling thread has freed.
    pub release: fn(),
    /// Has the allocator keep its free memory for a few seconds more, unless that is [released](Self::release).
    pub retain: fn(),
    /// Takes the pages of the program out of the resident size, until they are used again.
    pub unmap_program: fn(),
}

impl MemoryProbe {
    /// What a control group charges the process for: its resident size and its sockets. It is 0 if the system does not say.
    pub fn charged_bytes(&self) -> u64 {
        match (self.resident_bytes)() {
            0 => 0,
            resident_bytes => resident_bytes + (self.socket_bytes)(),
        }
    }
}

/// What one core holds, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holdings {
    /// The memory of its replicas' entries.
    pub entry_bytes: u64,
    /// Buffers and logs, which shrink when the pool does.
    pub passing_bytes: u64,
    /// What its replicas will take beside that once they evict.
    pub deferred_bytes: u64,
}

/// The memory that writes may take before the next reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRoom {
    /// Only the budget limits them, because the reserve covers what it does not allow for.
    Unchecked,
    /// Large writes may take so many bytes together.
    Free(u64),
    /// The entries have passed their share of the limit, and their loan is being cut.
    Exhausted,
}

/// The most that a core's buffers have held in the last one or two [`PEAK_INTERVAL`]s.
#[derive(Debug)]
struct RecentPeak {
    bytes: [u64; 2],
    until: Instant,
}

impl RecentPeak {
    fn update(&mut self, bytes: u64, now: Instant) -> u64 {
        if self.until <= now {
            let is_recent = now < self.until + PEAK_INTERVAL;
            (self.bytes, self.until) = ([if is_recent { self.bytes[1] } else { 0 }, 0], now + PEAK_INTERVAL);
        }
        self.bytes[1] = self.bytes[1].max(bytes);
        self.bytes[0].max(self.bytes[1])
    }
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
    /// The core's room for writes.
    pub writes: WriteRoom,
    /// A cache lacks memory, so the holes between its entries are to be returned.
    pub is_reclaiming: bool,
    /// A cache is about to pass its limit, and has yet to evict for that.
    pub is_critical: bool,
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
    /// This core's parts of the node's sums.
    published: Holdings,
    published_buffer_bytes: u64,
    buffers: RecentPeak,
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
            published_buffer_bytes: 0,
            buffers: RecentPeak {
                bytes: [0; 2],
                until: now,
            },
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

    /// Notes that work of unknown size has lacked free memory. The next reading has the allocator return what it keeps, and a cache returns some of its loan.
    pub fn note_shortage(&mut self) {
        self.is_short = true;
        self.signals.note_shortage();
    }

    /// Notes that work waits for so many bytes of free memory, unless that is 0. A cache evicts by that much.
    pub fn note_demand(&mut self, bytes: u64) {
        if bytes > 0 {
            self.is_short = true;
            self.signals.note_demand(bytes);
        }
    }

    /// Notes that a write of so many bytes is arriving in pieces, unless that is 0. If `room` is ample, the allocator keeps its free
    /// memory, so that the next such write takes no page faults.
    pub fn note_long_write(&self, len_bytes: usize, room: &Room) {
        if (1..=room.node_bytes / AMPLE_COPIES).contains(&len_bytes) {
            (self.probe.retain)();
        }
    }

    /// Measures what is free with the budget in force. The core's buffers and logs hold `buffer_bytes`. `count` is called now and then.
    pub fn read(
        &mut self,
        now: Instant,
        budget_bytes: u64,
        buffer_bytes: u64,
        count: impl FnOnce() -> Holdings,
    ) -> Room {
        let cores = u64::from(self.bound.footprint.cores.max(1));
        let loan = self.signals.loan_state();
        let limit = self.bound.limit_bytes(budget_bytes);
        let lines = Lines::new(limit, self.bound.footprint.cores, loan.reserve);
        let empty_at = lines.empty;
        let mut resident = self.probe.charged_bytes();
        if (self.is_short || resident + (limit - empty_at) / 4 > empty_at) && self.next_release <= now {
            (self.is_short, self.next_release) = (false, now + RELEASE_INTERVAL);
            (self.probe.release)();
            resident = self.probe.charged_bytes();
        }
        let peak = self.buffers.update(buffer_bytes, now);
        let part = &mut self.published_buffer_bytes;
        let all_buffer_bytes = self.signals.replace(Sum::Buffers, part, peak);
        let unbuffered = lines.without_buffers(resident, all_buffer_bytes);
        let is_critical = loan.has_loan && lines.critical_excess(resident, all_buffer_bytes).is_some();
        // A shortage doubles a cache's headroom, which would evict far more than a split or a move needs.
        if unbuffered > lines.overdrawn && !loan.is_rearranging {
            self.signals.note_shortage();
        }
        if self.next_count <= now {
            let all = self.publish(count());
            // Entries seldom take all that they may.
            let full = budget_bytes.saturating_add(budget_bytes / 8);
            let awaited = full.saturating_sub(all.entry_bytes);
            let beyond = all.entry_bytes.saturating_sub(full);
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
        let mut lasting_bytes = self.lasting_bytes;
        let mut writes = WriteRoom::Unchecked;
        if loan.has_loan && loan.reserve == Reserve::Small {
            // The reserve does not cover what arrives until a cut of the loan has freed memory.
            let left = lines.overdrawn.saturating_sub(unbuffered) / cores;
            lasting_bytes = lasting_bytes.min(usize::try_from(left).unwrap_or(usize::MAX));
            // Writes wait only for a cut that will come.
            let most_bytes = if loan.is_rearranging {
                lines.rearranging
            } else if resident > lines.overdrawn {
                lines.cut
            } else {
                empty_at
            };
            writes = if unbuffered > most_bytes || is_critical {
                WriteRoom::Exhausted
            } else {
                WriteRoom::Free(lines.overdrawn.saturating_sub(resident) / cores)
            };
        }
        Room {
            free_bytes: share(empty_at),
            tolerated_bytes: share(lines.overdrawn),
            lasting_bytes,
            node_bytes: usize::try_from(free).unwrap_or(usize::MAX),
            possible_bytes: self.possible_bytes,
            writes,
            is_reclaiming: loan.is_reclaiming,
            is_critical,
        }
    }

    /// Replaces this core's part of the node's sums, and returns those.
    fn publish(&mut self, own: Holdings) -> Holdings {
        let signals = &self.signals;
        let parts = &mut self.published;
        Holdings {
            entry_bytes: signals.replace(Sum::Entries, &mut parts.entry_bytes, own.entry_bytes),
            passing_bytes: signals.replace(Sum::Passing, &mut parts.passing_bytes, own.passing_bytes),
            deferred_bytes: signals.replace(Sum::Deferred, &mut parts.deferred_bytes, own.deferred_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::types::memory::Footprint;
    use crate::types::memory::signals::LoanState;

    thread_local! {
        /// The resident size, and the part of it that the allocator would return, in MiB.
        static PROCESS: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
        /// Whether the allocator was asked to keep its free memory.
        static RETAINS: Cell<bool> = const { Cell::new(false) };
    }

    const BUDGET: u64 = 200 * MIB;

    /// The pools of a node of 512 MiB.
    fn pools<const CORES: usize>() -> ([Pool; CORES], Instant) {
        let probe = MemoryProbe {
            resident_bytes: || PROCESS.get().0 * MIB,
            program_bytes: || 0,
            socket_bytes: || 0,
            release: || PROCESS.set((PROCESS.get().0 - PROCESS.get().1, 0)),
            retain: || RETAINS.set(true),
            unmap_program: || (),
        };
        let bound = MemoryBound {
            footprint: Footprint {
                cores: CORES as u16,
                ..Footprint::default()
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
            let room = pool.read(now, BUDGET, 0, Holdings::default);
            let held = 50 << 20;
            let least = 4 << 20;
            let cap = 128 << 20;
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
        assert_eq!(pool.read(now, BUDGET, 0, Holdings::default).free_bytes, 64 << 20);
        assert!(!pool.is_due(now + Duration::from_millis(8)) && pool.is_due(now + Duration::from_millis(9)));
        PROCESS.set((450, 0));
        for passed in [10, 40] {
            pool.read(now + Duration::from_millis(passed), BUDGET, 0, Holdings::default);
            assert!(pool.is_due(now + Duration::from_millis(passed + 1)));
        }
        assert_eq!(pool.empty_time(), Duration::from_millis(30));
    }

    #[test]
    fn free_memory_is_kept_for_long_writes_only_while_many_would_fit() {
        let ([mut pool], now) = pools();
        PROCESS.set((128, 0));
        let room = pool.read(now, BUDGET, 0, Holdings::default);
        let retains = [0, 40, 41].map(|len_mib| {
            pool.note_long_write(len_mib << 20, &room);
            RETAINS.take()
        });
        assert_eq!(retains, [false, true, false]);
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
                deferred_bytes: 0,
            };
            first.read(now, BUDGET, 0, each);
            assert_eq!(second.read(now, BUDGET, 0, each).lasting_bytes, 35 << 20);
        }
    }

    #[test]
    fn with_a_small_reserve_writes_wait_for_a_cut_but_not_for_buffers() {
        let ([mut pool], mut now) = pools();
        let lines = Lines::new(512 * MIB, 1, Reserve::Small);
        let mut writes = |has_loan, resident_bytes: u64, buffer_mib: u64| {
            pool.signals.set_loan_state(LoanState {
                reserve: Reserve::Small,
                has_loan,
                is_rearranging: false,
                is_reclaiming: false,
            });
            PROCESS.set((resident_bytes / MIB, 0));
            now += 2 * PEAK_INTERVAL;
            let room = pool.read(now, BUDGET, buffer_mib * MIB, Holdings::default);
            (room.writes, pool.signals.take_shortage())
        };
        let free = WriteRoom::Free(lines.overdrawn - lines.target);
        let over = lines.overdrawn + MIB;
        assert_eq!(writes(true, lines.target, 0), (free, false));
        assert_eq!(writes(true, lines.empty + MIB, 0), (WriteRoom::Exhausted, false));
        assert_eq!(writes(true, over, 15), (WriteRoom::Free(0), false));
        assert_eq!(writes(true, lines.critical + MIB, 40), (WriteRoom::Exhausted, false));
        assert_eq!(writes(true, over, 0), (WriteRoom::Exhausted, true));
        assert_eq!(writes(false, over, 0).0, WriteRoom::Unchecked);
        pool.signals.set_loan_state(LoanState {
            reserve: Reserve::Small,
            has_loan: true,
            is_rearranging: true,
            is_reclaiming: false,
        });
        pool.read(now + 2 * PEAK_INTERVAL, BUDGET, 0, Holdings::default);
        assert!(!pool.signals.take_shortage());
    }
}
