//! Replies that are a range of a collection. A procedure builds one in slices. A query writes it in parts, each short enough for one turn.

use std::borrow::Cow;
use std::ops::Range;

use generation_proto::collection::stream::BY_CONSUMER;
use generation_proto::collection::{ItemPage, Items, Kind};

use super::fields::{Fields, has_passed};
use super::members::{member_of, ranked};
use super::stream::{Head, entry};
use super::{Call, Element, Held, REPLY_OVERHEAD, Reply, Shape, Span};
use crate::value::{Error, Protocol, Value, put_length};

/// Bytes after which a part takes no further element.
const PART_BYTES: usize = 256 << 10;

/// What looking for the expiry of a field counts as among those bytes.
const LOOKUP_BYTES: usize = 64;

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
    whole_where(call, (key, ranks, is_backwards), shape, |_, _| Ok(true))
}

/// [`whole`] with the elements whose names `is_shown` accepts.
pub(super) fn whole_where(
    call: &mut Call<'_>,
    (key, ranks, is_backwards): (usize, Range<u64>, bool),
    shape: Shape,
    is_shown: impl Fn(&Call<'_>, &[u8]) -> Result<bool, Error>,
) -> Result<Value<'static>, Error> {
    let mut rows = call.rows();
    call.walk(key, ranks, is_backwards, |call, element| {
        if !is_shown(call, element.0)? {
            return Ok(true);
        }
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
        let len = self.ranks.end - self.ranks.start;
        let is_resp3 = protocol == Protocol::Resp3;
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

/// The first key's collection as the items of the native protocol and of dumps.
#[derive(Debug, Clone)]
pub(super) struct Itemized {
    kind: Kind,
    /// The elements that are items.
    pub(super) ranks: Range<u64>,
    /// The hash, if its fields may expire.
    expiring: Option<Fields>,
}

impl Itemized {
    /// That of a collection with `count` stored elements.
    pub(super) fn new(call: &Call<'_>, kind: Kind, count: u64) -> Self {
        let expiring = Fields::of(call, 0).ok().filter(|fields| fields.is_marked());
        let ranks = match (kind, expiring) {
            (_, Some(fields)) => fields.ranks(call),
            (Kind::SortedSet, _) => 0..count / 2,
            (Kind::Stream, _) => 0..call.search(0, &[BY_CONSUMER]).0,
            _ => 0..count,
        };
        Self { kind, ranks, expiring }
    }

    /// Whether its items may have an expiry.
    pub(super) const fn may_expire(&self) -> bool {
        self.expiring.is_some()
    }

    /// When the element with a stored name expires on the wall clock, or 0. `None`: it has expired.
    pub(super) fn expiry(&self, call: &Call<'_>, name: &[u8]) -> Result<Option<u64>, Error> {
        let expiry = self.expiring.and_then(|fields| fields.expiry(call, name));
        let unix_ms = expiry.map_or(0, |at_ms| call.clock().to_wall(at_ms));
        Ok((!has_passed(call, expiry)?).then_some(unix_ms))
    }

    /// Appends what precedes the items in a page. Returns how many items there are.
    pub(super) fn begin_page(&self, call: &Call<'_>, out: &mut Vec<u8>) -> Option<u64> {
        let total = self.ranks.end - self.ranks.start;
        let len = match self.expiring {
            Some(fields) => fields.extent(call).ok()?.len(),
            None if self.kind == Kind::Stream => Head::of(call, 0).ok()??.len,
            None => total,
        };
        let kind = self.kind;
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
}

/// Appends a page of up to `limit` items of the first key, which is a collection. Returns what the next page must skip, if there is one.
/// Fields that have expired count, and are left out.
pub(crate) fn write_items(
    call: &Call<'_>,
    (skip, limit): (u64, u32),
    wants_expiries: bool,
    out: &mut Vec<u8>,
) -> Option<u64> {
    let Held::Collection(kind, count) = call.held(0) else {
        return None;
    };
    let items = Itemized::new(call, kind, count);
    let total = items.begin_page(call, out)?;
    let first = items.ranks.start;
    let mut done = skip;
    let mut lookup_bytes = 0;
    call.visit(
        0,
        first + skip.min(total)..first + total.min(skip.saturating_add(limit.max(1).into())),
        false,
        |name, value| {
            if done > skip && out.len() + lookup_bytes + name.len() + value.len() > PART_BYTES {
                return false;
            }
            lookup_bytes += if items.may_expire() { LOOKUP_BYTES } else { 0 };
            if let Ok(Some(expiry)) = items.expiry(call, name) {
                if call.defers(name.len() + value.len()) {
                    return false;
                }
                if let Some((name, value)) = kind.item(name, value) {
                    let expiry = (wants_expiries && items.may_expire()).then_some(expiry);
                    Items::put_expiring(out, name, &value, expiry);
                }
            }
            done += 1;
            true
        },
    );
    (done < total).then_some(done)
}
