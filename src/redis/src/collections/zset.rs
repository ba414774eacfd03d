//! The commands of sorted sets. A member is two elements: the first half of the collection is in the order of scores, and the second is
//! an index by member.

pub(crate) mod combine;
pub(crate) mod range;

use std::ops::Range;

use generation_proto::collection::Kind::SortedSet;
use generation_proto::collection::{BY_MEMBER, BY_SCORE, score_of, sortable};

use super::members::{self, Scanned, name_of};
use super::{Call, End, Outcome, count, end_of, positive, reply, timeout};
use crate::number::{format_f64, parse_f64};
use crate::value::{Error, Value};

/// A member with its score.
type Scored = (Vec<u8>, f64);

/// The number of members.
fn len_of(call: &Call<'_>, key: usize) -> Result<u64, Error> {
    Ok(call.count(key, SortedSet)? / 2)
}

fn ranked_name(score: [u8; 8], member: &[u8]) -> Vec<u8> {
    [&[BY_SCORE][..], &score, member].concat()
}

/// The member and the score of an element of the first half.
pub(super) fn ranked(name: &[u8]) -> (&[u8], f64) {
    let parts = name.get(1..).and_then(<[u8]>::split_first_chunk);
    parts.map_or((name, 0.0), |(score, member)| (member, score_of(*score)))
}

/// The score in an element of the index.
fn indexed(value: &[u8]) -> f64 {
    value.try_into().map_or(0.0, score_of)
}

fn score(call: &Call<'_>, key: usize, member: &[u8]) -> Option<f64> {
    call.search(key, &name_of(&[BY_MEMBER], member)).1.map(indexed)
}

/// Gives a member of the first key the score that `decide` makes of its present one, if any. Returns both.
pub(super) fn put(
    call: &mut Call<'_>,
    member: &[u8],
    decide: impl FnOnce(Option<f64>) -> Result<Option<f64>, Error>,
) -> Result<(Option<f64>, Option<f64>), Error> {
    let name = name_of(&[BY_MEMBER], member);
    let (rank, old) = call.search(0, &name);
    let old = old.map(indexed);
    let new = decide(old)?;
    if let Some(score) = new.map(sortable).filter(|new| Some(*new) != old.map(sortable)) {
        call.splice(0, SortedSet, rank..rank + u64::from(old.is_some()), &[(&name, &score)])?;
        if let Some(old) = old {
            call.delete(0, SortedSet, &ranked_name(sortable(old), member))?;
        }
        call.put(0, SortedSet, (&ranked_name(score, member), &[]))?;
    }
    Ok((old, new))
}

/// The members of some ranks.
fn scored(call: &Call<'_>, key: usize, ranks: Range<u64>, is_backwards: bool) -> Result<Vec<Scored>, Error> {
    let elements = call.elements(key, ranks, is_backwards)?.into_iter();
    Ok(elements
        .map(|(name, _)| ranked(name))
        .map(|(member, score)| (member.to_vec(), score))
        .collect())
}

/// Removes the members of some ranks, and returns them.
fn take(call: &mut Call<'_>, key: usize, ranks: Range<u64>, is_backwards: bool) -> Result<Vec<Scored>, Error> {
    let taken = scored(call, key, ranks.clone(), is_backwards)?;
    call.splice(key, SortedSet, ranks, &[])?;
    for (member, _) in &taken {
        call.delete(key, SortedSet, &name_of(&[BY_MEMBER], member))?;
    }
    Ok(taken)
}

/// Replaces whatever the first key holds by these members, which are distinct.
fn store(call: &mut Call<'_>, members: &[Scored]) -> Outcome {
    let both = members.iter().flat_map(|(member, score)| {
        let score = sortable(*score);
        [
            (ranked_name(score, member), Vec::new()),
            (name_of(&[BY_MEMBER], member), score.to_vec()),
        ]
    });
    let mut elements: Vec<_> = both.collect();
    elements.sort_unstable();
    call.store(0, SortedSet, &elements)?;
    count(members.len())
}

/// Members and scores in turn.
fn flat(members: Vec<Scored>) -> Vec<Value<'static>> {
    let pairs = members
        .into_iter()
        .map(|(member, score)| [Value::bulk(member), Value::Double(score)]);
    pairs.flatten().collect()
}

#[expect(clippy::float_cmp, reason = "a score has changed unless it is the same number")]
pub(crate) fn add(call: &mut Call<'_>, is_incrby: bool) -> Outcome {
    let args = call.args;
    let (mut flags, mut at) = ([false, false, false, false, false, is_incrby], 2);
    while let Some(flag) = ["nx", "xx", "gt", "lt", "ch", "incr"]
        .iter()
        .position(|flag| *flag == call.word(at).as_str())
    {
        (flags[flag], at) = (true, at + 1);
    }
    let [nx, xx, gt, lt, counts_changes, is_added] = flags;
    let conflict = match args.len() - at {
        left if left == 0 || left % 2 == 1 => return Err(Error::SYNTAX),
        _ if nx && xx => "ERR XX and NX options at the same time are not compatible",
        _ if (nx && (gt || lt)) || (gt && lt) => "ERR GT, LT, and/or NX options at the same time are not compatible",
        left if is_added && left > 2 => "ERR INCR option supports a single increment-element pair",
        _ => "",
    };
    if !conflict.is_empty() {
        return Err(Error::new(conflict));
    }
    let pairs = || {
        (at..args.len())
            .step_by(2)
            .map(|at| (parse_f64(args.at(at)), args.at(at + 1)))
    };
    for (score, member) in pairs() {
        score.ok_or(Error::NOT_A_FLOAT)?;
        call.check_len(member.len())?;
    }
    len_of(call, 0)?;
    let (mut counted, mut last) = (0_usize, None);
    for (score, member) in pairs() {
        let decide = |old: Option<f64>| {
            let new = score.unwrap_or_default() + old.filter(|_| is_added).unwrap_or_default();
            match old {
                None => Ok((!xx).then_some(new)),
                Some(_) if nx => Ok(None),
                Some(_) if new.is_nan() => Err(Error::new("ERR resulting score is not a number (NaN)")),
                Some(old) => Ok((!(gt && new <= old || lt && new >= old)).then_some(new)),
            }
        };
        let old;
        (old, last) = put(call, member, decide)?;
        counted += usize::from(last.is_some_and(|new| old.is_none_or(|old| counts_changes && old != new)));
    }
    if is_added {
        reply(last.map_or(Value::Nil, Value::Double))
    } else {
        count(counted)
    }
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    let mut removed = 0_usize;
    for member in call.args.from(2) {
        if let (rank, Some(value)) = call.search(0, &name_of(&[BY_MEMBER], member)) {
            let name = ranked_name(sortable(indexed(value)), member);
            call.splice(0, SortedSet, rank..rank + 1, &[])?;
            removed += usize::from(call.delete(0, SortedSet, &name)?);
        }
    }
    count(removed)
}

pub(crate) fn len(call: &mut Call<'_>) -> Outcome {
    count(len_of(call, 0)?)
}

pub(crate) fn get(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    reply(score(call, 0, call.args.at(2)).map_or(Value::Nil, Value::Double))
}

pub(crate) fn get_many(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    let scores = call
        .args
        .from(2)
        .map(|member| score(call, 0, member).map_or(Value::Nil, Value::Double));
    reply(Value::Array(scores.collect()))
}

/// `ZRANK` and `ZREVRANK`.
pub(crate) fn rank(call: &mut Call<'_>, from: End) -> Outcome {
    let with_score = match call.args.len() {
        3 => false,
        4 if call.word(3).as_str() == "withscore" => true,
        4 => return Err(Error::SYNTAX),
        _ => return Err(call.arity()),
    };
    let (len, member) = (len_of(call, 0)?, call.args.at(2));
    let Some(score) = score(call, 0, member) else {
        return reply(if with_score { Value::NilArray } else { Value::Nil });
    };
    let (rank, _) = call.search(0, &ranked_name(sortable(score), member));
    let rank = Value::count(if from == End::Front {
        rank
    } else {
        len.saturating_sub(rank + 1)
    });
    reply(if with_score {
        Value::Array(vec![rank, Value::Double(score)])
    } else {
        rank
    })
}

/// Pops from the first of some keys that has members. Returns that key's position.
fn pop_first(
    call: &mut Call<'_>,
    keys: usize,
    wanted: u64,
    is_max: bool,
) -> Result<Option<(usize, Vec<Scored>)>, Error> {
    for key in 0..keys {
        if let len @ 1.. = len_of(call, key)? {
            return Ok(Some((key, take(call, key, end_of(len, wanted, is_max), is_max)?)));
        }
    }
    Ok(None)
}

/// `ZPOPMIN` and `ZPOPMAX`.
pub(crate) fn pop(call: &mut Call<'_>, end: End) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let (wanted, is_max) = (call.args.get(2).map(positive).transpose()?, end == End::Back);
    let popped = flat(pop_first(call, 1, wanted.unwrap_or(1), is_max)?.unwrap_or_default().1);
    reply(if wanted.is_some() {
        Value::Pairs(popped)
    } else {
        Value::Array(popped)
    })
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub(crate) fn pop_any(call: &mut Call<'_>, end: End) -> Outcome {
    let (args, is_max) = (call.args, end == End::Back);
    timeout(args.at(args.len() - 1))?;
    reply(
        pop_first(call, args.len() - 2, 1, is_max)?.map_or(Value::NilArray, |(key, popped)| {
            Value::Array(
                std::iter::once(Value::bulk(args.at(1 + key)))
                    .chain(flat(popped))
                    .collect(),
            )
        }),
    )
}

/// `ZMPOP` and `BZMPOP`.
pub(crate) fn pop_many(call: &mut Call<'_>, has_timeout: bool) -> Outcome {
    let (keys, end, wanted) = call.multi_pop(["min", "max"], has_timeout)?;
    let (args, first) = (call.args, keys.start);
    reply(
        pop_first(call, keys.len(), wanted, end == End::Back)?.map_or(Value::NilArray, |(key, popped)| {
            let pairs = popped.into_iter().map(|member| Value::Array(flat(vec![member])));
            Value::Array(vec![Value::bulk(args.at(first + key)), Value::Array(pairs.collect())])
        }),
    )
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    let options = members::draw_options(call, "withscores")?;
    let ranks = members::draw_ranks(call, len_of(call, 0)?, options.0.unwrap_or(1))?;
    let shown = members::at_ranks(call, &ranks)?.into_iter().flat_map(|(name, _)| {
        let (member, score) = ranked(name);
        [Some(Value::bulk(member)), options.1.then_some(Value::Double(score))]
    });
    members::drawn(shown.flatten().collect(), options)
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome {
    let (cursor, len) = (members::cursor(call)?, len_of(call, 0)?);
    let scanned = Scanned {
        ranks: len..2 * len,
        head: &[BY_MEMBER],
        values: Some(("noscores", |value| format_f64(indexed(value)).into_bytes())),
    };
    members::scan(call, cursor, scanned)
}
