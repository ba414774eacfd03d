//! The order of an import's writes: different keys in parallel, and one write at a time for each key.
//!
//! While a key is being written, its later lines are merged into one waiting write. The result equals writing line by line, and a
//! repeated key neither delays other keys nor costs a round trip per line.

use std::collections::VecDeque;
use std::collections::hash_map::{self, HashMap};

use bytes::Bytes;

use super::{BATCH_BYTES, BATCH_ENTRIES, WINDOW};
use crate::kv::records::Entry;

/// Bytes of waiting writes above which no more input is accepted.
const MAX_WAITING_BYTES: usize = WINDOW * BATCH_BYTES;

/// One write, which stands for one or more lines with the same key.
#[derive(Debug)]
pub(super) struct Write {
    /// The line that is written.
    pub(super) entry: Entry,
    /// The first of the lines.
    pub(super) first_line: u64,
    /// The number of lines.
    pub(super) lines: u64,
    /// Bytes of the keys and values of all the lines.
    pub(super) lines_bytes: u64,
}

impl Write {
    pub(super) fn new(entry: Entry) -> Self {
        Self {
            first_line: entry.line,
            lines: 1,
            lines_bytes: len_bytes(&entry) as u64,
            entry,
        }
    }
}

/// Writes that have not been sent.
#[derive(Debug)]
pub(super) struct Queue {
    /// Whether the first line of a key wins, as with `--if-absent`, and not the last.
    first_wins: bool,
    /// The keys that are ready or in flight, each with the write that waits for it.
    keys: HashMap<Bytes, Option<Box<Write>>>,
    waiting_bytes: usize,
    ready: VecDeque<Write>,
    ready_bytes: usize,
}

impl Queue {
    pub(super) fn new(first_wins: bool) -> Self {
        Self {
            first_wins,
            keys: HashMap::new(),
            waiting_bytes: 0,
            ready: VecDeque::new(),
            ready_bytes: 0,
        }
    }

    /// Whether another batch of entries may be pushed.
    pub(super) fn has_room(&self) -> bool {
        self.ready.len() < BATCH_ENTRIES && self.ready_bytes < BATCH_BYTES && self.waiting_bytes < MAX_WAITING_BYTES
    }

    /// Adds the next line of the input.
    pub(super) fn push(&mut self, entry: Entry) {
        let waiting = match self.keys.entry(entry.key.clone()) {
            hash_map::Entry::Occupied(key) => key.into_mut(),
            hash_map::Entry::Vacant(key) => {
                key.insert(None);
                self.ready_bytes += len_bytes(&entry);
                self.ready.push_back(Write::new(entry));
                return;
            }
        };
        let Some(write) = waiting else {
            self.waiting_bytes += len_bytes(&entry);
            *waiting = Some(Box::new(Write::new(detach(&entry))));
            return;
        };
        write.lines += 1;
        write.lines_bytes += len_bytes(&entry) as u64;
        if !self.first_wins {
            self.waiting_bytes = self.waiting_bytes - len_bytes(&write.entry) + len_bytes(&entry);
            write.entry = detach(&entry);
        }
    }

    /// Takes up to one batch of writes to send. Their keys are in flight until they are released.
    pub(super) fn take(&mut self) -> Option<Vec<Write>> {
        let mut writes = Vec::with_capacity(self.ready.len().min(BATCH_ENTRIES));
        let mut bytes = 0;
        while writes.len() < BATCH_ENTRIES
            && bytes < BATCH_BYTES
            && let Some(write) = self.ready.pop_front()
        {
            bytes += len_bytes(&write.entry);
            writes.push(write);
        }
        self.ready_bytes -= bytes;
        (!writes.is_empty()).then_some(writes)
    }

    /// Ends the write in flight for `key`, and makes the one that waits for it ready.
    pub(super) fn release(&mut self, key: &[u8]) {
        if let Some(Some(write)) = self.keys.remove(key) {
            self.waiting_bytes -= len_bytes(&write.entry);
            self.ready_bytes += len_bytes(&write.entry);
            self.keys.insert(write.entry.key.clone(), None);
            self.ready.push_back(*write);
        }
    }

    /// The first line that has not been sent.
    pub(super) fn first_line(&self) -> Option<u64> {
        let waiting = self.keys.values().flatten().map(|write| write.first_line);
        waiting.chain(self.ready.iter().map(|write| write.first_line)).min()
    }
}

/// Bytes of an entry's key and value.
pub(super) fn len_bytes(entry: &Entry) -> usize {
    entry.key.len() + entry.value.len() + entry.collection.as_ref().map_or(0, |items| items.len_bytes)
}

/// Copies an entry out of its batch's buffer, which a waiting write would otherwise keep allocated.
fn detach(entry: &Entry) -> Entry {
    Entry {
        key: Bytes::copy_from_slice(&entry.key),
        value: Bytes::copy_from_slice(&entry.value),
        collection: entry.collection.clone(),
        ..*entry
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn entry(line: u64, key: u64) -> Entry {
        Entry {
            line,
            key: key.to_string().into(),
            value: Bytes::new(),
            collection: None,
            expiry: None,
        }
    }

    #[test]
    fn repeated_keys_cost_two_writes_and_do_not_delay_other_keys() {
        let mut queue = Queue::new(false);
        (1..=10_000).for_each(|line| queue.push(entry(line, line % 4)));
        let first = queue.take().unwrap();
        assert_eq!(first.len(), 4);
        assert!(queue.has_room());
        queue.push(entry(10_001, 99));
        assert_eq!(queue.take().unwrap()[0].entry.line, 10_001);
        assert_eq!(queue.first_line(), Some(5));
        for write in &first {
            queue.release(&write.entry.key);
        }
        let lines: Vec<_> = queue.take().unwrap().iter().map(|write| write.entry.line).collect();
        assert_eq!(lines, [9997, 9998, 9999, 10_000]);
        assert_eq!(queue.first_line(), None);
    }

    #[test]
    fn waiting_writes_are_bounded() {
        let mut queue = Queue::new(false);
        queue.push(entry(1, 0));
        queue.take();
        queue.push(Entry {
            value: vec![0; MAX_WAITING_BYTES].into(),
            ..entry(2, 0)
        });
        assert!(!queue.has_room());
        queue.release(b"0");
        queue.take();
        assert!(queue.has_room());
    }

    proptest! {
        /// Each step pushes a line, and may send a request and complete any request in flight.
        #[test]
        fn any_order_of_replies_equals_writing_line_by_line(
            steps in prop::collection::vec((0..5u64, any::<bool>(), prop::option::of(any::<usize>())), 0..60),
            first_wins in any::<bool>(),
        ) {
            let store = |map: &mut BTreeMap<Bytes, u64>, entry: &Entry| {
                let line = map.entry(entry.key.clone()).or_insert(entry.line);
                if !first_wins {
                    *line = entry.line;
                }
            };
            let mut expected = BTreeMap::new();
            let mut stored = BTreeMap::new();
            let mut lines = 0;
            let mut complete = |queue: &mut Queue, writes: Vec<Write>| {
                for write in writes {
                    store(&mut stored, &write.entry);
                    lines += write.lines;
                    queue.release(&write.entry.key);
                }
            };
            let mut queue = Queue::new(first_wins);
            let mut in_flight = Vec::new();
            for (line, &(key, send, reply)) in (1..).zip(&steps) {
                store(&mut expected, &entry(line, key));
                queue.push(entry(line, key));
                if send {
                    in_flight.extend(queue.take());
                }
                if let Some(at) = reply.and_then(|at| at.checked_rem(in_flight.len())) {
                    complete(&mut queue, in_flight.remove(at));
                }
            }
            while let Some(writes) = queue.take().or_else(|| in_flight.pop()) {
                complete(&mut queue, writes);
            }
            prop_assert_eq!((stored, lines), (expected, steps.len() as u64));
            prop_assert_eq!((queue.keys.len(), queue.waiting_bytes, queue.ready_bytes), (0, 0, 0));
        }
    }
}
