//! Restarting a group that has lost its majority, from a *seed*: a snapshot whose only member is one new replica.
//!
//! The seed is at a [high log index](Version::recovery_index), so the new group's versions are above the lost group's. Its term is 0,
//! like that of a group's first entry. Other nodes join as usual and are sent the snapshot.
//!
//! ```text
//! mark on disk ─▶ stop the old replica ─▶ apply the rest of its log ─▶ write the seed ─▶ the journal replaces the replica
//! ```
//!
//! # What holds
//! - **A crash at any point loses nothing.** Until the seed is durable, the old replica is intact and everything is repeated. From then
//!   on, the next start finds the seed and continues with it. The journal is never without a replica of the shard.
//! - The old replica's whole log is applied, committed or not. An entry may have been acknowledged although this replica never learned
//!   that it was committed; one that was not acknowledged is in doubt, so applying it is allowed.
//! - A snapshot that the old replica has received counts although it was not installed. The replica may have freed its entries for it.
//! - Once the old replica has stopped, its state exists only here, so disk errors are retried rather than returned.
//!
//! Not here: deciding that a group is lost (`generation_placement::cluster`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::time::Duration;

use futures_util::stream;
use generation_engine::Version;
use generation_engine::batch::Batch;
use generation_engine::machine::{CHILD_INDEX, Machine, division_in};
use generation_engine::slots::Slots;
use generation_mutants::mutants::{Mutant, active};
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftSnapshotBuilder as _, RaftStateMachine as _};
use openraft_rt::AsyncRuntime as _;

use super::{PAUSE, Placement};
use crate::machine::{Carried, MachineConfig, StateMachine};
use crate::quarantine;
use crate::replica::{Beginning, Replica, ReplicaError};
use crate::runtime::{Runtime, yield_now};
use crate::shards::Shards;
use crate::snapshot::{self, Loaded};
use crate::types::{Entry, LeaderId, LogId, Membership, Payload, Place, ReplicaId, recoveries_of};

/// How long to wait before a step that the disk has failed is tried again.
const RETRY: Duration = Duration::from_secs(1);

impl Shards {
    /// Restarts a shard's group empty. `known_index` is the highest index of the lost group that this node has seen.
    pub(super) async fn recreate(&self, placement: &Placement, config: &MachineConfig, known_index: u64) {
        let index = if !placement.is_cache() {
            recovery_index(placement, known_index).await
        } else if active(Mutant::CacheVersionsRestart) {
            CHILD_INDEX
        } else {
            // The wait for a fence also lets the clock pass the lost group's versions, so a skipped wait is added to the clock.
            let skipped_ms = placement.skipped_wait(config.shard as u16).as_millis() as u64;
            // Without the margin above the known index, which would outrun the clock if a shard were lost again and again.
            (recovery_index(placement, 0).await + skipped_ms * Version::INDEXES_PER_MS).max(known_index + 1)
        };
        let mut state = empty(config);
        adopt_slots(&mut state, placement, config);
        self.seed(placement, config, state, index).await;
    }

    /// Restarts a shard's group from `old`, this node's replica in the lost one.
    pub(super) async fn restore(
        &self,
        placement: &Placement,
        config: &MachineConfig,
        old: &Replica,
    ) -> Result<(), ReplicaError> {
        let shard = config.shard;
        let marked = self.mark(shard as u16, first_id(config)).await;
        marked.map_err(|error| ReplicaError::Snapshots { shard, error })?;
        old.machine().wait_for_children().await;
        self.take(shard as u16);
        old.stop().await;
        while old.machine().is_building() || old.machine().is_installing() {
            Runtime::sleep(PAUSE).await;
        }
        let Some(surviving) = self.retry(shard, async || self.surviving_state(old).await).await else {
            return Ok(());
        };
        let Some(mut state) = surviving else {
            tracing::error!(
                shard,
                "cannot recover the shard from this node, whose only copy is a damaged snapshot: run `generation cluster recover-shard` \
                 again, which chooses another survivor"
            );
            let discarded = async {
                self.retire(shard as u16).await?;
                old.machine().release_parent();
                quarantine::keep(&self.0.disk, shard).await
            };
            return discarded
                .await
                .map_err(|error| ReplicaError::Snapshots { shard, error });
        };
        let known_index = state
            .shard()
            .applied_index()
            .max(old.last_index() + state.index_offset());
        let index = recovery_index(placement, known_index).await;
        state.shard_mut().abort_long();
        let records = state.shard().stats().records;
        adopt_slots(&mut state, placement, config);
        self.seed(placement, config, state, index).await;
        old.machine().release_parent();
        tracing::warn!(
            shard,
            records,
            known_index,
            index,
            "recovered the shard from this node's replica; the latest writes may be missing"
        );
        Ok(())
    }

    /// Takes all that a stopped replica has: its state or a later snapshot, and the rest of its log. `None`: it has freed its entries for
    /// a snapshot that is damaged.
    async fn surviving_state(&self, old: &Replica) -> io::Result<Option<Box<Machine>>> {
        let config = &old.config().machine;
        let machine = old.machine();
        let received = match self.uninstalled_snapshot(old).await {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                tracing::error!(shard = config.shard, %error, "the survivor's newest snapshot is damaged");
                None
            }
            received => received?,
        };
        let mut state = empty(config);
        let reached = match received.filter(|_| !active(Mutant::EmptiedSurvivorSeeded)) {
            Some(loaded) => {
                *state = loaded.machine;
                loaded.meta.last_log_id
            }
            None if machine.is_emptied() && !active(Mutant::EmptiedSurvivorSeeded) => return Ok(None),
            None => {
                machine.with(|machine| std::mem::swap(machine, &mut state));
                machine.applied()
            }
        };
        // A log that ends in an earlier term than the snapshot is a deposed leader's.
        if old.last_log_id() > reached
            && let Err(error) = self.apply_log(config.shard, old.config().id, &mut state).await
        {
            tracing::error!(shard = config.shard, %error, "cannot read the end of the log; recovering without it");
        }
        Ok(Some(state))
    }

    /// Loads the newest snapshot on the disk, if a stopped replica's state in memory lacks some of it.
    async fn uninstalled_snapshot(&self, old: &Replica) -> io::Result<Option<Loaded>> {
        let config = &old.config().machine;
        let machine = old.machine();
        let newest = snapshot::find(&self.0.disk, config.cluster, config.shard).await?;
        let Some(newest) = newest.filter(|newest| machine.is_emptied() || newest.meta.last_log_id > machine.applied())
        else {
            return Ok(None);
        };
        snapshot::load(config, &newest, false, &|| true).await.map(Some)
    }

    /// Whether this node is restarting a shard's group from its replica. It has the data then, although no replica runs.
    pub fn is_seeding(&self, shard: u16) -> bool {
        let placed = self.0.placed.borrow();
        placed.get(&shard).is_some_and(|placed| placed.is_seeding.get())
    }

    /// Whether this node's replica in a lost group may still be needed: the survivor that was chosen has not restarted the group yet, and
    /// may fail before it does.
    pub(super) async fn is_spare(&self, placement: &Placement, shard: u16) -> bool {
        if !placement.is_restoring(shard) || active(Mutant::SurvivorDiscardedEarly) {
            return false;
        }
        let version = placement.version(shard);
        let founder = placement.views.with(|view| view.founder(shard));
        let answers = self.standings(shard, placement.node, founder.into_iter()).await;
        let mut standings = answers.into_iter().map(|(_, standing)| standing);
        let has_restarted = standings.any(|standing| standing.recoveries() >= placement.recoveries(shard));
        // Newer records may have chosen this node.
        !has_restarted || placement.version(shard) != version
    }

    /// Discards the replica of a group, if there is one, and restarts the group from `state`, with this node as its only member.
    ///
    /// Unlike [`Shards::restore`] this is not atomic: the caller must be able to make `state` again after a crash.
    pub async fn restart_from(&self, config: &MachineConfig, state: Box<Machine>) -> io::Result<()> {
        let shard = config.shard as u16;
        let Some(placement) = self.placement(shard) else {
            return Ok(());
        };
        self.retire(shard).await?;
        snapshot::remove_of(&self.0.disk, config.shard).await?;
        let index = state.shard().applied_index() + 1;
        self.seed(&placement, config, state, index).await;
        Ok(())
    }

    /// The replica of a seed that was written just before a crash, while the journal still has the replica `old`.
    pub(super) async fn seeded(
        &self,
        placement: &Placement,
        config: &MachineConfig,
        old: ReplicaId,
    ) -> Result<Option<ReplicaId>, ReplicaError> {
        let shard = config.shard;
        let later = recoveries_of(old).checked_add(1);
        if !later.is_some_and(|recoveries| self.is_marked(shard as u16, recoveries)) {
            return Ok(None);
        }
        let failed = |error| ReplicaError::Snapshots { shard, error };
        let newest = snapshot::find(&self.0.disk, config.cluster, shard).await;
        let seeded = newest.map_err(failed)?.and_then(|newest| {
            let LeaderId { term, node_id: id } = newest.meta.last_log_id?.leader_id;
            let is_here = newest.meta.last_membership.get_node(&id)?.node == placement.node;
            (term == 0 && id > old && is_here).then_some(id)
        });
        if let Some(id) = seeded {
            self.release_log(shard, id).await.map_err(failed)?;
        }
        Ok(seeded)
    }

    /// Applies the entries of a stopped replica's log that `state` lacks.
    async fn apply_log(&self, shard: u32, id: ReplicaId, state: &mut Machine) -> io::Result<()> {
        let mut log = self.journal().shard(shard, id);
        loop {
            let next = state.log_index() + 1;
            let entries = log.limited_get_log_entries(next, u64::MAX).await?;
            if entries.is_empty() {
                return Ok(());
            }
            for Entry { log_id, payload } in entries {
                match payload {
                    Payload::Normal(commands) => {
                        if let Some(division) = division_in(&commands.0).filter(|division| state.accepts(division)) {
                            // Nobody starts the child. The entries stay until the records have said which slots the shard has.
                            state.skip(log_id.index);
                            state.adopt_slots(division.kept);
                            continue;
                        }
                        let batch = Batch::parse(&commands.0).map_err(|error| io::Error::other(error.to_string()))?;
                        state.apply(log_id.index, &batch, |_, _| ());
                    }
                    Payload::Blank | Payload::Membership(_) => state.skip(log_id.index),
                }
            }
            yield_now().await;
        }
    }

    /// Writes `state` as a seed at `index`, and starts its replica. Gives up only when the journal has stopped.
    async fn seed(&self, placement: &Placement, config: &MachineConfig, mut state: Box<Machine>, index: u64) {
        let shard = config.shard;
        let id = first_id(config);
        // The lost group did exist. With its mark, a seed that a crash leaves without a replica is not taken for restored data.
        self.retry(shard, async || self.mark(shard as u16, 1).await).await;
        state.renumber(config.next_replica_id);
        state.shard_mut().abort_long();
        let Some(staging) = self.retry(shard, async || self.open_staging(config).await).await else {
            return;
        };
        staging.with(|machine| std::mem::swap(machine, &mut state));
        drop(state);
        let place = Place { node: placement.node };
        let carried = write_seed(staging, id, place, index).await;
        self.0.carried.borrow_mut().insert(shard as u16, carried);
        self.retry(shard, async || self.release_log(shard, id).await).await;
        // It is large, and so would be every future that holds it.
        let begin = async || Box::pin(self.begin(placement, config, id, Beginning::Join)).await;
        self.retry(shard, begin).await;
    }

    /// A state machine that no replica drives, for writing a seed.
    async fn open_staging(&self, config: &MachineConfig) -> io::Result<StateMachine> {
        let opened = StateMachine::open(Rc::clone(&self.0.ambient), self.0.disk.clone(), config.clone()).await;
        if matches!(&opened, Err(error) if error.kind() == ErrorKind::InvalidData) {
            // The old snapshot is corrupt, and the seed is about to replace it.
            snapshot::remove_of(&self.0.disk, config.shard).await?;
        }
        opened
    }

    /// Drops the log of the replica that `id` replaces. A full journal needs the room to record the new replica, and a commit mark that
    /// is still waiting for a frame would be taken for the new replica's.
    async fn release_log(&self, shard: u32, id: ReplicaId) -> io::Result<()> {
        let mut resident = self.resident().into_iter();
        let Some((_, old)) = resident.find(|(of, old)| *of == shard && *old != id) else {
            return Ok(());
        };
        let mut log = self.journal().shard(shard, old);
        log.save_committed(None).await?;
        let state = log.get_log_state().await?;
        match state.last_log_id {
            Some(last) if state.last_purged_log_id != Some(last) => log.purge(last).await,
            _ => Ok(()),
        }
    }

    /// Repeats a step until it succeeds. `None`: the journal has stopped.
    async fn retry<R, E: std::fmt::Display>(&self, shard: u32, step: impl AsyncFn() -> Result<R, E>) -> Option<R> {
        while !self.journal().is_stopped() {
            match step().await {
                Ok(done) => return Some(done),
                Err(error) => tracing::error!(shard, %error, "cannot restart the shard's group; retrying"),
            }
            Runtime::sleep(RETRY).await;
        }
        None
    }
}

/// The id of a group's first replica.
const fn first_id(config: &MachineConfig) -> ReplicaId {
    config.next_replica_id - 1
}

fn empty(config: &MachineConfig) -> Box<Machine> {
    Box::new(Machine::new(
        config.shard_config,
        config.sessions,
        config.next_replica_id,
    ))
}

async fn recovery_index(placement: &Placement, known_index: u64) -> u64 {
    loop {
        if let Some(unix_ms) = placement.views.recovery_ms() {
            return Version::recovery_index(unix_ms, known_index);
        }
        Runtime::sleep(PAUSE).await;
    }
}

/// Gives the state that a lost group restarts from the slots that the records name, if shards were ever split.
fn adopt_slots(state: &mut Machine, placement: &Placement, config: &MachineConfig) {
    let recorded = placement
        .views
        .with(|view| view.splits.ranges.get(config.shard as usize).copied());
    // A survivor's records may know nothing of a split that its replica has applied.
    let founded = || {
        placement
            .views
            .with(|view| Slots::even(config.shard as u16, view.targets.len() as u16))
    };
    if let Some(slots) = recorded.or_else(|| state.shard().was_split().then(founded)) {
        state.adopt_slots(slots);
    }
}

/// Applies the new group's membership at `index`, writes the snapshot, and returns the state. The snapshot builder retries by itself.
async fn write_seed(mut staging: StateMachine, id: ReplicaId, place: Place, index: u64) -> Carried {
    let members = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, place)]));
    let entry = Entry {
        log_id: LogId::new(LeaderId { term: 0, node_id: id }, index),
        payload: Payload::Membership(members.expect("invariant: the only voter has a place")),
    };
    let applied = staging.apply(stream::iter([Ok((entry, None))])).await;
    applied.expect("invariant: a membership entry has nothing to parse");
    // The shard is unavailable until this is done.
    staging.hurry_when(Rc::new(|| true));
    let mut builder = staging.get_snapshot_builder().await;
    let built = Box::pin(builder.build_snapshot()).await;
    built.expect("invariant: the builder fails only after its state machine has ended");
    staging.end();
    staging.carry_away()
}
