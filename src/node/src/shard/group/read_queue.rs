//! The reads of one shard that outlive their turn. Nothing here reads a clock or knows a replica.
//!
//! ```text
//! waiting ─▶ a ReadIndex round in flight ─▶ confirmed or failed ───┐
//! lagging (a session token is ahead) ─▶ applied or timed out ──────┴─▶ served, or postponed until the reply has room
//! ```
//!
//! # Invariants
//! - A read without a lease joins no round that has begun. Several may be in flight.
//! - Rounds end in the order in which they began, so of two pipelined reads the later one sees no older state.
//! - For the same reason a read on a lease overtakes no read of its database. It ends with the newest round that has one, so that
//!   it causes no further round.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::machine::Reply;
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::Consistency;
use generation_proto::request::Scan;
use generation_raft::replica::ReadError;

use crate::shard::beat::InFlight;
use crate::shard::confirmer::Confirmed;
use crate::shard::timing::Timeline;

/// Waiting reads of a shard beside those of its oldest round, above which more are `Busy`.
const READS_WAITING: usize = 16_384;

/// What a read of a whole shard returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageKind {
    Keys,
    Entries,
    /// Keys, with a 32-bit cursor.
    Scan,
    /// A range of keys in order. The body of its request takes the place of the prefix.
    Range,
    /// The key counts of the databases in this bit mask.
    Count(u16),
    /// The reply to the dry run of a deletion by prefix.
    Search,
}

/// The target of a read.
#[derive(Debug, Clone)]
pub(crate) enum What {
    Entry(Bytes),
    /// The body of a read-only transaction.
    Txn(Bytes),
    /// The same at a leader that has not confirmed its leadership, with the [name of its term](super::Group::term_id).
    UnconfirmedTxn(Bytes, u64),
    /// The body of a query.
    Query(Bytes),
    Page {
        kind: PageKind,
        limit: u32,
        cursor: u64,
        prefix: Bytes,
    },
    /// Nothing more: a procedure has run at this leader, and has written nothing.
    Executed(Box<Executed>),
}

/// The reply of a procedure, which holds if its replica still leads in `term`, and has committed the shard's `index`.
#[derive(Debug, Clone)]
pub(crate) struct Executed {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) reply: Reply,
}

impl What {
    /// A page of a scan whose prefix is a part of `payload`.
    pub(crate) fn page(scan: &Scan<'_>, kind: PageKind, payload: &Bytes) -> Self {
        Self::Page {
            kind,
            limit: scan.limit,
            cursor: scan.cursor,
            prefix: payload.slice_ref(scan.prefix),
        }
    }
}

/// A read that outlives its turn.
#[derive(Debug, Clone)]
pub(crate) struct Read {
    pub(crate) origin: Origin,
    pub(crate) what: What,
    pub(crate) database: u8,
    pub(crate) consistency: Consistency,
    /// Its deadline.
    pub(crate) deadline: Option<Instant>,
}

impl Read {
    /// The databases whose newest state it is to see, a bit for each.
    #[inline]
    pub(super) fn databases(&self) -> u16 {
        match (&self.what, self.consistency) {
            (What::Executed(_), _) | (_, Consistency::Stale { .. }) => 0,
            (
                What::Page {
                    kind: PageKind::Count(databases),
                    ..
                },
                _,
            ) => *databases,
            _ => 1 << self.database,
        }
    }
}

/// The outcome of a `ReadIndex` batch.
pub(crate) enum Outcome {
    /// The reads may be served: the local state includes everything committed before they arrived.
    Fresh(Vec<Read>),
    /// The round failed.
    Failed(ReadError, Vec<Read>),
}

/// A read that waits until this replica has applied an entry.
#[derive(Debug)]
struct Lagging {
    index: u64,
    until: Instant,
    read: Read,
}

/// A `ReadIndex` round in flight.
struct Round {
    started: Instant,
    /// The same as time since boot, because the monotonic clock stops while a machine is suspended.
    since_boot: Duration,
    reads: Vec<Read>,
    databases: u16,
    result: Confirmed,
}

/// The reads that wait for a `ReadIndex` round or for a log index.
pub(super) struct ReadQueue {
    /// How long a read waits for a log index.
    timeout: Duration,
    /// The reads of the next round, and since when they have waited.
    waiting: Vec<Read>,
    waiting_since: Option<Instant>,
    waiting_databases: u16,
    /// The next round is to earn a lease.
    pub(super) wants_lease: bool,
    /// The oldest first.
    rounds: VecDeque<Round>,
    /// Those of rounds that have ended, to be used again.
    spare_results: Vec<Confirmed>,
    /// The start and the read index of the last successful round.
    last_confirmed: Option<(Duration, u64)>,
    lagging: Vec<Lagging>,
}

impl ReadQueue {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            waiting: Vec::new(),
            waiting_since: None,
            waiting_databases: 0,
            wants_lease: false,
            rounds: VecDeque::new(),
            spare_results: Vec::new(),
            last_confirmed: None,
            lagging: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty() && self.lagging.is_empty()
    }

    /// Whether a read that is no procedure waits for a round.
    pub(super) fn has_plain_reads(&self) -> bool {
        let in_flight = self.rounds.iter().flat_map(|round| &round.reads);
        let mut reads = in_flight.chain(&self.waiting);
        reads.any(|read| !matches!(read.what, What::Executed(_)))
    }

    pub(super) fn has_room(&self, count: usize) -> bool {
        let behind: usize = self.rounds.iter().skip(1).map(|round| round.reads.len()).sum();
        self.waiting.len() + behind + self.lagging.len() + count <= READS_WAITING
    }

    /// Queues reads of these databases for the next round.
    pub(super) fn extend(&mut self, databases: u16, reads: impl Iterator<Item = Read>) {
        self.waiting_databases |= databases;
        self.waiting.extend(reads);
    }

    /// Queues a read for the next round, which is then due. A procedure's read can arrive after the rounds of its turn have started.
    pub(super) fn push(&mut self, now: Instant, read: Read) {
        self.waiting_since.get_or_insert(now);
        self.waiting_databases |= read.databases();
        self.waiting.push(read);
    }

    /// The list that reads on a lease must join, if earlier reads of their databases still wait.
    #[inline]
    pub(super) fn ahead_of(&mut self, databases: u16) -> Option<&mut Vec<Read>> {
        let rounds = self
            .rounds
            .iter_mut()
            .map(|round| (&mut round.databases, &mut round.reads));
        let mut lists = rounds.chain([(&mut self.waiting_databases, &mut self.waiting)]);
        let (own, reads) = lists.rfind(|(own, _)| **own & databases != 0)?;
        *own |= databases;
        Some(reads)
    }

    /// Queues a read until `index` is applied.
    pub(super) fn push_lagging(&mut self, now: Instant, index: u64, read: Read) {
        let until = now + self.timeout;
        self.lagging.push(Lagging { index, until, read });
    }

    /// Since when reads have waited for the next round, which is `now` if they are new.
    #[inline]
    pub(super) fn note_waiting(&mut self, now: Instant) -> Option<Instant> {
        if active(Mutant::ReadJoinsRound)
            && let Some(round) = self.rounds.back_mut()
        {
            round.reads.append(&mut self.waiting);
        }
        (!self.waiting.is_empty()).then(|| *self.waiting_since.get_or_insert(now))
    }

    /// The same, as it was last noted.
    #[inline]
    pub(super) const fn waiting_since(&self) -> Option<Instant> {
        self.waiting_since
    }

    #[inline]
    pub(super) fn in_flight(&self) -> Option<InFlight> {
        Some(InFlight {
            count: self.rounds.len(),
            oldest: self.rounds.front()?.started,
            newest: self.rounds.back()?.started,
        })
    }

    /// Moves all waiting reads into a round. Returns where its result is to be left.
    pub(super) fn start_round(&mut self, started: Instant, since_boot: Duration) -> Confirmed {
        self.waiting_since = None;
        let result = self.spare_results.pop().unwrap_or_default();
        self.rounds.push_back(Round {
            started,
            since_boot,
            reads: std::mem::take(&mut self.waiting),
            databases: std::mem::take(&mut self.waiting_databases),
            result: Rc::clone(&result),
        });
        result
    }

    /// Ends the oldest round, if it has its result.
    #[inline]
    pub(super) fn finish_round(&mut self) -> Option<(Outcome, Timeline)> {
        let (result, timeline) = self.rounds.front()?.result.take()?;
        let round = self.rounds.pop_front()?;
        let started = round.since_boot;
        let reads = round.reads;
        self.spare_results.push(round.result);
        let outcome = match result {
            Ok(log_id) => {
                self.last_confirmed = Some((started, log_id.index));
                Outcome::Fresh(reads)
            }
            Err(error) => Outcome::Failed(error, reads),
        };
        Some((outcome, timeline))
    }

    /// When the last successful round began, as time since boot, if its read index is at most `applied`.
    pub(super) fn confirmed_at(&self, applied: u64) -> Option<Duration> {
        let (started, index) = self.last_confirmed?;
        (applied >= index).then_some(started)
    }

    /// Moves the reads whose entry has been applied into `served`, and those that have timed out into `late`. Returns when the first of
    /// them began to wait. `applied` is called only if a read waits.
    pub(super) fn take_caught_up(
        &mut self,
        now: Instant,
        applied: impl FnOnce() -> u64,
        served: &mut Vec<Read>,
        late: &mut Vec<Read>,
    ) -> Option<Instant> {
        if self.lagging.is_empty() {
            return None;
        }
        let applied = applied();
        let mut since = None;
        let has_ended = |lagging: &mut Lagging| lagging.index <= applied || lagging.until <= now;
        for Lagging { index, until, read } in self.lagging.extract_if(.., has_ended) {
            if index <= applied {
                served.push(read);
            } else {
                late.push(read);
            }
            since = since.or(until.checked_sub(self.timeout));
        }
        since
    }

    /// Takes all reads but those of the rounds in flight, which end by themselves.
    pub(super) fn take_waiting(&mut self) -> Vec<Read> {
        (self.waiting_since, self.waiting_databases) = (None, 0);
        let lagging = self.lagging.drain(..).map(|lagging| lagging.read);
        self.waiting.drain(..).chain(lagging).collect()
    }

    /// When the first read that waits for a log index times out.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.lagging.iter().map(|lagging| lagging.until).min()
    }
}

/// Reads that may be served, and wait for room for their replies.
#[derive(Debug, Default)]
pub(crate) struct PostponedReads {
    reads: Vec<Read>,
    /// The maximum age of the state when they arrived. It can only have become newer since.
    age_ms: u32,
}

impl PostponedReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Adds reads that arrived when the state was at most `age_ms` old.
    pub(crate) fn extend(&mut self, reads: impl IntoIterator<Item = Read>, age_ms: u32) {
        self.age_ms = self.age_ms.max(age_ms);
        self.reads.extend(reads);
    }

    /// Takes the reads whose replies have room, if there are any, with a bound on the state's age in milliseconds.
    pub(crate) fn take(&mut self, has_room: impl FnMut(&mut Read) -> bool) -> Option<(Vec<Read>, u32)> {
        let reads: Vec<Read> = self.reads.extract_if(.., has_room).collect();
        if reads.is_empty() {
            return None;
        }
        let age_ms = self.age_ms;
        if self.reads.is_empty() {
            self.age_ms = 0;
        }
        Some((reads, age_ms))
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;
    use generation_raft::types::{LogId, Vote};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A read that is recognised by its database.
    fn read(database: u8) -> Read {
        Read {
            origin: Origin::Gather { gather: 0, position: 0 },
            what: What::Entry(Bytes::new()),
            database,
            consistency: Consistency::Linearizable,
            deadline: None,
        }
    }

    fn names(reads: &[Read]) -> Vec<u8> {
        reads.iter().map(|read| read.database).collect()
    }

    fn complete(round: &Confirmed, result: Result<u64, ReadError>) {
        let at = test_origin();
        let timeline = Timeline {
            since: at,
            started: at,
            durable: at,
            decided: at,
            applied: at,
        };
        let result = result.map(|index| LogId::new(Vote::new_committed(1, 1).leader_id, index));
        round.replace(Some((result, timeline)));
    }

    #[test]
    fn a_read_that_arrives_during_a_round_gets_the_next_which_ends_no_sooner() {
        let mut queue = ReadQueue::new(SECOND);
        let now = test_origin();
        assert_eq!(queue.note_waiting(now), None);
        queue.push(now, read(1));
        assert_eq!(queue.waiting_since(), Some(now));
        let first = queue.start_round(now, SECOND);
        queue.extend(1 << 2, [read(2)].into_iter());
        assert_eq!(queue.note_waiting(now + SECOND), Some(now + SECOND));
        assert_eq!(queue.note_waiting(now + 2 * SECOND), Some(now + SECOND));
        complete(&queue.start_round(now + 2 * SECOND, 3 * SECOND), Ok(6));
        assert!(queue.finish_round().is_none());
        complete(&first, Ok(5));
        for name in [1, 2] {
            assert!(matches!(queue.finish_round(), Some((Outcome::Fresh(reads), _)) if names(&reads) == [name]));
        }
        assert!(queue.is_empty());
    }

    #[test]
    fn only_a_successful_round_that_is_applied_bounds_staleness() {
        let mut queue = ReadQueue::new(SECOND);
        for (started, result) in [(SECOND, Ok(5)), (2 * SECOND, Err(ReadError::NoQuorum))] {
            queue.push(test_origin(), read(1));
            complete(&queue.start_round(test_origin(), started), result);
            assert!(!queue.is_empty());
            queue.finish_round().unwrap();
            assert!(queue.is_empty());
            assert_eq!((queue.confirmed_at(4), queue.confirmed_at(5)), (None, Some(SECOND)));
        }
    }

    #[test]
    fn a_lagging_read_ends_with_its_index_or_its_timeout() {
        let mut queue = ReadQueue::new(2 * SECOND);
        let now = test_origin();
        queue.push_lagging(now, 9, read(1));
        queue.push_lagging(now, 5, read(2));
        queue.push_lagging(now + SECOND, 9, read(3));
        assert_eq!(queue.next_deadline(), Some(now + 2 * SECOND));
        let mut served = Vec::new();
        let mut late = Vec::new();
        assert_eq!(queue.take_caught_up(now, || 4, &mut served, &mut late), None);
        assert_eq!(
            queue.take_caught_up(now + 2 * SECOND, || 5, &mut served, &mut late),
            Some(now)
        );
        assert_eq!((names(&served), names(&late)), (vec![2], vec![1]));
        queue.push(test_origin(), read(4));
        assert_eq!(names(&queue.take_waiting()), [4, 3]);
        assert!(queue.is_empty());
    }

    #[test]
    fn both_kinds_of_waiting_read_count_towards_the_limit() {
        let mut queue = ReadQueue::new(SECOND);
        (1..READS_WAITING).for_each(|_| queue.push(test_origin(), read(0)));
        assert!(queue.has_room(1) && !queue.has_room(2));
        queue.push_lagging(test_origin(), 1, read(0));
        assert!(!queue.has_room(1));
    }

    #[test]
    fn postponed_reads_keep_the_highest_age_until_all_are_served() {
        let mut postponed = PostponedReads::default();
        postponed.extend([read(1)], 30);
        postponed.extend([read(2)], 10);
        assert!(postponed.take(|_| false).is_none());
        assert_eq!(postponed.take(|read| read.database == 2).unwrap().1, 30);
        assert_eq!(postponed.take(|_| true).unwrap().1, 30);
        postponed.extend([read(3)], 5);
        assert_eq!(postponed.take(|_| true).unwrap().1, 5);
    }
}
