//! Executes *queries*: reads of collections, which any replica serves without a log entry.
//!
//! A query names its keys and carries a program, such as a Redis command or a request for the next items. This module opens the keys,
//! has `generation_commands` run the program on them, and sends the reply.
//!
//! A long reply is fetched in parts, with one query for each. All parts must show the same state of the collection. So after the first
//! part the shard *retains* the version that was read, and the later queries *resume* at that version, even if the key has changed. The
//! last part releases the version.

use generation_commands::procedure::Unanswered;
use generation_engine::{Shard, Version, Victim};
use generation_proto::collection::Query;
use generation_proto::{Limits, ReplyOptions, Status};

use super::Executor;
use super::lookups::Freshness;
use crate::service::batcher::Reader;
use crate::service::keyspace::{FieldTime, Keys};

/// Converts a query's work, which is measured in Lua instructions, into bytes. A turn limits its reads by the bytes of their replies, and
/// a query that does much work for a short reply must count too.
const BYTES_PER_WORK: usize = 32;

impl Executor<'_> {
    /// Answers, refuses or defers the query in `body`, and returns `None`.
    ///
    /// If one of its keys has expired by this node's clock but not yet in the log, it returns that entry instead, and leaves the query
    /// unanswered. The caller repeats the query once the expiry is applied. With `decides_alone`, the clock suffices and the key is absent.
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
        let database = reader.database;
        let resumed = Version::from(query.resume.version);
        let now_ms = self.time.now_ms;
        // A first query has no version to resume at, and reads the current state. A later one reads only its first key.
        let (mut only, mut all);
        let opened = if !resumed.is_absent() {
            only = state.reopen((database, query.key()), resumed, now_ms);
            only.as_mut_slice()
        } else if query.has_one_key() {
            only = Some(state.inspect((database, query.key()), now_ms));
            only.as_mut_slice()
        } else {
            all = Vec::from_iter(query.keys().map(|key| state.inspect((database, key), now_ms)));
            all.as_mut_slice()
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
        // Expired fields of a hash are left out. A request for items judges them by this node's clock, and a command by the log's time.
        // The rest of a reply leaves out nothing, so that it fits the part that has been sent.
        let field_time = match (query.item_limit(), query.piece_offset(), resumed.is_absent()) {
            (Some(_), ..) => FieldTime::Local,
            (_, Some(_), _) | (.., false) => FieldTime::Frozen,
            _ if decides_alone => FieldTime::Local,
            _ => FieldTime::Logged,
        };
        let mut keys = Keys::new(state, opened, self.lengths(), self.time).at(field_time);
        let setting = keys.setting(self.time.now_ms ^ self.stats.reads.rotate_left(41));
        let mut buffers = std::mem::take(&mut self.scratch.query);
        let answered = generation_commands::procedure::answer(&query, &mut keys, setting, &mut buffers);
        let reply = buffers.body();
        // For eviction, a read counts as one use however many parts it has.
        if resumed.is_absent() && !answered.is_ok_and(|answered| answered.is_inspection) {
            for key in &*opened {
                state.count_use_of(key);
            }
        }
        match answered {
            Ok(answered) => {
                // The bytes of a reply count three times, because they are also encoded and copied.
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
                    self.reply_or_defer(reader, &meta, &options, reply),
                    resumed.is_absent(),
                    answered.has_more,
                ) {
                    // The first of several parts was sent.
                    (true, true, true) => state.retain(database, query.key(), self.time.now_ms),
                    // The last of several parts was sent.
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
        buffers.trim();
        self.scratch.query = buffers;
        None
    }
}
