//! What the idempotency keys were before a log entry that is not committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{CHUNK_RECORDS, Chunk, KeyClock, KeyTable, Record};
use crate::atomic::Answer;

/// One change, with what it has replaced.
#[derive(Debug)]
pub(in crate::session) struct KeyChange(Step);

#[derive(Debug)]
enum Step {
    Pushed,
    /// The record with this serial number.
    Replaced(u32, Record, Option<Answer>),
    /// The front record.
    Removed(Record, Option<Answer>),
    Clock(KeyClock),
}

impl KeyTable {
    pub(in crate::session) fn record(&mut self) {
        self.undo = Some(Vec::new());
    }

    pub(in crate::session) fn take_undo(&mut self) -> Vec<KeyChange> {
        self.undo.take().unwrap_or_default()
    }

    pub(super) fn note_push(&mut self) {
        self.undo.iter_mut().for_each(|undo| undo.push(KeyChange(Step::Pushed)));
    }

    /// Notes the clock, which is about to be read.
    pub(super) fn note_clock(&mut self) {
        if let Some(undo) = &mut self.undo {
            undo.push(KeyChange(Step::Clock(self.clock)));
        }
    }

    /// Notes a record that is about to be replaced, or to be removed from the front.
    pub(super) fn note_change(&mut self, serial: u32, is_removed: bool) {
        if let Some(undo) = &mut self.undo {
            let (&record, answer) = self.queue.get(serial);
            undo.push(KeyChange(if is_removed {
                Step::Removed(record, answer.cloned())
            } else {
                Step::Replaced(serial, record, answer.cloned())
            }));
        }
    }

    pub(in crate::session) fn take_back(&mut self, undo: &mut Vec<KeyChange>) {
        while let Some(KeyChange(step)) = undo.pop() {
            match step {
                Step::Clock(clock) => self.clock = clock,
                Step::Pushed => {
                    let serial = self.queue.back.wrapping_sub(1);
                    let (record, _) = self.take(serial);
                    self.index.remove(&record.id.indexed(serial));
                    self.queue.get_mut(serial).0.records.pop();
                    self.queue.back = serial;
                    if (serial as usize).is_multiple_of(CHUNK_RECORDS) {
                        self.queue.chunks.pop_back();
                    }
                }
                Step::Replaced(serial, record, answer) => {
                    self.take(serial);
                    self.put(serial, record, answer);
                }
                Step::Removed(record, answer) => {
                    if (self.queue.front as usize).is_multiple_of(CHUNK_RECORDS) {
                        self.queue.chunks.push_front(Arc::new(Chunk {
                            records: vec![record; CHUNK_RECORDS],
                            answers: BTreeMap::new(),
                        }));
                    }
                    self.queue.front = self.queue.front.wrapping_sub(1);
                    self.index.insert(record.id.indexed(self.queue.front));
                    self.put(self.queue.front, record, answer);
                }
            }
        }
    }
}
