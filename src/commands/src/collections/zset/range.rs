//! The commands on a range of a sorted set: by rank, by score, or by member.

use std::ops::Range;

use generation_proto::collection::sortable;

use super::{collect, len_of, ranked, ranked_name, store, take, take_all};
use crate::collections::algebra::Members;
use crate::collections::{Call, End, Outcome, Shape, count, indexes, ranged, ranks};
use crate::number::parse_f64;
use crate::value::Error;
use crate::word::integer;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    Rank,
    Score,
    Member,
}

/// A place between members.
#[derive(Debug, Clone, Copy)]
enum Edge<'a> {
    First,
    Last,
    /// Before all members of this sortable score.
    Score(u64),
    /// Before this member, or if the flag is set after it.
    Member(&'a [u8], bool),
}

#[derive(Debug, Clone, Copy)]
enum Bounds<'a> {
    Indexes((i64, i64)),
    Edges(Edge<'a>, Edge<'a>),
}

impl By {
    fn edge(self, text: &[u8], is_upper: bool) -> Result<Edge<'_>, Error> {
        let open = text.strip_prefix(b"(");
        let is_after = open.is_some() != is_upper;
        if self == Self::Score {
            let score = parse_f64(open.unwrap_or(text)).ok_or(Error::new("ERR min or max is not a float"))?;
            return Ok(Edge::Score(u64::from_be_bytes(sortable(score)) + u64::from(is_after)));
        }
        match text {
            b"-" => Ok(Edge::First),
            b"+" => Ok(Edge::Last),
            [b'(' | b'[', member @ ..] => Ok(Edge::Member(member, is_after)),
            _ => Err(Error::new("ERR min or max not valid string range item")),
        }
    }

    /// Reads the two arguments from `at` on. Backwards, the upper edge comes first.
    fn bounds<'a>(self, call: &Call<'a>, at: usize, is_backwards: bool) -> Result<Bounds<'a>, Error> {
        if self == Self::Rank {
            return indexes(call.args, at).map(Bounds::Indexes);
        }
        let (lower, upper) = if is_backwards { (at + 1, at) } else { (at, at + 1) };
        Ok(Bounds::Edges(
            self.edge(call.args.at(lower), false)?,
            self.edge(call.args.at(upper), true)?,
        ))
    }
}

impl Edge<'_> {
    /// Whether it is after a member in lexical order.
    fn follows(self, member: &[u8]) -> bool {
        match self {
            Self::Member(own, is_after) => member < own || (is_after && member == own),
            _ => matches!(self, Self::Last),
        }
    }
}

fn has_one_score(call: &Call<'_>, key: usize, len: u64) -> bool {
    let score = |rank| sortable(ranked(call.element(key, rank).0).1);
    len == 0 || score(0) == score(len - 1)
}

impl Bounds<'_> {
    /// The ranks within them, ascending.
    fn ranks(self, call: &Call<'_>, key: usize, is_backwards: bool) -> Result<Range<u64>, Error> {
        let len = len_of(call, key)?;
        let rank = |edge| match edge {
            Edge::First => 0,
            Edge::Last => len,
            Edge::Score(score) => call.search(key, &ranked_name(score.to_be_bytes(), &[])).0,
            // As in Redis, this finds the members if their scores rise with them.
            Edge::Member(..) if !has_one_score(call, key, len) => {
                let mut ranks = 0..len;
                while !ranks.is_empty() {
                    let middle = ranks.start.midpoint(ranks.end);
                    if edge.follows(ranked(call.element(key, middle).0).0) {
                        ranks.start = middle + 1;
                    } else {
                        ranks.end = middle;
                    }
                }
                ranks.start
            }
            Edge::Member(member, is_after) => {
                let (_, score) = ranked(call.element(key, 0).0);
                let (rank, found) = call.search(key, &ranked_name(sortable(score), member));
                rank + u64::from(is_after && found.is_some())
            }
        };
        Ok(match self {
            Self::Indexes(indexes) if is_backwards => len - ranks(indexes, len).end..len - ranks(indexes, len).start,
            Self::Indexes(indexes) => ranks(indexes, len),
            Self::Edges(lower, upper) => {
                let start = rank(lower);
                start..rank(upper).max(start)
            }
        })
    }
}

/// The ranks that `ZRANGE` or one of its kin asks for in a key whose bounds are the arguments from `at` on; whether it goes backwards;
/// and whether it wants scores. Without a `form`, its options choose one.
fn select(
    call: &Call<'_>,
    (key, at): (usize, usize),
    form: Option<(By, End)>,
) -> Result<(Range<u64>, bool, bool), Error> {
    let is_general = form.is_none();
    let (mut by, mut is_backwards) = form.map_or((By::Rank, false), |(by, from)| (by, from == End::Back));
    let mut with_scores = false;
    let mut limit = (0, -1);
    let mut next = at + 2;
    while next < call.args.len() {
        match call.word(next).as_str() {
            "withscores" if key == 0 => with_scores = true,
            "limit" if next + 2 < call.args.len() => {
                limit = (integer(call.args.at(next + 1))?, integer(call.args.at(next + 2))?);
                next += 2;
            }
            "rev" if is_general && !is_backwards => is_backwards = true,
            "byscore" if is_general && by == By::Rank => by = By::Score,
            "bylex" if is_general && by == By::Rank => by = By::Member,
            _ => return Err(Error::SYNTAX),
        }
        next += 1;
    }
    if limit.1 != -1 && by == By::Rank {
        return Err(Error::new(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if with_scores && by == By::Member {
        return Err(Error::new(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let all = by.bounds(call, at, is_backwards)?.ranks(call, key, is_backwards)?;
    let [skipped, most] = [if by == By::Rank { 0 } else { limit.0 }, limit.1].map(i64::cast_unsigned);
    let skipped = skipped.min(all.end - all.start);
    let len = most.min(all.end - all.start - skipped);
    let start = if is_backwards {
        all.end - skipped - len
    } else {
        all.start + skipped
    };
    Ok((start..start + len, is_backwards, with_scores))
}

pub(crate) fn read(call: &mut Call<'_>, form: Option<(By, End)>) -> Outcome {
    let (ranks, is_backwards, with_scores) = select(call, (0, 2), form)?;
    ranged(ranks, is_backwards, Shape::Ranked { with_scores })
}

pub(crate) fn copy(call: &mut Call<'_>) -> Outcome {
    let ranks = select(call, (1, 3), None)?.0;
    let mut members = Members::new();
    call.walk(1, ranks, false, |call, (name, _)| {
        collect(call, &mut members, ranked(name)).map(|()| true)
    })?;
    store(call, 0, members)
}

/// `ZCOUNT` and `ZLEXCOUNT`.
pub(crate) fn len(call: &mut Call<'_>, by: By) -> Outcome {
    let ranks = by.bounds(call, 2, false)?.ranks(call, 0, false)?;
    count(ranks.end - ranks.start)
}

pub(crate) fn remove(call: &mut Call<'_>, by: By) -> Outcome {
    let bounds = by.bounds(call, 2, false)?;
    let ranks = bounds.ranks(call, 0, false)?;
    count(match bounds {
        // Members of different scores may be in any order.
        Bounds::Edges(lower, upper) if by == By::Member && !has_one_score(call, 0, len_of(call, 0)?) => {
            take(call, 0, ranks, |member| !lower.follows(member) && upper.follows(member))?
        }
        _ => take_all(call, 0, ranks)?,
    })
}
