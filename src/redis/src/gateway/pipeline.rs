//! The commands of one connection that are not answered yet, in their order, and its output.
//!
//! Entries of one slot form a list. One may start when its predecessor is done, or together with it if that keeps their order:
//! - reads overlap. The reply of one that [overtakes](super::requests::overtakers) waits, and one that has seen an older state is repeated;
//! - entries that wait travel together as a [chain](super::chain), if one of them writes.
//!
//! So an entry is done only when all earlier ones of its slot are. A write may also wait for [one in another slot](super::write_order).

use std::collections::VecDeque;
use std::ops::Range;

use generation_commands::procedure::parcels::Reference;
use generation_commands::procedure::program::Unit;
use generation_proto::submission::Submission;

use super::parts::Parts;
use super::render::Render;
use super::room::KEPT_BYTES;
use super::write_order::WriteOrder;
use crate::plan::{Place, Shape};
use crate::value::{Protocol, Value};

/// Entries at which a pipeline takes no further command. The last one may add as many again.
pub(super) const MAX_DEPTH: usize = 1_024;

/// The slot of entries without keys.
pub(super) const NO_SLOT: u16 = u16::MAX;

/// Lists by which an entry finds its predecessor. Slots share them.
const BUCKETS: usize = 128;

/// The memory of a command on its way beside its bytes: its entry in a list that doubles, and the records of the scheduler and the node.
const ENTRY_BYTES: usize = 2 * size_of::<Entry>() + 128;

/// Gives up a buffer's capacity beyond `kept_bytes`. An empty one is replaced, because the allocator would copy its unused bytes.
#[inline]
pub(super) fn trim(buffer: &mut Vec<u8>, kept_bytes: usize) {
    if buffer.is_empty() && buffer.capacity() > kept_bytes {
        *buffer = Vec::with_capacity(kept_bytes);
    } else {
        buffer.shrink_to(kept_bytes);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Read,
    /// Also every procedure.
    Write,
}

#[derive(Debug)]
pub(super) enum State {
    Held(Submission),
    HeldProcedure(Box<Unit>),
    Started,
    /// In a chain, and held again if that does not run it.
    Chained(Submission),
    ChainedProcedure(Box<Unit>),
    Parts(Box<Parts>),
    /// The entries that follow are the parts of a [gather](super::gather).
    Mark,
    /// Its reply, among the parked ones.
    Done(Range<usize>),
    /// It gets no reply, so the connection ends here.
    Lost,
}

impl State {
    /// That of a held entry which joins a chain.
    #[inline]
    pub(super) fn chained(self) -> Self {
        match self {
            Self::Held(request) => Self::Chained(request),
            Self::HeldProcedure(unit) => Self::ChainedProcedure(unit),
            other => other,
        }
    }

    /// The state that it had before its chain, if it is in one.
    #[inline]
    pub(super) fn unchained(self) -> Option<Self> {
        match self {
            Self::Chained(request) => Some(Self::Held(request)),
            Self::ChainedProcedure(unit) => Some(Self::HeldProcedure(unit)),
            _ => None,
        }
    }
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Entry {
    pub(super) state: State,
    pub(super) render: Render,
    pub(super) class: Class,
    pub(super) slot: u16,
    pub(super) database: u8,
    /// It neither overlaps nor joins a chain.
    pub(super) is_alone: bool,
    /// It is a read that a chain has left undone, so it joins no other.
    pub(super) skips_chains: bool,
    /// The most units of a chain that it leads.
    pub(super) max_chain_len: u16,
    /// It is submitted as an invocation, which may join a batch, unless it leads a chain.
    pub(super) may_batch: bool,
    /// It is the [dependent](super::write_order) of a write that is not done.
    pub(super) is_dependent: bool,
    /// Its predecessor timed out, so it gets one attempt.
    pub(super) is_late: bool,
    /// How often it has led a chain that ran nothing, or was read again with its predecessor.
    pub(super) resends: u8,
    /// The log index that the preceding read saw.
    pub(super) min_index: u64,
    /// The memory of its request, in bytes.
    size: u32,
    /// Its neighbours of the same slot, and the previous entry of its bucket; 0: none.
    pub(super) previous: u64,
    pub(super) next: u64,
    in_bucket: u64,
}

impl Entry {
    #[inline]
    pub(super) fn new(state: State, class: Class, render: Render, Place { slot, database }: Place) -> Self {
        let size = match &state {
            State::Held(request) => request.payload().len(),
            State::HeldProcedure(procedure) => procedure.len_bytes(),
            _ => 0,
        };
        Self {
            state,
            render,
            class,
            slot,
            database,
            is_alone: false,
            skips_chains: false,
            max_chain_len: u16::MAX,
            may_batch: false,
            is_dependent: false,
            is_late: false,
            resends: 0,
            min_index: 0,
            size: u32::try_from(size).unwrap_or(u32::MAX),
            previous: 0,
            next: 0,
            in_bucket: 0,
        }
    }

    #[inline]
    pub(super) fn of_request(request: Submission, render: Render, place: Place) -> Self {
        let class = if request.is_write() { Class::Write } else { Class::Read };
        Self::new(State::Held(request), class, render, place)
    }

    /// The entry of a unit that fits a message, or is a parcel.
    pub(super) fn of_procedure(unit: Unit, place: Place) -> Self {
        Self::new(
            State::HeldProcedure(Box::new(unit)),
            Class::Write,
            Render::Succeeded,
            place,
        )
    }

    /// The memory of its request, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size as usize
    }
}

#[derive(Debug)]
pub(super) struct Pipeline {
    entries: VecDeque<Entry>,
    /// The sequence number of the first entry. They start at 1.
    first: u64,
    buckets: Box<[u64; BUCKETS]>,
    /// The last write that was added behind another entry of its slot; 0: none.
    last_write: u64,
    pub(super) order: WriteOrder,
    /// Replies that wait for earlier ones, and how many of their bytes are still needed.
    parked: Vec<u8>,
    parked_live: usize,
    request_bytes: usize,
    pub(super) output: Vec<u8>,
    pub(super) protocol: Protocol,
    /// The first replies are parts of a larger one, so all are parked.
    pub(super) is_gathering: bool,
    /// While replies are switched off: the bytes of the output that are sent all the same.
    muted: Option<usize>,
    /// The parcels of dropped entries, with their slots, until their leaders have been told.
    pub(super) abandoned: Vec<(u16, Reference)>,
}

impl Pipeline {
    pub(super) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            first: 1,
            buckets: Box::new([0; BUCKETS]),
            last_write: 0,
            order: WriteOrder::default(),
            parked: Vec::new(),
            parked_live: 0,
            request_bytes: 0,
            output: Vec::new(),
            protocol: Protocol::default(),
            is_gathering: false,
            muted: None,
            abandoned: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The sequence numbers of its entries.
    pub(super) fn seqs(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }

    /// The memory of its entries and their requests, in bytes.
    pub(super) fn request_bytes(&self) -> usize {
        self.request_bytes
    }

    pub(super) fn reply_bytes(&self) -> usize {
        let gathered = match self.entries.front().map(|entry| &entry.state) {
            Some(State::Parts(parts)) => parts.bytes,
            _ => 0,
        };
        self.parked_live + self.output.len() + gathered
    }

    #[inline]
    pub(super) fn get(&self, seq: u64) -> Option<&Entry> {
        self.entries.get(seq.checked_sub(self.first)? as usize)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, seq: u64) -> Option<&mut Entry> {
        self.entries.get_mut(seq.checked_sub(self.first)? as usize)
    }

    #[inline]
    pub(super) fn push(&mut self, mut entry: Entry) {
        let seq = self.seqs().end;
        entry.in_bucket = std::mem::replace(&mut self.buckets[usize::from(entry.slot) % BUCKETS], seq);
        let mut candidate = entry.in_bucket;
        while let Some(earlier) = self.get_mut(candidate) {
            if earlier.slot == entry.slot {
                (earlier.next, entry.previous) = (seq, candidate);
                if entry.class == Class::Write {
                    self.last_write = seq;
                }
                break;
            }
            candidate = earlier.in_bucket;
        }
        self.request_bytes += entry.size as usize + ENTRY_BYTES;
        self.entries.push_back(entry);
    }

    /// Adds a write that takes effect after all writes that were added in this way, whatever their slots.
    #[inline]
    pub(super) fn push_in_order(&mut self, mut entry: Entry) {
        if let Some(write) = self.order.add(self.seqs().end, entry.slot)
            && self
                .get(write)
                .is_some_and(|write| !matches!(write.state, State::Done(_)))
        {
            self.order.link(write);
            entry.is_dependent = true;
        }
        self.push(entry);
    }

    /// Lets the dependent of a write that is done start, and returns it.
    pub(super) fn release_dependent(&mut self, write: u64) -> Option<u64> {
        let dependent = self.order.release(write)?;
        self.get_mut(dependent)?.is_dependent = false;
        Some(dependent)
    }

    /// Leaves each dependent one attempt. Otherwise each could wait as long again as a write that has timed out.
    #[cold]
    pub(super) fn make_dependents_late(&mut self) {
        for entry in &mut self.entries {
            entry.is_late |= entry.is_dependent;
        }
    }

    /// Whether a write may follow an entry in its slot.
    #[inline]
    pub(super) const fn may_write_after(&self, seq: u64) -> bool {
        self.last_write > seq
    }

    /// Whether a write waits that would be a part of a chain.
    pub(super) fn has_unsent_chain(&self) -> bool {
        let last = self.get(self.last_write);
        last.is_some_and(|entry| matches!(entry.state, State::Held(_) | State::HeldProcedure(_)))
    }

    /// Marks an entry as started, and returns its earlier state.
    #[inline]
    pub(super) fn begin(&mut self, seq: u64) -> Option<State> {
        self.get_mut(seq)
            .map(|entry| std::mem::replace(&mut entry.state, State::Started))
    }

    /// Has an entry, which has been a request, run as a procedure.
    pub(super) fn make_procedure(&mut self, seq: u64, unit: Unit) {
        let Some(entry) = self.get_mut(seq) else { return };
        entry.state = State::HeldProcedure(Box::new(unit));
        (entry.class, entry.is_alone) = (Class::Write, true);
        // A read that overlaps it would see an earlier state, so it is repeated.
        let next = entry.next;
        if let Some(next) = self.get_mut(next).filter(|next| matches!(next.state, State::Started)) {
            next.min_index = u64::MAX;
        }
    }

    /// Counts more memory for an entry, until it is done.
    pub(super) fn charge(&mut self, seq: u64, bytes: u32) {
        let Some(entry) = self.get_mut(seq) else { return };
        let added = bytes.min(u32::MAX - entry.size);
        entry.size += added;
        self.request_bytes += added as usize;
    }

    /// Adds a reply that needs no request.
    pub(super) fn push_reply(&mut self, value: &Value<'_>) {
        if self.entries.is_empty() && !self.is_gathering {
            return value.encode(self.protocol, &mut self.output);
        }
        let state = State::Done(self.park(|protocol, out| value.encode(protocol, out)));
        self.push_unlisted(state);
    }

    /// Adds the mark of a gather.
    pub(super) fn push_mark(&mut self) {
        self.push_unlisted(State::Mark);
    }

    /// Removes a mark that is the first entry. Returns whether the first entries are the parts of a gather.
    pub(super) fn begin_gathering(&mut self) -> bool {
        if !self.is_gathering && matches!(self.entries.front(), Some(Entry { state: State::Mark, .. })) {
            self.pop();
            self.is_gathering = true;
        }
        self.is_gathering
    }

    /// Moves the replies that have waited for a gather to the output.
    pub(super) fn end_gathering(&mut self) {
        self.is_gathering = false;
        self.flush(Vec::extend_from_slice);
    }

    /// The length of the first `count` replies, if all are there and none is an error.
    pub(super) fn len_of_values(&self, count: usize) -> Option<usize> {
        self.entries
            .range(..count)
            .try_fold(0, |len, entry| match &entry.state {
                State::Done(reply) if self.parked[reply.start] != b'-' => Some(len + reply.len()),
                _ => None,
            })
    }

    /// Removes the first entry if it is done, and returns its reply.
    pub(super) fn take_first(&mut self) -> Option<&[u8]> {
        let State::Done(reply) = &self.entries.front()?.state else {
            return None;
        };
        let reply = reply.clone();
        self.pop();
        self.parked_live -= reply.len();
        Some(&self.parked[reply])
    }

    /// Reserves a pipeline entry for a broadcast's reply, and returns its sequence number.
    pub(super) fn reserve(&mut self, len: usize) -> u64 {
        let seq = self.seqs().end;
        self.push(Entry::new(
            State::Started,
            Class::Write,
            Render::Succeeded,
            Place::new(NO_SLOT, 0),
        ));
        self.charge(seq, len as u32);
        seq
    }

    /// Adds what is no reply, and is sent even while replies are switched off. There is no entry.
    pub(super) fn push_message(&mut self, value: &Value<'_>) {
        self.drop_muted();
        self.push_reply(value);
        self.keep_output();
    }

    /// Switches the replies from here on off or on.
    pub(super) fn set_muted(&mut self, is_muted: bool) {
        self.drop_muted();
        self.muted = is_muted.then_some(self.output.len());
    }

    pub(super) const fn is_muted(&self) -> bool {
        self.muted.is_some()
    }

    /// Drops the replies that are switched off. Returns whether there were any.
    #[inline]
    pub(super) fn drop_muted(&mut self) -> bool {
        let kept = self.muted.filter(|kept| *kept < self.output.len());
        kept.inspect(|kept| self.output.truncate(*kept)).is_some()
    }

    /// Notes that the output holds no reply that is switched off.
    #[inline]
    pub(super) const fn keep_output(&mut self) {
        if let Some(kept) = &mut self.muted {
            *kept = self.output.len();
        }
    }

    /// The predecessor of an entry, unless that is done.
    #[inline]
    pub(super) fn blocker(&self, entry: &Entry) -> Option<&Entry> {
        self.get(entry.previous)
            .filter(|previous| !matches!(previous.state, State::Done(_)))
    }

    /// Gives an entry its reply. Returns its successor.
    #[inline]
    pub(super) fn finish(&mut self, seq: u64, value: &Value<'_>) -> u64 {
        self.finish_with(seq, |protocol, out| value.encode(protocol, out))
    }

    /// The same with the reply that `encode` appends.
    #[inline]
    pub(super) fn finish_with(&mut self, seq: u64, encode: impl FnOnce(Protocol, &mut Vec<u8>)) -> u64 {
        if self.get(seq).is_none() {
            return 0;
        }
        let reply = if seq == self.first && !self.is_gathering {
            encode(self.protocol, &mut self.output);
            0..0
        } else {
            self.park(encode)
        };
        let entry = &mut self.entries[(seq - self.first) as usize];
        entry.state = State::Done(reply);
        self.request_bytes -= std::mem::take(&mut entry.size) as usize;
        let next = entry.next;
        if seq == self.first && !self.is_gathering {
            self.flush(Vec::extend_from_slice);
        }
        next
    }

    /// Removes the leading entries that are done, and hands their replies to `take`, with the output.
    #[inline]
    pub(super) fn flush(&mut self, mut take: impl FnMut(&mut Vec<u8>, &[u8])) {
        while let Some(Entry {
            state: State::Done(reply),
            ..
        }) = self.entries.front()
        {
            take(&mut self.output, &self.parked[reply.clone()]);
            self.parked_live -= reply.len();
            self.pop();
        }
    }

    /// Frees the memory of the replies that have left.
    #[inline]
    pub(super) fn compact(&mut self) {
        if !self.parked.is_empty() {
            self.compact_parked();
        }
    }

    fn compact_parked(&mut self) {
        if self.parked_live == 0 {
            self.parked.clear();
            trim(&mut self.parked, KEPT_BYTES);
        } else if self.parked.len() > 2 * self.parked_live + KEPT_BYTES {
            let old = std::mem::take(&mut self.parked);
            for entry in &mut self.entries {
                if let State::Done(reply) = &mut entry.state {
                    let start = self.parked.len();
                    self.parked.extend_from_slice(&old[reply.clone()]);
                    *reply = start..self.parked.len();
                }
            }
        }
    }

    /// Drops all entries. The replies of those in flight are ignored.
    pub(super) fn clear(&mut self) {
        self.abandoned
            .extend(self.entries.iter().filter_map(|entry| match &entry.state {
                State::Parts(parts) => Some((entry.slot, parts.unfetched()?)),
                _ => None,
            }));
        self.first = self.seqs().end;
        (self.entries, self.parked, self.order) = Default::default();
        (self.parked_live, self.request_bytes) = (0, 0);
    }

    /// Frees the buffers that are empty and larger than `kept_bytes`.
    #[inline]
    pub(super) fn free_empty_buffers(&mut self, kept_bytes: usize) {
        for buffer in [&mut self.parked, &mut self.output] {
            if buffer.capacity() > kept_bytes && buffer.is_empty() {
                *buffer = Vec::new();
            }
        }
        if self.entries.capacity() * size_of::<Entry>() > kept_bytes && self.entries.is_empty() {
            self.entries = VecDeque::new();
            self.order.shrink();
        }
    }

    /// Frees the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        self.entries.shrink_to(4);
        self.order.shrink();
        self.parked.shrink_to_fit();
        self.output.shrink_to_fit();
    }

    /// Removes the first entry, whose request counts no more.
    #[inline]
    fn pop(&mut self) {
        self.entries.pop_front();
        self.first += 1;
        self.request_bytes -= ENTRY_BYTES;
    }

    /// Adds an entry that is in no slot's list.
    fn push_unlisted(&mut self, state: State) {
        let render = Render::Command(Shape::Ok);
        self.request_bytes += ENTRY_BYTES;
        self.entries
            .push_back(Entry::new(state, Class::Write, render, Place::new(NO_SLOT, 0)));
    }

    #[inline]
    fn park(&mut self, encode: impl FnOnce(Protocol, &mut Vec<u8>)) -> Range<usize> {
        let start = self.parked.len();
        encode(self.protocol, &mut self.parked);
        self.parked_live += self.parked.len() - start;
        start..self.parked.len()
    }
}
