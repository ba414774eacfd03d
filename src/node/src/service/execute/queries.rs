//! Serves reads of collections. A long reply comes in parts, for which the shard retains the version that the first was read from.

use generation_engine::{Shard, Version, Victim};
use generation_proto::collection::Query;
use generation_proto::{Limits, ReplyOptions, Status};
use generation_redis::procedure::Unanswered;

use super::Executor;
use super::lookups::Freshness;
use crate::service::batcher::Reader;
use crate::service::keyspace::{FieldTime, Keys};

/// The bytes of replies that a Lua instruction's worth of work counts as in a turn's allowance. A byte of a reply counts twice more.
const BYTES_PER_WORK: usize = 32;

/// The memory for replies that is kept between queries, in bytes.
const KEPT_BYTES: usize = 512 << 10;

impl Executor<'_> {
    /// Answers a query as [`Executor::read_keys`] says.
    pub(super) fn query(
        &mut self,
        shard: u16,
        state: &mut Shard,
        (decides_alone, freshness): (bool, Freshness),
        reader: &Reader,
        body: &[u8],
    ) -> Option<Victim> {
        let query = Query::decode(body, &Limits::default()).expect("invariant: it was decoded when it came");
        if !self.may_read((shard, state), reader, query.key()) || !self.has_room_for(reader) {
            return None;
        }
        let (database, resumed) = (reader.database, Version::from(query.resume.version));
        let now_ms = self.time.now_ms;
        let mut opened: Vec<_> = if resumed.is_absent() {
            query.keys().map(|key| state.inspect((database, key), now_ms)).collect()
        } else {
            Vec::from_iter(state.reopen((database, query.key()), resumed, now_ms))
        };
        let mut due = opened.iter().find_map(|key| key.due(state));
        if state.has_expiring_fields() && resumed.is_absent() {
            due = due.or_else(|| opened.iter().find_map(|key| state.due_hash(key, now_ms)));
        }
        if due.is_some() && !decides_alone {
            return due;
        }
        let Some(first) = opened.first() else {
            let message = "this replica no longer has that version of the collection: read it from its start";
            self.replies
                .fail(shard, reader.origin, Status::ConditionFailed, message);
            return None;
        };
        let (version, expires_at_ms) = first.stamp(state).unwrap_or_default();
        let field_time = match (query.item_limit(), query.piece_offset(), resumed.is_absent()) {
            (Some(_), ..) => FieldTime::Local,
            (_, Some(_), _) | (.., false) => FieldTime::Frozen,
            _ if decides_alone => FieldTime::Local,
            _ => FieldTime::Logged,
        };
        let mut keys = Keys::new(state, &mut opened, self.lengths(), self.time).at(field_time);
        let setting = keys.setting(self.time.now_ms ^ self.stats.reads.rotate_left(41));
        let mut reply = std::mem::take(&mut self.scratch.query);
        let answered = generation_redis::procedure::answer(&query, &mut keys, setting, &mut reply);
        if resumed.is_absent() && !answered.is_ok_and(|answered| answered.is_inspection) {
            for key in &opened {
                state.count_use_of(key);
            }
        }
        match answered {
            Ok(answered) => {
                self.count_returned(3 * reply.len() + BYTES_PER_WORK * answered.work);
                self.observer
                    .query_ended((shard, database, reader.origin), &query, answered.work, self.moment.now);
                let mut meta = self.read_meta((shard, state), freshness, reader);
                meta.version = if resumed.is_absent() { version } else { resumed }.get();
                let options = ReplyOptions {
                    age_ms: freshness.reported(reader.consistency),
                    expires_at_ms: (expires_at_ms != 0).then(|| self.time.to_wall(expires_at_ms)),
                    ..ReplyOptions::default()
                };
                match (
                    self.reply_or_defer(reader, &meta, &options, &reply),
                    resumed.is_absent(),
                    answered.has_more,
                ) {
                    (true, true, true) => state.retain(database, query.key(), self.time.now_ms),
                    (true, false, false) => state.release(resumed),
                    _ => {}
                }
            }
            Err(Unanswered::Long(len)) => self.replies.too_long(shard, reader.origin, len),
            Err(reason) => {
                let (status, message) = match reason {
                    Unanswered::Absent => (Status::NotFound, "the key is absent"),
                    Unanswered::String => (Status::WrongType, "the key holds a string, and not a collection"),
                    _ => (Status::Malformed, "the query's program cannot be read"),
                };
                self.replies.fail(shard, reader.origin, status, message);
            }
        }
        if reply.capacity() <= KEPT_BYTES {
            self.scratch.query = reply;
        }
        None
    }
}
