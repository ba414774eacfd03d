//! Replaces a shard's [`Moves`], takes that back, and says what a departure locks.

use super::undo::Old;
use super::{Shard, Stamp};
use crate::codec::Reader;
use crate::moves::{Departure, Moves};
use crate::mutants::{Mutant, active};

/// A shard's moves with their part of its state hash.
#[derive(Debug, Default)]
pub(super) struct HashedMoves {
    moves: Moves,
    pub(super) digest: u128,
}

impl From<Moves> for HashedMoves {
    fn from(moves: Moves) -> Self {
        let digest = moves.digest();
        Self { moves, digest }
    }
}

impl Shard {
    /// The record of its moves.
    #[inline]
    pub const fn moves(&self) -> &Moves {
        &self.moves.moves
    }

    /// Whether some key is on its way to another shard.
    #[inline]
    pub const fn has_departure(&self) -> bool {
        self.moves().departure.is_some()
    }

    /// Whether this key is on its way to another shard.
    #[inline]
    pub fn is_departing(&self, database: u8, key: &[u8]) -> bool {
        let is_meant = |departure: &Departure| departure.database == database && departure.key == key;
        self.moves().departure.as_deref().is_some_and(is_meant) && !active(Mutant::MoveKeepsSource)
    }

    /// Whether a key of these databases, a bit for each, is on its way to another shard.
    pub fn has_departure_in(&self, databases: u16) -> bool {
        let departure = self.moves().departure.as_ref();
        departure.is_some_and(|departure| databases >> departure.database & 1 == 1)
    }

    #[cold]
    pub(super) fn replace_moves(&mut self, bytes: &[u8]) {
        if self.ahead.is_recording() {
            let record = self.ahead.undo.push((0, &[]), Old::Moves, Stamp::default());
            self.moves.moves.encode(record);
            self.ahead.note_move(self.index);
        }
        self.set_moves(bytes);
    }

    /// Takes the moves from a log operation or an undo record.
    #[cold]
    pub(super) fn set_moves(&mut self, bytes: &[u8]) {
        let moves = Moves::decode(&mut Reader::new(bytes));
        self.moves = moves.expect("invariant: the bytes were checked or encoded here").into();
    }
}
