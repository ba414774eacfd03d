//! Maintains a shard's [`Moves`], its record of the keys that `MOVE` transfers between shards.
//!
//! A *departure* is a key that is being moved from this shard to another. It can be neither read nor written until the
//! move ends.

use generation_mutants::mutants::{Mutant, active};

use super::undo::Old;
use super::{Shard, Stamp};
use crate::codec::Reader;
use crate::moves::{Departure, Moves};

/// A shard's record of moves, with its cached contribution to the state hash.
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
    /// Returns the shard's record of moves.
    #[inline]
    pub const fn moves(&self) -> &Moves {
        &self.moves.moves
    }

    /// Returns whether any key is being moved to another shard.
    #[inline]
    pub const fn has_departure(&self) -> bool {
        self.moves().departure.is_some()
    }

    /// Returns whether this key is being moved to another shard.
    #[inline]
    pub fn is_departing(&self, database: u8, key: &[u8]) -> bool {
        let is_meant = |departure: &Departure| departure.database == database && departure.key == key;
        self.moves().departure.as_deref().is_some_and(is_meant) && !active(Mutant::MoveKeepsSource)
    }

    /// Returns whether a key in a mask of `databases` is being moved to another shard.
    pub fn has_departure_in(&self, databases: u16) -> bool {
        let departure = self.moves().departure.as_ref();
        departure.is_some_and(|departure| databases >> departure.database & 1 == 1)
    }

    /// Replaces the record of moves with an encoded one, and saves the old one in the undo log.
    #[cold]
    pub(super) fn replace_moves(&mut self, bytes: &[u8]) {
        if self.ahead.is_recording() {
            let record = self.ahead.undo.push((0, &[]), Old::Moves, Stamp::default());
            self.moves.moves.encode(record);
            self.ahead.note_move(self.index);
        }
        self.set_moves(bytes);
    }

    /// Replaces the record of moves with one that is encoded in a log operation or an undo record.
    #[cold]
    pub(super) fn set_moves(&mut self, bytes: &[u8]) {
        let moves = Moves::decode(&mut Reader::new(bytes));
        self.moves = moves.expect("invariant: the bytes were checked or encoded here").into();
    }
}
