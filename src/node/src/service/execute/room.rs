//! Answers the writes that a shard has refused for lack of room. The reply's message names the limit and the remedy.

use generation_engine::machine::Reply;
use generation_engine::{Outcome, Shard};
use generation_env::types::origin::Origin;
use generation_proto::{ReplyOptions, Status};

use super::Executor;

/// Whether a write's result says that it did not fit.
#[inline]
pub(in crate::service) fn lacks_room(reply: &Reply) -> bool {
    match reply {
        Reply::Outcome(outcome) => matches!(outcome, Outcome::OutOfMemory),
        Reply::Atomic(answer) | Reply::Effects(answer) => answer.lacks_room(),
        _ => false,
    }
}

impl Executor<'_> {
    /// Answers a write that [`lacks_room`]. `databases` has a bit for each that it may have added to.
    #[cold]
    pub(in crate::service) fn refuse_for_room(
        &mut self,
        (shard, index): (u16, u64),
        origin: Origin,
        reply: &Reply,
        (databases, state): (u16, &Shard),
    ) {
        let (status, version, body) = match reply {
            Reply::Atomic(answer) | Reply::Effects(answer) => (Status::Ok, answer.version().get(), answer.body()),
            _ => (Status::OutOfMemory, 0, &[][..]),
        };
        let mut meta = self.replies.meta(status);
        (meta.shard, meta.index, meta.version) = (shard, index, version);
        let reason = state.lack_of_room(shard, databases);
        self.replies.reply(origin, &meta, &ReplyOptions::message(&reason), body);
    }

    /// Answers a write that `state` has just applied without a log, or has not executed if there is no `reply`.
    #[inline]
    pub(super) fn answer_unlogged(&mut self, shard: u16, origin: Origin, reply: Option<Reply>, state: &Shard) {
        match reply {
            Some(reply) => self.answer_write((shard, state.applied_index()), origin, reply, state),
            None => self.replies.behind_procedure(origin),
        }
    }

    /// Answers a write of a shard whose state is at hand.
    #[inline]
    pub(super) fn answer_write(&mut self, (shard, index): (u16, u64), origin: Origin, reply: Reply, state: &Shard) {
        if lacks_room(&reply) {
            self.refuse_for_room((shard, index), origin, &reply, (u16::MAX, state));
        } else {
            self.applied(shard, index, origin, reply);
        }
    }
}
