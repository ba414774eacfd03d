//! Scatter and gather for multi-key requests.
//!
//! Keys are grouped by (node, core), cut into batches and sent concurrently. Keys that were not executed are retried in the next round, as
//! single requests are; keys in doubt are not. Each key has its own result.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream;
use generation_proto::limits::{FRAME_OVERHEAD, MAX_BATCH};
use generation_proto::placement::Placement;
use generation_proto::registration::{Renewal, RenewalList};
use generation_proto::reply::MultiResult;
use generation_proto::request::{self, ItemList, KeyList};
use generation_proto::txn::{Step, TxnList};
use generation_proto::{Class, Condition, Opcode, Operation, RequestOptions, Status};
use rustc_hash::FxHashMap;
use tokio::time::Instant;
use tracing::Instrument;

use super::attempt::{To, status_for};
use super::dispatch::check_key;
use super::once::Unfinished;
use crate::core::choice::{Turn, falls_back};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Refusal, Rejected};
use crate::core::refresh::Reason;
use crate::core::reply::{Entry, GetReply, Meta, WriteReply};
use crate::core::retry::{Attempts, is_hurried};
use crate::core::routing::Target;
use crate::core::zone;
use crate::front::connections::answer::{Answer, is_silence, keep};
use crate::front::routing::placement::is_misrouted;
use crate::front::state::Inner;
use crate::front::state::sessions::Sessions;

/// Maximum keys per batch. Larger batches gain nothing and delay other requests.
const BATCH_KEYS: usize = 4096;
/// Maximum keys per read batch: the reply is of unknown size and has to fit a frame.
const BATCH_READS: usize = 1024;
/// Maximum bytes per batch, unless a single item is larger.
const BATCH_BYTES: usize = 48 << 10;
/// Maximum keys per batch in a session, so that several batches fit its window.
const BATCH_NUMBERS: usize = 256;
/// Maximum concurrent batches of one request.
const BATCHES_AT_ONCE: usize = 32;

const _: () = assert!(BATCH_KEYS <= MAX_BATCH, "a batch is one request");

/// The items of a request, by position.
pub(crate) trait Source: Sync {
    fn len(&self) -> usize;
    fn item(&self, n: usize) -> request::Item<'_>;

    /// The step that writes an item. Only the source of a `MultiTxn` has steps.
    fn step(&self, _: usize) -> Option<Step<'_>> {
        None
    }

    /// The renewal of an item. Only the source of a `Renew` has renewals.
    fn renewal(&self, _: usize) -> Option<Renewal<'_>> {
        None
    }
}

/// Some items of another source.
struct Part<'s> {
    source: &'s dyn Source,
    members: &'s [usize],
}

impl Source for Part<'_> {
    fn len(&self) -> usize {
        self.members.len()
    }

    fn item(&self, n: usize) -> request::Item<'_> {
        self.source.item(self.members[n])
    }

    fn step(&self, n: usize) -> Option<Step<'_>> {
        self.source.step(self.members[n])
    }

    fn renewal(&self, n: usize) -> Option<Renewal<'_>> {
        self.source.renewal(self.members[n])
    }
}

/// One key's result.
pub(crate) struct PerKey {
    found: bool,
    value: Bytes,
    expires_at_ms: Option<u64>,
    meta: Meta,
}

impl PerKey {
    pub(crate) fn into_get(self) -> GetReply {
        GetReply {
            entry: self.found.then_some(Entry {
                value: self.value,
                version: self.meta.version,
                expires_at_ms: self.expires_at_ms,
            }),
            meta: self.meta,
        }
    }

    pub(crate) fn into_write(self) -> WriteReply {
        WriteReply {
            found: self.found,
            counter: 0,
            expires_at_ms: self.expires_at_ms,
            meta: self.meta,
        }
    }
}

/// Where the keys of a shard go in one round.
#[derive(Clone, Copy)]
struct Destination {
    target: Target,
    /// The shard needs batches of its own.
    is_apart: bool,
    /// The target is a follower in the client's zone.
    is_in_zone: bool,
}

/// A batch: keys of shards that one core owns.
struct Batch {
    target: Target,
    /// The shard of the first key, and of all keys if the consistency differs by shard.
    shard: u16,
    /// Positions in the source.
    members: Vec<usize>,
    bytes: usize,
    /// The target is asked as a follower in the client's zone, for some of the keys.
    is_in_zone: bool,
}

/// Whether a write has to be resent in its session to learn its outcome.
fn is_unfinished(error: &Error) -> bool {
    match error {
        Error::NotSent(_) | Error::InDoubt(_) => true,
        Error::Rejected(rejected) => *rejected == Rejected::SessionExpired,
    }
}

pub(crate) struct Scatter<'s> {
    inner: &'s Arc<Inner>,
    opcode: Opcode,
    source: &'s dyn Source,
    condition: Condition,
    consistency: Option<&'s Consistency>,
    database: u8,
    /// What the keys are routed by.
    placement: Placement,
    allowed: Duration,
    start: Instant,
}

pub(crate) type Outcome = Result<PerKey, Error>;

impl<'s> Scatter<'s> {
    pub(crate) fn new(
        inner: &'s Arc<Inner>,
        opcode: Opcode,
        source: &'s dyn Source,
        condition: Condition,
        consistency: Option<&'s Consistency>,
        timeout: Option<Duration>,
    ) -> Self {
        Self {
            inner,
            opcode,
            source,
            condition,
            consistency,
            database: 0,
            placement: inner.placement(),
            allowed: inner.allowed(timeout),
            start: Instant::now(),
        }
    }

    pub(crate) const fn in_database(self, database: u8) -> Self {
        Self { database, ..self }
    }

    pub(crate) async fn run(self) -> Vec<Outcome> {
        self.write(None).await
    }

    /// Executes the request, and again for the keys that were routed by an outdated placement.
    pub(crate) async fn write(mut self, sessions: Option<&Sessions>) -> Vec<Outcome> {
        if !self.inner.first_map.is_known() {
            if let Err(error) = Box::pin(self.inner.wait_for_map(Some(self.allowed))).await {
                return (0..self.source.len()).map(|_| Err(error.clone())).collect();
            }
            self.placement = self.inner.placement();
        }
        let mut results = self.pass(sessions).await;
        loop {
            let is_again = |n: &usize| results[*n].as_ref().is_err_and(is_misrouted);
            let members: Vec<usize> = (0..results.len()).filter(is_again).collect();
            let Some(first) = members.first() else {
                return results;
            };
            let shard = self.inner.route(self.database, self.source.item(*first).key).shard;
            if !Box::pin(self.inner.relearn(shard, self.start + self.allowed)).await {
                return results;
            }
            let again = Scatter {
                source: &Part {
                    source: self.source,
                    members: &members,
                },
                placement: self.inner.placement(),
                ..self
            };
            for (n, outcome) in members.iter().zip(Box::pin(again.pass(sessions)).await) {
                results[*n] = outcome;
            }
        }
    }

    async fn pass(&self, sessions: Option<&Sessions>) -> Vec<Outcome> {
        let span = tracing::debug_span!("multi", operation = ?self.opcode, keys = self.source.len());
        match sessions {
            None => self.rounds().instrument(span).await,
            Some(sessions) => Box::pin(self.once(sessions)).instrument(span).await,
        }
    }

    /// Executes each write exactly once: every batch is of one shard, and is resent whole under the same numbers until all of it is
    /// answered.
    async fn once(&self, sessions: &Sessions) -> Vec<Outcome> {
        let mut results: Vec<Option<Outcome>> = (0..self.source.len()).map(|_| None).collect();
        let batches = self.shard_batches(&mut results);
        let sent = batches
            .into_iter()
            .map(|(shard, members)| self.batch_once(sessions, shard, members));
        let mut gathered = stream::iter(sent).buffer_unordered(BATCHES_AT_ONCE);
        while let Some(outcomes) = gathered.next().await {
            for (n, outcome) in outcomes {
                results[n] = Some(outcome);
            }
        }
        results
            .into_iter()
            .map(|result| result.expect("invariant: a key is refused, or in a batch that was sent"))
            .collect()
    }

    /// Cuts the source into batches of one shard, and rejects invalid items.
    fn shard_batches(&self, results: &mut [Option<Outcome>]) -> Vec<(u16, Vec<usize>)> {
        let (limits, longest_frame) = self.inner.connections.limits();
        let most_bytes = BATCH_BYTES.min(longest_frame.saturating_sub(FRAME_OVERHEAD));
        let routes = self.inner.read_routes();
        let mut batches: Vec<(u16, Vec<usize>)> = Vec::new();
        // For each shard, the batch being filled and its size.
        let mut open: FxHashMap<u16, (usize, usize)> = FxHashMap::default();
        for (n, result) in results.iter_mut().enumerate() {
            let item = self.source.item(n);
            let len = item.value.len();
            let limit = limits.max_value_len;
            let too_large = (len > limit).then(|| Error::from(Rejected::ValueTooLarge { len, limit }));
            if let Some(error) = check_key(item.key).err().or(too_large) {
                *result = Some(Err(error));
                continue;
            }
            let shard = routes.shard_of_slot(self.placement.slot_of(self.database, item.key));
            let bytes = self.len_bytes(n, &item);
            let (place, filled) = open.entry(shard).or_insert((usize::MAX, 0));
            let fits = batches
                .get(*place)
                .is_some_and(|(_, members)| members.len() < BATCH_NUMBERS && *filled + bytes <= most_bytes);
            if !fits {
                (*place, *filled) = (batches.len(), 0);
                batches.push((shard, Vec::new()));
            }
            batches[*place].1.push(n);
            *filled += bytes;
        }
        batches
    }

    /// A batch of one shard: each member's outcome.
    async fn batch_once(&self, sessions: &Sessions, shard: u16, members: Vec<usize>) -> Vec<(usize, Outcome)> {
        let outcomes = self.outcomes_once(sessions, shard, &members).await;
        members.into_iter().zip(outcomes).collect()
    }

    async fn outcomes_once(&self, sessions: &Sessions, shard: u16, members: &[usize]) -> Vec<Outcome> {
        let options = RequestOptions {
            condition: self.condition,
            database: self.placement.option(self.database),
            ..RequestOptions::default()
        };
        let mut buffer = BytesMut::new();
        let operation = self.operation(members, &mut buffer);
        let len = match operation {
            Operation::MultiPut(items) => items.len_bytes(),
            Operation::MultiDelete(keys) => keys.len_bytes(),
            Operation::MultiTxn(txns) => txns.len_bytes(),
            _ => 0,
        };
        let reader = self.reader();
        let batch = (shard, members.len());
        let outcomes = |answer: &Answer| self.reader().outcomes(batch, answer);
        let unfinished = move |answer: &Answer| match reader.outcomes(batch, answer) {
            Ok(outcomes) => {
                let some_done = !outcomes
                    .iter()
                    .all(|outcome| outcome.as_ref().is_err_and(is_unfinished));
                let error = outcomes.into_iter().filter_map(Result::err).find(is_unfinished);
                error.map(|error| Unfinished { error, some_done })
            }
            Err(error) => Some(Unfinished {
                error,
                some_done: false,
            }),
        };
        let count = members.len() as u64;
        let left = self.allowed.saturating_sub(self.start.elapsed());
        let call = self
            .inner
            .call_once(sessions, shard, count, operation, len, options, left, unfinished);
        let failed = match call.await {
            Ok(answer) => match outcomes(&answer) {
                Ok(outcomes) => return outcomes,
                Err(error) => error.into(),
            },
            Err(unanswered) => unanswered,
        };
        let error = || Err(failed.error.clone());
        match failed.partial.as_ref().map(outcomes) {
            // Final outcomes of an earlier attempt stand.
            Some(Ok(outcomes)) => outcomes
                .into_iter()
                .map(|outcome| match outcome {
                    Err(unfinished) if is_unfinished(&unfinished) => error(),
                    outcome => outcome,
                })
                .collect(),
            _ => members.iter().map(|_| error()).collect(),
        }
    }

    fn step(&self, n: usize) -> Step<'s> {
        let step = self.source.step(n);
        step.expect("invariant: the source of a `MultiTxn` has steps")
    }

    /// The most bytes that the item at position `n` takes in a request.
    fn len_bytes(&self, n: usize, item: &request::Item<'_>) -> usize {
        match self.opcode {
            Opcode::MultiTxn => TxnList::max_len_of(&self.step(n)),
            _ => item.key.len() + item.value.len() + ItemList::ITEM_OVERHEAD,
        }
    }

    fn operation<'b>(&self, members: &[usize], buffer: &'b mut BytesMut) -> Operation<'b> {
        let items = members.iter().map(|&n| self.source.item(n));
        match self.opcode {
            Opcode::MultiPut => Operation::MultiPut(ItemList::build(items, buffer)),
            Opcode::MultiTxn => Operation::MultiTxn(TxnList::build(members.iter().map(|&n| self.step(n)), buffer)),
            Opcode::Renew => {
                let renewals = members.iter().filter_map(|&n| self.source.renewal(n));
                Operation::Renew(RenewalList::build(renewals, buffer))
            }
            Opcode::MultiGet => Operation::MultiGet(KeyList::build(items.map(|item| item.key), buffer)),
            _ => Operation::MultiDelete(KeyList::build(items.map(|item| item.key), buffer)),
        }
    }

    async fn rounds(&self) -> Vec<Outcome> {
        let mut results: Vec<Option<Outcome>> = (0..self.source.len()).map(|_| None).collect();
        let mut left: Vec<usize> = Vec::with_capacity(results.len());
        for (n, result) in results.iter_mut().enumerate() {
            match check_key(self.source.item(n).key) {
                Ok(()) => left.push(n),
                Err(error) => *result = Some(Err(error)),
            }
        }
        let mut attempts = Attempts::new(self.allowed, false);
        if self.is_read() {
            attempts = attempts.of_read();
        } else {
            attempts = attempts.of_write(self.allowed);
        }
        // A timeout in a hurried round does not hide why a key was retried.
        let mut is_in_hurry = false;
        // The node that did not answer in the last round.
        let mut silent = None;
        // Counted by rounds: all batches of one round may go to the same misconfigured node.
        let mut mismatches = self.inner.mismatches(To::Any);
        self.inner.budget.deposit();
        for round in 0.. {
            attempts = attempts.tolerating_mismatches(if mismatches > 0 { u32::MAX } else { 0 });
            let mut has_mismatch = false;
            let batches = self.batches(&left, round, attempts.retries() == 0, silent.take(), &mut results);
            left.clear();
            let mut delay = None;
            let mut failure = None;
            // Polling this stream encodes and sends the batches.
            let mut gathered =
                stream::iter(batches.into_iter().map(|batch| self.send(batch))).buffer_unordered(BATCHES_AT_ONCE);
            while let Some((batch, outcome, full)) = gathered.next().await {
                if outcome
                    .first()
                    .is_some_and(|outcome| outcome.as_ref().is_err_and(is_silence))
                {
                    silent = Some(batch.target.node);
                }
                // Keys that did not fit a full reply are retried at once.
                let mut wait = full.then_some(Some(Duration::ZERO));
                for (n, result) in batch.members.iter().copied().zip(outcome) {
                    // One decision for a batch: its keys fail together, and together they cost one retry.
                    if let Err(error) = &result
                        && matches!(error, Error::NotSent(_))
                        && !self.inner.ends_in_outage(error, !self.is_read())
                        && let Some(again) =
                            *wait.get_or_insert_with(|| self.again(&mut attempts, round, &batch, error))
                    {
                        delay = delay.max(Some(again));
                        failure.get_or_insert_with(|| error.clone());
                        has_mismatch |= matches!(error, Error::NotSent(NotSent::Connect(cause)) if cause.is_mismatch());
                        left.push(n);
                    }
                    if !(is_in_hurry && matches!(result, Err(Error::NotSent(NotSent::Timeout { .. })))) {
                        results[n] = Some(result);
                    }
                }
            }
            mismatches -= u32::from(has_mismatch);
            match delay {
                Some(delay) if !left.is_empty() => {
                    self.inner.counters.note_attempt(delay);
                    is_in_hurry |= is_hurried(delay, self.allowed.saturating_sub(self.start.elapsed()));
                    if let Some(failure) = failure.filter(|_| !delay.is_zero()) {
                        self.inner.pause(None, &failure, delay).await;
                    }
                }
                _ => break,
            }
        }
        results
            .into_iter()
            .map(|result| result.expect("invariant: a key is refused, or in a batch that was sent"))
            .collect()
    }

    fn is_read(&self) -> bool {
        self.opcode == Opcode::MultiGet
    }

    fn is_any_replicas(&self) -> bool {
        self.consistency.is_some_and(Consistency::is_any_replicas)
    }

    fn again(&self, attempts: &mut Attempts, round: u32, batch: &Batch, error: &Error) -> Option<Duration> {
        let inner = self.inner;
        if batch.is_in_zone {
            inner.note_zone_error(batch.target, self.start, error);
        }
        let fell_back = self.is_any_replicas() && Turn::of_attempt(round) == Turn::Replica && falls_back(error);
        attempts.after(
            error,
            fell_back || batch.is_in_zone,
            self.start.elapsed(),
            &inner.settings.retry,
            &inner.budget,
            inner.random(),
        )
    }

    /// Groups `left` by target and cuts the groups into batches. `is_first`: no attempt has failed yet.
    fn batches(
        &self,
        left: &[usize],
        round: u32,
        is_first: bool,
        silent: Option<u64>,
        results: &mut [Option<Outcome>],
    ) -> Vec<Batch> {
        let per_shard = self.consistency.is_some_and(Consistency::is_per_shard);
        let most = if self.is_read() { BATCH_READS } else { BATCH_KEYS };
        let (limits, longest_frame) = self.inner.connections.limits();
        let most_bytes = BATCH_BYTES.min(longest_frame.saturating_sub(FRAME_OVERHEAD));
        let routes = self.inner.read_routes();
        // By shard.
        let mut targets: Vec<Option<Result<Destination, Error>>> = Vec::new();
        targets.resize_with(usize::from(routes.shards()), || None);
        // For each target, the batch being filled.
        let mut open: FxHashMap<(Target, Option<u16>), usize> = FxHashMap::default();
        let mut batches: Vec<Batch> = Vec::new();
        for &n in left {
            let item = self.source.item(n);
            let len = item.value.len();
            let limit = limits.max_value_len;
            if len > limit {
                results[n] = Some(Err(Rejected::ValueTooLarge { len, limit }.into()));
                continue;
            }
            let shard = routes.shard_of_slot(self.placement.slot_of(self.database, item.key));
            let known = &mut targets[usize::from(shard)];
            let known = known.get_or_insert_with(|| {
                let consistency = self.consistency.filter(|_| is_first);
                let follower = self.inner.zone_target(&routes, shard, self.database, consistency);
                let leader = || self.inner.leader_or_detour(&routes, shard, round);
                let target = if let Some(follower) = follower {
                    Ok(follower)
                } else if self.is_any_replicas() {
                    self.inner.replica(&routes, shard, round, silent)
                } else if self.is_read() && silent.is_some() {
                    self.inner.replica(&routes, shard, 0, silent).or_else(|_| leader())
                } else {
                    leader()
                }?;
                Ok(Destination {
                    target,
                    is_apart: per_shard || self.inner.is_detour(&routes, shard, target),
                    is_in_zone: follower.is_some(),
                })
            });
            let Destination {
                target,
                is_apart,
                is_in_zone,
            } = match known {
                Ok(known) => *known,
                Err(error) => {
                    results[n] = Some(Err(error.clone()));
                    continue;
                }
            };
            let bytes = self.len_bytes(n, &item);
            let place = open.entry((target, is_apart.then_some(shard))).or_insert(usize::MAX);
            let fits = batches
                .get(*place)
                .is_some_and(|batch| batch.members.len() < most && batch.bytes + bytes <= most_bytes);
            if !fits {
                *place = batches.len();
                batches.push(Batch {
                    target,
                    shard,
                    members: Vec::new(),
                    bytes: 0,
                    is_in_zone: false,
                });
            }
            let batch = &mut batches[*place];
            batch.members.push(n);
            batch.bytes += bytes;
            batch.is_in_zone |= is_in_zone;
        }
        batches
    }

    /// Sends a batch. Returns its results, and whether a full reply cut them short.
    async fn send(&self, batch: Batch) -> (Batch, Vec<Outcome>, bool) {
        match self.exchange(&batch).await {
            Ok((outcome, full)) => (batch, outcome, full),
            Err(error) => {
                let outcome = batch.members.iter().map(|_| Err(error.clone())).collect();
                (batch, outcome, false)
            }
        }
    }

    async fn exchange(&self, batch: &Batch) -> Result<(Vec<Outcome>, bool), Error> {
        let mut options = RequestOptions {
            condition: self.condition,
            database: self.placement.option(self.database),
            ..RequestOptions::default()
        };
        if let Some(consistency) = self.consistency {
            options.consistency = self.inner.on_wire(consistency, batch.shard);
        }
        let mut buffer = BytesMut::with_capacity(batch.bytes);
        let operation = self.operation(&batch.members, &mut buffer);
        let deadline = self.start + self.allowed;
        let until = if batch.is_in_zone {
            deadline.min(Instant::now() + zone::attempt_timeout(self.allowed))
        } else {
            self.inner.until(&operation, Instant::now(), deadline)
        };
        let to = To::Shard(batch.shard);
        let attempt = self.inner.attempt(
            to,
            batch.target,
            operation,
            batch.bytes,
            options,
            (deadline, until),
            self.allowed,
        );
        match attempt.await {
            Ok(answer) => {
                let outcome = self.results(batch, &answer)?;
                // A node answers `Busy` for the values that would make the frame too long.
                Ok((outcome, answer.body().len() >= answer.max_frame_len() / 2))
            }
            Err(failure) => Err(failure.error),
        }
    }

    /// Splits the reply into one result per key, in order.
    fn results(&self, batch: &Batch, answer: &Answer) -> Result<Vec<Outcome>, Error> {
        let outcomes = self.reader().outcomes((batch.shard, batch.members.len()), answer)?;
        let mut last = None;
        for outcome in &outcomes {
            // A batch spans several shards, each with its own leader.
            if let Err(Error::NotSent(NotSent::NoLeader { shard })) = outcome
                && last.replace(*shard) != Some(*shard)
            {
                self.inner.silent(To::Shard(*shard), batch.target);
            }
        }
        Ok(outcomes)
    }

    fn reader(&self) -> ReplyReader {
        ReplyReader {
            inner: Arc::clone(self.inner),
            opcode: self.opcode,
            allowed: self.allowed,
        }
    }
}

/// Reads the replies to a request's batches.
struct ReplyReader {
    inner: Arc<Inner>,
    opcode: Opcode,
    allowed: Duration,
}

impl ReplyReader {
    fn outcomes(&self, (shard, count): (u16, usize), answer: &Answer) -> Result<Vec<Outcome>, Error> {
        let body = answer.body();
        let mut outcomes = Vec::with_capacity(count);
        for result in MultiResult::decode_all(&body) {
            let mut result = result.map_err(|error| answer.malformed(&error))?;
            result.status = status_for(shard, result.shard, result.status);
            outcomes.push(self.result(&body, &result, answer));
        }
        if outcomes.len() != count {
            let error = generation_proto::reply::ReplyError("number of results");
            return Err(answer.malformed(&error));
        }
        Ok(outcomes)
    }

    fn result(&self, body: &Bytes, result: &MultiResult<'_>, answer: &Answer) -> Outcome {
        let class = Status::class_of_code(result.status);
        let shard_epoch = self.inner.read_routes().shard_epoch(result.shard);
        if let Class::Ok | Class::Answer = class {
            self.inner.observe(result.shard, shard_epoch, result.index);
        }
        let found = match class {
            Class::Ok => true,
            Class::Answer if result.status == Status::NotFound.code() => false,
            _ => return Err(self.refused(result, answer)),
        };
        Ok(PerKey {
            found,
            value: if result.value.is_empty() {
                Bytes::new()
            } else {
                keep(&body.slice_ref(result.value))
            },
            expires_at_ms: Some(result.expires_at_ms).filter(|&expires_at_ms| expires_at_ms != 0),
            meta: Meta {
                version: result.version,
                index: result.index,
                shard: result.shard,
                shard_epoch,
                consistency_code: result.consistency,
                ..answer.meta
            },
        })
    }

    fn refused(&self, result: &MultiResult<'_>, answer: &Answer) -> Error {
        if result.status == Status::NoQuorum.code() {
            self.inner.failed_shards.note(result.shard, result.consistency);
            self.inner.refresh_soon(Reason::Leader, None);
        }
        // The results of a batch carry no messages.
        let message = if result.status == Status::ValueTooLarge.code() && !self.opcode.is_write() {
            "the value is longer than the reply to a batch may be: read this key with `get`"
        } else {
            ""
        };
        Refusal {
            status: result.status,
            shard: result.shard,
            version: result.version,
            peer: answer.peer(),
            message,
            retry_after: None,
            age: None,
            is_write: self.opcode.is_write(),
            timeout: self.allowed,
        }
        .error()
    }
}
