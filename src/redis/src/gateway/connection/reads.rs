//! Keeps the reads of a slot in order while they overlap, and reads again what cannot be used.

use generation_proto::Reply;
use generation_proto::submission::Submission;

use super::Connection;
use crate::gateway::pipeline::{Class, State};
use crate::gateway::pressure::LONG_REPLY_BYTES;
use crate::gateway::render::Render;
use crate::gateway::shared::Shared;
use crate::plan::Shape;
use crate::scheduler::{Ending, Owner};

/// How often a read is repeated together with its predecessor. After that it waits for its own turn.
const MAX_JOINT_REPEATS: u8 = 3;

impl Connection {
    /// Whether the reply of a read can be kept. If not, the read is repeated when it is the first entry.
    #[inline]
    pub(super) fn has_room_for_read(&self, seq: u64, shared: &Shared) -> bool {
        let held = if seq == self.pipeline.seqs().start {
            self.pipeline.output.len()
        } else {
            self.pipeline.reply_bytes() + self.overtakers.size()
        };
        self.outgoing() + held <= shared.pressure.output_bytes
    }

    /// Whether a string of this length answers an entry at once, as it is. If so, it has taken its room in the pool.
    #[expect(clippy::inline_always, reason = "every GET passes here")]
    #[inline(always)]
    pub(in crate::gateway) fn admits_value(&self, seq: u64, head: &Reply<'_>, len: usize, shared: &mut Shared) -> bool {
        self.is_answered_by_value(seq, head)
            && self.has_room_for_read(seq, shared)
            && (len < LONG_REPLY_BYTES || self.admits_reply(len, shared))
    }

    /// Whether a string is all that an entry waits for, apart from room.
    #[expect(clippy::inline_always, reason = "every GET passes here")]
    #[inline(always)]
    fn is_answered_by_value(&self, seq: u64, head: &Reply<'_>) -> bool {
        self.pipeline.get(seq).is_some_and(|entry| {
            entry.class == Class::Read
                && matches!(entry.render, Render::Command(Shape::Value | Shape::ValueOrNil))
                && head.meta.index >= entry.min_index
                && self.pipeline.blocker(entry).is_none()
        })
    }

    /// Whether a string that it has not [admitted](Self::admits_value) would only be dropped for lack of room.
    pub(in crate::gateway) fn drops_value(&self, seq: u64, head: &Reply<'_>, shared: &Shared) -> bool {
        let is_read = self.pipeline.get(seq).is_some_and(|entry| entry.class == Class::Read);
        self.client.native.is_none()
            && is_read
            && (!self.has_room_for_read(seq, shared) || self.awaits_memory || self.is_answered_by_value(seq, head))
    }

    /// Ends the call of an entry whose string it [drops](Self::drops_value).
    pub(in crate::gateway) fn drop_value(&mut self, seq: u64, request: Submission, shared: &mut Shared) {
        self.pending -= 1;
        if self.has_room_for_read(seq, shared) {
            self.await_memory();
        }
        self.repeat(seq, request, false, shared);
    }

    /// Ends the call of an entry with a string that it has [admitted](Self::admits_value).
    #[inline]
    pub(in crate::gateway) fn finish_value(
        &mut self,
        seq: u64,
        head: &Reply<'_>,
        put: impl FnOnce(&mut Vec<u8>),
        shared: &mut Shared,
    ) {
        self.pending -= 1;
        if self.client.native.is_some() {
            self.native_call_ended(Owner::Entry(seq), head, &Ending::Executed);
        }
        let next = self.pipeline.finish_with(seq, |_, out| put(out));
        if next != 0 {
            self.note_read_before(next, head);
            self.start(next, shared);
        }
    }

    /// Makes a read that overlaps its predecessor see at least what that one saw.
    #[inline]
    pub(super) fn note_read_before(&mut self, seq: u64, reply: &Reply<'_>) {
        if let Some(entry) = self.pipeline.get_mut(seq)
            && matches!(entry.state, State::Started)
        {
            entry.min_index = reply.meta.index;
        }
    }

    /// Handles the replies of the reads whose predecessors have caught up.
    #[cold]
    pub(super) fn resume_overtakers(&mut self, shared: &mut Shared) {
        let mut first = 0;
        loop {
            let pipeline = &self.pipeline;
            let is_due = |seq: &u64| pipeline.get(*seq).is_none_or(|entry| pipeline.blocker(entry).is_none());
            let Some(seq) = self.overtakers.seqs_from(first).find(is_due) else {
                return;
            };
            let kept = self.overtakers.take(seq).expect("invariant: it was found just now");
            self.entry_ended(seq, kept.request, &kept.reply.get(), kept.ending, shared);
            first = seq + 1;
        }
    }

    /// Drops the reply of a read, to be read again. Without room, that waits until it is the first entry.
    #[cold]
    pub(super) fn repeat(&mut self, seq: u64, request: Submission, has_room: bool, shared: &mut Shared) {
        let Some(entry) = self.pipeline.get_mut(seq) else {
            return;
        };
        (entry.state, entry.is_alone, entry.min_index) = (State::Held(request), true, 0);
        shared.has_dropped_reply = true;
        if !has_room {
            return;
        }
        // It will see a later state than those that have overtaken it, which would each find that out after a round trip of its own.
        let mut next = entry.next;
        while let Some(entry) = self.pipeline.get_mut(next)
            && entry.resends < MAX_JOINT_REPEATS
            && let Some(kept) = self.overtakers.take(next)
        {
            (entry.state, entry.min_index) = (State::Held(kept.request), 0);
            entry.resends += 1;
            next = entry.next;
        }
        self.start(seq, shared);
    }
}
