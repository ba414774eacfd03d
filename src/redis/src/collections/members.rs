//! What hashes, sets and sorted sets share: members in the order of their positions, scans of them, and random draws.

use std::collections::BTreeSet;
use std::ops::Range;

use generation_proto::collection::POSITION_LEN;
use generation_proto::glob::Glob;
use siphasher::sip::SipHasher13;

use super::{Call, Element, Outcome, handled, reply};
use crate::scan::{GLOB_STEPS, INVALID_CURSOR};
use crate::value::{Error, Value};
use crate::word::{Word, integer};

/// A collection of up to so many members is scanned in one call, as in Redis.
const SMALL: u64 = 128;

/// Members and bytes after which a call of a scan ends, whatever its count.
const PAGE_MEMBERS: u64 = 16 << 10;
const PAGE_BYTES: usize = 1 << 20;

/// The stored name of a member, after `head`.
///
/// The hash has a fixed key, so stored elements and cursors mean the same in every cluster. Members that collide cost a search nothing.
pub(super) fn name_of(head: &[u8], member: &[u8]) -> Vec<u8> {
    let position = SipHasher13::new().hash(member) as u32;
    [head, &position.to_be_bytes(), member].concat()
}

/// The member of a stored name without a head.
pub(super) fn member_of(name: &[u8]) -> &[u8] {
    name.get(POSITION_LEN..).unwrap_or_default()
}

/// Turns a stored value into what a client sees.
type Show = fn(&[u8]) -> Vec<u8>;

/// What differs between `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) struct Scanned {
    /// The ranks of the members, and what their names begin with.
    pub(super) ranks: Range<u64>,
    pub(super) head: &'static [u8],
    /// The option that leaves out the values, and how a value is shown.
    pub(super) values: Option<(&'static str, Show)>,
}

/// The cursor of a scan.
pub(super) fn cursor(call: &Call<'_>) -> Result<u64, Error> {
    let text = str::from_utf8(call.args.at(2)).ok();
    text.and_then(|text| text.parse().ok()).ok_or(INVALID_CURSOR)
}

/// One call of a scan. A cursor is a position, and members of one position come together.
pub(super) fn scan(call: &Call<'_>, cursor: u64, mut scanned: Scanned) -> Outcome {
    let (mut glob, mut count) = (None, 10);
    let mut options = call.args.from(3).filter(|_| !scanned.ranks.is_empty());
    while let Some(option) = options.next() {
        match Word::new(option).as_str() {
            "match" => glob = Some(Glob::new(options.next().ok_or(Error::SYNTAX)?)?),
            "count" => {
                let asked = u64::try_from(integer(options.next().ok_or(Error::SYNTAX)?)?).ok();
                count = asked.filter(|count| *count > 0).ok_or(Error::SYNTAX)?;
            }
            word if scanned.values.is_some_and(|(bare, _)| bare == word) => scanned.values = None,
            _ => return Err(Error::SYNTAX),
        }
    }
    let Range { start, end } = scanned.ranks;
    let count = if end - start <= SMALL {
        SMALL
    } else {
        count.min(PAGE_MEMBERS)
    };
    let from = u32::try_from(cursor).map_or(end, |cursor| {
        call.search(0, &[scanned.head, &cursor.to_be_bytes()].concat()).0
    });
    let (mut page, mut bytes, mut last, mut next): (Vec<Element<'_>>, _, _, _) = (Vec::new(), 0, 0, 0);
    call.visit(0, from..end, false, |name, value| {
        let name = name.get(scanned.head.len()..).unwrap_or_default();
        let position = name.first_chunk().copied().map_or(0, u32::from_be_bytes);
        bytes += name.len() + value.len();
        if !page.is_empty() && (page.len() as u64 >= count || bytes > PAGE_BYTES) && position != last {
            next = position;
            return false;
        }
        last = position;
        page.push((member_of(name), value));
        true
    });
    call.admit(page.iter().map(|(member, value)| member.len() + value.len()))?;
    let (mut found, mut steps) = (Vec::new(), GLOB_STEPS);
    for (member, value) in page {
        if glob
            .as_ref()
            .map_or(Ok(true), |glob| glob.matches(member, &mut steps))?
        {
            found.push(Value::bulk(member));
            found.extend(scanned.values.map(|(_, show)| Value::bulk(show(value))));
        }
    }
    call.spend(GLOB_STEPS - steps);
    reply(Value::Array(vec![Value::bulk(next.to_string()), Value::Array(found)]))
}

/// The count of `HRANDFIELD` or `ZRANDMEMBER`, if it has one, and whether it has the option that may follow.
pub(super) fn draw_options(call: &Call<'_>, option: &str) -> Result<(Option<i64>, bool), Error> {
    let count = call.args.get(2).map(integer).transpose()?;
    match call.args.len() {
        ..=3 => Ok((count, false)),
        4 if call.word(3).as_str() == option => Ok((count, true)),
        _ => Err(Error::SYNTAX),
    }
}

/// Ranks below `len` at random: up to `count` distinct ones in ascending order, or with a negative count that many of any.
pub(super) fn draw_ranks(call: &mut Call<'_>, len: u64, count: i64) -> Result<Vec<u64>, Error> {
    let wanted = if count < 0 && len > 0 {
        count.unsigned_abs()
    } else {
        count.unsigned_abs().min(len)
    };
    handled(wanted)?;
    if count < 0 {
        return Ok((0..wanted).map(|_| call.draw(len)).collect());
    }
    // Floyd's algorithm (Bentley, CACM 30(9), 1987).
    let mut ranks = BTreeSet::new();
    for bound in len - wanted..len {
        if !ranks.insert(call.draw(bound + 1)) {
            ranks.insert(bound);
        }
    }
    Ok(ranks.into_iter().collect())
}

/// The elements of the first key at these ranks.
pub(super) fn at_ranks<'s>(call: &'s Call<'_>, ranks: &[u64]) -> Result<Vec<Element<'s>>, Error> {
    let elements: Vec<_> = ranks.iter().map(|rank| call.element(0, *rank)).collect();
    call.admit(elements.iter().map(|(name, value)| name.len() + value.len()))?;
    Ok(elements)
}

/// The reply to a draw: without a count its one member, and otherwise all, or pairs of them and their values.
pub(super) fn drawn(mut values: Vec<Value<'static>>, (count, is_paired): (Option<i64>, bool)) -> Outcome {
    reply(match count {
        None => values.pop().unwrap_or(Value::Nil),
        Some(_) if is_paired => Value::Pairs(values),
        Some(_) => Value::Array(values),
    })
}
