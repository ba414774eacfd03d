//! The writes that wait for an overloaded shard.
//!
//! Redis clients do not retry, so a refused write waits here, and later ones behind it, until the shard's [`Window`] has room. Their
//! connections' pipelines fill meanwhile, and are not read.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use generation_proto::overload::{REQUEST_BYTES, Sample, Window};

/// The shard's refusals set the limit long before its answers take this long.
const TARGET: Duration = Duration::from_secs(2);

/// A write, by the key of its call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Paced {
    pub(crate) key: usize,
    pub(crate) len_bytes: usize,
    pub(crate) deadline: Instant,
}

#[derive(Debug, Default)]
struct WaitQueue {
    window: Window<Instant>,
    /// By deadline, so a refused write keeps its place.
    waiting: VecDeque<Paced>,
    /// When each write in flight was released, and what it counts for.
    released: BTreeMap<usize, (Instant, usize)>,
    released_bytes: usize,
}

impl WaitQueue {
    fn release(&mut self, write: Paced, now: Instant) {
        self.released.insert(write.key, (now, write.len_bytes + REQUEST_BYTES));
        self.released_bytes += write.len_bytes + REQUEST_BYTES;
    }
}

/// A wait queue for each shard that has lately refused a write for overload.
#[derive(Debug, Default)]
pub(crate) struct Pacing(BTreeMap<u16, WaitQueue>);

impl Pacing {
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a write may be sent. If not, [`Pacing::next`] returns it later.
    #[cold]
    pub(crate) fn admits(&mut self, shard: u16, write: Paced, now: Instant) -> bool {
        let Some(wait_queue) = self
            .0
            .get_mut(&shard)
            .filter(|wait_queue| !wait_queue.released.contains_key(&write.key))
        else {
            return true;
        };
        if wait_queue.waiting.is_empty() && wait_queue.window.admits(now, wait_queue.released_bytes) {
            wait_queue.release(write, now);
            return true;
        }
        let place = wait_queue
            .waiting
            .partition_point(|other| other.deadline <= write.deadline);
        wait_queue.waiting.insert(place, write);
        false
    }

    /// The keys of the writes that wait.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = usize> {
        let writes = self.0.values().flat_map(|wait_queue| &wait_queue.waiting);
        writes.map(|write| write.key)
    }

    /// Notes the end of an attempt.
    #[cold]
    pub(crate) fn ended(&mut self, shard: u16, key: usize, is_refused: bool, now: Instant) {
        if is_refused {
            self.0.entry(shard).or_default();
        }
        let Some(wait_queue) = self.0.get_mut(&shard) else {
            return;
        };
        let Some((since, bytes)) = wait_queue.released.remove(&key).or(is_refused.then_some((now, 0))) else {
            return;
        };
        wait_queue.released_bytes -= bytes;
        let delay = now - since;
        let target = TARGET;
        wait_queue.window.observe(
            now,
            Sample {
                bytes,
                delay,
                target,
                is_refused,
            },
        );
    }

    /// Frees the room of a write that was admitted, and could not be sent or was given up.
    #[cold]
    pub(crate) fn unsent(&mut self, shard: u16, key: usize) {
        if let Some(wait_queue) = self.0.get_mut(&shard) {
            wait_queue.released_bytes -= wait_queue.released.remove(&key).map_or(0, |(_, bytes)| bytes);
        }
    }

    /// The next write to send. One whose deadline has come gets a last attempt, whose answer ends it.
    #[cold]
    pub(crate) fn next(&mut self, now: Instant) -> Option<usize> {
        self.0.retain(|_, wait_queue| {
            let is_empty = wait_queue.waiting.is_empty() && wait_queue.released.is_empty();
            !(is_empty && wait_queue.window.admits(now, 0) && wait_queue.window.limit_bytes().is_none())
        });
        self.0.values_mut().find_map(|wait_queue| {
            let first = *wait_queue.waiting.front()?;
            (wait_queue.window.admits(now, wait_queue.released_bytes) || first.deadline <= now).then(|| {
                wait_queue.waiting.pop_front();
                wait_queue.release(first, now);
                first.key
            })
        })
    }
}
