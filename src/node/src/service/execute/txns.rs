//! Serves read-only transactions, and answers the atomic operations that were applied.

use generation_engine::atomic::Answer;
use generation_engine::{Shard, Victim};
use generation_env::types::origin::Origin;
use generation_proto::txn::Body as Program;
use generation_proto::{ReplyMeta, ReplyOptions, Status};

use super::lookups::Freshness;
use super::{Executor, NOT_A_STRING};
use crate::service::atomic;
use crate::service::batcher::Reader;
use crate::service::delivery::Delivery;
use crate::shard::group::What;

/// Bytes of answers to read-only transactions in one turn, after which more are refused: a short request can name long values.
const TURN_BYTES: usize = 64 << 20;

impl Executor<'_> {
    /// Answers a read-only transaction or a query, unless it meets an entry that is due by the clock but not by shard time. That entry is
    /// returned, and its expiry must be applied first. With `decides_alone` the clock decides.
    pub(super) fn read_keys(
        &mut self,
        shard: u16,
        state: &mut Shard,
        how: (bool, Freshness),
        reader: &Reader,
        what: &What,
    ) -> Option<Victim> {
        match what {
            What::Txn(body) => self.read_txn(shard, state, how, reader, (body, 0)),
            What::UnconfirmedTxn(body, term_id) => self.read_txn(shard, state, how, reader, (body, *term_id)),
            What::Query(body) => self.query(shard, state, how, reader, body),
            What::Entry(_) | What::Page { .. } | What::Executed(_) => {
                unreachable!("invariant: they are served otherwise")
            }
        }
    }

    fn read_txn(
        &mut self,
        shard: u16,
        state: &mut Shard,
        (decides_alone, freshness): (bool, Freshness),
        reader: &Reader,
        (body, term_id): (&[u8], u64),
    ) -> Option<Victim> {
        let program = Program::parse(body).expect("invariant: the body of a valid request is well formed");
        let txn = atomic::txn(program, self.lengths(), self.time);
        let now_ms = self.time.now_ms;
        let first = txn.program.keys().next();
        if first.is_some_and(|key| !self.may_read((shard, state), reader, key)) || !self.has_room_for(reader) {
            return None;
        }
        let (answer, due) = state.in_database(reader.database, |state| state.read_txn(&txn, now_ms));
        self.count_returned(answer.body().len());
        if due.is_some() && !decides_alone {
            return due;
        }
        if answer.has_met_collection() {
            self.replies.fail(shard, reader.origin, Status::WrongType, NOT_A_STRING);
            return None;
        }
        let options = ReplyOptions {
            age_ms: freshness.reported(reader.consistency),
            ..ReplyOptions::default()
        };
        let mut meta = self.read_meta((shard, state), freshness, reader);
        meta.version = term_id;
        self.reply_or_defer(reader, &meta, &options, answer.body());
        None
    }

    /// Whether a read whose reply may be long is executed in this turn. If not, it has been deferred or refused.
    pub(super) fn has_room_for(&mut self, reader: &Reader) -> bool {
        // It would copy long values in vain.
        if let Origin::Channel { channel, .. } = reader.origin
            && self.replies.channels().is_full(channel)
        {
            self.scratch.deferred.push(reader.place);
            return false;
        }
        let (turn, copied) = self.scratch.txn_bytes.get_or_insert((self.moment.now, 0));
        if std::mem::replace(turn, self.moment.now) != self.moment.now {
            *copied = 0;
        }
        let has_room = *copied < TURN_BYTES;
        if !has_room {
            self.replies.busy(reader.origin);
        }
        has_room
    }

    pub(super) fn count_returned(&mut self, bytes: usize) {
        if let Some((_, copied)) = &mut self.scratch.txn_bytes {
            *copied += bytes;
        }
    }

    pub(super) fn read_meta(&self, (shard, state): (u16, &Shard), freshness: Freshness, reader: &Reader) -> ReplyMeta {
        let mut meta = self.replies.meta(Status::Ok);
        (meta.shard, meta.index) = (shard, state.applied_index());
        if !matches!(freshness, Freshness::Newest) {
            meta.consistency = reader.consistency;
        }
        meta
    }

    /// Returns whether the read is answered. Otherwise it is executed again when there is room.
    pub(super) fn reply_or_defer(
        &mut self,
        reader: &Reader,
        meta: &ReplyMeta,
        options: &ReplyOptions<'_>,
        body: &[u8],
    ) -> bool {
        let is_answered = self.replies.reply_read(reader.origin, meta, options, body) != Delivery::Deferred;
        if is_answered {
            self.stats.reads += 1;
        } else {
            self.scratch.deferred.push(reader.place);
        }
        is_answered
    }

    /// A write cannot be deferred once it is applied, so its values are omitted if too much output is unread. Not so those of a procedure
    /// that has written: what it has popped is nowhere else, and only a listener or a forwarder takes its reply, which both do at once.
    pub(super) fn reply_atomic(&mut self, shard: u16, index: u64, origin: Origin, answer: &Answer) {
        if answer.has_met_collection() {
            return self.replies.fail(shard, origin, Status::WrongType, NOT_A_STRING);
        }
        let mut meta = self.replies.meta(Status::Ok);
        (meta.shard, meta.index, meta.version) = (shard, index, answer.version().get());
        if !self.replies.reply_if_room(origin, &meta, answer.body()) {
            let is_needed = answer.is_of_job() && meta.version != 0;
            let sent = if is_needed {
                answer.clone()
            } else {
                answer.without_values()
            };
            self.replies.reply(origin, &meta, &ReplyOptions::default(), sent.body());
        }
    }
}
