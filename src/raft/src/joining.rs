//! How a shard's group is formed, and how a node that has nothing of a shard becomes a member of its group.
//!
//! ```text
//! node without a replica          every other node                     leader
//!   Join(node, 0) ───────────────▶ Blank | NotLeader
//!                 ───────────────────────────────────────────────────▶ draws an id from the log, adds a learner
//!                 ◀─────────────────────────────────────────────────── Admitted(id)
//!   starts a replica of this id ◀── the log, or a snapshot ─────────── …
//!   Join(node, id) ──────────────────────────────────────────────────▶ once it has caught up: it votes, and whatever else of the
//!                 ◀─────────────────────────────────────────────────── group lived on its node is dropped.  Member
//! ```
//!
//! There is one way in, for the first members as for a node whose disk was wiped and for one that keeps nothing (`memory`): a shard
//! begins as a group of one on its *founder*, and the others join. Each shard has another founder in turn, so leaderships are spread
//! from the start. Only the child of a split [begins with all its voters](birth).
//!
//! A replica leaves the same way: once every node that is to have a replica has one with a vote, the leader drops the others' votes
//! (`voter_removal`). A node that is not to have a replica any more asks about the one it has, and lets it go when it hears `Unknown`.
//!
//! # What holds
//! - **A group is formed once.** Its founder forms it only if *every* other node that is to have a replica says that it has never had any,
//!   only if those who are to have one have never been others, and only if this node never had a part in one. That last does not rest on
//!   records, whose copies may be old: a replica that may be lost or let go of leaves a **mark** on the disk first, and a node that comes
//!   with another disk is known by it. Whoever has lost everything can therefore never begin a second history beside the first: it is told
//!   of the first, or waits.
//! - **An id is never used twice.** It is drawn from the shard's log, and a request that may be a repetition draws another. The one
//!   exception is a voter without which none can be drawn (`Shards::second_voter`, `Shards::resume_needed_voter`).
//! - A replica that was lost keeps its vote in the group, unused, until the one that comes in its place has caught up.
//! - `Unknown` is said by a leader that has just been confirmed: a replica is let go for nothing less.
//! - A shard that has lost its majority for good restarts ([`seeding`]) when the records say so and on the disk they name, unless another
//!   node says that it already has. Older replicas are discarded, except the one that the shard restarts from, and not before that has
//!   succeeded. Replica ids say [how often that was](recoveries_of), and no id of another recovery is accepted.
//! - In a cache, the founder starts only once the lost group can no longer serve.
//!
//! Not here: where replicas should be (`types::view`).

pub mod birth;
pub mod deferral;
mod seeding;
pub(crate) mod sole_voter;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::machine::Reply;
use generation_mutants::mutants::{Mutant, active};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime as _, Instant as _, Oneshot as _, OneshotSender as _};

pub use self::sole_voter::Standing;
use super::integrity::Health;
use super::machine::MachineConfig;
pub use super::placement::Placement;
use generation_env::types::config::Durability;
use generation_env::types::failpoints;
use generation_env::types::view::CONTROLLER;
use generation_peers::Kind;

use super::placement::{MARKS, Placed};
use super::quarantine;
use super::replica::{Beginning, Outcome, Replica, ReplicaConfig, ReplicaError};
use super::runtime::{CoreInstant, LocalOneshot, Runtime};
use super::shards::{Shards, ShardsError};
use super::snapshot;
use super::types::{LogId, Place, ReplicaId, Replies, is_none, none_since, recoveries_of};
use super::wire::{self, Join, JoinReply};
use crate::runtime::pass;

/// How long an answer to a request to join may take: an id is drawn and a learner added meanwhile.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait before asking again.
const PAUSE: Duration = Duration::from_millis(50);

/// The same for a replica that may have to go, and is no hindrance meanwhile.
const LEAVING_PAUSE: Duration = Duration::from_secs(1);

/// How long a leader waits for a learner to catch up before it has to be asked again, as it is all the time. A node that has lost its learner
/// is not let in anew meanwhile.
const CATCH_UP: Duration = Duration::from_secs(1);

/// Entries a learner may lack when it is given its vote.
pub const LAG: u64 = 64;

impl Shards {
    /// Starts the replica of a shard, if the journal has one. From then on it is seen to that there is one with a vote where there is to
    /// be one, and none elsewhere.
    pub async fn settle(&self, placement: Rc<Placement>, machine: MachineConfig) -> Result<(), ShardsError> {
        let number = machine.shard;
        let shard = number as u16;
        let mut known = self.resident().into_iter().find(|(resident, _)| *resident == number);
        let (is_managed, has_peers) = placement.views.with(|view| (view.managed, view.members.len() > 1));
        // The controller has to lead to compare its records, and a replica from another core has not been restarted.
        let asks_peers =
            is_managed && has_peers && shard != CONTROLLER && !self.0.carried.borrow().contains_key(&shard);
        let mut beginning = if (placement.needs_peers(shard) && !active(Mutant::FounderUndeferred)) || asks_peers {
            Beginning::Defer
        } else {
            Beginning::Resume
        };
        if let Some((_, id)) = &mut known
            && let Some(seeded) = self.seeded(&placement, &machine, *id).await?
        {
            (*id, beginning) = (seeded, Beginning::Join);
        }
        if let Some((_, id)) = known
            && recoveries_of(id) < placement.recoveries(shard)
            && !placement.restores(shard)
            && !placement.is_restoring(shard)
        {
            self.give_up(&placement, shard, id).await?;
            // It may have been on its way from another core.
            self.0.carried.borrow_mut().remove(&shard);
            known = None;
        }
        if known.is_none() {
            if !self.is_marked(shard, 0)
                && let Some(file) = quarantine::snapshots(&self.0.disk, Some(number))
                    .await?
                    .into_iter()
                    .next()
            {
                if placement.others(shard).is_empty() {
                    return Err(ShardsError::Unaccounted { file });
                }
                quarantine::keep(&self.0.disk, number).await?;
            }
            // A replica that was let go of may have left them behind, and what comes in its place begins with nothing.
            snapshot::remove_of(&self.0.disk, number).await?;
        }
        if let Some((_, id)) = known
            && !self.await_seed_if_unsaved(&machine, id).await
        {
            let machine = machine.recovered(recoveries_of(id));
            match self.begin(&placement, &machine, id, beginning).await {
                Ok(()) if is_managed => self.doubt_sole_voter(shard, &placement).await,
                Ok(()) => self.watch_deferral(shard, &placement),
                // The others have what it held: this node joins again, as another replica.
                Err(ReplicaError::Snapshots { error, .. })
                    if error.kind() == ErrorKind::InvalidData && !placement.others(shard).is_empty() =>
                {
                    tracing::error!(shard, replica = id, %error, "corrupt snapshot; fetching a new one");
                    self.let_go(shard, id).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        let is_superseded =
            is_managed && self.is_marked(shard, 0) && quarantine::was_superseded(&self.0.disk, number).await?;
        let placed = Placed::new(placement, machine, is_superseded);
        self.0.placed.borrow_mut().insert(shard, Rc::new(placed));
        self.0.wanted.take();
        self.review();
        Ok(())
    }

    /// Makes this core join no more groups. In a cache, a group of one that gave this node a vote would lose its majority at the stop.
    pub fn stop_joining(&self) {
        self.0.has_stopped_joining.set(true);
    }

    /// Has every shard seen to whose replica is not as it is to be. To be called now and then.
    pub fn review(&self) {
        // A new view begins a full pass, so the wanted shards come first.
        let mut shards = Vec::new();
        self.with_wanted(|wanted| {
            let replicas = self.0.replicas.borrow();
            shards.extend(wanted.iter().filter(|shard| replicas.get(**shard).is_none()));
        });
        shards.extend(self.attended(|shard, _| shard));
        shards.sort_unstable();
        for shard in shards {
            self.review_shard(shard);
        }
    }

    fn review_shard(&self, shard: u16) {
        let placed = self.0.placed.borrow().get(&shard).cloned();
        let Some(placed) = placed else { return };
        let replica = self.replica(shard);
        if let Some(replica) = &replica {
            self.check_sole_voter(shard, &placed, replica);
            self.trim(shard, &placed, replica);
        }
        if placed.busy.get() || placed.is_as_wanted(shard, replica.as_ref()) {
            return;
        }
        placed.busy.set(true);
        let shards = self.clone();
        self.spawn(async move {
            shards.come_or_go(shard, &placed).await;
            placed.busy.set(false);
        });
    }

    /// Looks at the shards of this core that this node is to have a replica of. They are found anew for each view: a cluster may have many more.
    fn with_wanted(&self, look: impl FnOnce(&[u16])) {
        let placed = self.0.placed.borrow();
        let Some(view) = placed.values().next().map(|placed| placed.placement.views.get()) else {
            return;
        };
        let mut known = self.0.wanted.borrow_mut();
        let wanted = match known.take() {
            Some((of, wanted)) if Arc::ptr_eq(&of, &view) => wanted,
            _ => {
                self.dormancy().disturb();
                let wanted = placed
                    .iter()
                    .filter(|(shard, placed)| placed.placement.is_wanted(**shard));
                wanted.map(|(shard, _)| *shard).collect()
            }
        };
        look(&wanted);
        *known = Some((view, wanted));
    }

    /// Stops a replica that does not belong to its group any more, and removes what the disk has of it: the journal's part first, without
    /// which the rest means nothing, while the journal's part without the rest could not be read.
    async fn let_go(&self, shard: u16, id: ReplicaId) -> std::io::Result<()> {
        if let Some(replica) = self.replica(shard) {
            replica.machine().wait_for_children().await;
        }
        self.mark(shard, id).await?;
        self.retire(shard).await?;
        pass(failpoints::REPLICA_RETIRED);
        snapshot::remove_of(&self.0.disk, shard.into()).await
    }

    /// Lets go of a replica that has diverged or was rolled back. A diverged one may hold writes that no other has: its state is kept.
    async fn discard(&self, shard: u16, placed: &Placed, replica: &Replica) -> std::io::Result<()> {
        let id = replica.config().id;
        if replica.integrity().health() == Health::Diverged {
            quarantine::check_room(&self.0.disk, shard.into()).await?;
            if replica.machine().applied().is_some() {
                replica.take_snapshot().await.map_err(std::io::Error::other)?;
            }
            if let Some(witness) = replica.sole_voter().witness() {
                quarantine::mark_superseded(&self.0.disk, shard.into()).await?;
                placed.is_superseded.set(true);
                placed.witness.set(Some(witness));
            }
            self.mark(shard, id).await?;
            self.retire(shard).await?;
            quarantine::keep(&self.0.disk, shard.into()).await?;
        } else {
            self.let_go(shard, id).await?;
        }
        self.0.rebuilt.set(self.0.rebuilt.get() + 1);
        Ok(())
    }

    /// Lets go of what is left of a shard that had to be created anew since, or of a split that was rolled back.
    async fn give_up(&self, placement: &Placement, shard: u16, id: ReplicaId) -> std::io::Result<()> {
        if placement.views.with(|view| view.has_only_attempts(shard)) {
            tracing::info!(
                shard,
                replica = id,
                "discarding the copy for a split that was rolled back"
            );
        } else {
            tracing::warn!(
                shard,
                replica = id,
                "the shard lost its quorum and was recreated: discarding this replica's data"
            );
        }
        self.let_go(shard, id).await
    }

    /// Notes durably that this node has had a replica of a shard.
    pub(crate) async fn mark(&self, shard: u16, id: ReplicaId) -> std::io::Result<()> {
        let recoveries = recoveries_of(id);
        if !self.is_marked(shard, recoveries) {
            let name = match recoveries {
                0 => format!("{MARKS}/{shard:05}"),
                times => format!("{MARKS}/{shard:05}.{times}"),
            };
            self.0.disk.create_directory(&name).await?;
            self.0.marks.borrow_mut().insert((shard, recoveries));
        }
        Ok(())
    }

    /// Whether this node has had a replica of a shard since it was recovered so many times, where the journal does not say.
    pub fn is_marked(&self, shard: u16, recoveries: u16) -> bool {
        let marks = self.0.marks.borrow();
        marks.range((shard, recoveries)..=(shard, u16::MAX)).next().is_some()
    }

    async fn begin(
        &self,
        placement: &Placement,
        machine: &MachineConfig,
        id: ReplicaId,
        beginning: Beginning,
    ) -> Result<(), ReplicaError> {
        let own = Place { node: placement.node };
        let config = ReplicaConfig {
            id,
            machine: machine.clone(),
            members: [(id, own)].into(),
            beginning,
            timing: placement.timing,
        };
        self.start(config).await?;
        pass(failpoints::REPLICA_BEGUN);
        Ok(())
    }

    /// Tries until this node has a replica with a vote, or, where it is to have none, has none.
    async fn come_or_go(&self, shard: u16, placed: &Placed) {
        let placement = &placed.placement;
        let mut has_logged = false;
        while !self.journal().is_stopped() && !self.0.has_stopped_joining.get() {
            let replica = self.replica(shard);
            let wanted = placement.is_wanted(shard);
            let machine = &placed.machine.recovered(placement.recoveries(shard));
            let done = match &replica {
                _ if placed.is_as_wanted(shard, replica.as_ref()) => return,
                Some(replica) if placed.is_given_up(shard, replica) && placement.restores(shard) => {
                    placed.is_seeding.set(true);
                    let restored = self.restore(placement, machine, replica).await;
                    placed.is_seeding.set(false);
                    restored
                }
                Some(replica) if placed.is_given_up(shard, replica) && self.is_spare(placement, shard).await => Ok(()),
                Some(replica) if placed.is_given_up(shard, replica) => {
                    placed.discarded_index.set(replica.last_index());
                    let given_up = self.give_up(placement, shard, replica.config().id).await;
                    given_up.map_err(|error| ReplicaError::Snapshots {
                        shard: shard.into(),
                        error,
                    })
                }
                Some(replica) if replica.integrity().health().is_condemned() => {
                    let discarded = self.discard(shard, placed, replica).await;
                    if let Err(error) = discarded {
                        tracing::error!(shard, %error, "cannot discard a replica that must be rebuilt; retrying");
                        Runtime::sleep(JOIN_TIMEOUT).await;
                    }
                    // Also if this node is to have no replica: the group needs that voter to remove it.
                    self.resume_needed_voter(placed, machine).await.map(drop)
                }
                // A founder that died between making its replica and forming the group had asked everybody, and nobody else can form it.
                Some(replica)
                    if replica.config().id == machine.next_replica_id - 1
                        && placement.forms(shard)
                        && !placed.is_superseded.get()
                        && !replica.votes()
                        && !replica.has_ended() =>
                {
                    match replica.form().await {
                        Ok(()) => {
                            if placed.was_recorded {
                                self.doubt_sole_voter(shard, placement).await;
                            }
                            self.ask_whether_it_belongs(placed, replica).await
                        }
                        failed => failed,
                    }
                }
                Some(replica) => self.ask_whether_it_belongs(placed, replica).await,
                None if self.awaited_seed(shard).is_some() => Ok(()),
                None if placed.has_lost_voter.get() => {
                    let resumed = self.resume_needed_voter(placed, machine).await;
                    placed.has_lost_voter.set(false);
                    resumed.map(drop)
                }
                None => self.ask_for_an_id(placed, machine, &mut has_logged).await,
            };
            if let Err(error) = done {
                tracing::error!(shard, %error, "cannot start a replica; retrying");
            }
            if placed.is_as_wanted(shard, self.replica(shard).as_ref()) {
                return;
            }
            Runtime::sleep(if wanted { PAUSE } else { LEAVING_PAUSE }).await;
        }
    }

    async fn ask_for_an_id(
        &self,
        placed: &Placed,
        machine: &MachineConfig,
        has_logged: &mut bool,
    ) -> Result<(), ReplicaError> {
        let placement = &placed.placement;
        let shard = machine.shard as u16;
        let failed = |error| ReplicaError::Snapshots {
            shard: machine.shard,
            error,
        };
        if self.resume_needed_voter(placed, machine).await? {
            return Ok(());
        }
        let first = machine.next_replica_id - 1;
        let recoveries = recoveries_of(first);
        let is_fenced = placed.is_predecessor_fenced(recoveries);
        let answers = self.ask(placement, shard, none_since(recoveries)).await;
        let admitted = answers.iter().find_map(|(_, answer)| match answer {
            // Who answers may not have heard yet that the shard was created anew, or this node may not.
            Some(JoinReply::Admitted(id)) if recoveries_of(*id) == recoveries => Some(*id),
            _ => None,
        });
        let is_blank = |answer: &Option<JoinReply>| match answer {
            Some(answer) => *answer == JoinReply::Blank,
            // What the silent ones have is given up where the shard was created anew.
            None => recoveries > 0,
        };
        let blank = answers.iter().all(|(_, answer)| is_blank(answer)) || active(Mutant::FormedUnasked);
        // A survivor that has lost its replica meanwhile must not replace those of the other survivors by an empty one.
        let may_form = placement.forms(shard) && !placement.is_restoring(shard);
        // The records may have changed while the others were asked.
        let may_form = may_form && is_fenced && (!placement.is_cache() || placement.recoveries(shard) == recoveries);
        let (id, beginning) = match admitted {
            Some(id) => (id, Beginning::Join),
            None if blank && !self.is_marked(shard, recoveries) && may_form => (first, Beginning::Form),
            None => {
                if !std::mem::replace(has_logged, true) {
                    let silent = answers.iter().filter(|(_, answer)| answer.is_none());
                    let silent: Vec<u64> = silent.map(|(node, _)| *node).collect();
                    if !silent.is_empty() {
                        tracing::info!(shard, ?silent, "waiting for nodes that have not answered yet");
                    }
                }
                return Ok(());
            }
        };
        // A founder that cannot acknowledge writes alone has nothing to lose before it admits another node, and is marked then.
        let forms = beginning == Beginning::Form;
        let is_marked_later = forms && placement.needs_peers(shard);
        if placement.durability != Durability::Sync && !is_marked_later {
            // It is lost with the node's next restart.
            self.mark(shard, id).await.map_err(failed)?;
        }
        // A cache may be the successor of one that has lost all its records, so its first versions follow the clock too.
        if forms && (recoveries > 0 || placement.is_cache()) {
            self.recreate(placement, machine, placed.discarded_index.get()).await;
            return Ok(());
        }
        self.begin(placement, machine, id, beginning).await?;
        if forms && placed.was_recorded {
            self.doubt_sole_voter(shard, placement).await;
        }
        Ok(())
    }

    async fn ask_whether_it_belongs(&self, placed: &Placed, replica: &Replica) -> Result<(), ReplicaError> {
        let placement = &placed.placement;
        let shard = replica.config().machine.shard as u16;
        let version = placement.version(shard);
        // One that was deposed may never hear of it: nobody has to tell a replica that is none of the group any more.
        if replica.leads() && replica.linearize().await.is_ok() && replica.leads() && replica.votes() {
            placed.confirmed.set(Some(version));
            return Ok(());
        }
        let answers = self.ask(placement, shard, replica.config().id).await;
        let says = |wanted: JoinReply| answers.iter().any(|(_, answer)| *answer == Some(wanted));
        if says(JoinReply::Member) {
            placed.confirmed.set(Some(version));
            return Ok(());
        }
        if !says(JoinReply::Unknown) {
            return Ok(());
        }
        let gone = self.let_go(shard, replica.config().id).await;
        gone.map_err(|error| ReplicaError::Snapshots {
            shard: shard.into(),
            error,
        })?;
        if !placement.is_wanted(shard) {
            tracing::info!(shard, replica = replica.config().id, "replica removed");
        }
        Ok(())
    }

    /// Asks every other node that is to have a replica, all at once.
    async fn ask(&self, placement: &Placement, shard: u16, replica: ReplicaId) -> Vec<(u64, Option<JoinReply>)> {
        let join = Join {
            node: placement.node,
            replica,
        };
        let deadline = (CoreInstant::now() + JOIN_TIMEOUT).get();
        let ask = |node: u64| async move {
            // A cache lists departed nodes for a while, and every move would wait for the dial of each.
            if placement.views.cache().is_some() && !self.0.transport.is_alive(node) {
                return (node, None);
            }
            let call = self
                .0
                .transport
                .call(node, shard, Kind::Join.code(), wire::message(&join), deadline);
            let answer = call.await.ok().and_then(|reply| wire::read_reply(reply).ok().flatten());
            (node, answer)
        };
        let others = placement.others(shard);
        let mut answers = join_all(others.iter().map(|node| ask(*node))).await;
        // Whoever leads may be about to leave, and not be among those who are to have a replica.
        let leaders: BTreeSet<u64> = answers
            .iter()
            .filter_map(|(_, answer)| match answer {
                Some(JoinReply::NotLeader(leader)) => Some(*leader),
                _ => None,
            })
            .filter(|leader| ![0, placement.node].contains(leader) && !others.contains(leader))
            .collect();
        answers.extend(join_all(leaders.into_iter().map(ask)).await);
        answers
    }

    /// Answers a node that wants to join.
    pub(crate) async fn join(&self, shard: u16, payload: Bytes) -> Bytes {
        let reply = match wire::read(payload) {
            Ok(join) => self.admit(shard, join).await,
            Err(_) => return wire::reply(None::<&()>),
        };
        wire::reply(Some(&reply))
    }

    /// The id of the voter on `node`, if the group is still forming on a fixed node list and its only other voter is `replica`, the founder.
    ///
    /// No new id can be drawn without that voter. Reusing its id is safe: every majority so far included the founder, which has all
    /// committed entries and remembers its votes. The reverse is not: the log begins with the founder as the only voter, so an empty
    /// replica of that id could elect itself while it catches up.
    fn second_voter(&self, shard: u16, replica: &Replica, node: u64) -> Option<ReplicaId> {
        let placement = self.placement(shard)?;
        let members = replica.members();
        let (&first, &second) = members.voters.first().zip(members.voters.last())?;
        let is_forming = placement.needs_peers(shard) && placement.others(shard).len() > 1 && members.voters.len() == 2;
        let is_founder = first == replica.config().id && replica.is_sound() && !replica.has_ended();
        (is_forming && is_founder && members.all.get(&second)?.node == node).then_some(second)
    }

    async fn admit(&self, shard: u16, join: Join) -> JoinReply {
        let Some(replica) = self.replica(shard) else {
            // Where there was a replica there was a group.
            return if self.is_marked(shard, recoveries_of(join.replica)) {
                JoinReply::Wait
            } else {
                JoinReply::Blank
            };
        };
        if recoveries_of(join.replica) > recoveries_of(replica.config().id) {
            // This one is of a group that was given up, which this node is about to hear.
            return JoinReply::Blank;
        }
        if is_none(join.replica)
            && let Some(id) = self.second_voter(shard, &replica, join.node)
        {
            tracing::warn!(
                shard,
                node = join.node,
                replica = id,
                "one of the two voters of a forming group has lost its replica: it catches up under its old id"
            );
            return JoinReply::Admitted(id);
        }
        if !replica.leads() {
            return JoinReply::NotLeader(replica.leader().map_or(0, |leader| leader.place.node));
        }
        if !self.may_admit(shard, &replica, join.node).await {
            return JoinReply::Wait;
        }
        let members = replica.members();
        if !is_none(join.replica) {
            // A sole voter that was rolled back may have drawn a learner's id again, for another node.
            if members
                .all
                .get(&join.replica)
                .is_some_and(|place| place.node != join.node)
            {
                return JoinReply::Unknown;
            }
            if members.voters.contains(&join.replica) {
                // A vote that is about to be taken, by records older than those its node asks about, says nothing.
                let stays = self.is_target(shard, join.node) && !members.changing && !self.is_changing(shard);
                return if stays { JoinReply::Member } else { JoinReply::Wait };
            }
            if !members.all.contains_key(&join.replica) {
                // One that was replaced without knowing it may not know the replica yet.
                let is_leader = !members.changing && replica.linearize().await.is_ok() && replica.leads();
                return if is_leader && !replica.members().all.contains_key(&join.replica) {
                    JoinReply::Unknown
                } else {
                    JoinReply::Wait
                };
            }
        }
        if !self.is_target(shard, join.node) {
            return JoinReply::Wait;
        }
        if !self.0.admissions.borrow_mut().insert((shard, join.node)) {
            return JoinReply::Wait;
        }
        let admission = Admission {
            shards: self.clone(),
            shard,
            node: join.node,
        };
        if is_none(join.replica) {
            let id = admission.add(&replica).await;
            return id.map_or(JoinReply::Wait, JoinReply::Admitted);
        }
        self.spawn(async move { admission.promote(&replica, join.replica).await });
        JoinReply::Wait
    }
}

/// A node being let in, one at a time for each shard and node.
struct Admission {
    shards: Shards,
    shard: u16,
    node: u64,
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut admissions = self.shards.0.admissions.borrow_mut();
        admissions.remove(&(self.shard, self.node));
    }
}

impl Admission {
    /// Draws an id and adds a learner of it. `None`: not now.
    async fn add(&self, replica: &Replica) -> Option<ReplicaId> {
        if !self.shards.journal().is_durable()
            && let Err(error) = self.shards.mark(self.shard, replica.config().id).await
        {
            tracing::error!(shard = self.shard, %error, "cannot record on disk that the shard's group exists; retrying");
            return None;
        }
        let _change = self.shards.begin_change(self.shard, replica)?;
        let members = replica.members();
        let mut here = members.all.iter().filter(|(_, place)| place.node == self.node);
        if let Some((id, _)) = here.next().filter(|_| active(Mutant::ReplicaIdReused)) {
            return Some(*id);
        }
        let stale = members.all.iter().filter(|(id, place)| {
            // What lives on that node is nothing any more.
            place.node == self.node && !members.voters.contains(id)
        });
        let stale: BTreeSet<ReplicaId> = stale.map(|(id, _)| *id).collect();
        let raft = replica.raft();
        if !stale.is_empty() {
            raft.change_membership(ChangeMembers::RemoveNodes(stale), true)
                .await
                .ok()?;
        }
        let id = replica.draw_id().await?;
        pass(failpoints::ID_DRAWN);
        let place = Place { node: self.node };
        raft.add_learner(id, place, false).await.ok()?;
        pass(failpoints::LEARNER_ADDED);
        tracing::info!(shard = self.shard, node = self.node, replica = id, "replica joining");
        Some(id)
    }

    /// Gives a learner its vote once it has caught up, and takes it from whatever else of the group lived on its node.
    async fn promote(&self, replica: &Replica, id: ReplicaId) {
        let end = CoreInstant::now() + CATCH_UP * if active(Mutant::LeftLearnerAwaited) { 60 } else { 1 };
        let change = loop {
            if has_caught_up(replica, id)
                && let Some(change) = self.shards.begin_change(self.shard, replica)
            {
                break change;
            }
            // One that was dropped meanwhile never catches up, and its node may be waiting to be let in anew.
            let is_member = replica.members().all.contains_key(&id) || active(Mutant::LeftLearnerAwaited);
            if CoreInstant::now() > end || !replica.leads() || !is_member {
                return;
            }
            Runtime::sleep(PAUSE / 5).await;
        };
        let members = replica.members();
        let elsewhere = members.voters.iter().filter(|voter| {
            let place = members.all.get(voter);
            place.is_some_and(|place| place.node != self.node)
        });
        let mut voters: BTreeSet<ReplicaId> = elsewhere.copied().collect();
        voters.insert(id);
        // The voter that it replaces goes in the same change, unless that is this leader or the records are old. Making the group
        // smaller is left to `trim`.
        let record = self.shards.record_version(self.shard);
        if let Some(rest) = self.shards.trimmed(self.shard, &members, &voters)
            && rest.len() >= members.voters.len()
            && self.shards.is_up_to_date(self.shard).await
        {
            voters = rest;
            voters.insert(replica.config().id);
        }
        pass(failpoints::LEARNER_CAUGHT_UP);
        if !self.shards.is_carried(replica, &voters).await || self.shards.record_version(self.shard) != record {
            return;
        }
        if replica.sole_voter().witness().is_some() {
            return;
        }
        replica.sole_voter().end();
        let changed = change.apply(replica, ChangeMembers::ReplaceAllVoters(voters)).await;
        pass(failpoints::LEARNER_VOTES);
        match changed {
            Ok(()) => tracing::info!(
                shard = self.shard,
                node = self.node,
                replica = id,
                "replica promoted to voter"
            ),
            // It asks again.
            Err(error) => tracing::debug!(shard = self.shard, %error, "replica not promoted to voter"),
        }
    }
}

fn has_caught_up(replica: &Replica, id: ReplicaId) -> bool {
    let metrics = replica.raft().metrics();
    let metrics = metrics.borrow_watched();
    let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
    matched.is_some_and(|matched| matched.index + LAG >= metrics.last_log_index.unwrap_or(0))
}

impl Placed {
    /// Whether a replica is of a group that was given up: the shard was created anew since.
    fn is_given_up(&self, shard: u16, replica: &Replica) -> bool {
        recoveries_of(replica.config().id) < self.placement.recoveries(shard) && !active(Mutant::LostShardKept)
    }

    /// Whether there is a replica with a vote where there is to be one, and none where there is to be none.
    fn is_as_wanted(&self, shard: u16, replica: Option<&Replica>) -> bool {
        let placement = &self.placement;
        let wanted = placement.is_wanted(shard);
        let Some(replica) = replica else {
            return !wanted && !self.has_lost_voter.get();
        };
        if self.is_given_up(shard, replica) || replica.integrity().health().is_condemned() {
            return false;
        }
        if active(Mutant::RemovalUnnoticed) && self.confirmed.get().is_some() {
            return true;
        }
        // With a fixed node list too: a disk that was rolled back may bring a replica that has been replaced since.
        wanted && replica.votes() && self.confirmed.get() == Some(placement.version(shard))
    }
}

impl Replica {
    /// Draws the next replica id from the log. `None`: this replica does not lead, or nobody knows.
    async fn draw_id(&self) -> Option<ReplicaId> {
        let mut batch = BatchWriter::new();
        batch.push(&Operation::AllocateReplicaId).ok()?;
        let (_, replies) = self.commit(batch, JOIN_TIMEOUT).await?;
        match replies.replies.first() {
            Some(Reply::ReplicaId(id)) => Some(*id),
            _ => None,
        }
    }

    /// Appends an empty entry. A follower that then [matches](Self::has_appended) it has a working journal, which neither its node's
    /// liveness nor its lag on an idle shard can show.
    pub async fn probe(&self) {
        // A leader that was quiesced accepts no proposal before it has renewed its lease.
        if self.is_confirmed() || self.renew().await {
            self.commit(BatchWriter::new(), JOIN_TIMEOUT).await;
        }
    }

    /// Whether this leader knows that the voter on `node` has an entry after `index`.
    pub fn has_appended(&self, node: u64, index: u64) -> bool {
        let members = self.members();
        let matched = self.matched();
        let is_there = |id: &&ReplicaId| members.all.get(id).is_some_and(|place| place.node == node);
        let mut voters = members.voters.iter().filter(is_there);
        voters.any(|id| matched.get(id).is_some_and(|matched| *matched > index))
    }

    /// Has an entry committed and applied. `None`: this replica does not lead, or nobody knows.
    pub(crate) async fn commit(&self, batch: BatchWriter, timeout: Duration) -> Option<(LogId, Replies)> {
        let time_ms = self.machine().with(|machine| machine.shard().shard_time_ms());
        let (sender, receiver) = LocalOneshot::channel();
        self.propose(batch.finish(time_ms).into(), move |outcome| {
            // Who asked has gone.
            let _ = sender.send(outcome);
        });
        match Runtime::timeout(timeout, receiver).await {
            Ok(Ok(Outcome::Applied { log_id, replies })) => Some((log_id, replies)),
            _ => None,
        }
    }

    /// Whether this replica has a vote in its group, as far as it knows.
    pub fn votes(&self) -> bool {
        self.members().voters.contains(&self.config().id)
    }

    /// Whether its vote counts for every majority from now on, as far as it knows: a change of voters that gave it the vote is over, and the
    /// group does without whatever was in its place.
    pub fn votes_for_good(&self) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let sides = metrics.committed_membership_config.membership().get_joint_config();
        self.votes() && !sides.is_empty() && sides.iter().all(|side| side.contains(&self.config().id))
    }
}
