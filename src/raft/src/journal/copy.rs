//! A shard's log on its way from one core's journal into another's, piece by piece.
//!
//! Not here: which of the two counts ([`crate::handover`]).

use std::io;

use generation_engine::journal::{LogId as DiskLogId, Record, Vote as DiskVote};
use generation_env::types::progress::{StartProgress, Work};
use openraft_rt::{AsyncRuntime as _, Oneshot as _};

use super::log::{FirstVote, ShardLog, bytes_of, record_of};
use super::{FAILURE_LOOK, Journal, Owned, Waiting, read};
use crate::runtime::{LocalOneshot, OneshotReceiver, Runtime};
use crate::types::{Entry, LogId, to_journal};

/// Bytes of entries after which a piece ends.
const PIECE_BYTES: usize = 4 << 20;

/// Consecutive entries of a stopped replica's log, with all else that its journal has of it.
#[derive(Debug)]
pub struct LogPiece {
    replica: u64,
    vote: Option<DiskVote>,
    first_vote: FirstVote,
    committed: Option<DiskLogId>,
    purged: Option<DiskLogId>,
    last: Option<DiskLogId>,
    /// The last entry of the piece before it. `None`: it is the first.
    after: Option<DiskLogId>,
    entries: Vec<Entry>,
}

/// Where a piece ends.
#[derive(Debug, Clone, Copy)]
pub struct PieceEnd(DiskLogId);

impl LogPiece {
    /// The replica whose log it is.
    pub(crate) const fn replica(&self) -> u64 {
        self.replica
    }

    /// Index of the last entry that only a snapshot has.
    pub fn purged_index(&self) -> Option<u64> {
        self.purged.map(|purged| purged.index)
    }

    /// Where the next piece begins. `None`: this is the last.
    pub fn rest(&self) -> Option<PieceEnd> {
        let end = self.entries.last().map(|entry| to_journal(&entry.log_id));
        end.filter(|_| end != self.last).map(PieceEnd)
    }
}

impl Journal {
    /// Whether a shard's log goes as far as a state that has applied this entry. Where the leader has just sent a
    /// snapshot, it does not.
    pub fn covers(&self, shard: u32, applied: &LogId) -> bool {
        let state = self.0.state.borrow();
        let applied = to_journal(applied);
        let log = state.logs.get(shard);
        log.is_some_and(|log| log.purged.is_some_and(|purged| purged.index >= applied.index) || log.contains(applied))
    }

    /// The first or next piece of the log of a shard's replica, which has stopped. What is not durable yet is part of
    /// it: nobody was told of that, and whoever takes it in makes it so.
    pub(crate) async fn copy(&self, shard: u32, after: Option<PieceEnd>) -> io::Result<LogPiece> {
        let after = after.map(|PieceEnd(after)| after);
        let next = after.map_or(0, |after| after.index + 1);
        let entries = read::entries(self, shard, next, u64::MAX, PIECE_BYTES).await?;
        let state = self.0.state.borrow();
        let log = state.logs.get(shard).ok_or_else(|| {
            let message = format!("the journal has no data for shard {shard}");
            io::Error::new(io::ErrorKind::NotFound, message)
        })?;
        let copied = after.or(log.purged);
        if entries.is_empty() && copied != log.last {
            let message = format!(
                "the log of shard {shard} ends at {:?}, and was read up to {copied:?}",
                log.last
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(LogPiece {
            replica: log.replica,
            vote: log.vote,
            first_vote: log.first_vote,
            committed: log.committed,
            purged: log.purged,
            last: log.last,
            after,
            entries,
        })
    }

    /// Takes in the next piece of what another core's journal has of a shard's replica. It is durable when this
    /// returns.
    pub(crate) async fn adopt(&self, shard: u32, piece: LogPiece) -> io::Result<()> {
        let is_last = piece.rest().is_none();
        let mut records = Vec::new();
        {
            let state = &mut *self.0.state.borrow_mut();
            state.check()?;
            if piece.after.is_none() {
                let replica = piece.replica;
                let mut log = ShardLog::new(replica);
                (log.vote, log.first_vote) = (piece.vote, piece.first_vote);
                records.push(Owned::Other(Record::Create { shard, replica }));
                if let Some(up_to) = piece.purged {
                    log.purge(up_to);
                    records.push(Owned::Other(Record::Purge { shard, up_to }));
                }
                records.extend(piece.vote.map(|vote| Owned::Other(Record::Vote { shard, vote })));
                state.logs.insert(shard, log);
            }
            let goes_on =
                |log: &&mut ShardLog| log.replica == piece.replica && log.last == piece.after.or(piece.purged);
            let log = state.logs.get_mut(shard).filter(goes_on).ok_or_else(|| {
                let message = format!("a piece of the log of shard {shard} does not follow what was copied");
                io::Error::new(io::ErrorKind::InvalidInput, message)
            })?;
            for entry in piece.entries {
                state.memory_bytes += bytes_of(&entry);
                records.push(record_of(shard, &entry));
                log.append(entry);
            }
        }
        if is_last && piece.committed.is_some() {
            // It goes with the frame that takes the last of these records, or with a later one.
            self.mark_committed(shard, piece.committed);
        }
        self.write(records).await
    }

    /// Copies the log and the vote of a shard's replica from another journal in which nothing runs. They are durable
    /// when this returns.
    pub(crate) async fn copy_from(&self, source: &Self, shard: u32, progress: &StartProgress) -> io::Result<()> {
        let mut after = None;
        loop {
            self.check_space()?;
            let piece = source.copy(shard, after).await?;
            let bytes = piece.entries.iter().map(bytes_of).sum::<usize>();
            after = piece.rest();
            self.adopt(shard, piece).await?;
            progress.advance(Work::Move, bytes as u64);
            if after.is_none() {
                return Ok(());
            }
        }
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
    pub(super) async fn durable(&self, mut receiver: OneshotReceiver<io::Result<()>>) -> io::Result<()> {
        loop {
            if let Ok(done) = Runtime::timeout(FAILURE_LOOK, &mut receiver).await {
                return done.map_err(io::Error::other)?;
            }
            // After a failure nobody is told anything.
            self.0.state.borrow().check()?;
        }
    }
}
