//! Replaces a shard's [`Catalog`], which holds the cluster's libraries of functions, and undoes such a replacement.

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use super::undo::{Old, Stamp};
use crate::catalog::Catalog;
use crate::codec::Reader;
use crate::version::Version;

impl Shard {
    /// Returns the shard's catalog.
    pub const fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Replaces the catalog's contents. This takes the next position of the log entry, and returns its version.
    #[cold]
    pub(super) fn replace_catalog(&mut self, bytes: &[u8]) -> Version {
        if self.ahead.is_recording() && !active(Mutant::CatalogNotUndone) {
            self.catalog
                .encode(self.ahead.undo.push((0, &[]), Old::Catalog, Stamp::default()));
        }
        self.catalog = self.catalog.replaced(bytes);
        self.position += 1;
        Version::new(self.index, (self.position - 1) as u16)
    }

    /// Restores the catalog from the bytes of an undo record.
    #[cold]
    pub(super) fn reinstate_catalog(&mut self, record: &[u8]) {
        self.catalog = Catalog::decode(&mut Reader::new(record)).expect("invariant: the record holds a catalog");
    }
}

#[cfg(test)]
mod tests {
    use crate::atomic::{Atomic, DeletePrefix, Effects, Request};
    use crate::batch::Operation;
    use crate::codec::Reader;
    use crate::machine::Machine;
    use crate::session::SessionLimits;
    use crate::snapshot_file::payload::{decode_state, encode_state};
    use crate::{Shard, ShardConfig};

    /// Executes a request in a new entry, as it is read back from the log.
    fn execute(machine: &mut Machine, request: Request<'_>) {
        let database = 0;
        let session = None;
        let mut bytes = Vec::new();
        let atomic = Atomic {
            request,
            database,
            session,
        };
        atomic.encode(&mut bytes);
        let decoded = Atomic::decode(atomic.code(), None, &mut Reader::new(&bytes)).unwrap();
        assert_eq!(decoded, atomic);
        machine.open_entry(1);
        machine.apply_operation(&Operation::Atomic(decoded));
        machine.close_entry();
    }

    fn with_catalog(bytes: &[u8]) -> Machine {
        let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
        execute(&mut machine, Request::Effects(Effects::of_catalog(bytes, 0, None)));
        machine.commit_entry();
        machine
    }

    #[test]
    fn a_catalog_that_is_not_committed_is_taken_back() {
        let mut machine = with_catalog(b"first");
        let before = machine.shard().state_hash();
        assert_ne!(before, with_catalog(b"other").shard().state_hash());
        execute(&mut machine, Request::Effects(Effects::of_catalog(b"second", 1, None)));
        assert_eq!(machine.shard().catalog().bytes(), b"second");
        machine.rewind();
        let shard = machine.shard();
        assert_eq!((shard.catalog().bytes(), shard.state_hash()), (&b"first"[..], before));
    }

    #[test]
    fn a_catalog_outlasts_a_flush_and_a_snapshot() {
        let mut machine = with_catalog(b"first");
        let flush = DeletePrefix {
            prefix: &[],
            cursor: 0,
            limit: 1,
            dry_run: false,
            is_confined: true,
            found: None,
        };
        execute(&mut machine, Request::DeletePrefix(flush));
        machine.commit_entry();
        let head = machine.shard_mut().snapshot_begin().unwrap();
        let mut state = Vec::new();
        encode_state(&head, &machine.head(), &mut state);
        let restored = Shard::restore(ShardConfig::default(), decode_state(&state).unwrap().0);
        assert_eq!(restored.finish().unwrap().catalog().bytes(), b"first");
    }

    #[test]
    fn moves_are_taken_back_and_outlast_a_snapshot_beside_a_catalog() {
        let departure = crate::Departure {
            id: 1,
            shard: 2,
            timeout_ms: 3,
            slot: 4,
            database: 5,
            target_slot: 6,
            target_database: 7,
            key: b"key".into(),
        };
        let moves = crate::Moves {
            departure: Some(Box::new(departure)),
            unlocked_index: 8,
            arrivals: [(9, 10)].into(),
            cancellations: 11,
        };
        let mut machine = with_catalog(b"first");
        let mut bytes = Vec::new();
        moves.encode(&mut bytes);
        let before = machine.shard().state_hash();
        execute(&mut machine, Request::Effects(Effects::of_moves(&bytes, 1)));
        assert_ne!(machine.shard().state_hash(), before);
        machine.rewind();
        assert_eq!(
            (machine.shard().has_lock(), machine.shard().state_hash()),
            (false, before)
        );

        execute(&mut machine, Request::Effects(Effects::of_moves(&bytes, 1)));
        machine.commit_entry();
        let head = machine.shard_mut().snapshot_begin().unwrap();
        let mut state = Vec::new();
        encode_state(&head, &machine.head(), &mut state);
        let restored = Shard::restore(ShardConfig::default(), decode_state(&state).unwrap().0);
        let restored = restored.finish().unwrap();
        assert_eq!(restored.moves(), &moves);
        assert!(restored.is_locked(5, b"key") && !restored.is_locked(7, b"key"));
    }

    generation_mutants::planted! {
        a_catalog_that_is_not_committed_is_taken_back: CatalogNotUndone,
    }
}
