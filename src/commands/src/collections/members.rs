//! What hashes, sets and sorted sets share: members in the order of their positions, writes and scans of them, and random draws.

use std::collections::BTreeSet;
use std::ops::Range;

use generation_proto::collection::{BY_SCORE, Kind, POSITION_LEN, score_of};
use generation_proto::glob::Glob;
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use super::batch::{Accept, Batch, Change, Found};
use super::{Call, Element, Outcome, negatable, reply};
use crate::scan::{INVALID_CURSOR, matches};
use crate::value::{Error, Value};
use crate::word::{Word, integer};

/// A collection of up to so many members is scanned in one call, as in Redis.
const SMALL: u64 = 128;

/// Members and bytes after which a call of a scan ends, whatever its count.
const PAGE_MEMBERS: u64 = 16 << 10;
const PAGE_BYTES: usize = 1 << 20;

/// Distinct members that are drawn without passing all others.
const FEW: u64 = 16 << 10;

/// The least that a member takes in a reply.
const EMPTY_MEMBER_BYTES: usize = 6;

/// The longest name that needs no allocation.
const SHORT_NAME: usize = 64;

/// A stored name.
pub(super) type Name = SmallVec<u8, SHORT_NAME>;

/// The hash whose lower half is the position of a member.
#[inline]
pub(super) fn hash_of(member: &[u8]) -> u64 {
    SipHasher13::new().hash(member)
}

/// The stored name of a member, after `head`.
///
/// The hash has a fixed key, so stored elements and cursors mean the same in every cluster. Members that collide cost a search nothing.
#[inline]
pub(super) fn name_of(head: &[u8], member: &[u8]) -> Name {
    let position = hash_of(member) as u32;
    let len = head.len() + POSITION_LEN + member.len();
    let mut name = if len <= SHORT_NAME {
        Name::from([0; SHORT_NAME])
    } else {
        Name::from(vec![0; len])
    };
    name.truncate(len);
    let (start, rest) = name.split_at_mut(head.len());
    start.copy_from_slice(head);
    rest[..POSITION_LEN].copy_from_slice(&position.to_be_bytes());
    rest[POSITION_LEN..].copy_from_slice(member);
    name
}

/// The member of a stored name without a head.
pub(super) fn member_of(name: &[u8]) -> &[u8] {
    name.get(POSITION_LEN..).unwrap_or_default()
}

/// The member and the score of an element of a sorted set's first half.
pub(super) fn ranked(name: &[u8]) -> (&[u8], f64) {
    let parts = name.get(1..).and_then(<[u8]>::split_first_chunk);
    parts.map_or((name, 0.0), |(score, member)| (member, score_of(*score)))
}

/// Writes members of the first key, which is a set or a hash without expiries. Its owner ends with [`Writer::apply`].
#[derive(Debug)]
pub(super) struct Writer {
    batch: Batch,
    kind: Kind,
    counted: usize,
}

impl Writer {
    /// A writer of at most so many members.
    #[inline]
    pub(super) const fn new(kind: Kind, members: usize) -> Self {
        Self {
            batch: Batch::new((0, kind), members),
            kind,
            counted: 0,
        }
    }

    /// Gives a member a value, or without one removes it. Their lengths have been checked.
    #[inline]
    pub(super) fn write(&mut self, call: &mut Call<'_>, member: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        let name = &name_of(&[], member);
        let accept = Self::counting(self.kind, &mut self.counted);
        self.batch.add(call, Change { name, value }, accept)
    }

    /// Makes the writes that it holds. Returns how many members it has added or removed in all.
    #[inline]
    pub(super) fn apply(&mut self, call: &mut Call<'_>) -> Result<usize, Error> {
        self.batch.apply(call, Self::counting(self.kind, &mut self.counted))?;
        Ok(self.counted)
    }

    /// A field is written even if it has that value, but a set's member only if it comes or goes.
    #[inline]
    fn counting(kind: Kind, counted: &mut usize) -> impl Accept {
        move |_: &Call<'_>, change: Change<'_>, found: Found<'_>| {
            let counts = change.value.is_some() != found.value.is_some();
            *counted += usize::from(counts);
            Ok(counts || kind == Kind::Hash)
        }
    }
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
pub(super) fn scan(call: &mut Call<'_>, cursor: u64, scanned: Scanned) -> Outcome {
    scan_where(call, cursor, scanned, |_, _| Ok(true))
}

/// A [`scan`] that shows the members whose stored names `is_shown` accepts.
pub(super) fn scan_where(
    call: &mut Call<'_>,
    cursor: u64,
    mut scanned: Scanned,
    is_shown: impl Fn(&Call<'_>, &[u8]) -> Result<bool, Error>,
) -> Outcome {
    let mut glob = None;
    let mut count = 10;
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
    let mut found = call.rows();
    let mut seen = 0;
    let mut bytes = 0;
    let mut last = 0;
    let mut next = 0;
    call.walk(0, from.max(start)..end, false, |call, (name, value)| {
        let name = name.get(scanned.head.len()..).unwrap_or_default();
        let position = name.first_chunk().copied().map_or(0, u32::from_be_bytes);
        let member = match scanned.head {
            [] => member_of(name),
            _ => indexed_member(call, 0, (name, value)),
        };
        bytes += POSITION_LEN + member.len() + value.len();
        if seen > 0 && (seen >= count || bytes > PAGE_BYTES) && position != last {
            next = position;
            return Ok(false);
        }
        (seen, last) = (seen + 1, position);
        if glob
            .as_ref()
            .map_or(Ok(true), |glob| matches(glob, member, |work| call.spend(work)))?
            && is_shown(call, name)?
        {
            call.show(&mut found, &Value::Bulk(member.into()))?;
            if let Some((_, show)) = scanned.values {
                call.check_copy(value.len())?;
                call.show(&mut found, &Value::bulk(show(value)))?;
            }
        }
        Ok(true)
    })?;
    reply(Value::Array(vec![Value::bulk(next.to_string()), found.array()]))
}

/// The count of `HRANDFIELD` or `ZRANDMEMBER`, if it has one, and whether it has the option that may follow.
pub(super) fn draw_options(call: &Call<'_>, option: &str) -> Result<(Option<i64>, bool), Error> {
    let count = call.args.get(2).map(negatable).transpose()?;
    match call.args.len() {
        ..=3 => Ok((count, false)),
        4 if call.word(3).as_str() != option => Err(Error::SYNTAX),
        4 if count.is_some_and(|count| count.abs() > i64::MAX / 2) => Err(Error::new("ERR value is out of range")),
        4 => Ok((count, true)),
        _ => Err(Error::SYNTAX),
    }
}

/// The reply to a draw among the first `len` elements of the first key: without a count one member, and otherwise up to that many
/// distinct ones, or with a negative count that many of any. `show` gives a member and the value that may be paired with it.
pub(super) fn draw(
    call: &mut Call<'_>,
    len: u64,
    options: (Option<i64>, bool),
    show: for<'e> fn(Element<'e>) -> (&'e [u8], Value<'e>),
) -> Outcome {
    draw_among(call, (len, |place| place), options, show)
}

/// A [`draw`] among `len` elements, whose ranks `rank_of` gives.
pub(super) fn draw_among(
    call: &mut Call<'_>,
    (len, rank_of): (u64, impl Fn(u64) -> u64),
    (count, is_paired): (Option<i64>, bool),
    show: for<'e> fn(Element<'e>) -> (&'e [u8], Value<'e>),
) -> Outcome {
    let Some(count) = count else {
        let rank = call.draw(len);
        return reply(if len == 0 {
            Value::Nil
        } else {
            call.copied(show(call.element(0, rank_of(rank))).0)
        });
    };
    let mut rows = call.rows();
    let mut add = |call: &mut Call<'_>, rank| {
        call.pace()?;
        let (member, value) = show(call.element(0, rank_of(rank)));
        let member = Value::Bulk(member.into());
        let work = if is_paired {
            rows.push_pair(&member, &value)
        } else {
            rows.push(&member)
        };
        work.map(|work| call.spend(work))
    };
    let mut wanted = count.unsigned_abs().min(len);
    if count < 0 && len > 0 {
        call.check_room((count.unsigned_abs() as usize).saturating_mul(EMPTY_MEMBER_BYTES))?;
        for _ in count..0 {
            let rank = call.draw(len);
            add(call, rank)?;
        }
    } else if wanted <= FEW {
        // Floyd's algorithm (Bentley, CACM 30(9), 1987).
        let mut ranks = BTreeSet::new();
        for bound in len - wanted..len {
            let rank = call.draw(bound + 1);
            let rank = if ranks.contains(&rank) { bound } else { rank };
            ranks.insert(rank);
            add(call, rank)?;
        }
    } else {
        // Selection sampling (Knuth, TAOCP 3.4.2, algorithm S) needs no memory.
        for rank in 0..len {
            call.pace()?;
            if call.draw(len - rank) < wanted {
                wanted -= 1;
                add(call, rank)?;
            }
        }
    }
    reply(rows.array())
}

/// The member of an element of a sorted set's index, whose name lacks its first byte.
pub(super) fn indexed_member<'a>(call: &'a Call<'_>, key: usize, (name, value): Element<'a>) -> &'a [u8] {
    if value.len() <= size_of::<f64>() {
        return member_of(name);
    }
    let (rank, _) = call.search(key, &[&[BY_SCORE], value].concat());
    ranked(call.element(key, rank).0).0
}
