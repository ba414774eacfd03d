//! Tells a core's Redis front end of a planned move of a leadership, and lets the move wait until its clients are
//! prepared.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::fmt;

/// See the module.
#[derive(Default)]
pub(crate) struct MoveNotices {
    /// Takes the shard of a move.
    listener: OnceCell<Box<dyn Fn(u16)>>,
    /// The shards that wait.
    pending: RefCell<BTreeSet<u16>>,
}

impl MoveNotices {
    /// Sets the one listener, which is to [clear](Self::clear) each shard that it is given.
    pub(crate) fn listen(&self, listener: impl Fn(u16) + 'static) {
        self.listener.get_or_init(|| Box::new(listener));
    }

    /// Announces a move. Returns whether there is a listener to wait for.
    pub(crate) fn announce(&self, shard: u16) -> bool {
        let Some(listener) = self.listener.get() else {
            return false;
        };
        self.pending.borrow_mut().insert(shard);
        listener(shard);
        true
    }

    pub(crate) fn is_pending(&self, shard: u16) -> bool {
        self.pending.borrow().contains(&shard)
    }

    /// Ends the wait of a shard.
    pub(crate) fn clear(&self, shard: u16) {
        self.pending.borrow_mut().remove(&shard);
    }
}

impl fmt::Debug for MoveNotices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pending.fmt(f)
    }
}
