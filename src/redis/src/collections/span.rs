//! Replies that are a range of a collection. A procedure builds one in slices. A query writes it in parts, each short enough for one turn.

use std::borrow::Cow;
use std::ops::Range;

use generation_proto::collection::stream::BY_CONSUMER;
use generation_proto::collection::{ItemPage, Items, Kind};

use super::members::{member_of, ranked};
use super::stream::{Head, entry};
use super::{Call, Element, Held, REPLY_OVERHEAD, Reply, Shape, Span};
use crate::value::{Error, Protocol, Value, put_length};

/// Bytes after which a part takes no further element.
const PART_BYTES: usize = 256 << 10;

impl Shape {
    fn show(self, (name, value): Element<'_>) -> (Value<'_>, Option<Value<'_>>) {
        let bulk = |bytes| Value::Bulk(Cow::Borrowed(bytes));
        match self {
            Self::Values => (bulk(value), None),
            Self::Names | Self::Members => (bulk(member_of(name)), None),
            Self::Fields => (bulk(member_of(name)), Some(bulk(value))),
            Self::Ranked { with_scores } => {
                let (member, score) = ranked(name);
                (bulk(member), with_scores.then_some(Value::Double(score)))
            }
            Self::Entries => (entry(name, value), None),
        }
    }
}

impl Reply {
    /// The whole reply.
    #[inline]
    pub(crate) fn into_value(self, call: &mut Call<'_>) -> Result<Value<'static>, Error> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Span(span) => whole(call, 0, span.ranks, span.is_backwards, span.shape),
        }
    }
}

/// The reply that shows the elements of some ranks.
pub(super) fn whole(
    call: &mut Call<'_>,
    key: usize,
    ranks: Range<u64>,
    is_backwards: bool,
    shape: Shape,
) -> Result<Value<'static>, Error> {
    let mut rows = call.rows();
    call.walk(key, ranks, is_backwards, |call, element| {
        if call.defers(element.0.len() + element.1.len()) {
            return Ok(false);
        }
        match shape.show(element) {
            (name, Some(value)) if shape == Shape::Fields => call
                .show(&mut rows, &name)
                .and_then(|()| call.show(&mut rows, &value))?,
            (member, Some(score)) => call.spend(rows.push_pair(&member, &score)?),
            (only, None) => call.show(&mut rows, &only)?,
        }
        Ok(true)
    })?;
    Ok(match shape {
        Shape::Members => rows.set(),
        Shape::Fields => rows.map(),
        _ => rows.array(),
    })
}

impl Span {
    /// Appends the part that follows `skip` elements. Returns what the next part must skip, if there is one.
    pub(crate) fn write(&self, call: &Call<'_>, skip: u64, protocol: Protocol, out: &mut Vec<u8>) -> Option<u64> {
        let (len, is_resp3) = (self.ranks.end - self.ranks.start, protocol == Protocol::Resp3);
        let is_paired = self.shape == Shape::Ranked { with_scores: true };
        match self.shape {
            _ if skip > 0 => {}
            Shape::Members if is_resp3 => put_length(out, b'~', len as usize),
            Shape::Fields if is_resp3 => put_length(out, b'%', len as usize),
            shape if !is_resp3 && (is_paired || shape == Shape::Fields) => put_length(out, b'*', 2 * len as usize),
            _ => put_length(out, b'*', len as usize),
        }
        let mut done = skip.min(len);
        let (start, end) = if self.is_backwards { (0, done) } else { (done, 0) };
        let mut is_first = true;
        call.visit(
            0,
            self.ranks.start + start..self.ranks.end - end,
            self.is_backwards,
            |name, value| {
                if !std::mem::take(&mut is_first) && out.len() + name.len() + value.len() + REPLY_OVERHEAD > PART_BYTES
                {
                    return false;
                }
                let shown = if self.shape == Shape::Names { 0 } else { value.len() };
                if call.defers(name.len() + shown) {
                    return false;
                }
                let (first, second) = self.shape.show((name, value));
                if is_paired && is_resp3 {
                    put_length(out, b'*', 2);
                }
                first.encode(protocol, out);
                if let Some(second) = second {
                    second.encode(protocol, out);
                }
                done += 1;
                true
            },
        );
        (done < len).then_some(done)
    }
}

/// How many of the first key's `count` stored elements are items. Those come first, and its index after them.
pub(super) fn item_count(call: &Call<'_>, kind: Kind, count: u64) -> u64 {
    match kind {
        Kind::SortedSet => count / 2,
        Kind::Stream => call.search(0, &[BY_CONSUMER]).0,
        _ => count,
    }
}

/// Appends what precedes the items in a page of the first key, which has `count` stored elements. Returns how many items it has.
pub(super) fn begin_page(call: &Call<'_>, kind: Kind, count: u64, out: &mut Vec<u8>) -> Option<u64> {
    let total = item_count(call, kind, count);
    let len = if kind == Kind::Stream {
        Head::of(call, 0).ok()??.len
    } else {
        total
    };
    let items = Items::default();
    ItemPage {
        kind,
        total,
        len,
        items,
    }
    .encode(out);
    Some(total)
}

/// Appends a page of up to `limit` items of the first key, which is a collection. Returns what the next page must skip, if there is one.
pub(crate) fn write_items(call: &Call<'_>, (skip, limit): (u64, u32), out: &mut Vec<u8>) -> Option<u64> {
    let Held::Collection(kind, count) = call.held(0) else {
        return None;
    };
    let total = begin_page(call, kind, count, out)?;
    let mut done = skip;
    call.visit(
        0,
        skip..total.min(skip.saturating_add(limit.max(1).into())),
        false,
        |name, value| {
            let has_room = done == skip || out.len() + name.len() + value.len() <= PART_BYTES;
            if has_room && call.defers(name.len() + value.len()) {
                return false;
            }
            if has_room && let Some((name, value)) = kind.item(name, value) {
                Items::put(out, name, &value);
            }
            done += u64::from(has_room);
            has_room
        },
    );
    (done < total).then_some(done)
}
