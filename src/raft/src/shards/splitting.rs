//! What a split needs of Raft: a parent's applied entries, a way into the log, and a group that starts from a copy.
//!
//! Not here: the order of the steps (`cluster::splitter`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::machine::Machine;
use generation_engine::split::{Attempt, Ownership, Split};
use openraft::storage::RaftLogReader as _;

use super::Shards;
use crate::replica::Replica;
use crate::types::Payload;

/// How long an entry of a split may take to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// What a core's replicas hold for a split.
#[derive(Debug, Default)]
pub(crate) struct Splitting {
    /// By child: the copy that its group is to start from, and the attempt.
    pub(crate) seeds: BTreeMap<u16, (Attempt, Box<Machine>)>,
    /// The parent whose log a child reads. It gets a snapshot only if the journal or memory needs one.
    pub(crate) followed: Option<u16>,
}

impl Replica {
    /// Which slots its applied state has.
    pub fn ownership(&self) -> Ownership {
        self.machine().with(|machine| *machine.shard().ownership())
    }

    /// Logs entries in order. Returns whether all were applied, whatever their effect.
    pub async fn log_entries(&self, batches: Vec<BatchWriter>) -> bool {
        // A leader that was quiesced accepts no proposal before it has renewed its lease.
        if !(self.is_confirmed() || self.renew().await) {
            return false;
        }
        let commits = batches.into_iter().map(|batch| self.commit(batch, COMMIT_TIMEOUT));
        futures_util::future::join_all(commits)
            .await
            .iter()
            .all(Option::is_some)
    }

    /// [`Replica::log_entries`] for one operation.
    pub async fn log_split(&self, split: Split<'_>) -> bool {
        let mut batch = BatchWriter::new();
        batch.push(&Operation::Split(split)).is_ok() && self.log_entries(vec![batch]).await
    }

    /// The operations of the entries `from..=to`, which are applied, or of the first `max_bytes` of them. `None`: they were purged.
    pub async fn applied_entries(&self, from: u64, to: u64, max_bytes: usize) -> Option<Vec<Bytes>> {
        let (mut entries, mut bytes, mut log) = (Vec::new(), 0, self.log().clone());
        while from + entries.len() as u64 <= to && bytes < max_bytes {
            let next = from + entries.len() as u64;
            let read = log.limited_get_log_entries(next, to + 1).await.ok()?;
            read.first()?;
            for entry in read {
                let operations = match entry.payload {
                    Payload::Normal(commands) => commands.0,
                    Payload::Blank | Payload::Membership(_) => Bytes::new(),
                };
                bytes += operations.len() + size_of::<u32>();
                entries.push(operations);
            }
        }
        Some(entries)
    }
}

impl Shards {
    /// Has a child's group started from this state, or with `None` withdraws the state.
    pub fn offer_seed(&self, child: u16, seed: Option<(Attempt, Box<Machine>)>) {
        let seeds = &mut self.0.splitting.borrow_mut().seeds;
        seeds.remove(&child);
        seeds.extend(seed.map(|seed| (child, seed)));
    }

    /// Says whose log is to be kept for a child.
    pub fn keep_log_of(&self, parent: Option<u16>) {
        self.0.splitting.borrow_mut().followed = parent;
    }
}
