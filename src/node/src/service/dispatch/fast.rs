//! The fast path: a `Get` or `Put` in database 0, on a shard of this core, with no option but a deadline or a session.
//!
//! It takes plain requests and frames alike, and refuses nothing that the general path would not. Whatever it is not sure of, it leaves
//! to that path untouched.

use generation_engine::{Command, Condition, batch};
use generation_proto::request::put_parts;
use generation_proto::{Frame, Opcode, RequestOptions, Session};
use generation_redis::{Plain, Submission};

use super::Dispatcher;
use crate::service::admission::{Admission, Pass};
use crate::service::batcher::Reader;
use crate::service::inbox::{Incoming, Source};

/// A request that may take the fast path.
struct Simple<'t> {
    shard: u16,
    key: &'t [u8],
    /// `None` for a `Get`.
    value: Option<&'t [u8]>,
    session: Option<Session>,
}

impl<'t> Dispatcher<'_, 't> {
    /// Batches a request, or returns `false` with nothing done. `pass` is that of the channel that last passed admission: requests come in
    /// runs, and the verdict holds while they are dispatched.
    #[inline]
    pub(super) fn fast(&mut self, place: u32, incoming: &'t Incoming, pass: &mut Option<Pass>) -> bool {
        let simple = match &incoming.request {
            Submission::Plain(plain) => self.simple_plain(incoming, plain),
            Submission::Frame(frame) => self.simple_frame(incoming, frame),
        };
        let Some(Simple {
            shard,
            key,
            value,
            session,
        }) = simple
        else {
            return false;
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
                    pass.allows(key, value.is_some())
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
        let Some(value) = value else {
            let reader = Reader {
                origin,
                place,
                consistency: 0,
                database: 0,
            };
            self.batcher.add_lookup(shard, self.shards.member(shard), key, reader);
            return true;
        };
        let command = Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        };
        match session.map(|session| self.numbered(origin, session, None)) {
            None => self
                .batcher
                .add_write(shard, self.shards.member(shard), origin, command),
            Some(None) => {}
            Some(session) => {
                let operation = batch::Operation::Command {
                    command,
                    session,
                    database: 0,
                };
                self.batcher.add_operation(shard, origin, operation);
            }
        }
        true
    }

    #[inline]
    fn simple_plain(&self, incoming: &Incoming, plain: &'t Plain) -> Option<Simple<'t>> {
        if plain.has_options() || incoming.deadline.is_some() {
            return None;
        }
        let (value, session) = match plain.opcode() {
            Opcode::Get => (None, None),
            Opcode::Put => (Some(plain.value()), plain.session()),
            _ => return None,
        };
        Some(Simple {
            shard: self.router.plain_shard_of_slot(plain.slot())?,
            key: plain.key(),
            value,
            session,
        })
    }

    #[inline]
    fn simple_frame(&self, incoming: &Incoming, frame: &'t Frame) -> Option<Simple<'t>> {
        const GET: u8 = Opcode::Get.code();
        const PUT: u8 = Opcode::Put.code();
        let mut payload = &frame.payload[..];
        if frame.options_len != 0 || incoming.deadline.is_some() {
            let options;
            (options, payload) = payload.split_at_checked(frame.options_len.into())?;
            let has_others = !options.is_empty() && RequestOptions::lone_deadline(options).is_none();
            if has_others || self.moment.is_past(incoming.lone_deadline()) {
                return None;
            }
        }
        let (key, value) = match frame.opcode {
            GET => (payload, None),
            PUT => put_parts(payload).map(|(key, value)| (key, Some(value)))?,
            _ => return None,
        };
        if key.is_empty()
            || key.len() > self.limits.max_key_len
            || value.is_some_and(|value| value.len() > self.limits.max_value_len)
        {
            return None;
        }
        Some(Simple {
            shard: self.router.plain_shard_of(key)?,
            key,
            value,
            session: None,
        })
    }
}
