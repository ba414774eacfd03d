//! The child's side of a split: its founder copies the parent, and its leader replays the parent's log until that has decided.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_engine::batch::{BatchWriter, Operation, PushError};
use generation_engine::machine::Machine;
use generation_engine::mutants::{Mutant, active};
use generation_engine::split::Split;
use generation_env::types::failpoints;
use generation_placement::cluster::splits::Pending;
use generation_raft::runtime::pass;
use generation_raft::runtime::{CoreInstant, Runtime};
use generation_raft::snapshot::Loader;
use generation_raft::types::recoveries_of;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::message::{Ask, Reply};
use super::{PAUSE, Replica, Splitter};

/// The size above which further replays go into the next entry, since an entry is applied without a pause.
const ENTRY_BYTES: usize = 128 << 10;

/// How long the node that is copied from may give no piece.
const COPY_SILENCE: Duration = Duration::from_secs(10);

impl Splitter {
    /// Whether this core is to make the first replica of the child, and has none.
    pub(super) fn founds(&self, pending: &Pending) -> bool {
        let parts = &self.parts;
        pending.founder == (parts.placement.node, parts.directory)
            && (parts.core_of)(pending.child) == parts.cores.0
            && !self.has_replica(pending)
    }

    fn has_replica(&self, pending: &Pending) -> bool {
        let replica = self.parts.shards.replica(pending.child);
        replica.is_some_and(|replica| recoveries_of(replica.config().id) == pending.attempt)
    }

    pub(super) async fn found(self: &Rc<Self>, pending: &Pending) {
        let (shards, attempt) = (&self.parts.shards, pending.attempt);
        let copied = if shards.is_marked(pending.child, attempt) {
            Err("the first replica of the new shard was lost".to_owned())
        } else {
            Box::pin(self.copy(pending)).await
        };
        let mut state = match copied {
            Ok(state) => state,
            Err(reason) => return self.cancel(pending, reason).await,
        };
        pass(failpoints::SPLIT_COPIED);
        state.follow(attempt, pending.given);
        shards.offer_seed(pending.child, Some((attempt, state)));
        while self.pending(attempt).is_some() && !self.has_replica(pending) {
            self.ask_leader(pending.parent, attempt, &Ask::Alive).await;
            Runtime::sleep(PAUSE * 5).await;
        }
        shards.offer_seed(pending.child, None);
    }

    async fn copy(self: &Rc<Self>, pending: &Pending) -> Result<Box<Machine>, String> {
        let (parent, attempt) = (pending.parent, pending.attempt);
        let config = (self.parts.machine)(pending.child);
        let (mut loader, mut offset, mut source) = (Loader::default(), 0, None);
        while self.pending(attempt).is_some() {
            let ask = Ask::Copy(offset);
            let answer = match source {
                // Another node's snapshot is another file.
                Some((node, _)) => Some(node).zip(self.ask(node, parent, attempt, &ask).await),
                None => self.ask_leader(parent, attempt, &ask).await,
            };
            if let Some((_, Reply::UrgentPiece(_))) = answer {
                loader.hurry();
            }
            match answer {
                Some((node, Reply::Piece(piece) | Reply::UrgentPiece(piece))) => {
                    offset += piece.len() as u64;
                    let taken = loader.take(&config, &piece).await;
                    if let Some(state) = taken.map_err(|error| error.to_string())? {
                        return Ok(state);
                    }
                    source = Some((node, CoreInstant::now()));
                    // The parent may have another leader by now.
                    self.ask_leader(parent, attempt, &Ask::Alive).await;
                }
                _ if source.is_some_and(|(_, heard)| heard.elapsed() >= COPY_SILENCE) => {
                    return Err("the node that was copied from does not answer".to_owned());
                }
                _ => Runtime::sleep(PAUSE).await,
            }
        }
        Err("the attempt is over".to_owned())
    }

    /// Runs while this replica leads a child that does not serve yet.
    pub(super) async fn follow(self: &Rc<Self>, shard: u16, replica: &Replica) {
        while replica.leads()
            && let Some((attempt, _)) = replica.ownership().following
        {
            let is_published = self.parts.placement.views.with(|view| {
                let is_own = view.recoveries(shard) == attempt || active(Mutant::CloneReused);
                usize::from(shard) < view.splits.ranges.len() && is_own
            });
            let is_committed = match self.pending(attempt) {
                Some(pending) => self.catch_up(replica, &pending).await,
                None if is_published => true,
                None => return,
            };
            if is_committed && self.log(shard, replica, Split::Activate(attempt)).await {
                self.parts.signals.note_committed(attempt);
                tracing::info!(shard, "the new shard serves");
                return pass(failpoints::SPLIT_ACTIVATED);
            } else if is_committed {
                Runtime::sleep(PAUSE).await;
            }
        }
    }

    /// Replays what one request brings. Returns whether the parent has committed the split.
    async fn catch_up(self: &Rc<Self>, replica: &Replica, pending: &Pending) -> bool {
        let (members, attempt) = (replica.members(), pending.attempt);
        let votes = |node: &u64| {
            members
                .voters
                .iter()
                .any(|id| members.all.get(id).is_some_and(|place| place.node == *node))
        };
        let from = replica.machine().with(|machine| machine.replayed_index()).unwrap_or(0) + 1;
        let seal = replica.ownership().seal.filter(|seal| seal.attempt == attempt);
        if seal.is_some() {
            pass(failpoints::SPLIT_REPLAYED);
            if active(Mutant::ChildServesEarly) {
                return true;
            }
        }
        let is_ready = !members.changing && pending.targets.iter().all(votes);
        let ask = if self.has_room() {
            Ask::Follow { from, is_ready, seal }
        } else {
            Ask::Alive
        };
        match self.ask_leader(pending.parent, attempt, &ask).await {
            Some((_, Reply::Committed)) => return true,
            Some((_, Reply::Entries(entries))) if entries.is_empty() => return false,
            Some((_, Reply::Entries(entries))) => match replays(from, &entries, replica.entry_bytes()) {
                Ok(batches) => {
                    self.parts.quiescer.asked(pending.child, CoreInstant::now().get());
                    if replica.log_entries(batches).await {
                        return false;
                    }
                }
                Err(error) => {
                    self.cancel(pending, format!("a write is too long to be replayed: {error}"))
                        .await;
                }
            },
            _ => {}
        }
        Runtime::sleep(PAUSE).await;
        false
    }

    /// Has the parent give the attempt up, and waits until the records show that.
    async fn cancel(self: &Rc<Self>, pending: &Pending, reason: String) {
        let ask = Ask::Cancel(reason);
        while self.pending(pending.attempt).is_some() {
            if let Some((_, Reply::Committed)) = self.ask_leader(pending.parent, pending.attempt, &ask).await {
                return;
            }
            Runtime::sleep(PAUSE * 10).await;
        }
    }
}

/// The child's entries that replay the parent's from index `from` on.
fn replays(from: u64, entries: &[Bytes], max_bytes: usize) -> Result<Vec<BatchWriter>, PushError> {
    let mut batches: Vec<BatchWriter> = Vec::new();
    for (index, entry) in (from..).zip(entries) {
        let operation = Operation::Split(Split::Replay { index, entry });
        let last = batches.last_mut().filter(|last| last.len_bytes() < ENTRY_BYTES);
        if last.is_none_or(|last| last.push(&operation).is_err()) {
            let mut batch = BatchWriter::within(max_bytes);
            batch.push(&operation)?;
            batches.push(batch);
        }
    }
    Ok(batches)
}
