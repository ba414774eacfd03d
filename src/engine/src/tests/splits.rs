//! A machine with its log, for the tests of both kinds of split.

use crate::ShardConfig;
use crate::batch::{Batch, BatchWriter, Operation};
use crate::command::{Command, Condition};
use crate::machine::{Machine, Reply};
use crate::session::{SessionLimits, SessionWrite};
use crate::slots::{Slots, slot_of};
use crate::split::{Ownership, Split};

pub(crate) const LOWER: Slots = Slots { first: 0, end: 8_192 };
pub(crate) const UPPER: Slots = Slots {
    first: 8_192,
    end: 16_384,
};
pub(crate) const KEYS: usize = 5_000;

/// A machine and the entries that it has applied.
pub(crate) struct Log {
    pub(crate) machine: Machine,
    pub(crate) entries: Vec<Vec<u8>>,
    /// The changes that it has reported.
    pub(crate) reported: usize,
}

impl Log {
    /// It has [`KEYS`] entries and a session.
    pub(crate) fn filled() -> Self {
        let machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
        let mut log = Self {
            machine,
            entries: Vec::new(),
            reported: 0,
        };
        for number in 0..KEYS {
            log.apply(put(format!("key-{number}").as_bytes()));
        }
        log.apply(Operation::OpenSession { session: 1 });
        log
    }

    pub(crate) fn apply(&mut self, operation: Operation<'_>) -> Reply {
        let mut writer = BatchWriter::new();
        writer.push(&operation).unwrap();
        self.entries.push(writer.finish(1));
        let batch = Batch::parse(self.entries.last().unwrap()).unwrap();
        let mut reply = None;
        self.machine.apply_notifying(
            self.entries.len() as u64,
            &batch,
            |_, last| reply = Some(last),
            |_| self.reported += 1,
        );
        reply.unwrap()
    }

    pub(crate) fn split(&mut self, split: Split<'_>) -> Reply {
        self.apply(Operation::Split(split))
    }

    pub(crate) fn ownership(&self) -> Ownership {
        *self.machine.shard().ownership()
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.machine.shard().peek(key.as_bytes()).is_some()
    }
}

pub(crate) fn put(key: &[u8]) -> Operation<'_> {
    Command::Put {
        key,
        value: b"1",
        expires_at_ms: 0,
        condition: Condition::None,
    }
    .into()
}

pub(crate) fn key_in(slots: Slots) -> String {
    let mut keys = (0..KEYS).map(|number| format!("key-{number}"));
    keys.find(|key| slots.contains(slot_of(key.as_bytes()))).unwrap()
}

pub(crate) fn incr(key: &str) -> Operation<'_> {
    Operation::Command {
        command: Command::Incr {
            key: key.as_bytes(),
            delta: 1,
        },
        database: 0,
        session: Some(SessionWrite {
            session: 1,
            seq: 1,
            first_unacked: 1,
            share: None,
        }),
    }
}
