//! The fast path of the dispatcher, for the most common requests: a simple `Get`, `Put`, `Delete`, `Incr` or `Query` of one key on a shard
//! of this core.
//!
//! The general path decodes every option and runs admission for every request. This path reads only what such a request needs, and reuses
//! the result of admission for consecutive requests of one channel. It accepts native frames and the Redis gateway's plain requests, in any
//! database, with no options but a time to live, a deadline and a session.
//!
//! It refuses nothing that the general path would accept. In any unusual case it leaves the request untouched for that path.

use generation_access::Permission;
use generation_engine::{Command, Condition};
use generation_proto::collection::Query;
use generation_proto::placement::UNSHARDED;
use generation_proto::request::put_parts;
use generation_proto::submission::{Plain, Submission, Verb};
use generation_proto::usual_options::UsualOptions;
use generation_proto::{Frame, Opcode, RequestOptions};

use super::Dispatcher;
use crate::service::admission::{Admission, Pass};
use crate::service::batcher::Reader;
use crate::service::inbox::{Incoming, Source};
use crate::shard::group::What;
use crate::shard::writer::Waiter;

/// A request that may take the fast path.
struct Simple<'t> {
    /// The slot of its key, if that is known.
    slot: Option<u16>,
    key: &'t [u8],
    action: Action<'t>,
    options: UsualOptions,
}

/// The operation of a [`Simple`] request.
#[derive(Clone, Copy)]
enum Action<'t> {
    Get,
    /// A `Put` of this value.
    Put(&'t [u8]),
    Delete,
    /// An `Incr` by this amount.
    Incr(i64),
    /// A `Query` whose body starts at this offset of the payload.
    Query(u16),
}

impl Action<'_> {
    /// The permissions that it needs for its key.
    #[inline]
    const fn permissions(self) -> &'static [Permission] {
        match self {
            Self::Get | Self::Query(_) => &[Permission::Read],
            Self::Put(_) | Self::Delete => &[Permission::Write],
            // The reply is the value.
            Self::Incr(_) => &[Permission::Write, Permission::Read],
        }
    }
}

impl<'t> Dispatcher<'_, 't> {
    /// Adds a request to its shard's batch, or returns `false` without effect if the request needs the general path.
    ///
    /// `pass` caches the result of admission for the last channel. Requests of one channel arrive consecutively, and the result stays valid
    /// while a turn's requests are dispatched.
    #[inline]
    pub(super) fn fast(&mut self, place: u32, incoming: &'t Incoming, pass: &mut Option<Pass>) -> bool {
        let simple = match &incoming.request {
            Submission::Plain(plain) => simple_plain(plain),
            Submission::Frame(frame) => self.simple_frame(frame),
            Submission::Procedure(_) => None,
        };
        let Some(Simple {
            slot,
            key,
            action,
            options,
        }) = simple
        else {
            return false;
        };
        let database = options.database & !UNSHARDED;
        let is_unsharded = options.database & UNSHARDED != 0;
        let deadline = incoming.deadline_after(options.deadline_ms);
        if self.router.is_misplaced(database, is_unsharded) || self.moment.is_past(deadline) {
            return false;
        }
        let shard = match slot {
            Some(slot) if !is_unsharded => self.router.shard_of_slot(slot),
            _ => self.router.shard_of(database, key),
        };
        if !self.router.is_local(shard) {
            return false;
        }
        match incoming.source {
            Source::Channel(channel) => {
                if pass.as_ref().is_none_or(|pass| pass.channel != channel) {
                    *pass = Admission::pass(self.clients, self.replies, channel, self.moment.stopping);
                }
                if !pass.as_ref().is_some_and(|pass| {
                    pass.allows(database, key, || action.permissions())
                        && (!(pass.needs_leader || self.router.is_split_off(shard)) || self.map.leads(shard))
                }) {
                    return false;
                }
            }
            Source::Mesh { may_leave: true, .. } => return false,
            Source::Mesh { .. } => {}
        }
        self.count_fast_if_sticky(incoming, pass.as_ref(), shard);
        let origin = incoming.origin();
        let reader = Reader {
            origin,
            place,
            consistency: 0,
            database,
        };
        let condition = Condition::None;
        let command = match action {
            Action::Get => {
                self.batcher.add_lookup(shard, self.shards.member(shard), key, reader);
                return true;
            }
            Action::Query(start) => {
                let body = incoming.request.payload().slice(usize::from(start)..);
                self.batcher.add_txn(shard, reader, What::Query(body));
                return true;
            }
            Action::Put(value) => Command::Put {
                key,
                value,
                expires_at_ms: self.expires_at(shard, Some(options.ttl_ms).filter(|ms| *ms > 0)),
                condition,
            },
            Action::Delete => Command::Delete { key, condition },
            Action::Incr(delta) => Command::Incr { key, delta },
        };
        let options = RequestOptions {
            session: options.session,
            database,
            ..RequestOptions::default()
        };
        self.write(
            shard,
            Waiter {
                token: origin,
                deadline,
            },
            command,
            &options,
        );
        true
    }

    #[inline]
    fn simple_frame(&self, frame: &'t Frame) -> Option<Simple<'t>> {
        const GET: u8 = Opcode::Get.code();
        const PUT: u8 = Opcode::Put.code();
        const QUERY: u8 = Opcode::Query.code();
        const DELETE: u8 = Opcode::Delete.code();
        const INCR: u8 = Opcode::Incr.code();
        if !matches!(frame.opcode, GET | PUT | DELETE | INCR | QUERY) {
            return None;
        }
        let (options, body) = frame.payload.split_at_checked(frame.options_len.into())?;
        let options = UsualOptions::decode(options)?;
        let (key, action) = match frame.opcode {
            PUT => {
                let (key, value) = put_parts(body).filter(|(_, value)| value.len() <= self.limits.max_value_len)?;
                (key, Action::Put(value))
            }
            _ if options.ttl_ms != 0 => return None,
            DELETE => (body, Action::Delete),
            INCR => {
                let (delta, key) = body.split_first_chunk()?;
                (key, Action::Incr(i64::from_le_bytes(*delta)))
            }
            _ if options.session.is_some() => return None,
            GET => (body, Action::Get),
            _ => (self.only_key_of_query(body)?, Action::Query(frame.options_len)),
        };
        if key.is_empty() || key.len() > self.limits.max_key_len {
            return None;
        }
        Some(Simple {
            slot: None,
            key,
            action,
            options,
        })
    }

    /// The key of a valid query that has only one. It is not inlined, so that a `Get` does not pay for it.
    #[inline(never)]
    fn only_key_of_query(&self, body: &'t [u8]) -> Option<&'t [u8]> {
        let query = Query::decode(body, &self.limits).ok()?;
        query.has_one_key().then(|| query.key())
    }
}

#[inline]
fn simple_plain(plain: &Plain) -> Option<Simple<'_>> {
    let (action, ttl_ms, session) = match plain.verb() {
        (Verb::Get | Verb::Inspect { .. }, 0) => (Action::Get, 0, None),
        (Verb::Put, ttl_ms) => (Action::Put(plain.value()), ttl_ms, plain.session()),
        (Verb::Delete, _) => (Action::Delete, 0, plain.session()),
        (Verb::Incr, delta) => (Action::Incr(delta.cast_signed()), 0, plain.session()),
        _ => return None,
    };
    Some(Simple {
        slot: Some(plain.slot()),
        key: plain.key(),
        action,
        options: UsualOptions {
            ttl_ms,
            deadline_ms: plain.deadline_ms(),
            session,
            database: plain.database(),
        },
    })
}
