//! The commands of sorted sets. A member is two elements: the first half of the collection is in the order of scores, and the second is
//! an [index] by member.

pub(crate) mod combine;
pub(crate) mod range;
pub(super) mod writer;

use std::cmp::Ordering;
use std::ops::Range;

use generation_proto::collection::Kind::SortedSet;
use generation_proto::collection::{BY_MEMBER, BY_SCORE, score_of, sortable};

use self::writer::{Rule, Writer};
use super::algebra::Members;
use super::batch::{self, Batch};
use super::index::{self, ranked_name};
use super::members::{self, Scanned, member_of, name_of, ranked};
use super::pile::Pile;
use super::{Call, End, Outcome, Shape, count, end_of, positive, reply, span, timeout};
use crate::number::{format_f64, parse_f64};
use crate::value::{Error, Value};

/// The number of members.
pub(super) fn len_of(call: &Call<'_>, key: usize) -> Result<u64, Error> {
    Ok(call.count(key, SortedSet)? / 2)
}

/// The score in an element of the index.
fn indexed(value: &[u8]) -> f64 {
    value.first_chunk().copied().map_or(0.0, score_of)
}

pub(super) fn score(call: &Call<'_>, key: usize, member: &[u8]) -> Option<f64> {
    index::find(call, key, &name_of(&[BY_MEMBER], member)).1.map(score_of)
}

/// How many members have a lower score.
pub(super) fn rank_of_score(call: &Call<'_>, key: usize, score: f64) -> u64 {
    call.search(key, &ranked_name(sortable(score), &[])).0
}

/// Removes the members of some ranks that `is_taken` chooses. Returns their number.
fn take(
    call: &mut Call<'_>,
    key: usize,
    mut ranks: Range<u64>,
    is_taken: impl Fn(&[u8]) -> bool,
) -> Result<u64, Error> {
    let mut removed = 0;
    while !ranks.is_empty() {
        let mut short = Batch::new((key, SortedSet), usize::MAX);
        let mut long = Pile::new();
        let mut taken = Vec::new();
        call.walk(key, ranks.clone(), true, |call, (name, _)| {
            ranks.end -= 1;
            call.spend_bytes(name.len());
            let member = ranked(name).0;
            if is_taken(member) {
                taken.push(ranks.end);
                if index::is_long_member(member) {
                    long.push(call, &[member], ())?;
                } else {
                    short.push(call, &[&name_of(&[BY_MEMBER], member)], None);
                }
            }
            Ok(long.has_room() && !short.is_full())
        })?;
        taken.reverse();
        call.cut(key, SortedSet, &taken)?;
        short.apply(call, batch::always())?;
        for (member, ()) in long.iter() {
            call.pace()?;
            index::remove(call, key, member)?;
        }
        removed += taken.len() as u64;
    }
    Ok(removed)
}

/// Removes all members of some ranks.
fn take_all(call: &mut Call<'_>, key: usize, ranks: Range<u64>) -> Result<u64, Error> {
    match len_of(call, key)? {
        len @ 1.. if ranks == (0..len) => call.splice(key, SortedSet, 0..2 * len, &[]).map(|()| len),
        _ => take(call, key, ranks, |_| true),
    }
}

/// Adds a member that is new to them.
pub(super) fn collect(call: &Call<'_>, members: &mut Members, (member, score): (&[u8], f64)) -> Result<(), Error> {
    call.spend_bytes(member.len());
    members.push(call, &[&name_of(&[BY_MEMBER], member)], sortable(score))
}

/// Puts members into the order of their ranks.
fn sort_by_score(call: &mut Call<'_>, members: &mut Members) -> Result<(), Error> {
    members.sort(call, |left, right| {
        (left.1, member_of(&left.0[1..])).cmp(&(right.1, member_of(&right.0[1..])))
    })
}

/// Replaces whatever a key holds by these members, which are distinct.
pub(super) fn store(call: &mut Call<'_>, key: usize, mut members: Members) -> Outcome {
    members.sort(call, |left, right| left.0.cmp(right.0))?;
    call.open(key)?;
    call.remove(key)?;
    // The long ones are added one by one, because each depends on its neighbours.
    let len = members.len();
    let mut long = Members::new();
    for (name, score) in members.iter() {
        call.proceed(1);
        if index::is_long(name) {
            long.push(call, &[name], *score)?;
            call.pace()?;
        }
    }
    if !long.is_empty() {
        members.retain(call, |_, name, score| (!index::is_long(name)).then_some(score))?;
    }
    call.insert(
        (key, SortedSet),
        0,
        members.iter().map(|(name, score)| (name, &score[..])),
    )?;
    sort_by_score(call, &mut members)?;
    let mut rest = members.iter();
    let mut rank = 0;
    while rest.len() > 0 {
        let mut batch = Pile::new();
        while let Some((name, score)) = batch.has_room().then(|| rest.next()).flatten() {
            batch.push(call, &[&[BY_SCORE], score, member_of(&name[1..])], ())?;
        }
        call.insert((key, SortedSet), rank, batch.iter().map(|(name, ())| (name, &[][..])))?;
        call.pace()?;
        rank += batch.len() as u64;
    }
    for (name, score) in long.iter() {
        call.pace()?;
        index::put(call, key, name, index::find(call, key, name), *score)?;
    }
    count(len)
}

pub(crate) fn add(call: &mut Call<'_>, is_incrby: bool) -> Outcome {
    let args = call.args;
    let mut flags = [false, false, false, false, false, is_incrby];
    let mut at = 2;
    while let Some(flag) = ["nx", "xx", "gt", "lt", "ch", "incr"].iter().position(|flag| {
        args.get(at)
            .is_some_and(|word| word.eq_ignore_ascii_case(flag.as_bytes()))
    }) {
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
        call.proceed(4);
        score.ok_or(Error::NOT_A_FLOAT)?;
        call.check_len(member.len())?;
    }
    len_of(call, 0)?;
    let rule = Rule {
        wants_member: (nx || xx).then_some(xx),
        wants_order: (gt || lt).then_some(if gt { Ordering::Greater } else { Ordering::Less }),
        counts_changes,
    };
    let mut writer = Writer::new(rule, (args.len() - at) / 2);
    for (score, member) in pairs() {
        call.proceed(4);
        let score = score.unwrap_or_default();
        if is_added {
            return reply(writer::increment(call, rule, member, score)?.map_or(Value::Nil, Value::Double));
        }
        writer.put(call, member, score)?;
    }
    count(writer.finish(call)?)
}

pub(crate) fn remove(call: &mut Call<'_>) -> Outcome {
    len_of(call, 0)?;
    let args = call.args;
    count(writer::remove(call, args.from(2), args.len() - 2)?)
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
    call.each(2, |call, member| {
        score(call, 0, member).map_or(Value::Nil, Value::Double)
    })
}

/// `ZRANK` and `ZREVRANK`.
pub(crate) fn rank(call: &mut Call<'_>, from: End) -> Outcome {
    let with_score = match call.args.len() {
        3 => false,
        4 if call.word(3).as_str() == "withscore" => true,
        4 => return Err(Error::SYNTAX),
        _ => return Err(call.arity()),
    };
    let len = len_of(call, 0)?;
    let member = call.args.at(2);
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

/// Removes the member at an end of a sorted set of `len`, which is not empty. Returns it and its score.
fn pop_one(call: &mut Call<'_>, (key, len): (usize, u64), end: End) -> Result<[Value<'static>; 2], Error> {
    let ranks = end_of(len, 1, end == End::Back);
    let (member, score) = ranked(call.element(key, ranks.start).0);
    call.spend_bytes(member.len());
    call.check_copy(member.len())?;
    let member = member.to_vec();
    call.splice(key, SortedSet, ranks, &[])?;
    index::remove(call, key, &member).map(|()| [Value::Bulk(member.into()), Value::Double(score)])
}

/// `ZPOPMIN` and `ZPOPMAX`.
pub(crate) fn pop(call: &mut Call<'_>, end: End) -> Outcome {
    if call.args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let wanted = call.args.get(2).map(positive).transpose()?;
    reply(match (len_of(call, 0)?, wanted) {
        (0, _) => Value::Array(Vec::new()),
        (len, None) => Value::Array(pop_one(call, (0, len), end)?.into()),
        (len, Some(wanted)) => {
            let ranks = end_of(len, wanted, end == End::Back);
            let popped = span::whole(
                call,
                0,
                ranks.clone(),
                end == End::Back,
                Shape::Ranked { with_scores: true },
            )?;
            take_all(call, 0, ranks).map(|_| popped)?
        }
    })
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub(crate) fn pop_any(call: &mut Call<'_>, end: End) -> Outcome {
    let args = call.args;
    timeout(args.at(args.len() - 1))?;
    let Some((key, stored)) = call.first_present(args.len() - 2, SortedSet)? else {
        return reply(Value::NilArray);
    };
    let [member, score] = pop_one(call, (key, stored / 2), end)?;
    reply(Value::Array(vec![Value::bulk(args.at(1 + key)), member, score]))
}

/// `ZMPOP` and `BZMPOP`.
pub(crate) fn pop_many(call: &mut Call<'_>, has_timeout: bool) -> Outcome {
    let (keys, end, wanted) = call.multi_pop(["min", "max"], has_timeout)?;
    let Some((key, stored)) = call.first_present(keys.len(), SortedSet)? else {
        return reply(Value::NilArray);
    };
    let ranks = end_of(stored / 2, wanted, end == End::Back);
    let mut rows = call.rows();
    call.walk(key, ranks.clone(), end == End::Back, |call, (name, _)| {
        let (member, score) = ranked(name);
        let pair = Value::Array(vec![Value::Bulk(member.into()), Value::Double(score)]);
        call.show(&mut rows, &pair).map(|()| true)
    })?;
    take_all(call, key, ranks)?;
    reply(Value::Array(vec![
        Value::bulk(call.args.at(keys.start + key)),
        rows.array(),
    ]))
}

pub(crate) fn draw(call: &mut Call<'_>) -> Outcome {
    let options = members::draw_options(call, "withscores")?;
    let len = len_of(call, 0)?;
    members::draw(call, len, options, |(name, _)| {
        (ranked(name).0, Value::Double(ranked(name).1))
    })
}

pub(crate) fn scan(call: &mut Call<'_>) -> Outcome {
    let cursor = members::cursor(call)?;
    let len = len_of(call, 0)?;
    let scanned = Scanned {
        ranks: len..2 * len,
        head: &[BY_MEMBER],
        values: Some(("noscores", |value| format_f64(indexed(value)).into_bytes())),
    };
    members::scan(call, cursor, scanned)
}
