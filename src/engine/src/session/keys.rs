//! Idempotency keys: what one shard remembers of them, as part of its replicated state.
//!
//! A request with a key leaves two kinds of record. Its [`Claim`] goes to the key's *home shard*, which follows from the key alone, so a
//! different request under the same key is refused whichever shards it writes. Each of its writes then leaves a [`Receipt`] in the shard
//! that executes it, in the same step as its effect.
//!
//! # What holds
//! - **A write with a receipt is not executed again**, and is answered with that receipt.
//! - **A record lives for the retention after its last use**, by the table's [`clock`], rounded up to [`ACTIVITY_STEP_MS`]. From then on it
//!   is dead to every operation, whether or not it has been removed. Nothing removes it earlier.
//! - **A write whose receipt [may have expired](KeyTable::may_have_forgotten) is not executed.** The clocks of two shards pause at different
//!   times, so a claim can outlive its receipts. It therefore has the date of its first attempt, which the writes of a repetition carry.
//! - **A record counts [`RECORD_BYTES`]**, and a transaction's also its answer and [`ANSWER_OVERHEAD`].
//! - **No owner takes the whole table.** One may hold at most a multiple of what is still free (Choudhury and Hahne's dynamic threshold),
//!   so a lone owner gets most of it and competing owners converge on equal parts. A repetition needs no room.
//! - **An answer is kept whole** unless it is longer than half of the free room. It then loses its values.
//! - **Deterministic**: everything here, the order of the records included, is a function of the log.
//!
//! # Layout
//! Records are queued in the order of their creation, in chunks that an [image](KeyTable::image_begin) shares until they change. One
//! that is used again stays in its place, and goes to the back when it reaches the front. The index is a tree, so it never pauses to grow.
//!
//! # Image format, from format 6
//! The records from the front to the back, little-endian:
//! ```text
//!  0  u8×12  id
//! 12  u32    owner
//! 16  u64    bits 0-6 kind: 0 to 7 an outcome as in `crate::session`, 8 answer, 9 claim; bit 7 used again;
//!            bits 8-63 last use, in steps of the clock's time
//! 24  u64    version, of an outcome; Unix milliseconds, of an answer; the request's digest, of a claim
//! 32  u64    value, of a counter; of a claim, the shard time at which it was made (from format 12) or 0; otherwise the shard's index
//! 40  of an answer only: u32 length, the answer
//! ```
//! From format 12, a clock that has started precedes them:
//! ```text
//!  0  u64    the shard time of its last reading
//!  8  u64    the length of all its pauses, in milliseconds
//! 16  u64    10
//! 24  u64×2  the shard times at which its last pause began and ended
//! ```

mod clock;
#[cfg(test)]
mod tests;
mod undo;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::clock::KeyClock;
pub(super) use self::undo::KeyChange;
use super::ACTIVITY_STEP_MS;
use super::image::{ANSWER, outcome_fields, outcome_of};
use crate::atomic::Answer;
use crate::codec::{Reader, put_at};
use crate::command::Outcome;
use crate::digest;
use crate::progress::Progress;
use crate::sequence::{KeyShare, SessionWrite};
use crate::version::Version;

/// What one record counts, in bytes: itself, and its part of the index.
pub const RECORD_BYTES: u64 = 56;

/// What an answer counts beside its length, in bytes.
pub const ANSWER_OVERHEAD: u64 = 64;

/// The most that an owner may hold, in multiples of the free room, to add a claim and to add a receipt. Claims stop first, so that the room
/// does not go to requests that are then refused.
const CLAIM_FACTOR: u64 = 7;
const RECEIPT_FACTOR: u64 = 8;

/// Expired records that each new one removes, so that removal keeps up with any rate.
const EXPIRED_PER_RECORD: usize = 2;

/// Records that one [`KeyTable::expire`] examines.
const EXPIRED_PER_SWEEP: usize = 2048;

/// By how much the times of two shards may differ, in milliseconds. The clocks of the nodes that lead agree within this.
const SKEW_MS: u64 = 1_000;

const CHUNK_RECORDS: usize = 512;

/// A record in an image, without its answer.
const IMAGE_BYTES: usize = 40;

/// The fields of [`Record::state`].
const KIND: u64 = 0x7f;
const REUSED: u64 = 0x80;
const TIME_SHIFT: u32 = 8;

const COUNTER: u8 = 1;
const CLAIM: u8 = 9;
const CLOCK: u8 = 10;

const _: () = assert!(
    size_of::<Record>() as u64 + 16 <= RECORD_BYTES,
    "a record is accounted for less memory than it takes"
);

/// Binds an idempotency key to one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    /// A hash of the key and its owner. The lowest 96 bits count.
    pub key: u128,
    /// A hash of the request.
    pub request: u64,
    /// Whose room it takes.
    pub share: KeyShare,
}

/// What became of a [`Claim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claimed {
    /// The key stands for this request from now on.
    Granted,
    /// It has stood for this request since this shard time, which is 0 if the claim has no date.
    Renewed(u64),
    /// It stands for another.
    Taken,
    /// Its owner has no room.
    Full,
}

/// What a write under an idempotency key answers, the first time and every other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// Of a command.
    Outcome {
        /// The shard's index when it was executed.
        index: u64,
        /// What it did.
        outcome: Outcome,
    },
    /// Of an atomic operation.
    Answer {
        /// The shard's index when it was executed.
        index: u64,
        /// The wall clock then, in Unix milliseconds, from which its times to live count.
        time_ms: u64,
        /// What it answered.
        answer: Answer,
    },
}

/// What makes bytes no image of idempotency keys. The table must be thrown away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the image of idempotency keys has a truncated, invalid or repeated record at byte {offset}")]
pub struct KeyImageError {
    /// Where the record begins in its slice.
    pub offset: usize,
}

/// A moment by the table's clock, and how long records live.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    now_ms: u64,
    idle_ms: u64,
}

impl Retention {
    const fn stamp(self) -> u64 {
        (self.now_ms / ACTIVITY_STEP_MS) << TIME_SHIFT
    }

    const fn has_lapsed(self, record: &Record) -> bool {
        let used_ms = (record.state >> TIME_SHIFT).saturating_mul(ACTIVITY_STEP_MS) | (ACTIVITY_STEP_MS - 1);
        used_ms.saturating_add(self.idle_ms) <= self.now_ms
    }
}

/// 96 bits of a cryptographic hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Id([u8; 12]);

impl Id {
    /// A claim has the number 0.
    fn new(hash: u128, number: u64) -> Self {
        let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15).swap_bytes();
        let mut id = [0; 12];
        id.copy_from_slice(&(hash ^ u128::from(spread)).to_le_bytes()[..12]);
        Self(id)
    }

    /// Its entry in the index: 32 of its bits, and the record's serial number.
    fn indexed(self, serial: u32) -> u64 {
        let [a, b, c, d, ..] = self.0;
        u64::from(u32::from_le_bytes([a, b, c, d])) << 32 | u64::from(serial)
    }
}

/// As drawn at the head of this module.
#[derive(Debug, Clone, Copy)]
struct Record {
    id: Id,
    owner: u32,
    state: u64,
    words: [u64; 2],
}

impl Record {
    const fn kind(&self) -> u8 {
        (self.state & KIND) as u8
    }

    fn encoded(&self) -> [u8; IMAGE_BYTES] {
        let mut bytes = [0; IMAGE_BYTES];
        put_at(&mut bytes, 0, self.id.0);
        put_at(&mut bytes, 12, self.owner.to_le_bytes());
        put_at(&mut bytes, 16, self.state.to_le_bytes());
        put_at(&mut bytes, 24, self.words[0].to_le_bytes());
        put_at(&mut bytes, 32, self.words[1].to_le_bytes());
        bytes
    }

    fn digest(&self) -> u128 {
        digest::entry(0, &self.encoded(), 0, 0)
    }

    /// `None` for a claim.
    fn receipt(&self, answer: Option<&Answer>) -> Option<Receipt> {
        let [first, second] = self.words;
        if let Some(answer) = answer {
            return Some(Receipt::Answer {
                index: second,
                time_ms: first,
                answer: answer.clone(),
            });
        }
        let version = Version::from(first);
        let (index, value) = match self.kind() {
            COUNTER => (version.index(), second.cast_signed()),
            _ => (second, 0),
        };
        outcome_of(self.kind(), version, value).map(|outcome| Receipt::Outcome { index, outcome })
    }
}

/// What a record counts, and adds to the digest.
fn weigh(record: &Record, answer: Option<&Answer>) -> (u64, u128) {
    let Some(answer) = answer else {
        return (RECORD_BYTES, record.digest());
    };
    let of_answer = digest::entry(record.id.indexed(0), answer.bytes(), record.words[0], record.words[1]);
    (
        cost(Some(answer.bytes().len())),
        record.digest().wrapping_add(of_answer),
    )
}

/// What a record with an answer of this length counts.
fn cost(answer_len: Option<usize>) -> u64 {
    RECORD_BYTES + answer_len.map_or(0, |len| ANSWER_OVERHEAD + len as u64)
}

#[derive(Debug, Clone)]
struct Chunk {
    records: Vec<Record>,
    /// By the place of their record.
    answers: BTreeMap<u16, Answer>,
}

/// Records in order.
#[derive(Debug, Clone, Default)]
struct Queue {
    chunks: VecDeque<Arc<Chunk>>,
    /// The serial numbers of the front record and of the next one. They wrap, and their remainder is the place in a chunk.
    front: u32,
    back: u32,
}

impl Queue {
    const fn is_empty(&self) -> bool {
        self.front == self.back
    }

    /// A record's chunk, and its place there.
    const fn locate(&self, serial: u32) -> (usize, usize) {
        let place = serial.wrapping_sub(self.front) as usize + self.front as usize % CHUNK_RECORDS;
        (place / CHUNK_RECORDS, place % CHUNK_RECORDS)
    }

    fn get(&self, serial: u32) -> (&Record, Option<&Answer>) {
        let (chunk, place) = self.locate(serial);
        let chunk = &self.chunks[chunk];
        let record = &chunk.records[place];
        let answer = (record.kind() == ANSWER).then(|| &chunk.answers[&(place as u16)]);
        (record, answer)
    }

    fn get_mut(&mut self, serial: u32) -> (&mut Chunk, usize) {
        let (chunk, place) = self.locate(serial);
        (Arc::make_mut(&mut self.chunks[chunk]), place)
    }

    fn push(&mut self, record: Record, answer: Option<Answer>) -> u32 {
        let serial = self.back;
        if (serial as usize).is_multiple_of(CHUNK_RECORDS) {
            self.chunks.push_back(Arc::new(Chunk {
                records: Vec::with_capacity(CHUNK_RECORDS),
                answers: BTreeMap::new(),
            }));
        }
        let (chunk, place) = self.get_mut(serial);
        chunk.records.push(record);
        chunk.answers.extend(answer.map(|answer| (place as u16, answer)));
        self.back = serial.wrapping_add(1);
        serial
    }

    /// Steps past the front record.
    fn advance(&mut self) {
        self.front = self.front.wrapping_add(1);
        if (self.front as usize).is_multiple_of(CHUNK_RECORDS) {
            self.chunks.pop_front();
        }
    }
}

/// The idempotency keys of one shard.
#[derive(Debug, Default)]
pub struct KeyTable {
    queue: Queue,
    /// By [`Id::indexed`].
    index: BTreeSet<u64>,
    /// The bytes of each owner that has any.
    owners: BTreeMap<u32, u64>,
    used_bytes: u64,
    digest: u128,
    clock: KeyClock,
    /// What an image under way has yet to write.
    image: Queue,
    image_clock: KeyClock,
    /// The changes of a log entry that is not committed, while it is open.
    undo: Option<Vec<KeyChange>>,
}

impl KeyTable {
    /// A table with the same records, and without an image.
    pub(super) fn duplicate(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            index: self.index.clone(),
            owners: self.owners.clone(),
            used_bytes: self.used_bytes,
            digest: self.digest,
            clock: self.clock,
            ..Self::default()
        }
    }

    /// How many records there are, expired ones not yet removed included.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// What the records count, in bytes.
    pub const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Appends the next slice of the image: whole records, some `max_bytes` of them. Without an image under way it appends nothing.
    pub fn image_slice(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> Progress {
        let start = out.len();
        out.extend(std::mem::take(&mut self.image_clock).encoded().iter().flatten());
        while !self.image.is_empty() {
            let (record, answer) = self.image.get(self.image.front);
            out.extend(record.encoded());
            if let Some(answer) = answer {
                out.extend((answer.bytes().len() as u32).to_le_bytes());
                out.extend_from_slice(answer.bytes());
            }
            self.image.advance();
            if out.len() - start >= max_bytes {
                return Progress::More;
            }
        }
        self.image_abandon();
        Progress::Done
    }

    /// Adds the records of the next slice of an image. Limits are not applied: an image holds what was admitted.
    pub fn load(&mut self, slice: &[u8]) -> Result<(), KeyImageError> {
        let mut reader = Reader::new(slice);
        if self.is_empty() && !self.clock.is_started() {
            self.clock = KeyClock::decode(&mut reader).unwrap_or_default();
        }
        while reader.remaining() > 0 {
            let offset = slice.len() - reader.remaining();
            let new = decode(&mut reader).filter(|(record, _)| self.find(record.id).is_none());
            let (record, answer) = new.ok_or(KeyImageError { offset })?;
            self.push(record, answer);
        }
        Ok(())
    }

    /// Begins an image of the table as it is now. One that was under way is given up.
    pub(super) fn image_begin(&mut self) {
        self.image = self.queue.clone();
        self.image_clock = self.clock;
    }

    pub(super) fn image_abandon(&mut self) {
        self.image = Queue::default();
        self.image_clock = KeyClock::default();
    }

    /// A sum over the records of its image. It is 0 without any, so that replicas of older releases have the same state hash.
    pub(super) fn digest(&self) -> u128 {
        let of_clock = self.clock.encoded().map_or(0, |bytes| digest::entry(0, &bytes, 0, 0));
        self.digest.wrapping_add(of_clock)
    }

    /// The retention at the shard time `now_ms`.
    pub(super) fn retention(&self, now_ms: u64, idle_ms: u64) -> Retention {
        let now_ms = self.clock.time_ms(now_ms, idle_ms);
        Retention { now_ms, idle_ms }
    }

    /// Keeps the clock running at the shard time `now_ms`. Only an operation that `is_dated` starts it.
    pub(crate) fn read_clock(&mut self, now_ms: u64, idle_ms: u64, is_dated: bool) {
        if is_dated || self.clock.is_started() {
            self.note_clock();
            self.clock = self.clock.read(now_ms, idle_ms);
        }
    }

    /// Whether a receipt that was kept after the time `claimed_ms` of another shard may have expired by the shard time `now_ms`.
    pub(crate) fn may_have_forgotten(&self, claimed_ms: u64, now_ms: u64, idle_ms: u64) -> bool {
        let clock = self.clock.read(now_ms, idle_ms);
        clock.elapsed_ms(claimed_ms.saturating_sub(SKEW_MS)) >= idle_ms
    }

    /// Whether its clock needs a reading at the shard time `now_ms`, or [`KeyTable::expire`] has anything to do.
    pub(super) fn needs_sweep(&self, now_ms: u64, idle_ms: u64) -> bool {
        !self.is_empty() && (self.clock.is_due(now_ms, idle_ms) || self.is_due(self.retention(now_ms, idle_ms)))
    }

    /// A new claim that is to be dated gets the shard time `now_ms`.
    pub(crate) fn claim(&mut self, retention: Retention, claim: &Claim, now_ms: u64) -> Claimed {
        let id = Id::new(claim.key, 0);
        if let Some(serial) = self.find_live(retention, id) {
            let (record, _) = self.queue.get(serial);
            if (record.kind(), record.words[0]) != (CLAIM, claim.request) {
                return Claimed::Taken;
            }
            let claimed_ms = record.words[1];
            self.renew(retention, serial);
            return Claimed::Renewed(claimed_ms);
        }
        if !self.admits(retention, claim.share, RECORD_BYTES, CLAIM_FACTOR) {
            return Claimed::Full;
        }
        let record = Record {
            id,
            owner: claim.share.owner,
            state: retention.stamp() | u64::from(CLAIM),
            words: [claim.request, if claim.share.is_dated() { now_ms } else { 0 }],
        };
        self.store(record, None);
        Claimed::Granted
    }

    /// Whether a write has been executed.
    pub(super) fn has_receipt(&self, retention: Retention, write: &SessionWrite) -> bool {
        self.find_live(retention, Id::new(write.session, write.seq)).is_some()
    }

    /// The receipt of a write that has been executed. Its retention begins again.
    pub(crate) fn replay(&mut self, retention: Retention, write: &SessionWrite) -> Option<Receipt> {
        let serial = self.find_live(retention, Id::new(write.session, write.seq))?;
        self.renew(retention, serial);
        let (record, answer) = self.queue.get(serial);
        record.receipt(answer)
    }

    /// Whether an owner has room for the receipt of a command, or for one with an answer of `bare_len` bytes.
    pub(crate) fn has_room(&mut self, retention: Retention, share: KeyShare, bare_len: Option<usize>) -> bool {
        self.admits(retention, share, cost(bare_len), RECEIPT_FACTOR)
    }

    /// Keeps the receipt of a write for which there [was room](KeyTable::has_room).
    pub(crate) fn keep(&mut self, retention: Retention, write: &SessionWrite, share: KeyShare, receipt: &Receipt) {
        let (kind, words, answer) = match receipt {
            Receipt::Outcome { index, outcome } => match outcome_fields(outcome) {
                (COUNTER, version, value) => (COUNTER, [version, value.cast_unsigned()], None),
                (kind, version, _) => (kind, [version, *index], None),
            },
            Receipt::Answer { index, time_ms, answer } => {
                let fits = cost(Some(answer.bytes().len())) <= share.limit_bytes().saturating_sub(self.used_bytes) / 2;
                let kept = if fits { answer.clone() } else { answer.without_values() };
                (ANSWER, [*time_ms, *index], Some(kept))
            }
        };
        let record = Record {
            id: Id::new(write.session, write.seq),
            owner: share.owner,
            state: retention.stamp() | u64::from(kind),
            words,
        };
        self.store(record, answer);
    }

    /// Whether [`KeyTable::expire`] has anything to do.
    fn is_due(&self, retention: Retention) -> bool {
        let front = (!self.queue.is_empty()).then(|| self.queue.get(self.queue.front).0);
        front.is_some_and(|record| record.state & REUSED != 0 || retention.has_lapsed(record))
    }

    /// Removes a bounded number of expired records.
    pub(crate) fn expire(&mut self, retention: Retention) {
        self.expire_some(retention, EXPIRED_PER_SWEEP);
    }

    /// Validates the whole table against its invariants.
    pub(super) fn check(&self) {
        let mut owners = BTreeMap::new();
        let mut digest = 0_u128;
        let count = self.queue.back.wrapping_sub(self.queue.front);
        for serial in (0..count).map(|place| self.queue.front.wrapping_add(place)) {
            let (record, answer) = self.queue.get(serial);
            assert_eq!(self.find(record.id), Some(serial), "a record is missing in the index");
            let (bytes, summand) = weigh(record, answer);
            *owners.entry(record.owner).or_default() += bytes;
            digest = digest.wrapping_add(summand);
        }
        assert_eq!(self.index.len(), count as usize, "the index holds strangers");
        assert_eq!(owners, self.owners, "the owners' bytes are wrong");
        assert_eq!(self.used_bytes, owners.values().sum::<u64>(), "the total is wrong");
        assert_eq!(digest, self.digest, "the digest of idempotency keys is wrong");
    }

    fn admits(&mut self, retention: Retention, share: KeyShare, bytes: u64, factor: u64) -> bool {
        self.expire_some(retention, EXPIRED_PER_RECORD);
        let free = share.limit_bytes().saturating_sub(self.used_bytes + bytes);
        self.owners.get(&share.owner).unwrap_or(&0) + bytes <= free * factor
    }

    fn expire_some(&mut self, retention: Retention, most: usize) {
        for _ in 0..most {
            if !self.is_due(retention) {
                return;
            }
            let serial = self.queue.front;
            self.note_change(serial, true);
            let (mut record, answer) = self.take(serial);
            self.index.remove(&record.id.indexed(serial));
            self.queue.advance();
            if !retention.has_lapsed(&record) {
                record.state &= !REUSED;
                self.push(record, answer);
            }
        }
    }

    fn find(&self, id: Id) -> Option<u32> {
        let candidates = self.index.range(id.indexed(0)..=id.indexed(u32::MAX));
        candidates
            .map(|entry| *entry as u32)
            .find(|serial| self.queue.get(*serial).0.id == id)
    }

    fn find_live(&self, retention: Retention, id: Id) -> Option<u32> {
        self.find(id)
            .filter(|serial| !retention.has_lapsed(self.queue.get(*serial).0))
    }

    /// Notes a use.
    fn renew(&mut self, retention: Retention, serial: u32) {
        let mut record = *self.queue.get(serial).0;
        if retention.stamp() > record.state {
            self.note_change(serial, false);
            self.digest = self.digest.wrapping_sub(record.digest());
            record.state = retention.stamp() | REUSED | record.state & KIND;
            self.digest = self.digest.wrapping_add(record.digest());
            let (chunk, place) = self.queue.get_mut(serial);
            chunk.records[place] = record;
        }
    }

    /// Adds a record, in the place of an expired one of the same id if that is still there.
    fn store(&mut self, mut record: Record, answer: Option<Answer>) {
        let Some(serial) = self.find(record.id) else {
            return self.push(record, answer);
        };
        self.note_change(serial, false);
        self.take(serial);
        record.state |= REUSED;
        self.put(serial, record, answer);
    }

    /// Fills the place of a record that has been taken.
    fn put(&mut self, serial: u32, record: Record, answer: Option<Answer>) {
        self.charge(&record, answer.as_ref());
        let (chunk, place) = self.queue.get_mut(serial);
        chunk.records[place] = record;
        chunk.answers.extend(answer.map(|answer| (place as u16, answer)));
    }

    fn push(&mut self, record: Record, answer: Option<Answer>) {
        self.note_push();
        self.charge(&record, answer.as_ref());
        let serial = self.queue.push(record, answer);
        self.index.insert(record.id.indexed(serial));
    }

    fn charge(&mut self, record: &Record, answer: Option<&Answer>) {
        let (bytes, summand) = weigh(record, answer);
        *self.owners.entry(record.owner).or_default() += bytes;
        self.used_bytes += bytes;
        self.digest = self.digest.wrapping_add(summand);
    }

    /// Takes a record off the accounts. The caller fills or skips its place.
    fn take(&mut self, serial: u32) -> (Record, Option<Answer>) {
        let record = *self.queue.get(serial).0;
        let answer = (record.kind() == ANSWER).then(|| self.queue.get_mut(serial));
        let answer = answer.and_then(|(chunk, place)| chunk.answers.remove(&(place as u16)));
        let (bytes, summand) = weigh(&record, answer.as_ref());
        let owned = self.owners.entry(record.owner).or_default();
        *owned -= bytes;
        if *owned == 0 {
            self.owners.remove(&record.owner);
        }
        self.used_bytes -= bytes;
        self.digest = self.digest.wrapping_sub(summand);
        (record, answer)
    }
}

fn decode(reader: &mut Reader<'_>) -> Option<(Record, Option<Answer>)> {
    let record = Record {
        id: Id(reader.take(12)?.try_into().ok()?),
        owner: reader.u32()?,
        state: reader.u64()?,
        words: [reader.u64()?, reader.u64()?],
    };
    match record.kind() {
        ANSWER => {
            let len = reader.u32()?;
            Some((record, Some(Answer::from_bytes(reader.take(len as usize)?)?)))
        }
        CLAIM => Some((record, None)),
        _ => record.receipt(None).map(|_| (record, None)),
    }
}
