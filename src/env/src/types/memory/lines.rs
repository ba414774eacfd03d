//! The resident sizes at which a node changes how it uses memory.
//!
//! ```text
//! resident   0 ────────── target ────── cut ────── empty ────── overdrawn ── critical ── limit
//!              entries grow  └──────── headroom ──────┘└───────────── reserve ─────────────┘
//! ```
//!
//! Entries of a cache grow up to the target. The headroom is for requests and replies, which wait when it is used up.
//!
//! Each part may hold its least limit however empty the pool is, and all of those together exceed a small reserve. So at the critical line
//! a cache evicts even for buffers, because passing the limit would end the process and lose every entry.

const MIB: u64 = 1 << 20;

/// The full reserve is this much for the node and for each core, and a 64th of the limit.
const RESERVE_BYTES: u64 = 32 * MIB;
const CORE_RESERVE_BYTES: u64 = 24 * MIB;

/// The least headroom for each core beside the full reserve.
const CORE_HEADROOM_BYTES: u64 = 16 * MIB;

/// The small reserve and its headroom together, for the first core. Bursts on all listeners at once need the upper bound. A small node
/// cannot afford that, and gets an eighth of its limit less [`SMALL_ALLOWANCE_BYTES`].
const SMALL_BYTES: (u64, u64) = (18 * MIB, 50 * MIB);
const SMALL_ALLOWANCE_BYTES: u64 = 12 * MIB;

/// The same for each further core.
const SMALL_CORE_BYTES: u64 = 24 * MIB;

/// They are never less than this share.
const LEAST_SMALL_SHARE: u64 = 48;

/// The least that a cache evicts at the critical line. The next cut comes a second later.
const LEAST_YIELDED_BYTES: u64 = 16 * MIB;

/// The most that it evicts there in all, for each core. That covers the least limits of all parts. Without a bound, buffers that take what
/// an eviction has freed would empty the cache.
const MOST_YIELDED_BYTES: u64 = 48 * MIB;

/// How much of its limit a node keeps from its entries and its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reserve {
    /// Room for snapshots, retained logs and replicas that catch up.
    Full,
    /// Room for one turn, one longest value and the chunks of a moving shard. It suffices for a cache with one copy of each shard.
    Small,
}

/// Resident sizes in bytes. See the module.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lines {
    pub(super) target: u64,
    /// A cache evicts if its memory without the buffers is above this.
    pub(super) cut: u64,
    pub(super) empty: u64,
    /// What takes the place of `cut` and `empty` for the entries of a cache while a split or a move holds memory that it will return.
    pub(super) rearranging: u64,
    pub(super) overdrawn: u64,
    pub(super) critical: u64,
    /// The memory without the buffers, down to which a cache evicts above the critical line.
    least_kept: u64,
}

impl Lines {
    pub(super) fn new(limit_bytes: u64, cores: u16, reserve: Reserve) -> Self {
        let cores = u64::from(cores.max(1));
        let (reserve_bytes, headroom_bytes) = match reserve {
            Reserve::Full => (
                (RESERVE_BYTES + cores * CORE_RESERVE_BYTES + limit_bytes / 64).min(limit_bytes / 4),
                (limit_bytes / 16)
                    .min(256 * MIB + limit_bytes / 50)
                    .max(cores * CORE_HEADROOM_BYTES),
            ),
            Reserve::Small => {
                let first = (limit_bytes / 8).saturating_sub(SMALL_ALLOWANCE_BYTES);
                let by_cores = first.clamp(SMALL_BYTES.0, SMALL_BYTES.1) + (cores - 1) * SMALL_CORE_BYTES;
                let half = by_cores.max(limit_bytes / LEAST_SMALL_SHARE) / 2;
                (half.min(limit_bytes / 4), half)
            }
        };
        let empty = limit_bytes - reserve_bytes;
        let target = empty.saturating_sub(headroom_bytes);
        Self {
            target,
            cut: target + headroom_bytes / 2,
            empty,
            rearranging: empty
                + if reserve == Reserve::Small {
                    reserve_bytes / 3
                } else {
                    0
                },
            overdrawn: empty + reserve_bytes / 2,
            critical: empty + reserve_bytes / 4 * 3,
            least_kept: target.saturating_sub(cores * MOST_YIELDED_BYTES),
        }
    }

    pub(super) const fn headroom_bytes(&self) -> u64 {
        self.empty - self.target
    }

    /// What a cache has to evict because its resident size is critical, if anything. `buffer_bytes` of that size are buffers.
    pub(super) fn critical_excess(&self, resident_bytes: u64, buffer_bytes: u64) -> Option<u64> {
        let yielding_bytes = resident_bytes.saturating_sub(buffer_bytes + self.least_kept);
        let wanted_bytes = resident_bytes.saturating_sub(self.empty).max(LEAST_YIELDED_BYTES);
        (resident_bytes > self.critical && yielding_bytes > 0).then(|| wanted_bytes.min(yielding_bytes))
    }

    /// The resident size without buffers that count `buffer_bytes`. They take more than they count: the unused capacity of vectors,
    /// the sent part of a reply, and what the allocator has yet to return.
    pub(super) fn without_buffers(&self, resident_bytes: u64, buffer_bytes: u64) -> u64 {
        resident_bytes.saturating_sub(buffer_bytes + buffer_bytes.min(self.headroom_bytes()))
    }
}
