//! A leader executes each log entry before it proposes it, and keeps what takes the entry back until it is committed.
//!
//! ```text
//! open_entry ─▶ operations and procedures ─▶ close_entry ─▶ … ─▶ commit_entry
//!      └───────────────── rewind ─────────────────────┘
//! ```
//!
//! # Invariants
//! - Executing an entry leaves the state, and gives the replies, that applying it would.
//! - A rewind restores the committed state: entries, accounting, sessions and the long unit. It may happen at any time, because an entry
//!   that is committed after all is then applied like any other. [`Machine::apply`] begins with one.
//! - [`Machine::log_index`] and [`Machine::state_hash`] are those of the committed state.
//! - Operations that [change the configuration](crate::batch::Operation::is_control) are not taken back, so a leader only applies them.

use std::collections::VecDeque;

use super::{Machine, Reply};
use crate::atomic::{Answer, Effects};
use crate::session::{self, SessionWrite};
use crate::shard::{Before, Undo};
use crate::version::Version;

/// An entry that has been executed, and is not committed.
#[derive(Debug)]
struct Uncommitted {
    before: Before,
    state_hash: u128,
    /// The size of its undo log, which the shard keeps. It is 0 while the entry is open.
    undo_bytes: u64,
    /// Empty while the entry is open.
    sessions: session::Undo,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    entries: VecDeque<Uncommitted>,
    is_open: bool,
    undo_bytes: u64,
    spare: Option<(Undo, session::Undo)>,
}

impl Ahead {
    /// That of the committed state, while there are uncommitted entries.
    pub(super) fn state_hash(&self) -> Option<u128> {
        self.entries.front().map(|entry| entry.state_hash)
    }
}

/// What a session says of a procedure that is about to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It may run. It has to be logged even if it writes nothing when it acknowledges long replies.
    New {
        /// The bytes of the replies that it acknowledges.
        acknowledged_bytes: u64,
    },
    /// It must not run. Logging it without effects gives its reply.
    Decided,
}

impl Machine {
    /// Whether it holds entries that are not committed.
    #[inline]
    pub fn is_ahead(&self) -> bool {
        !self.ahead.entries.is_empty()
    }

    /// Whether an entry has been opened, and was neither closed nor taken back.
    #[inline]
    pub const fn has_open_entry(&self) -> bool {
        self.ahead.is_open
    }

    /// The log index of the last entry that has been executed or applied.
    #[inline]
    pub fn executed_index(&self) -> u64 {
        self.log_index() + self.ahead.entries.len() as u64
    }

    /// About the memory that is kept to take back the closed entries.
    pub const fn undo_bytes(&self) -> u64 {
        self.ahead.undo_bytes
    }

    /// The shard's index up to which watchers may be notified: the committed one, unless a long unit is open there.
    pub fn notifiable_index(&self) -> u64 {
        let front = self.ahead.entries.front();
        let since = front.map_or_else(|| self.shard.long_since(), |entry| entry.before.long_since());
        since.map_or_else(|| self.shard.applied_index(), |index| index - 1)
    }

    /// The databases of the long unit that is open in the committed state, a bit for each, if there is one.
    pub fn locked_databases(&self) -> Option<u16> {
        let front = self.ahead.entries.front();
        front.map_or_else(|| self.shard.long_databases(), |entry| entry.before.long_databases())
    }

    /// Whether a long unit is open in the committed state.
    pub fn has_committed_parts(&self) -> bool {
        self.notifiable_index() < self.shard.applied_index()
    }

    /// Begins the next log entry. Its operations follow through [`Machine::apply_operation`] and [`Machine::finish_procedure`].
    ///
    /// # Panics
    /// If one is open, or the shard is frozen by a split.
    pub fn open_entry(&mut self, time_ms: u64) {
        assert!(
            !self.ahead.is_open && !self.shard.ownership().is_frozen(),
            "the shard takes no entry"
        );
        let (store, sessions) = self.ahead.spare.take().unwrap_or_default();
        let state_hash = self.executed_hash();
        self.sessions.record(sessions);
        self.ahead.entries.push_back(Uncommitted {
            before: self.shard.begin_ahead(time_ms, store),
            state_hash,
            undo_bytes: 0,
            sessions: session::Undo::default(),
        });
        self.ahead.is_open = true;
    }

    /// Ends the open entry, if there is one.
    pub fn close_entry(&mut self) {
        if std::mem::take(&mut self.ahead.is_open)
            && let Some(entry) = self.ahead.entries.back_mut()
        {
            (entry.undo_bytes, entry.sessions) = (self.shard.close_ahead(), self.sessions.take_undo());
            self.ahead.undo_bytes += entry.undo_bytes;
        }
    }

    /// Takes back the open entry, if there is one.
    pub fn cancel_entry(&mut self) {
        if self.ahead.is_open {
            self.close_entry();
            self.take_back();
        }
    }

    /// Makes the oldest closed entry final.
    ///
    /// # Panics
    /// If there is none.
    pub fn commit_entry(&mut self) {
        let entries = &mut self.ahead.entries;
        assert!(entries.len() > usize::from(self.ahead.is_open), "no entry is closed");
        let Some(mut entry) = entries.pop_front() else { return };
        self.ahead.undo_bytes -= entry.undo_bytes;
        let next = entries.front().map(|next| &next.before);
        let store = self.shard.commit_ahead(entry.before, next);
        entry.sessions.clear();
        self.ahead.spare = Some((store, entry.sessions));
    }

    /// Takes back all entries that are not committed.
    #[inline]
    pub fn rewind(&mut self) {
        while self.is_ahead() {
            self.close_entry();
            self.take_back();
        }
    }

    /// What its session says of a procedure.
    pub fn standing(&self, write: &SessionWrite) -> Standing {
        let fresh = self.sessions.acknowledged_by_new(self.shard.shard_time_ms(), write);
        let fresh = fresh.filter(|_| !write.share.is_some_and(|share| self.may_have_forgotten(share)));
        fresh.map_or(Standing::Decided, |acknowledged_bytes| Standing::New {
            acknowledged_bytes,
        })
    }

    /// Does in the sessions what applying a procedure's effects would, after its units have run in the open entry and assigned versions up
    /// to `version`. `None`: its session has no room, so the units must be taken back, and it must be logged as void.
    pub fn finish_procedure(
        &mut self,
        effects: &Effects<'_>,
        session: Option<&SessionWrite>,
        version: Version,
    ) -> Option<Answer> {
        let run = |_: &mut _| Some(Answer::of_procedure(version, effects.units, None, effects.reply));
        match self.in_session(effects, session, run) {
            Reply::Effects(answer) => Some(answer),
            _ => None,
        }
    }

    fn take_back(&mut self) {
        let Some(mut entry) = self.ahead.entries.pop_back() else {
            return;
        };
        self.ahead.undo_bytes -= entry.undo_bytes;
        self.sessions.take_back(&mut entry.sessions);
        self.ahead.spare = Some((self.shard.take_back(entry.before), entry.sessions));
    }
}
