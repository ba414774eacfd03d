//! The reasons for which a command waits before it starts. While there is none, a command pays one branch for all of
//! them.
//!
//! | reason | what waits | until |
//! |---|---|---|
//! | a database's placement is changing | commands on its keys | the change has ended |
//! | a [hold](super::hold) | writes | a master has moved, and its clients have followed |
//! | a promise of [silence](super::silence) | what may publish | the promise is withdrawn |

use std::collections::BTreeSet;

use super::hold::Hold;
use super::silence::Silence;
use crate::scheduler::ConnectionId;

/// The conditions under which commands may not start.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    pub(crate) hold: Hold,
    pub(crate) silence: Silence,
    is_placing: bool,
    is_narrowed: bool,
    /// The connections that are woken when a hold or a promise ends. Some may have gone since.
    pub(super) waiters: BTreeSet<ConnectionId>,
}

impl Gate {
    /// Whether some commands have to wait.
    #[inline]
    pub(crate) const fn is_narrowed(&self) -> bool {
        self.is_narrowed
    }

    /// Says whether the placement of some database is changing.
    #[inline]
    pub(crate) const fn set_placing(&mut self, is_placing: bool) {
        if self.is_placing != is_placing {
            self.is_placing = is_placing;
            self.update();
        }
    }

    /// Follows a change of the hold or of the promise.
    pub(crate) const fn update(&mut self) {
        self.is_narrowed = self.is_placing || self.hold.is_on() || !self.silence.may_publish();
    }
}
