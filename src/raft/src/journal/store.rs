//! A shard's log as openraft asks for it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::rc::Rc;

use futures_util::{Stream, stream};
use generation_engine::journal::Record;
use generation_env::types::failpoints;
use generation_mutants::mutants::{Mutant, active};
use openraft::OptionalSend;
use openraft::errors::LeaderChanged;
use openraft::storage::{IOFlushed, LeaderBoundedStreamError, LogState, RaftLogReader, RaftLogStorage};
use openraft_rt::Oneshot as _;

use super::{Journal, Owned, Waiting, disk_vote, log, read};
use crate::runtime::LocalOneshot;
use crate::runtime::pass;
use crate::types::{Commands, Entry, LeaderId, LogId, Payload, Types, Vote, from_journal, to_journal};

/// Entries read at once, in bytes; one at least. What a follower that catches up is sent in one message, and takes in between two turns
/// of everybody else.
const READ_BYTES: usize = 256 << 10;

/// Follows the entries that a replica appends as a leader.
pub(crate) trait LogObserver {
    /// The log has grown up to `last`.
    fn appended(&self, last: LogId);

    /// Whether `last` cannot be committed before another follower replies, although it is durable here.
    fn awaits_followers(&self, last: LogId) -> bool;
}

/// The log of one shard's replica. Clones are the same log.
pub struct LogStore {
    journal: Journal,
    shard: u32,
    observer: Option<Rc<dyn LogObserver>>,
    /// See [`LogStore::eliding`].
    elides: bool,
}

impl Clone for LogStore {
    fn clone(&self) -> Self {
        Self {
            observer: self.observer.clone(),
            elides: self.elides,
            ..Self::new(self.journal.clone(), self.shard)
        }
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogStore")
            .field("journal", &self.journal)
            .field("shard", &self.shard)
            .finish_non_exhaustive()
    }
}

/// The indexes between which a log has entries.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogBounds {
    /// The last entry that was purged.
    pub(crate) purged: Option<u64>,
    /// The last entry that was appended, whether or not it was purged.
    pub(crate) last: Option<u64>,
}

impl LogStore {
    pub(super) fn new(journal: Journal, shard: u32) -> Self {
        let observer = None;
        Self {
            journal,
            shard,
            observer,
            elides: false,
        }
    }

    pub(crate) fn observed_by(mut self, observer: Rc<dyn LogObserver>) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Has the commands on the disk [elided](Commands::ELIDED) in what openraft reads for itself or for the state
    /// machine. What it replicates is always whole.
    pub(crate) fn eliding(mut self) -> Self {
        self.elides = true;
        self
    }

    /// The last vote, which may not be on the disk yet; nobody is told of it before.
    pub(crate) fn vote(&self) -> Option<Vote> {
        let state = self.journal.0.state.borrow();
        let vote = state.logs.get(self.shard)?.vote?;
        let leader_id = LeaderId {
            term: vote.term,
            node_id: vote.leader,
        };
        Some(Vote {
            leader_id,
            committed: vote.committed,
        })
    }

    /// When a recent entry, or else the last, became durable. Without a disk that is as early as can be.
    pub(crate) fn durable_at(&self, index: Option<u64>) -> Option<std::time::Instant> {
        if !self.journal.is_durable() {
            return Some(self.journal.0.ambient.origin());
        }
        self.journal.0.state.borrow().logs.get(self.shard)?.durable_at(index)
    }

    /// Index of the last entry that is marked as committed.
    pub(crate) fn committed_index(&self) -> Option<u64> {
        let state = self.journal.0.state.borrow();
        Some(state.logs.get(self.shard)?.committed?.index)
    }

    /// The last entry that is marked as committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        let state = self.journal.0.state.borrow();
        state.logs.get(self.shard)?.committed.map(from_journal)
    }

    /// Waits until the commit mark is durable, with all records before it. Otherwise it is only written along with other records.
    pub(crate) async fn sync_committed(&self) -> io::Result<()> {
        let (sender, receiver) = LocalOneshot::channel();
        {
            let shard = self.shard;
            let mut state = self.journal.0.state.borrow_mut();
            state.check()?;
            let log = state
                .logs
                .get(shard)
                .ok_or_else(|| io::Error::other("the replica has been removed"))?;
            let record = Owned::Other(Record::Committed {
                shard,
                log_id: log.committed,
            });
            self.journal.push(&mut state, record, Some(Waiting::Caller(sender)));
        }
        self.journal.durable(receiver).await
    }

    /// Index of the last entry, durable or not.
    pub(crate) fn last_index(&self) -> u64 {
        let state = self.journal.0.state.borrow();
        let last = state.logs.get(self.shard).and_then(|log| log.last.or(log.purged));
        last.map_or(0, |last| last.index)
    }

    /// The last entry, which may have been purged.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        let state = self.journal.0.state.borrow();
        let last = state.logs.get(self.shard).and_then(|log| log.last.or(log.purged));
        last.map(from_journal)
    }

    /// A running count of the bytes up to the entry at `index`, roughly.
    pub(crate) fn bytes_up_to(&self, index: u64) -> u64 {
        let state = self.journal.0.state.borrow();
        state.logs.get(self.shard).map_or(0, |log| log.bytes_up_to(index))
    }

    /// Whether no entry behind `index` has been purged.
    pub(crate) fn retains_after(&self, index: u64) -> bool {
        let state = self.journal.0.state.borrow();
        state
            .logs
            .get(self.shard)
            .is_some_and(|log| log.purged.is_none_or(|purged| purged.index <= index))
    }

    /// Whether the first this replica promised in the vote's term was to follow the vote's candidate.
    pub(crate) fn promised_first(&self, vote: Vote) -> bool {
        let state = self.journal.0.state.borrow();
        let log = state.logs.get(self.shard);
        log.is_some_and(|log| log.promised_first(vote.leader_id.term, vote.leader_id.node_id))
    }

    /// The index of its last entry, and whether that has these commands, if any are given.
    #[inline]
    pub(crate) fn ends_with(&self, commands: Option<&[u8]>) -> (u64, bool) {
        let state = self.journal.0.state.borrow();
        let log = state.logs.get(self.shard);
        let last = log.and_then(|log| log.last).map_or(0, |last| last.index);
        let has = |commands: &[u8]| {
            let entry = log.and_then(|log| log.kept(last, u64::MAX).next());
            entry.is_some_and(|entry| matches!(&entry.payload, Payload::Normal(own) if own.is_same(commands)))
        };
        (last, commands.is_none_or(has))
    }

    /// The bounds of the log.
    #[inline]
    pub(crate) fn bounds(&self) -> LogBounds {
        let state = self.journal.0.state.borrow();
        state
            .logs
            .get(self.shard)
            .map_or_else(LogBounds::default, |log| LogBounds {
                purged: log.purged.map(|purged| purged.index),
                last: log.last.map(|last| last.index),
            })
    }

    /// `Err` with what was promised to another leader.
    fn check_leader(&self, leader: LeaderId) -> Result<(), LeaderChanged<Types>> {
        let vote = self.vote();
        match &vote {
            Some(vote) if vote.committed && vote.leader_id == leader => Ok(()),
            _ => Err(LeaderChanged::new(leader, vote)),
        }
    }

    /// The entries of a range, read in pieces. `check` is asked before and after each piece is read; its error ends the stream.
    fn stream<E: From<io::Error>>(
        self,
        start: u64,
        end: u64,
        check: impl Fn(&Self) -> Result<(), E>,
    ) -> impl Stream<Item = Result<Entry, E>> {
        let piece = Vec::new().into_iter();
        stream::unfold(
            (Some(self), start, piece, check),
            move |(store, start, mut piece, check)| async move {
                if let Some(entry) = Iterator::next(&mut piece) {
                    return Some((Ok(entry), (store, start, piece, check)));
                }
                let store = store.filter(|_| start < end)?;
                let read = async {
                    check(&store)?;
                    let entries = store.read(start, end, READ_BYTES).await?;
                    check(&store)?;
                    Ok(entries)
                };
                match read.await {
                    Ok(entries) => {
                        let start = entries.last().map_or(start, |last| last.log_id.index + 1);
                        let mut piece = entries.into_iter();
                        let entry = Iterator::next(&mut piece)?;
                        Some((Ok(entry), (Some(store), start, piece, check)))
                    }
                    Err(error) => Some((Err(error), (None, start, piece, check))),
                }
            },
        )
    }

    async fn read(&self, start: u64, end: u64, limit: usize) -> io::Result<Vec<Entry>> {
        if self.elides
            && let Some(outlines) = read::outlines(&self.journal, self.shard, start, end)
        {
            return Ok(outlines);
        }
        read::entries(&self.journal, self.shard, start, end, limit).await
    }

    /// The first few entries from `start` to before `end`, with their commands. None if the one at `start` was purged.
    pub(crate) async fn read_from(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = read::entries(&self.journal, self.shard, start, end, READ_BYTES).await?;
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }
}

/// The same range as first and one past the last.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<Types> for LogStore {
    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderId,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, LeaderBoundedStreamError<Types>>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        Self::new(self.journal.clone(), self.shard).stream(start, end, move |store| Ok(store.check_leader(leader)?))
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.clone().stream(start, end, |_| Ok(()))
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }

    /// Returns nothing if the entry at `start` was purged. A replication stream may outlive a purge, and would send later entries as if they
    /// began at `start`. An error would stop the replica, whereas openraft sends a heartbeat for an empty result.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read_from(start, end).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.journal.0.state.borrow();
        let log = state.logs.get(self.shard);
        Ok(LogState {
            last_purged_log_id: log.and_then(|log| log.purged).map(from_journal),
            last_log_id: log.and_then(|log| log.last).map(from_journal),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (sender, receiver) = LocalOneshot::channel();
        {
            let mut state = self.journal.0.state.borrow_mut();
            state.check()?;
            let shard = self.shard;
            let vote = disk_vote(vote);
            let Some(log) = state.logs.get_mut(shard) else {
                return Err(retired(shard));
            };
            log.promise(vote);
            let record = Owned::Other(Record::Vote { shard, vote });
            self.journal.push(&mut state, record, Some(Waiting::Caller(sender)));
        }
        if active(Mutant::VoteUnsynced) {
            return Ok(());
        }
        // After a failure the sender is kept and nothing ever comes: a promise that may not be on the disk is not given.
        receiver.await.map_err(io::Error::other)??;
        pass(failpoints::VOTE_WRITTEN);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.journal
            .mark_committed(self.shard, committed.as_ref().map(to_journal));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let state = self.journal.0.state.borrow();
        let log = state.logs.get(self.shard);
        Ok(log.and_then(|log| log.committed).map(from_journal))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut state = self.journal.0.state.borrow_mut();
        state.check()?;
        let shard = self.shard;
        let largest = self.journal.entry_bytes();
        let mut last = None;
        let mut own = None;
        for mut entry in entries {
            if !self.journal.is_durable()
                && let Payload::Normal(Commands(bytes)) = &mut entry.payload
            {
                // It stays until the next snapshot, and may be a small part of the buffer that it was received or batched in.
                *bytes = bytes::Bytes::copy_from_slice(bytes);
                state.written_bytes += bytes.len() as u64;
            }
            state.memory_bytes += log::bytes_of(&entry);
            let Some(log) = state.logs.get_mut(shard) else {
                return Err(retired(shard));
            };
            if let Some(end) = log.last.filter(|end| entry.log_id.index > end.index + 1) {
                return Err(gap(shard, end.index, entry.log_id.index));
            }
            let (kind, payload) = log::to_record(&entry);
            let log_id = to_journal(&entry.log_id);
            if payload.len() > largest {
                let message = format!(
                    "an entry of {} bytes does not fit a segment of the journal",
                    payload.len()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
            own = Some(entry.log_id).filter(|log_id| log_id.leader_id.node_id == log.replica);
            log.append(entry);
            let record = Owned::Entry {
                shard,
                log_id,
                kind,
                payload,
            };
            // The callback goes with the last of them.
            if let Some(record) = last.replace(record) {
                self.journal.push(&mut state, record, None);
            }
        }
        let leader = self.observer.clone().zip(own);
        if let Some((observer, last)) = &leader {
            observer.appended(*last);
        }
        match last {
            Some(record) if active(Mutant::AppendUnsynced) => {
                self.journal.push(&mut state, record, None);
                callback.io_completed(Ok(()));
            }
            Some(record) => self
                .journal
                .push(&mut state, record, Some(Waiting::Flushed(callback, leader))),
            None => callback.io_completed(Ok(())),
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let mut state = self.journal.0.state.borrow_mut();
        state.check()?;
        let shard = self.shard;
        let after = last_log_id.as_ref().map(to_journal);
        let Some(log) = state.logs.get_mut(shard) else {
            return Err(retired(shard));
        };
        let end = after.map_or(0, |after| after.index + 1);
        if log.last.is_none_or(|last| last.index < end) {
            return Ok(());
        }
        log.truncate(after);
        if active(Mutant::TruncationUnlogged) {
            return Ok(());
        }
        let record = Owned::Other(Record::Truncate { shard, after });
        self.journal.push(&mut state, record, None);
        pass(failpoints::LOG_TRUNCATED);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let mut state = self.journal.0.state.borrow_mut();
        state.check()?;
        let shard = self.shard;
        let up_to = to_journal(&log_id);
        let Some(log) = state.logs.get_mut(shard) else {
            return Err(retired(shard));
        };
        log.purge(up_to);
        state.trim_memory(self.journal.0.config.kept_bytes);
        let record = Owned::Other(Record::Purge { shard, up_to });
        self.journal.push(&mut state, record, None);
        pass(failpoints::LOG_PURGED);
        Ok(())
    }
}

#[cold]
fn gap(shard: u32, last: u64, index: u64) -> io::Error {
    let message = format!("entry {index} would leave a gap in the log of shard {shard}, which ends at {last}");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

fn retired(shard: u32) -> io::Error {
    io::Error::other(format!("the replica of shard {shard} was removed from this node"))
}
