//! Loads the state that the leader of a cache's shard sends, chunk by chunk as it arrives.
//!
//! # Invariants
//! - The arriving state is in memory once, and is claimed whole from its first chunks on. It takes the replica's claim, so the state
//!   that it replaces must be small, or [freed](StateMachine::vacate).
//! - Entries that are not installed are freed in steps.

use std::io;
use std::rc::Rc;
use std::time::Instant;

use generation_engine::snapshot_file::Reader;
use generation_env::types::memory::Charge;

use super::memory::{self, Loading};
use super::{Shared, StateMachine};
use crate::runtime::yield_now;
use crate::snapshot::{Expected, Loaded, Loader, SnapshotFile};

/// A state on its way in.
pub(crate) struct Arrival {
    shared: Rc<Shared>,
    loader: Loader,
    /// The bytes taken so far.
    offset: u64,
    claim: Option<Loading>,
    /// Counts the replica's own state, if that stays meanwhile.
    replaced: Option<Charge>,
    advanced_at: Instant,
}

/// A complete state that openraft has yet to install.
pub(super) struct Arrived {
    pub(super) loaded: Loaded,
    pub(super) claim: Option<Loading>,
}

impl Arrival {
    pub(crate) fn new(machine: &StateMachine) -> Self {
        Self {
            shared: Rc::clone(&machine.0),
            loader: Loader::new(Reader::of_transfer(), false),
            offset: 0,
            claim: None,
            replaced: machine.0.charge_replaced(),
            advanced_at: machine.0.ambient.now(),
        }
    }

    /// The bytes taken so far.
    pub(crate) const fn end(&self) -> u64 {
        self.offset
    }

    /// What comes next.
    pub(crate) fn expected(&self) -> Expected {
        match self.loader.decoder().summary() {
            Some(_) => Expected::Complete,
            None => Expected::Offset(self.offset),
        }
    }

    /// When it last took a chunk, or was begun.
    pub(crate) const fn advanced_at(&self) -> Instant {
        self.advanced_at
    }

    /// The index of a committed entry that the state will have, if the replica's own is too large to stay beside it.
    pub(crate) fn needs_vacancy(&self) -> Option<u64> {
        let header = self.loader.decoder().header().filter(|_| self.replaced.is_none())?;
        header.last_log_id.map(|last| last.index)
    }

    /// Takes the next chunk, whole.
    pub(crate) async fn take(&mut self, chunk: &[u8]) -> io::Result<()> {
        let shared = &self.shared;
        let known = self.loader.holding();
        self.loader.push(&shared.config, chunk, self.offset)?;
        self.offset += chunk.len() as u64;
        shared.note_progress();
        if let Some(reservation) = shared.reservation.get()
            && let Some(holding) = self.loader.holding().filter(|holding| Some(*holding) != known)
        {
            self.claim.get_or_insert_with(|| reservation.begin_loading());
            reservation.reserve(holding).await;
        }
        self.advanced_at = shared.ambient.now();
        yield_now().await;
        Ok(())
    }

    /// Verifies the complete state, and keeps it for openraft to install. Returns the snapshot that stands for it.
    pub(crate) fn finish(mut self: Box<Self>) -> io::Result<SnapshotFile> {
        let loaded = self.loader.finish(&self.shared.config)?;
        let snapshot = SnapshotFile {
            disk: self.shared.disk.clone(),
            path: "".into(),
            id: 0,
            meta: loaded.meta.clone(),
            damage: Rc::default(),
            live: None,
        };
        let claim = self.claim.take();
        self.shared.arrived.replace(Some(Box::new(Arrived { loaded, claim })));
        Ok(snapshot)
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        if let Some((reservation, (entries, bytes))) = self.shared.reservation.get().zip(self.loader.abandon()) {
            reservation.free_later(entries, bytes);
        }
    }
}

impl StateMachine {
    /// Frees the state's entries for one that arrives. Nothing may be applied to it afterwards.
    pub(crate) async fn vacate(&self) {
        memory::free(self.0.empty(), || self.0.note_progress()).await;
    }

    /// Frees a state that has arrived, and that openraft did not need.
    pub(crate) fn drop_arrived(&self) {
        if let Some((mut arrived, reservation)) = self.0.arrived.take().zip(self.0.reservation.get()) {
            let shard = arrived.loaded.machine.shard_mut();
            let bytes = shard.used_bytes();
            reservation.free_later(shard.drop_entries(), bytes);
        }
    }
}
