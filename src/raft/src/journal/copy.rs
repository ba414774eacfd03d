//! A shard's log on its way from one core's journal into another's.
//!
//! Not here: which of the two counts ([`crate::handover`]).

use std::io;

use generation_engine::journal::{LogId as DiskLogId, Record, Vote as DiskVote};
use openraft_rt::{AsyncRuntime as _, Oneshot as _};

use super::log::{FirstVote, ShardLog, record_of};
use super::{FAILURE_LOOK, Journal, Owned, Waiting, read};
use crate::runtime::{LocalOneshot, OneshotReceiver, Runtime};
use crate::types::{Entry, LogId, to_journal};

/// Bytes of entries that [`Journal::copy_from`] holds at once.
const PIECE_BYTES: usize = 4 << 20;

/// Everything that a journal has of a shard's replica.
#[derive(Debug)]
pub struct LogCopy {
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
    pub fn covers(&self, applied: &LogId) -> bool {
        let applied = to_journal(applied);
        let is_applied = |entry: &Entry| to_journal(&entry.log_id) == applied;
        self.purged_index() >= Some(applied.index) || self.entries.iter().rev().any(is_applied)
    }

    /// Index of the last entry that only a snapshot has.
    pub fn purged_index(&self) -> Option<u64> {
        self.purged.map(|purged| purged.index)
    }
}

impl Journal {
    /// The log and the promises of a shard's replica, which has stopped. What is not durable yet is part of it: nobody was told of that, and
    /// whoever takes it in makes it so.
    pub(crate) async fn copy(&self, shard: u32) -> io::Result<LogCopy> {
        let entries = read::entries(self, shard, 0, u64::MAX, usize::MAX).await?;
        let state = self.0.state.borrow();
        let log = state.logs.get(shard).ok_or_else(|| {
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
                state.committed.retain(|(marked, _)| *marked != shard);
                state.committed.push((shard, committed));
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

    /// Copies the log and the vote of a shard's replica from another journal in which nothing runs, piece by piece. They are durable
    /// when this returns.
    pub(crate) async fn copy_from(&self, source: &Self, shard: u32) -> io::Result<()> {
        let (head, committed, last) = {
            let state = source.0.state.borrow();
            let log = state.logs.get(shard).ok_or(io::ErrorKind::NotFound)?;
            let head = LogCopy {
                replica: log.replica,
                vote: log.vote,
                first_vote: log.first_vote,
                committed: None,
                purged: log.purged,
                entries: Vec::new(),
            };
            (head, log.committed, log.last)
        };
        let (vote, mut copied) = (head.vote, head.purged);
        self.check_space()?;
        self.adopt(shard, head).await?;
        self.started(shard);
        while copied != last {
            self.check_space()?;
            let next = copied.map_or(0, |copied| copied.index + 1);
            let entries = read::entries(source, shard, next, u64::MAX, PIECE_BYTES).await?;
            let Some(end) = entries.last() else {
                let message = format!("the log of shard {shard} ends at {last:?}, and was read up to {copied:?}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            };
            copied = Some(to_journal(&end.log_id));
            let records = entries.iter().map(|entry| record_of(shard, entry)).collect();
            if let Some(log) = self.0.state.borrow_mut().logs.get_mut(shard) {
                for entry in entries {
                    log.append(entry);
                }
            }
            self.write(records).await?;
        }
        // A commit mark goes with the next frame, which the repeated vote brings about.
        self.mark_committed(shard, committed);
        let again = vote.map(|vote| Owned::Other(Record::Vote { shard, vote }));
        self.write(Vec::from_iter(again)).await
    }

    /// Fails if the disk is nearly full: where no replica runs, no snapshot would end a wait for room.
    fn check_space(&self) -> io::Result<()> {
        let needed = 3 * self.0.config.segment_bytes + PIECE_BYTES as u64;
        if self.available_bytes().is_some_and(|available| available < needed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Makes records durable.
    async fn write(&self, mut records: Vec<Owned>) -> io::Result<()> {
        let Some(last) = records.pop() else { return Ok(()) };
        let (sender, receiver) = LocalOneshot::channel();
        {
            let mut state = self.0.state.borrow_mut();
            state.check()?;
            for record in records {
                self.push(&mut state, record, None);
            }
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
