//! When a connection is considered for a move to another core.

/// The commands after which a connection is first considered, so that one for a single request stays. One that does not use an
/// unsharded database is looked at again as often.
const SHORT_INTERVAL: u64 = 8;

/// The commands between later reviews. Each move doubles them, which calms a client that alternates between two databases.
const LONG_INTERVAL: u64 = 256;
const MAX_DOUBLINGS: u8 = 12;

/// The schedule of a connection's reviews for a move to another core. Commands are counted by the sequence numbers of the connection's pipeline.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mobility {
    review_at: u64,
    moves: u8,
}

impl Mobility {
    /// That of a new connection of a node with so many cores.
    pub(super) const fn new(cores: u16) -> Self {
        Self {
            review_at: if cores > 1 { SHORT_INTERVAL } else { u64::MAX },
            moves: 0,
        }
    }

    #[inline]
    pub(super) const fn is_due(self, seq: u64) -> bool {
        seq >= self.review_at
    }

    /// Whether another core has accepted the connection, or has had it.
    pub(super) const fn has_moved(self) -> bool {
        self.moves > 0
    }

    #[inline]
    pub(super) const fn postpone_briefly(&mut self, seq: u64) {
        self.review_at = seq + SHORT_INTERVAL;
    }

    pub(super) const fn postpone(&mut self, seq: u64) {
        self.review_at = seq + LONG_INTERVAL;
    }

    /// That of the connection on its next core, where its pipeline starts again.
    pub(super) fn after_move(self) -> Self {
        Self {
            review_at: LONG_INTERVAL << self.moves.min(MAX_DOUBLINGS),
            moves: self.moves.saturating_add(1),
        }
    }
}
