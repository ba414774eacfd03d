//! The command that a connection's later commands wait for.

use generation_commands::procedure::transfer::Transfer;

use super::blocked::Blocked;
use super::requests::functions::CatalogRequest;
use super::tasks::Task;
use crate::value::Value;

/// A command under way that holds up the later ones of its connection.
#[derive(Debug)]
pub(super) enum Barrier {
    None,
    /// It visits many shards.
    Task(Box<Task>),
    Blocked(Box<Blocked>),
    Transfer(Box<Transfer>),
    /// It waits for other nodes' script caches, and then gets this reply. Without one, it is offered again.
    Sharing(Option<Box<Value<'static>>>),
    /// It reads or changes the libraries of functions.
    Libraries(Box<CatalogRequest>),
}

impl Barrier {
    /// The memory that it holds, in bytes.
    #[inline]
    pub(super) fn size(&self) -> usize {
        match self {
            Self::None | Self::Sharing(_) | Self::Libraries(_) => 0,
            Self::Task(task) => task.size(),
            Self::Blocked(blocked) => blocked.size(),
            Self::Transfer(transfer) => transfer.size(),
        }
    }

    #[inline]
    pub(super) const fn is_blocked(&self) -> bool {
        matches!(self, Self::Blocked(_))
    }

    /// Ends it, and returns what it was.
    pub(super) const fn take(&mut self) -> Self {
        std::mem::replace(self, Self::None)
    }

    /// Ends it because its connection has ended, unless others must be told of that or still answer it.
    pub(super) fn cancel(&mut self) {
        if matches!(self, Self::Task(_) | Self::Transfer(_)) {
            *self = Self::None;
        }
    }
}
