//! A run of edits of collections in a long block. Only a procedure can run them, so they are encoded for it as they come. That takes half
//! the memory, and leaves `EXEC` nothing to do for each.

use generation_commands::procedure::program::put_command;
use generation_proto::slot::slot_of;

use crate::command::{Command, Kind};
use crate::parser::Args;

/// Consecutive edits of collections, encoded as the items of a unit.
#[derive(Debug, Default)]
pub(super) struct Bulk {
    items: Vec<u8>,
    count: usize,
    /// The lowest and the highest hash slot of their keys.
    slots: Option<[u16; 2]>,
}

impl Bulk {
    /// Whether a command is such an edit, within its own database.
    pub(super) fn takes(command: Command, args: Args<'_>) -> bool {
        let spec = command.spec();
        spec.kind == Kind::Write && spec.handler.is_some() && command.target(args).is_none()
    }

    /// Returns the bytes that it has grown by.
    pub(super) fn add(&mut self, command: Command, args: Args<'_>) -> usize {
        for slot in command.keys(args).filter(|key| !key.is_empty()).map(slot_of) {
            let [lowest, highest] = self.slots.unwrap_or([slot; 2]);
            self.slots = Some([lowest.min(slot), highest.max(slot)]);
        }
        let before = self.items.len();
        put_command(&mut self.items, args.len(), args.iter());
        self.count += 1;
        self.items.len() - before
    }

    pub(super) const fn len(&self) -> usize {
        self.count
    }

    pub(super) fn items(&self) -> &[u8] {
        &self.items
    }

    /// Hash slots that are all the same if those of its keys are.
    pub(super) fn slots(&self) -> impl Iterator<Item = u16> {
        self.slots.into_iter().flatten()
    }
}
