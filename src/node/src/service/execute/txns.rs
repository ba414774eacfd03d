//! Serves read-only transactions, and answers the atomic operations that were applied.

use generation_engine::atomic::Answer;
use generation_engine::{Shard, Victim};
use generation_proto::{ReplyOptions, Status};

use super::Executor;
use super::lookups::Freshness;
use crate::service::atomic;
use crate::service::batcher::Reader;
use crate::types::origin::Origin;

/// Bytes of answers to read-only transactions in one turn, after which more are refused: a short request can name long values.
const TURN_BYTES: usize = 64 << 20;

impl Executor<'_> {
    /// Answers a read-only transaction, unless it meets an entry that is due by the clock but not by shard time. That entry is returned,
    /// and its expiry must be applied first. With `decides_alone` the clock decides.
    pub(super) fn read_txn(
        &mut self,
        shard: u16,
        state: &mut Shard,
        (decides_alone, freshness): (bool, Freshness),
        reader: &Reader,
        body: &[u8],
    ) -> Option<Victim> {
        let (txn, now_ms) = (atomic::txn(body, &self.limits, self.time), self.time.now_ms);
        if txn
            .program
            .keys()
            .next()
            .is_some_and(|key| !self.may_read((shard, state), reader, key))
        {
            return None;
        }
        // It would copy long values in vain.
        if let Origin::Channel { channel, .. } = reader.origin
            && self.replies.channels().is_full(channel)
        {
            self.scratch.deferred.push(reader.place);
            return None;
        }
        let (turn, copied) = self.scratch.txn_bytes.get_or_insert((self.moment.now, 0));
        if std::mem::replace(turn, self.moment.now) != self.moment.now {
            *copied = 0;
        }
        if *copied >= TURN_BYTES {
            self.replies.busy(reader.origin);
            return None;
        }
        let (answer, due) = state.in_database(reader.database, |state| state.read_txn(&txn, now_ms));
        *copied += answer.body().len();
        if due.is_some() && !decides_alone {
            return due;
        }
        let mut meta = self.replies.meta(Status::Ok);
        (meta.shard, meta.index) = (shard, state.applied_index());
        if !matches!(freshness, Freshness::Newest) {
            meta.consistency = reader.consistency;
        }
        let options = ReplyOptions {
            age_ms: freshness.reported(reader.consistency),
            ..ReplyOptions::default()
        };
        if self.replies.reply_read(reader.origin, &meta, &options, answer.body()) {
            self.stats.reads += 1;
        } else {
            self.scratch.deferred.push(reader.place);
        }
        None
    }

    /// A write cannot be put off once it is applied, so its values are omitted if too much output is unread.
    pub(super) fn reply_atomic(&mut self, shard: u16, index: u64, origin: Origin, answer: &Answer) {
        let mut meta = self.replies.meta(Status::Ok);
        (meta.shard, meta.index, meta.version) = (shard, index, answer.version().get());
        if !self.replies.reply_if_room(origin, &meta, answer.body()) {
            let bare = answer.without_values();
            self.replies.reply(origin, &meta, &ReplyOptions::default(), bare.body());
        }
    }
}
