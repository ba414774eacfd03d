//! What `WATCH` and `MULTI` build up until `EXEC`.
//!
//! A leader answers `WATCH` without confirming that it still leads. A stale version of a key that is present can only abort the block,
//! because versions never return. Absence does return, so a block that relies on it is guarded by the term of that leader.

use super::block::Block;
use crate::command::Command;
use crate::procedure::program::{Guard, Watch};
use crate::value::Value;

/// No leader is in this term.
const NO_TERM: u64 = u64::MAX;

/// See the module.
#[derive(Debug, Default)]
pub(in crate::gateway) struct Transaction {
    block: Option<Block>,
    /// The watched keys, which are all in one slot of one database.
    watches: Vec<Watch>,
    watched_database: u8,
    /// The guard of those watches.
    guard: Guard,
    /// The entry of a block, and the database that it selects if it is executed.
    selecting: Option<(u64, u8)>,
}

impl Transaction {
    /// Starts a block.
    pub(super) fn begin(&mut self) {
        self.block = Some(Block::default());
    }

    /// The commands since `MULTI`.
    pub(in crate::gateway) const fn block(&self) -> Option<&Block> {
        self.block.as_ref()
    }

    #[inline]
    pub(super) const fn block_mut(&mut self) -> Option<&mut Block> {
        self.block.as_mut()
    }

    /// Takes the reply of a task that `EXEC` has started for its block. Without a block, it returns the reply.
    pub(in crate::gateway) fn keep_reply(&mut self, reply: Value<'static>) -> Option<Value<'static>> {
        let Some(block) = &mut self.block else {
            return Some(reply);
        };
        block.add_figures(reply);
        None
    }

    /// Makes `EXEC` refuse the block, if there is one.
    pub(in crate::gateway) fn spoil(&mut self) {
        self.block.iter_mut().for_each(Block::spoil);
    }

    /// Follows a command that is not executed, so that no part of its block is.
    pub(in crate::gateway) fn refuse(&mut self, command: Option<Command>) {
        match command {
            Some(Command::Multi) => self.begin(),
            Some(Command::Exec | Command::Discard) => self.clear(),
            _ => {}
        }
        self.spoil();
    }

    /// Takes the block and the watches for `EXEC`. Without a block, the watches stay.
    pub(super) fn take(&mut self) -> Option<(Block, Vec<Watch>)> {
        Some((self.block.take()?, std::mem::take(&mut self.watches)))
    }

    /// Undoes [`Transaction::take`] for an `EXEC` that is offered again.
    pub(super) fn restore(&mut self, block: Block, watches: Vec<Watch>) {
        (self.block, self.watches) = (Some(block), watches);
    }

    /// Drops the block and the watches.
    pub(in crate::gateway) fn clear(&mut self) {
        (self.block, self.watches) = Default::default();
    }

    pub(in crate::gateway) fn watches(&self) -> &[Watch] {
        &self.watches
    }

    pub(super) const fn watched_database(&self) -> u8 {
        self.watched_database
    }

    pub(super) const fn guard(&self) -> Guard {
        self.guard
    }

    /// Chooses the database of the next watches. Returns `false` if keys of another one are watched.
    pub(super) const fn watch_in(&mut self, database: u8) -> bool {
        if self.watches.is_empty() {
            (self.watched_database, self.guard) = (database, Guard::None);
        }
        self.watched_database == database
    }

    /// Notes the versions of watched keys. The first `WATCH` of a key counts. `term_id` is 0 if they were confirmed.
    pub(in crate::gateway) fn watch<'k>(&mut self, versions: impl Iterator<Item = (&'k Vec<u8>, u64)>, term_id: u64) {
        for (key, version) in versions {
            if self.watches.iter().all(|(watched, _)| watched != key) {
                self.watches.push((key.clone(), version));
                if version == 0 && term_id != 0 {
                    // One of two leaders was deposed when it answered, or has been since.
                    let is_same = [Guard::None, Guard::Term(term_id)].contains(&self.guard);
                    self.guard = Guard::Term(if is_same { term_id } else { NO_TERM });
                }
            }
        }
    }

    /// Notes that the block which has just started selects a database.
    pub(super) const fn begin_selecting(&mut self, seq: u64, database: u8) {
        self.selecting = Some((seq, database));
    }

    /// Takes the reply to an entry. Returns the database that it selects, if it is that block and was not aborted.
    #[inline]
    pub(in crate::gateway) fn end_selecting(&mut self, seq: u64, reply: &Value<'_>) -> Option<u8> {
        let (_, database) = self.selecting.take_if(|(own, _)| *own == seq)?;
        let was_executed = match reply {
            Value::Encoded(bytes) => matches!(bytes[..], [b'*', b'0'..=b'9', ..]),
            other => matches!(other, Value::Array(_)),
        };
        was_executed.then_some(database)
    }

    /// The memory that it holds, in bytes.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.block.as_ref().map_or(0, Block::size) + self.watches.iter().map(|(key, _)| key.len()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_two_leaders_have_called_absent_abort_the_block() {
        let mut transaction = Transaction::default();
        for (key, term_id, guard) in [
            ("a", 2, 2),
            ("b", 0, 2),
            ("c", 2, 2),
            ("d", 1, NO_TERM),
            ("e", 2, NO_TERM),
        ] {
            transaction.watch([(&key.as_bytes().to_vec(), 0)].into_iter(), term_id);
            assert_eq!(transaction.guard(), Guard::Term(guard), "{key}");
        }
    }
}
