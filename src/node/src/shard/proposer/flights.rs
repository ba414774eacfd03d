//! The entries that a leader has proposed, and the answers that their outcomes give.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::machine::Reply;
use generation_env::types::failpoints;
use generation_env::types::queue::TakeFront as _;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::replica::{Outcome, Replica};
use generation_raft::runtime::pass;
use generation_raft::types::{LeaderId, LogId, Replies};

use super::admission::{Admission, Commit};
use super::{Answer, Context};
use crate::shard::beat::InFlight;
use crate::shard::timing::Landed;
use crate::shard::unlogged;
use crate::shard::writer::{Arrival, Gathered, Landing, Open, Queueing};

/// An entry that was proposed.
#[derive(Debug)]
struct Flight<K> {
    number: u64,
    /// The index at which it was executed, if it was.
    index: Option<u64>,
    len_bytes: usize,
    landings: Vec<Landing<K>>,
    /// The requests that it answers beyond one for each landing.
    batched: usize,
    arrival: Arrival,
    ahead_bytes: usize,
    queued: Queueing,
    proposed: Instant,
}

/// Answers that have yet to be drained.
#[derive(Debug)]
pub(super) struct Answers<K> {
    tokens: Vec<(K, Answer)>,
    /// The entries that they belong to, and those of the last drain.
    landing: Vec<Landed>,
    landed: Vec<Landed>,
}

impl<K> Default for Answers<K> {
    fn default() -> Self {
        Self {
            tokens: Vec::new(),
            landing: Vec::new(),
            landed: Vec::new(),
        }
    }
}

impl<K> Answers<K> {
    pub(super) fn landed(&self) -> &[Landed] {
        &self.landed
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    pub(super) fn push(&mut self, token: K, answer: Answer) {
        self.tokens.push((token, answer));
    }

    /// Answers writes that were never executed.
    pub(super) fn refuse(&mut self, never: Gathered<K>, answer: impl Fn() -> Answer) {
        self.note(never.tokens.len(), never.arrival, None);
        self.tokens
            .extend(never.tokens.into_iter().map(|(waiter, _)| (waiter.token, answer())));
    }

    /// Answers the procedures of an entry that was not needed.
    pub(super) fn read(&mut self, landings: Vec<Landing<K>>, index: u64, term: u64) {
        let answer = |Landing { token, reply, .. }| (token, Answer::Read { index, term, reply });
        self.tokens.extend(landings.into_iter().map(answer));
    }

    #[inline]
    pub(super) fn drain(&mut self, mut each: impl FnMut(K, Answer)) {
        self.landed.clear();
        std::mem::swap(&mut self.landed, &mut self.landing);
        self.tokens.drain(..).for_each(|(token, answer)| each(token, answer));
    }

    /// Notes an entry whose answers are added next.
    fn note(&mut self, count: usize, arrival: Arrival, proposed: Option<Instant>) {
        self.landing.push(Landed {
            answers: self.tokens.len()..self.tokens.len() + count,
            first: arrival.first,
            since: arrival.since,
            proposed,
            applied: None,
        });
    }

    /// Answers an entry that was proposed and did not land, or nobody knows. What has only read can be repeated.
    fn fail(&mut self, flight: Flight<K>, answer: &Answer) {
        self.note(flight.landings.len(), flight.arrival, Some(flight.proposed));
        self.tokens
            .extend(flight.landings.into_iter().map(|landing| match landing.ordinal {
                None if *answer == Answer::InDoubt => (landing.token, Answer::NoQuorum),
                _ => (landing.token, answer.clone()),
            }));
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Flights<K> {
    flying: VecDeque<Flight<K>>,
    next: u64,
    /// Unprocessed outcomes, by the number of their entry.
    outcomes: Rc<RefCell<VecDeque<(u64, Outcome)>>>,
    timeout: Duration,
    /// The replica's index offset when it was last read. It outlives a replica that leaves.
    index_offset: u64,
    /// Executed entries that have not landed where they were executed.
    pub(super) mishaps: u64,
}

impl<K> Flights<K> {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            flying: VecDeque::new(),
            next: 0,
            outcomes: Rc::default(),
            timeout,
            index_offset: 0,
            mishaps: 0,
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.flying.len()
    }

    pub(super) fn tokens(&self) -> impl Iterator<Item = &K> {
        let landings = self.flying.iter().flat_map(|flight| &flight.landings);
        landings.map(|landing| &landing.token)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.flying.is_empty()
    }

    #[inline]
    pub(super) fn in_flight(&self) -> Option<InFlight> {
        Some(InFlight {
            count: self.flying.len(),
            oldest: self.flying.front()?.proposed,
            newest: self.flying.back()?.proposed,
        })
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.flying.iter().map(|flight| flight.len_bytes).sum()
    }

    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.flying.front().map(|flight| flight.arrival.deadline)
    }

    /// Extends the deadlines after a long append has made progress, and returns the new one.
    pub(super) fn extend(&mut self, progressed: Instant) -> Instant {
        let deadline = progressed + self.timeout;
        for flight in &mut self.flying {
            flight.arrival.deadline = flight.arrival.deadline.max(deadline);
        }
        deadline
    }

    /// Reads the offset that turns the log indexes of entries into the shard's indexes, which answers carry.
    #[inline]
    pub(super) fn read_index_offset(&mut self, replica: &Replica) {
        self.index_offset = replica.machine().with(|machine| machine.index_offset());
    }

    /// Commits and answers the entry that has just been closed, at a replica that [may skip its log](Replica::may_skip_log).
    pub(super) fn commit_unlogged(
        cx: &Context<'_>,
        open: Open<K>,
        admission: &mut Admission,
        answers: &mut Answers<K>,
    ) {
        let index = cx.replica.machine().write_unlogged(|machine, history| {
            unlogged::commit(machine, history);
            machine.shard().applied_index()
        });
        let commit = Commit {
            len_bytes: open.batch.len_bytes(),
            writes: open.landings.len(),
            ahead_bytes: 0,
            queued: open.queued,
            proposed: cx.now,
        };
        admission.observe(cx.now, commit);
        answers.note(open.landings.len(), open.arrival, Some(cx.now));
        let answer = |Landing { token, reply, .. }| (token, Answer::Applied { index, reply });
        answers.tokens.extend(open.landings.into_iter().map(answer));
    }

    /// Proposes the entry that has just been closed.
    pub(super) fn send_executed(&mut self, cx: &Context<'_>, leader: LeaderId, mut open: Open<K>) {
        let time_ms = if active(Mutant::TimeBackwards) {
            cx.now_ms
        } else {
            open.time_ms
        };
        let bytes = Bytes::from(open.batch.finish(time_ms));
        let index = cx.replica.machine().note_executed(bytes.clone());
        if active(Mutant::AnswersSwapped) {
            let replies: Vec<_> = open.landings.iter().map(|landing| landing.reply.clone()).collect();
            let swapped = open.landings.iter_mut().zip(replies.into_iter().rev());
            swapped.for_each(|(landing, reply)| landing.reply = reply);
        }
        if active(Mutant::ReplyBeforeCommit) {
            let log_id = LogId::new(leader, index);
            let replies = Replies::default();
            self.done(cx)(Outcome::Applied { log_id, replies });
        }
        let len_bytes = bytes.len();
        cx.replica.propose_executed(bytes, leader, self.done(cx));
        self.add(cx, (Some(index), len_bytes), open.landings, open.arrival, open.queued);
    }

    /// Notes that the last entry answers so many more requests than it has landings.
    pub(super) fn count_batched(&mut self, batched: usize) {
        if let Some(flight) = self.flying.back_mut() {
            flight.batched = batched;
        }
    }

    /// Proposes a change of the configuration.
    pub(super) fn send_control(&mut self, cx: &Context<'_>, control: Gathered<K>) {
        let time_ms = cx.replica.machine().with(|machine| machine.shard().shard_time_ms());
        let bytes = Bytes::from(control.batch.finish(time_ms.max(cx.now_ms)));
        let len_bytes = bytes.len();
        cx.replica.propose(bytes, self.done(cx));
        let landings = control.tokens.into_iter().map(|(waiter, ordinal)| Landing {
            token: waiter.token,
            ordinal: Some(ordinal),
            reply: Reply::Outdated,
        });
        self.add(
            cx,
            (None, len_bytes),
            landings.collect(),
            control.arrival,
            Queueing::new(cx.now),
        );
    }

    /// Answers the entries whose outcome has arrived. Returns when the last one that was applied was proposed, and how many tokens all had.
    #[inline]
    pub(super) fn land(
        &mut self,
        now: Instant,
        admission: &mut Admission,
        answers: &mut Answers<K>,
    ) -> Option<(Instant, usize)> {
        let mut applied = None;
        loop {
            let Some((number, outcome)) = self.outcomes.borrow_mut().pop_front() else {
                return applied;
            };
            // An entry that timed out was already answered as in doubt.
            let place = self.flying.iter().position(|flight| flight.number == number);
            let Some(flight) = place.and_then(|place| self.flying.remove(place)) else {
                continue;
            };
            match outcome {
                Outcome::Applied { log_id, replies } => {
                    let answered = applied.map_or(0, |(_, answered)| answered) + flight.landings.len() + flight.batched;
                    applied = Some((flight.proposed, answered));
                    self.mishaps += u64::from(flight.index.is_some_and(|index| index != log_id.index));
                    let commit = Commit {
                        len_bytes: flight.len_bytes,
                        writes: flight.landings.len(),
                        ahead_bytes: flight.ahead_bytes,
                        queued: flight.queued,
                        proposed: flight.proposed,
                    };
                    admission.observe(now, commit);
                    flight.land(log_id.index, self.index_offset, &replies, answers);
                }
                Outcome::NotProposed(leader) => self.fail(flight, &Answer::NotProposed(leader), answers),
                Outcome::InDoubt => self.fail(flight, &Answer::InDoubt, answers),
            }
        }
    }

    /// Answers as in doubt the entries that are overdue at `now`; without that, all.
    #[inline]
    pub(super) fn give_up(&mut self, now: Option<Instant>, answers: &mut Answers<K>) {
        let is_due = |flight: &mut Flight<K>| now.is_none_or(|now| flight.arrival.deadline <= now);
        while let Some(flight) = self.flying.take_front_if(is_due) {
            self.fail(flight, &Answer::InDoubt, answers);
        }
    }

    fn fail(&mut self, flight: Flight<K>, answer: &Answer, answers: &mut Answers<K>) {
        self.mishaps += u64::from(flight.index.is_some());
        answers.fail(flight, answer);
    }

    /// What gets the outcome of the next entry.
    fn done(&self, cx: &Context<'_>) -> impl FnOnce(Outcome) + use<K> + 'static {
        let outcomes = Rc::clone(&self.outcomes);
        let wake = Rc::clone(cx.wake);
        let number = self.next;
        move |outcome| {
            outcomes.borrow_mut().push_back((number, outcome));
            wake();
        }
    }

    fn add(
        &mut self,
        cx: &Context<'_>,
        (index, len_bytes): (Option<u64>, usize),
        landings: Vec<Landing<K>>,
        arrival: Arrival,
        queued: Queueing,
    ) {
        self.flying.push_back(Flight {
            batched: 0,
            number: self.next,
            index,
            len_bytes,
            landings,
            arrival,
            ahead_bytes: self.len_bytes(),
            queued,
            proposed: cx.now,
        });
        self.read_index_offset(cx.replica);
        self.next += 1;
        pass(failpoints::ENTRY_PROPOSED);
    }
}

impl<K> Flight<K> {
    /// Answers an entry that was applied at the log index `index`. Only if it was not executed there does it need the `replies` of that.
    fn land(self, index: u64, index_offset: u64, replies: &Replies, answers: &mut Answers<K>) {
        answers.note(self.landings.len(), self.arrival, Some(self.proposed));
        if let Some(landed) = answers.landing.last_mut() {
            landed.applied = replies.applying.map(|(began, ended)| (index, began, ended));
        }
        answers.tokens.extend(self.landings.into_iter().map(|landing| {
            let reply = match landing.ordinal {
                _ if self
                    .index
                    .is_some_and(|own| own == index || active(Mutant::ProposalAcrossTerms)) =>
                {
                    Some(landing.reply)
                }
                Some(ordinal) => replies.replies.get(ordinal as usize).cloned(),
                None => Some(Reply::Outdated),
            };
            let index = index + index_offset;
            let answer = reply.map_or(Answer::InDoubt, |reply| Answer::Applied { index, reply });
            (landing.token, answer)
        }));
    }
}
