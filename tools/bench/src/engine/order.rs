//! Keeps the operations on each key in the order in which the workload generated them, although many operations are in flight.
//!
//! Otherwise a read could overtake an earlier write or *refill* (the write that follows a miss), and the hit ratio would depend on the
//! number of connections. So an operation waits while an earlier one on its key is in flight. It counts against its connection's limit of
//! outstanding operations meanwhile, which bounds the number that wait. After a hit, consecutive waiting reads are sent together, so that a
//! hot key is not limited to one read per round trip.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};

use crate::settings::{Mode, Part, RunSettings};
use crate::target::Outcome;
use crate::workload::{Class, Operation, WorkloadSpec};

/// An operation, and the connection to which it is assigned.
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

/// The operations of one generator thread that are in flight or waiting, by key.
#[derive(Debug)]
pub(super) struct KeyOrder {
    /// The thread's keys: those whose number modulo `count` is `index`.
    keys: Part,
    /// Only keys with an operation under way.
    queues: HashMap<u64, Queue>,
}

impl KeyOrder {
    /// Returns the ordering for a thread, or `None` if the workload does not depend on order. An open loop gets none either, because
    /// nothing may delay its sends.
    ///
    /// The keys of a trace are partitioned among the threads, so each thread must read the whole trace. Random keys are not partitioned.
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
