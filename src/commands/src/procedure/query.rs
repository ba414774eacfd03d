//! A *query* is a read of collections outside a procedure. It runs at any replica that may serve a `Get`, and leaves nothing in the log.
//!
//! ```text
//! program  u8 RESP version, one item (`program`) and u8 1, or `Query::items`
//! ```
//!
//! It runs in one piece. One that turns out to be [long](is_long) says so, and its gateway sends it again as a procedure.

use generation_proto::collection::{Query, QueryReply};

use super::program::{Item, Unit, put_command};
use crate::collections::long_values::write_piece;
use crate::collections::pace::{Keys, LONG, SLICE_WORK};
use crate::collections::{Call, Held, Keyspace, NoKeys, Reply, Setting, span};
use crate::command::{Command, Flags, Kind};
use crate::parser::{Args, Span};
use crate::value::{Error, ErrorKind, Protocol, Value};

/// The last byte of a command's program. Without it, a replica of 0.8.0 lets a query run 16 times as long.
const MAY_BE_PROCEDURE: u8 = 1;

/// The most memory that [`Buffers`] keep for the next query, in bytes.
const KEPT_BYTES: usize = 512 << 10;

/// The memory that one query after the other works with.
#[derive(Debug, Default)]
pub struct Buffers {
    body: Vec<u8>,
    /// The positions of the command's arguments.
    spans: Vec<Span>,
}

impl Buffers {
    /// The body of the reply to the last query.
    #[inline]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Frees them if the last query has made them large.
    #[inline]
    pub fn trim(&mut self) {
        if self.body.capacity() + self.spans.capacity() * size_of::<Span>() > KEPT_BYTES {
            *self = Self::default();
        }
    }
}

/// What a query has done.
#[derive(Debug, Clone, Copy)]
pub struct Answered {
    /// More parts follow, for which the version that was read should be retained.
    pub has_more: bool,
    /// What it has cost, in Lua instructions.
    pub work: usize,
    /// It has only described its key, which does not count as a use.
    pub is_inspection: bool,
}

/// Why a query has no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unanswered {
    /// Its key is absent.
    Absent,
    /// Its key holds a string.
    String,
    /// Its next item has so many bytes, which no reply holds.
    Long(usize),
    /// Its program cannot be read.
    Malformed,
}

/// Encodes the program of a command that only reads into `buffer`, and returns it.
pub fn program<'b>(args: Args<'_>, protocol: Protocol, buffer: &'b mut Vec<u8>) -> &'b [u8] {
    buffer.clear();
    buffer.push(protocol as u8);
    put_command(buffer, args.len(), args.iter());
    buffer.push(MAY_BE_PROCEDURE);
    buffer
}

/// Whether the body of a reply asks for the query to be sent again as a procedure.
#[inline]
pub fn is_long(body: &[u8]) -> bool {
    matches!(body.get(QueryReply::HEAD_LEN..), Some([b'-', text @ .., b'\r', b'\n']) if text == LONG.0.as_bytes())
}

/// The item of a [`program`].
pub fn item_of(program: &[u8]) -> &[u8] {
    &program[1..program.len() - 1]
}

/// The unit that does what a [`program`] does.
pub fn unit_of(program: &[u8], database: u8) -> Unit {
    let mut unit = Unit::command(database);
    unit.add_item(item_of(program));
    unit
}

/// Runs a query on its keys, and leaves the [body](Buffers::body) of its reply in `buffers`.
pub fn answer(
    query: &Query<'_>,
    keys: &mut dyn Keyspace,
    setting: Setting,
    buffers: &mut Buffers,
) -> Result<Answered, Unanswered> {
    let Buffers { body, spans } = buffers;
    body.clear();
    body.resize(QueryReply::HEAD_LEN, 0);
    if let Some(offset) = query.piece_offset() {
        let place = (query.resume.skip, offset as usize);
        let next = write_piece(&Call::bare(keys, setting), place, query.wants_expiries(), body);
        body[..QueryReply::HEAD_LEN].copy_from_slice(&next.ok_or(Unanswered::Absent)?.to_le_bytes());
        // Its reader may go on with the items that follow.
        return Ok(Answered {
            has_more: true,
            work: 0,
            is_inspection: false,
        });
    }
    let (next, is_retained, work, is_inspection) = if let Some(limit) = query.item_limit() {
        match keys.held(0) {
            Held::Absent => return Err(Unanswered::Absent),
            Held::String(_) => return Err(Unanswered::String),
            Held::Collection(..) => {}
        }
        let call = Call::bare(keys, setting);
        let next = span::write_items(&call, (query.resume.skip, limit), query.wants_expiries(), body);
        if let Some(len) = call.deferred_bytes() {
            return Err(Unanswered::Long(len));
        }
        (next, limit == u32::MAX, call.work.get(), false)
    } else {
        let (next, work, is_inspection) = command(query, keys, setting, (body, spans)).ok_or(Unanswered::Malformed)?;
        (next, true, work, is_inspection)
    };
    body[..QueryReply::HEAD_LEN].copy_from_slice(&next.unwrap_or(0).to_le_bytes());
    Ok(Answered {
        has_more: next.is_some() && is_retained,
        work,
        is_inspection,
    })
}

/// Appends a part of a command's reply. Returns where the next one starts, the work, and whether it is an inspection.
fn command(
    query: &Query<'_>,
    keys: &mut dyn Keyspace,
    setting: Setting,
    (body, spans): (&mut Vec<u8>, &mut Vec<Span>),
) -> Option<(Option<u64>, usize, bool)> {
    let mut rest = query.program;
    let protocol = Protocol::from_code(*rest.split_off_first()?)?;
    let Item::Command(args) = Item::take(&mut rest, spans)? else {
        return None;
    };
    let spec = Command::of(args).ok()?.spec();
    let handler = spec.handler.filter(|_| spec.kind == Kind::Read)?;
    let mut call = Call::new(Keys::Whole(keys), (spec.name, args), (setting, protocol), SLICE_WORK);
    let mut next = None;
    match handler(&mut call).unwrap_or_else(|error| Reply::Value(error.into())) {
        Reply::Span(span) => next = span.write(&call, query.resume.skip, protocol, body),
        Reply::Value(value) => value.encode(protocol, body),
    }
    let limit = setting.limits.max_txn_len();
    if call.unless_deferred(Ok(())).is_err()
        || (body.len() > limit && query.resume.skip == 0 && setting.has_long_values())
    {
        body.truncate(QueryReply::HEAD_LEN);
        Value::from(LONG).encode(protocol, body);
        next = None;
    } else if body.len() > limit && query.resume.skip == 0 {
        body.truncate(QueryReply::HEAD_LEN);
        Value::from(Error::from(format!(
            "ERR the reply would be longer than {limit} bytes; ask for less"
        )))
        .encode(protocol, body);
        next = None;
    }
    Some((
        next,
        call.work.get() + args.len() + args.len_bytes() / 16,
        spec.has(Flags::INSPECTS),
    ))
}

/// The reply to a command whose arguments name no key but the empty one, which is absent.
#[cold]
pub fn without_keys(command: Command, args: Args<'_>, setting: Setting, protocol: Protocol) -> Value<'static> {
    let mut keys = NoKeys;
    let mut call = Call::new(
        Keys::Whole(&mut keys),
        (command.spec().name, args),
        (setting, protocol),
        SLICE_WORK,
    );
    let reply = command
        .spec()
        .handler
        .map_or(Err(Error::SYNTAX), |handler| handler(&mut call));
    reply
        .and_then(|reply| reply.into_value(&mut call))
        // Only a command that brings a value has much to do.
        .map_err(|error| {
            if error.is(ErrorKind::NeedsSlices) {
                Error::EMPTY_KEY
            } else {
                error
            }
        })
        .unwrap_or_else(Value::Error)
}
