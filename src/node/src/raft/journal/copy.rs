//! A shard's log on its way from one core's journal into another's.
//!
//! Not here: which of the two counts ([`crate::raft::handover`]).

use std::io;

use generation_engine::journal::{LogId as DiskLogId, Record, Vote as DiskVote};
use openraft_rt::{AsyncRuntime as _, Oneshot as _};

use super::log::{FirstVote, ShardLog, record_of};
use super::{FAILURE_LOOK, Journal, Owned, Waiting, read};
use crate::env::disk::Disk;
use crate::raft::runtime::{LocalOneshot, OneshotReceiver, Runtime};
use crate::raft::types::{Entry, LogId, to_journal};

/// Everything that a journal has of a shard's replica.
#[derive(Debug)]
pub(crate) struct LogCopy {
    replica: u64,
    vote: Option<DiskVote>,
    first_vote: FirstVote,
    committed: Option<DiskLogId>,
    purged: Option<DiskLogId>,
    entries: Vec<Entry>,
}

impl LogCopy {
    /// The replica whose log it is.
    pub(crate) const fn replica(&self) -> u64 {
        self.replica
    }

    /// Whether it goes as far as a state that has applied this entry. Where the leader has just sent a snapshot, it does not.
    pub(crate) fn covers(&self, applied: &LogId) -> bool {
        let applied = to_journal(applied);
        let is_applied = |entry: &Entry| to_journal(&entry.log_id) == applied;
        self.purged_index() >= Some(applied.index) || self.entries.iter().rev().any(is_applied)
    }

    /// Index of the last entry that only a snapshot has.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.purged.map(|purged| purged.index)
    }
}

impl<D: Disk> Journal<D> {
    /// The log and the promises of a shard's replica, which has stopped. What is not durable yet is part of it: nobody was told of that, and
    /// whoever takes it in makes it so.
    pub(crate) async fn copy(&self, shard: u32) -> io::Result<LogCopy> {
        let entries = read::entries(self, shard, 0, u64::MAX, usize::MAX).await?;
        let state = self.0.state.borrow();
        let log = state.logs.get(&shard).ok_or_else(|| {
            let message = format!("the journal has no data for shard {shard}");
            io::Error::new(io::ErrorKind::NotFound, message)
        })?;
        let last = entries.last().map(|entry| to_journal(&entry.log_id)).or(log.purged);
        if last != log.last {
            let message = format!(
                "the log of shard {shard} ends at {:?}, and was read up to {last:?}",
                log.last
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(LogCopy {
            replica: log.replica,
            vote: log.vote,
            first_vote: log.first_vote,
            committed: log.committed,
            purged: log.purged,
            entries,
        })
    }

    /// Takes in what another core's journal had of a shard's replica. It is durable when this returns.
    pub(crate) async fn adopt(&self, shard: u32, copy: LogCopy) -> io::Result<()> {
        let (sender, receiver) = LocalOneshot::channel();
        {
            let mut state = self.0.state.borrow_mut();
            state.check()?;
            let LogCopy {
                replica,
                vote,
                first_vote,
                committed,
                purged,
                entries,
            } = copy;
            // It is about to be read whole.
            let mut log = ShardLog::new(replica).awaited();
            (log.vote, log.first_vote, log.committed) = (vote, first_vote, committed);
            let mut records = vec![Owned::Other(Record::Create { shard, replica })];
            if let Some(up_to) = purged {
                log.purge(up_to);
                records.push(Owned::Other(Record::Purge { shard, up_to }));
            }
            records.extend(vote.map(|vote| Owned::Other(Record::Vote { shard, vote })));
            for entry in entries {
                records.push(record_of(shard, &entry));
                log.append(entry);
            }
            state.logs.insert(shard, log);
            if committed.is_some() && self.0.disk.is_some() {
                state.committed.insert(shard, committed);
            }
            let last = records.pop();
            for record in records {
                self.push(&mut state, record, None);
            }
            let last = last.expect("invariant: the first says that there is a replica");
            self.push(&mut state, last, Some(Waiting::Caller(sender)));
        }
        self.durable(receiver).await
    }

    /// Waits until the record whose caller this is is durable.
    pub(super) async fn durable(&self, mut told: OneshotReceiver<io::Result<()>>) -> io::Result<()> {
        loop {
            if let Ok(done) = Runtime::timeout(FAILURE_LOOK, &mut told).await {
                return done.map_err(io::Error::other)?;
            }
            // After a failure nobody is told anything.
            self.0.state.borrow().check()?;
        }
    }
}
