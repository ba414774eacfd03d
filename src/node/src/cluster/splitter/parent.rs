//! The parent's side of a split: it hands out its snapshot and its log, and decides the attempt.

use std::rc::Rc;
use std::time::Duration;

use generation_engine::Weights;
use generation_engine::mutants::{Mutant, active};
use generation_engine::slots::Slots;
use generation_engine::split::{Attempt, Seal, Split};
use generation_env::types::failpoints;
use generation_placement::cluster::splits::Pending;
use generation_raft::runtime::pass;
use generation_raft::runtime::{CoreInstant, Runtime, yield_now};
use generation_raft::snapshot::Outgoing;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::message::{Ask, Reply};
use super::{PAUSE, Replica, Splitter};

/// Bytes of a piece of the snapshot, and of the entries in one reply.
const PIECE_BYTES: usize = 1 << 20;
const ENTRIES_BYTES: usize = 2 << 20;

/// The child's lag at which the parent is sealed, since writes wait while it is replayed. After [`SEAL_OVERDUE`], one reply.
const SEAL_LAG_BYTES: usize = 128 << 10;
const SEAL_OVERDUE: Duration = Duration::from_secs(3);

/// Seals that may time out before the attempt is cancelled.
const MAX_SEALS: u8 = 5;

/// How long a request waits for the next entry.
const POLL: Duration = Duration::from_millis(50);

/// The child's silence after which the attempt is cancelled.
const SILENCE: Duration = Duration::from_secs(15);

/// Steps of weighing for one reply. Each takes some hundred entries.
const WEIGHING_STEPS: usize = 128;

/// What a replica of the parent remembers of an attempt. None of it is needed for safety.
pub(super) struct Source {
    attempt: Attempt,
    /// The last request of the child, or the start of this leader's term.
    last_request: Option<(u64, CoreInstant)>,
    image: Image,
    /// Since when the child has been ready.
    ready_since: Option<CoreInstant>,
    seals: u8,
    progress: String,
    failure: Option<String>,
}

enum Image {
    None,
    /// It is being taken, or read.
    Busy,
    Open(Box<Outgoing>),
}

impl Source {
    pub(super) fn new(attempt: Attempt) -> Self {
        Self {
            attempt,
            last_request: None,
            image: Image::None,
            ready_since: None,
            seals: 0,
            progress: "waiting for the new shard".to_owned(),
            failure: None,
        }
    }

    /// Closes the snapshot of an attempt that is over, whose space is not free before.
    pub(super) fn release_unless(&mut self, pending: Option<&Pending>) {
        if pending.is_none_or(|pending| pending.attempt != self.attempt) {
            self.image = Image::None;
        }
    }
}

impl Splitter {
    /// How long a seal may last: a few commits and round trips.
    fn seal_timeout(&self) -> Duration {
        self.parts.placement.timing.election_max.saturating_mul(2)
    }

    pub(super) async fn answer_as_replica(
        self: &Rc<Self>,
        shard: u16,
        replica: &Replica,
        attempt: Attempt,
        ask: Ask,
    ) -> Reply {
        let has_image = self.with_source(attempt, |source| !matches!(source.image, Image::None));
        let may_answer = replica.leads() || (matches!(ask, Ask::Copy(_)) && has_image);
        if !may_answer || !replica.is_sound() {
            return Reply::Elsewhere(replica.leader().map_or(0, |leader| leader.place.node));
        }
        if ask == Ask::IsSettled {
            return Reply::Number(replica.ownership().is_settled().into());
        }
        if let Ask::Weigh { databases, runs, from } = &ask {
            return weigh(replica, *databases, runs, *from).await;
        }
        if let Some(outcome) = self.outcome(replica, attempt) {
            return outcome;
        }
        let (term, now) = (replica.term(), CoreInstant::now());
        let is_silent = self.with_source(attempt, |source| {
            source
                .last_request
                .take_if(|(known, _)| *known != term || ask != Ask::Status);
            source.last_request.get_or_insert((term, now)).1 + SILENCE <= now
        });
        // The records of a parent that was recreated no longer show the attempt.
        let pending = self.pending(attempt).filter(|pending| pending.parent == shard);
        match ask {
            Ask::Follow { from, .. } if pending.is_some() => replica.note_child(Some(from.saturating_sub(1))),
            Ask::Alive if pending.is_some() => replica.note_child(None),
            _ => {}
        }
        let answered = match (ask, pending) {
            (Ask::Cancel(reason), _) => Err(reason),
            _ if is_silent => Err("the new shard does not answer".to_owned()),
            (Ask::Copy(offset), Some(_)) => self.piece(replica, attempt, offset).await,
            (Ask::Follow { from, is_ready, seal }, Some(pending)) => match seal {
                Some(seal) if is_ready && self.commit(replica, &pending, seal).await => Ok(None),
                _ => self.entries(replica, &pending, from, is_ready).await,
            },
            _ => Ok(None),
        };
        match answered {
            Ok(Some(reply)) => return reply,
            Ok(None) => {}
            Err(reason) => {
                self.with_source(attempt, |source| source.failure = Some(reason));
                self.log(shard, replica, Split::Cancel(attempt)).await;
            }
        }
        let open = || Reply::Open(self.with_source(attempt, |source| source.progress.clone()));
        self.outcome(replica, attempt).unwrap_or_else(open)
    }

    /// Lifts a seal that the child does not confirm in time.
    pub(super) async fn limit_seal(&self, shard: u16, replica: &Replica) {
        let Some(seal) = replica.ownership().seal else { return };
        let until = CoreInstant::now() + self.seal_timeout();
        while replica.leads() && replica.ownership().seal == Some(seal) {
            if CoreInstant::now() >= until {
                tracing::warn!(
                    shard,
                    "the new shard has not confirmed in time; the split goes on later"
                );
                self.log(shard, replica, Split::Unseal(seal.attempt)).await;
            }
            Runtime::sleep(PAUSE).await;
        }
    }

    fn outcome(&self, replica: &Replica, attempt: Attempt) -> Option<Reply> {
        let ownership = replica.ownership();
        if ownership.committed == attempt {
            self.parts.signals.note_committed(attempt);
            return Some(Reply::Committed);
        }
        (ownership.decided >= attempt).then(|| {
            let reason = self.with_source(attempt, |source| source.failure.clone());
            Reply::Cancelled(reason.unwrap_or_else(|| "an earlier leader of the shard cancelled it".to_owned()))
        })
    }

    /// Works with what is known of an attempt. Nothing is kept of one that has been overtaken.
    fn with_source<T>(&self, attempt: Attempt, work: impl FnOnce(&mut Source) -> T) -> T {
        let mut source = self.source.borrow_mut();
        if attempt > source.attempt {
            *source = Source::new(attempt);
        }
        if attempt == source.attempt {
            work(&mut source)
        } else {
            work(&mut Source::new(attempt))
        }
    }

    async fn piece(self: &Rc<Self>, replica: &Replica, attempt: Attempt, offset: u64) -> Result<Option<Reply>, String> {
        match self.with_source(attempt, |source| std::mem::replace(&mut source.image, Image::Busy)) {
            Image::Busy => Ok(None),
            Image::None if offset > 0 => Err("the node that was copied from has restarted".to_owned()),
            Image::None => {
                let (this, replica) = (Rc::clone(self), replica.clone());
                self.parts
                    .shards
                    .spawn(async move { this.take_image(&replica, attempt).await });
                Ok(None)
            }
            Image::Open(mut file) => {
                let piece = file.read(offset, PIECE_BYTES).await;
                let piece = piece.map_err(|error| format!("its snapshot cannot be read: {error}"))?;
                let is_paced = replica.note_child_transfer(file.progress(offset.saturating_add(piece.len() as u64)));
                let total = replica.machine().with(|machine| machine.shard().used_bytes()).max(1);
                self.with_source(attempt, |source| {
                    source.progress = match (offset.saturating_mul(100) / total).min(99) {
                        0 => "copying".to_owned(),
                        percent => format!("copying, about {percent} %"),
                    };
                    source.image = Image::Open(file);
                });
                let is_urgent = !is_paced && self.parts.shards.may_hurry();
                Ok(Some(if is_urgent {
                    Reply::UrgentPiece(piece)
                } else {
                    Reply::Piece(piece)
                }))
            }
        }
    }

    async fn take_image(&self, replica: &Replica, attempt: Attempt) {
        self.with_source(attempt, |source| "taking a snapshot".clone_into(&mut source.progress));
        let mut image = Image::None;
        if replica.ownership().following.is_none()
            && replica.take_snapshot().await.is_ok()
            && let Some(snapshot) = replica.machine().snapshot_file()
            && let Ok(file) = Outgoing::open(&snapshot).await
        {
            replica.note_child_transfer(file.progress(0));
            image = Image::Open(Box::new(file));
        }
        self.with_source(attempt, |source| source.image = image);
    }

    /// Commits the split if the child has replayed the seal that is in force. Returns whether that was tried.
    async fn commit(&self, replica: &Replica, pending: &Pending, seal: Seal) -> bool {
        if replica.ownership().seal != Some(seal) && !active(Mutant::OldSealCommitted) {
            return false;
        }
        self.log(pending.parent, replica, Split::Commit(seal, pending.kept))
            .await;
        pass(failpoints::SPLIT_COMMITTED);
        true
    }

    async fn entries(
        self: &Rc<Self>,
        replica: &Replica,
        pending: &Pending,
        from: u64,
        is_ready: bool,
    ) -> Result<Option<Reply>, String> {
        let (attempt, ownership) = (pending.attempt, replica.ownership());
        let applied = || replica.machine().applied().map_or(0, |applied| applied.index);
        let read = async |to: u64| {
            let entries = replica.applied_entries(from, to, ENTRIES_BYTES).await;
            entries.ok_or("its log was compacted before the new shard had read it: writes outran the copy")
        };
        let shard_index = from
            .saturating_sub(1)
            .saturating_add(replica.machine().with(|machine| machine.index_offset()));
        if is_ready
            && ownership
                .seal
                .is_some_and(|seal| seal.attempt == attempt && seal.index <= shard_index)
        {
            return Err("the new shard differs from it".to_owned());
        }
        let to = applied();
        let entries = read(to).await?;
        let lag = (to + 1).saturating_sub(from);
        let (is_overdue, seals) = self.with_source(attempt, |source| {
            source.image = Image::None;
            source.progress = if is_ready {
                format!("catching up, {lag} log entries behind")
            } else {
                "adding the new shard's replicas".to_owned()
            };
            source.ready_since = is_ready.then(|| source.ready_since.unwrap_or_else(CoreInstant::now));
            (
                source.ready_since.is_some_and(|since| since.elapsed() >= SEAL_OVERDUE),
                source.seals,
            )
        });
        let is_near = entries.len() as u64 == lag
            && (is_overdue || entries.iter().map(bytes::Bytes::len).sum::<usize>() <= SEAL_LAG_BYTES);
        // A seal within a long unit has no effect.
        let has_lock = replica.machine().with(|machine| machine.shard().has_lock());
        if is_ready && is_near && ownership.is_settled() && !has_lock && self.has_room() {
            if seals >= MAX_SEALS {
                return Err("the new shard is too slow to take over".to_owned());
            }
            self.with_source(attempt, |source| source.seals += 1);
            self.log(pending.parent, replica, Split::Seal(attempt)).await;
            pass(failpoints::SPLIT_SEALED);
            self.tick();
        } else if entries.is_empty() {
            // Whether or not one comes, the child asks again.
            let _ = Runtime::timeout(POLL, replica.machine().reached(from)).await;
        } else {
            return Ok(Some(Reply::Entries(entries)));
        }
        // No entry from the commit on is the child's.
        if self.outcome(replica, attempt).is_some() {
            return Ok(None);
        }
        Ok(Some(Reply::Entries(read(applied()).await?)))
    }
}

async fn weigh(replica: &Replica, databases: u16, runs: &[Slots], from: u64) -> Reply {
    let (mut weights, mut next) = (Weights::default(), Some(from));
    for _ in 0..WEIGHING_STEPS {
        let Some(from) = next else { break };
        next = replica
            .machine()
            .with(|machine| machine.shard().weigh(databases, runs, from, &mut weights));
        yield_now().await;
    }
    let mut encoded = Vec::new();
    weights.encode(&mut encoded);
    Reply::Weights(next, encoded.into())
}
