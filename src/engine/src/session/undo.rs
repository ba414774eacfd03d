//! What the session table was before a log entry that is not committed.

use super::keys::KeyChange;
use super::{Kept, Session, SessionTable};

/// One change, with what it has replaced.
#[derive(Debug)]
pub(super) enum Change {
    Opened,
    Removed(Box<Session>),
    /// The session's acknowledged number and its last activity.
    Head(u64, u64),
    /// Its oldest reply.
    Forgotten(u64, Kept),
    /// A reply at this place.
    Added(usize),
}

/// The changes of one log entry, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Undo {
    changes: Vec<(u128, Change)>,
    keys: Vec<KeyChange>,
    /// The table's number of replies, their bytes and its digest before them.
    totals: (u64, u64, u128),
}

/// Changes for which an empty log keeps memory.
const KEPT_CHANGES: usize = 256;

impl Undo {
    pub(crate) fn clear(&mut self) {
        self.changes.clear();
        self.changes.shrink_to(KEPT_CHANGES);
        self.keys = Vec::new();
    }
}

/// The log of the open entry, while there is one.
#[derive(Debug, Default)]
pub(super) struct Recorder(Option<Undo>);

impl Recorder {
    #[inline]
    pub(super) fn note(&mut self, id: u128, change: impl FnOnce() -> Change) {
        if let Some(undo) = &mut self.0 {
            undo.changes.push((id, change()));
        }
    }
}

impl SessionTable {
    /// Records changes in an empty log.
    pub(crate) fn record(&mut self, mut undo: Undo) {
        undo.totals = (self.replies, self.answer_bytes, self.digest);
        self.recorder.0 = Some(undo);
        self.keys.record();
    }

    /// Stops recording.
    pub(crate) fn take_undo(&mut self) -> Undo {
        let mut undo = self.recorder.0.take().unwrap_or_default();
        undo.keys = self.keys.take_undo();
        undo
    }

    /// Takes back the changes of the newest entry, while nothing is recorded.
    pub(crate) fn take_back(&mut self, undo: &mut Undo) {
        self.keys.take_back(&mut undo.keys);
        while let Some((id, change)) = undo.changes.pop() {
            match (change, self.sessions.get_mut(&id)) {
                (Change::Removed(session), _) => {
                    self.by_activity.insert((session.active_ms, id));
                    self.sessions.insert(id, *session);
                }
                (Change::Opened, Some(session)) => {
                    self.by_activity.remove(&(session.active_ms, id));
                    self.sessions.remove(&id);
                }
                (Change::Head(acked, active_ms), Some(session)) => {
                    self.by_activity.remove(&(session.active_ms, id));
                    self.by_activity.insert((active_ms, id));
                    (session.acked, session.active_ms) = (acked, active_ms);
                }
                (Change::Forgotten(seq, kept), Some(session)) => session.replies.push_front((seq, kept)),
                (Change::Added(place), Some(session)) => drop(session.replies.remove(place)),
                (_, None) => unreachable!("invariant: changes are taken back in reverse"),
            }
        }
        (self.replies, self.answer_bytes, self.digest) = undo.totals;
    }
}
