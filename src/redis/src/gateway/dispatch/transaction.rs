//! What `WATCH` and `MULTI` build up until `EXEC`.

use super::block::Block;
use super::watches::Watches;
use crate::command::Command;
use crate::value::Value;

/// A connection's block and watches.
#[derive(Debug, Default)]
pub(in crate::gateway) struct Transaction {
    block: Option<Block>,
    watches: Watches,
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
    pub(in crate::gateway) fn mark_aborted(&mut self) {
        self.block.iter_mut().for_each(Block::mark_aborted);
    }

    /// Follows a command that is not executed, so that no part of its block is.
    pub(in crate::gateway) fn refuse(&mut self, command: Option<Command>) {
        match command {
            Some(Command::Multi) => self.begin(),
            Some(Command::Exec | Command::Discard) => self.clear(),
            _ => {}
        }
        self.mark_aborted();
    }

    /// Takes the block and the watches for `EXEC`. Without a block, the watches stay.
    pub(super) fn take(&mut self) -> Option<(Block, Watches)> {
        Some((self.block.take()?, std::mem::take(&mut self.watches)))
    }

    /// Undoes [`Transaction::take`] for an `EXEC` that is offered again.
    pub(super) fn restore(&mut self, block: Block, watches: Watches) {
        (self.block, self.watches) = (Some(block), watches);
    }

    /// Drops the block and the watches.
    pub(in crate::gateway) fn clear(&mut self) {
        (self.block, self.watches) = Default::default();
    }

    pub(in crate::gateway) fn watches(&self) -> &Watches {
        &self.watches
    }

    pub(in crate::gateway) const fn watches_mut(&mut self) -> &mut Watches {
        &mut self.watches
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
        self.block.as_ref().map_or(0, Block::size) + self.watches.size()
    }
}
