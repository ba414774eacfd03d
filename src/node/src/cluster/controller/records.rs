//! This node's copy of the cluster's records, and how much of it is on the disk.
//!
//! # Invariants
//! - Records come from the local replica of the controller, or have passed [`accept`].
//! - One write of the file is in progress at a time.
//! - The cores get only records that are persisted, so a restart never takes a node back behind what it has acted on. The access
//!   policy is the [exception](super::enforcement).

use std::cell::{Cell, Ref, RefCell};
use std::io::ErrorKind;
use std::time::Duration;

use generation_engine::Cursor;
use generation_env::disk::Disk;
use generation_placement::cluster::Cluster;
use generation_placement::cluster::acceptance::{Accepted, Refusal, Source, accept};
use generation_raft::machine::StateMachine;
use generation_raft::runtime::Runtime;
use openraft_rt::AsyncRuntime as _;

use super::persisted;

/// Polling interval while another task writes the file.
const SAVE_POLL: Duration = Duration::from_millis(2);

/// See the module.
pub(super) struct RecordStore {
    disk: Disk,
    cluster: RefCell<Cluster>,
    persisted_version: Cell<u64>,
    is_saving: Cell<bool>,
    /// Why the last write of the file failed, if it did.
    failure: Cell<Option<ErrorKind>>,
    /// The local replica's applied index when its records were last copied.
    loaded_index: Cell<u64>,
}

impl RecordStore {
    /// `cluster` is what `disk` has.
    pub(super) fn new(disk: Disk, cluster: Cluster) -> Self {
        Self {
            disk,
            persisted_version: Cell::new(cluster.version()),
            cluster: RefCell::new(cluster),
            is_saving: Cell::new(false),
            failure: Cell::new(None),
            loaded_index: Cell::new(0),
        }
    }

    /// The newest records, which may not be persisted yet.
    pub(super) fn get(&self) -> Ref<'_, Cluster> {
        self.cluster.borrow()
    }

    pub(super) fn version(&self) -> u64 {
        self.get().version()
    }

    pub(super) fn persisted_version(&self) -> u64 {
        self.persisted_version.get()
    }

    /// Whether the disk had no room for the file when it was last written.
    pub(super) fn lacks_space(&self) -> bool {
        matches!(
            self.failure.get(),
            Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        )
    }

    /// The records, if all are persisted and they are newer than version `known`.
    pub(super) fn persisted_after(&self, known: u64) -> Option<Cluster> {
        let persisted = self.persisted_version();
        (persisted > known && self.version() == persisted).then(|| self.get().clone())
    }

    /// The verdict on records from another source than the local replica.
    pub(super) fn judge(&self, offered: &Cluster, source: Source<'_>) -> Result<Accepted, Refusal> {
        accept(&self.get(), offered, source)
    }

    /// Replaces the records in memory. They must not have changed since the verdict.
    pub(super) fn replace(&self, accepted: Accepted) {
        let records = accepted.into_records();
        assert!(
            records.version() >= self.version(),
            "invariant: only `overwrite` takes records back"
        );
        self.cluster.replace(records);
    }

    /// Replaces the records in memory, unless the offered ones are refused.
    pub(super) fn offer(&self, offered: &Cluster, source: Source<'_>) -> Result<(), Refusal> {
        self.judge(offered, source).map(|accepted| self.replace(accepted))
    }

    /// Copies the newer records from the state machine of the controller's replica.
    pub(super) fn load_applied(&self, state: &StateMachine) {
        let Some(applied) = state.applied() else {
            return;
        };
        if self.loaded_index.replace(applied.index) != applied.index {
            copy_applied(state, &mut self.cluster.borrow_mut());
        }
    }

    /// Persists the records if they are newer than the file. Returns whether it wrote them.
    pub(super) async fn persist(&self) -> bool {
        self.wait_for_save().await;
        if self.version() <= self.persisted_version() {
            return false;
        }
        let cluster = self.get().clone();
        self.save(&cluster).await
    }

    /// Durably replaces the records by those of another history, whose version may be lower. If the disk fails, nothing changes and it
    /// returns `false`.
    pub(super) async fn overwrite(&self, accepted: Accepted) -> bool {
        let cluster = accepted.into_records();
        self.wait_for_save().await;
        let is_saved = self.save(&cluster).await;
        if is_saved {
            self.cluster.replace(cluster);
            self.loaded_index.set(0);
        }
        is_saved
    }

    async fn wait_for_save(&self) {
        while self.is_saving.get() {
            Runtime::sleep(SAVE_POLL).await;
        }
    }

    async fn save(&self, cluster: &Cluster) -> bool {
        self.is_saving.set(true);
        let saved = persisted::save(&self.disk, cluster).await;
        self.is_saving.set(false);
        let earlier = self.failure.replace(saved.as_ref().err().map(std::io::Error::kind));
        match &saved {
            Ok(()) => self.persisted_version.set(cluster.version()),
            // It is tried again several times a second.
            Err(error) if earlier == Some(error.kind()) => {}
            Err(error) => tracing::error!(%error, "cannot persist the cluster metadata; retrying"),
        }
        saved.is_ok()
    }
}

/// Adds the newer records of a replica's state machine to `cluster`.
pub(super) fn copy_applied(state: &StateMachine, cluster: &mut Cluster) {
    let known = cluster.version();
    let mut newer: Vec<(u64, Vec<u8>, Vec<u8>)> = Vec::new();
    state.with(|machine| {
        let visit = |key: &[u8], entry: generation_engine::EntryRef<'_>| {
            let version = u64::from(entry.version);
            if version > known {
                newer.push((version, key.to_vec(), entry.value.to_vec()));
            }
        };
        let rest = machine
            .shard()
            .scan(Cursor::START, b"", usize::MAX, usize::MAX, usize::MAX, visit);
        debug_assert!(rest.is_none(), "the records are read whole");
    });
    newer.sort_unstable();
    for (version, key, value) in newer {
        if let Err(error) = cluster.apply(&key, &value, version) {
            tracing::error!(%error, "cannot decode a controller record");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_placement::cluster::name_key;
    use generation_raft::testing::{Bench, MemoryDisk};

    use super::*;

    fn at_version(version: u64) -> Cluster {
        let mut cluster = Cluster::new();
        cluster.apply(&name_key(1), b"node-1:7000", version).unwrap();
        cluster
    }

    #[test]
    fn records_are_handed_to_the_cores_only_once_they_are_persisted() {
        let bench = Bench::new();
        let disk = MemoryDisk::default();
        let store = RecordStore::new(disk.handle(), at_version(1));
        assert!(!bench.run(store.persist()), "the file is up to date");
        store.offer(&at_version(5), Source::Member).unwrap();
        disk.fail_at(Some("records"));
        assert!(!bench.run(store.persist()));
        assert!(store.persisted_after(0).is_none());
        disk.fail_at(None);
        assert!(bench.run(store.persist()));
        assert_eq!(store.persisted_after(4).unwrap().version(), 5);
        assert!(store.persisted_after(5).is_none());
        assert_eq!(bench.run(persisted::load(&disk.handle())).unwrap().version(), 5);
    }

    #[test]
    fn older_records_replace_the_copy_only_if_they_reach_the_disk() {
        let bench = Bench::new();
        let disk = MemoryDisk::default();
        let store = RecordStore::new(disk.handle(), at_version(5));
        for (failing, version) in [(Some("records"), 5), (None, 2)] {
            disk.fail_at(failing);
            let older = accept(&Cluster::new(), &at_version(2), Source::Member).unwrap();
            assert_eq!(bench.run(store.overwrite(older)), failing.is_none());
            assert_eq!((store.version(), store.persisted_version()), (version, version));
        }
    }
}
