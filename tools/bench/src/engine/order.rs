//! Keeps the operations on each key in the order in which they were drawn, although many operations are in flight.
//!
//! Without it a read overtakes the refill or the write before it, and the hit ratio depends on the number of connections. An operation
//! therefore waits while an earlier one on its key is under way. It keeps its place on its connection meanwhile, so no more operations
//! wait than a closed loop has places. Reads that follow a hit leave together, so that a hot key is not limited to one read a round trip.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};

use crate::settings::{Mode, Part, RunSettings};
use crate::target::Outcome;
use crate::workload::{Class, Operation, WorkloadSpec};

/// An operation that has a place on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placed {
    pub(super) connection: usize,
    pub(super) operation: Operation,
}

/// The operations on one key.
#[derive(Debug)]
struct Queue {
    under_way: usize,
    waiting: VecDeque<Placed>,
}

/// The order of one generator thread.
#[derive(Debug)]
pub(super) struct KeyOrder {
    /// The thread's keys: those whose numbers leave this remainder.
    keys: Part,
    /// Only keys with an operation under way.
    queues: HashMap<u64, Queue>,
}

impl KeyOrder {
    /// The order that a run needs, if any. An open loop has none, because nothing may delay its sends.
    ///
    /// The threads divide the keys of a trace, so each must go through all of it. Keys that are drawn at random are not divided.
    pub(super) fn of(spec: &WorkloadSpec, settings: &RunSettings, thread: usize) -> Option<Self> {
        let is_needed = matches!(settings.mode, Mode::Closed { .. }) && spec.depends_on_order();
        is_needed.then(|| Self {
            keys: match spec.trace {
                Some(_) => settings.stream_of(thread),
                None => Part::WHOLE,
            },
            queues: HashMap::new(),
        })
    }

    /// Whether the thread sends the operations on a key.
    pub(super) const fn has(&self, key: u64) -> bool {
        key % self.keys.count as u64 == self.keys.index as u64
    }

    /// Returns whether an operation may be sent. Otherwise it waits until [`Self::end`] returns it.
    pub(super) fn begin(&mut self, placed: Placed) -> bool {
        let queue = self.queues.entry(placed.operation.key).or_insert_with(|| Queue {
            under_way: 0,
            waiting: VecDeque::new(),
        });
        if queue.under_way > 0 {
            queue.waiting.push_back(placed);
            return false;
        }
        queue.under_way = 1;
        true
    }

    /// Notes that an operation has ended, with the write that followed it if any, and returns those that must be sent.
    pub(super) fn end(&mut self, key: u64, outcome: Outcome) -> Vec<Placed> {
        let Entry::Occupied(mut entry) = self.queues.entry(key) else {
            return Vec::new();
        };
        let queue = entry.get_mut();
        queue.under_way -= 1;
        if queue.under_way > 0 {
            return Vec::new();
        }
        if queue.waiting.is_empty() {
            entry.remove();
            return Vec::new();
        }
        let is_present = matches!(outcome, Outcome::Hit { .. } | Outcome::NearHit);
        let hits = |placed: &&Placed| is_present && placed.operation.series.class == Class::Get;
        queue.under_way = queue.waiting.iter().take_while(hits).count().max(1);
        queue.waiting.drain(..queue.under_way).collect()
    }

    /// Forgets everything, and returns the operations that were waiting.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = Placed> {
        self.queues.drain().flat_map(|(_, queue)| queue.waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_follow_a_hit_leave_together() {
        let mut order = KeyOrder {
            keys: Part::WHOLE,
            queues: HashMap::new(),
        };
        let classes = [
            Class::Get,
            Class::Get,
            Class::Get,
            Class::Get,
            Class::Delete,
            Class::Get,
        ];
        for (connection, class) in classes.into_iter().enumerate() {
            let operation = Operation {
                series: class.into(),
                key: 7,
                value_len: 0,
                ttl: 0,
            };
            assert_eq!(order.begin(Placed { connection, operation }), connection == 0);
        }
        let hit = Outcome::Hit { version: 0 };
        let sent = [Outcome::Stored, hit, hit, hit, Outcome::Stored, Outcome::Miss].map(|outcome| {
            let sent = order.end(7, outcome);
            sent.iter().map(|placed| placed.connection).collect::<Vec<_>>()
        });
        assert_eq!(sent, [vec![1], vec![2, 3], vec![], vec![4], vec![5], vec![]]);
        assert!(order.queues.is_empty());
    }
}
