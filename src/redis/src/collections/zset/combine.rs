//! Unions, intersections and differences of sorted sets. A plain set takes part with scores of 1.

use std::collections::BTreeMap;

use generation_proto::collection::Kind;

use super::{Scored, flat, ranked, score, store};
use crate::collections::members::{member_of, name_of};
use crate::collections::{Call, Held, MAX_HANDLED, Operation, Outcome, at_least, count, handled, reply, too_many};
use crate::number::parse_f64;
use crate::value::{Error, Value};
use crate::word::integer;

/// Searches of one intersection or difference.
const MAX_SEARCHES: u64 = 4 * MAX_HANDLED;

/// What becomes of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    Members,
    Count,
    Stored,
}

#[derive(Debug, Clone, Copy)]
struct Input {
    key: usize,
    is_plain: bool,
    len: u64,
    weight: f64,
}

impl Input {
    fn new(call: &Call<'_>, key: usize) -> Result<Self, Error> {
        let is_plain = matches!(call.keys.held(key), Held::Collection(Kind::Set, _));
        let len = if is_plain {
            call.count(key, Kind::Set)?
        } else {
            super::len_of(call, key)?
        };
        Ok(Self {
            key,
            is_plain,
            len,
            weight: 1.0,
        })
    }

    /// Visits its members with their weighted scores until `visit` returns `false`.
    fn visit<'s>(self, call: &'s Call<'_>, mut visit: impl FnMut(&'s [u8], f64) -> bool) {
        call.visit(self.key, 0..self.len, false, |name, _| {
            let (member, score) = if self.is_plain {
                (member_of(name), 1.0)
            } else {
                ranked(name)
            };
            visit(member, number(score * self.weight))
        });
    }

    fn weighted(self, call: &Call<'_>, member: &[u8]) -> Option<f64> {
        let own = if self.is_plain {
            call.search(self.key, &name_of(&[], member)).1.map(|_| 1.0)
        } else {
            score(call, self.key, member)
        };
        own.map(|score| score * self.weight)
    }
}

/// Infinities that cancel give 0.
fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

struct Options {
    inputs: Vec<Input>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    limit: u64,
}

impl Options {
    fn new(call: &Call<'_>, operation: Operation, output: Output) -> Result<Self, Error> {
        let (args, name, first) = (call.args, call.name, usize::from(output == Output::Stored));
        let keys = usize::try_from(integer(args.at(1 + first))?)
            .ok()
            .filter(|keys| *keys > 0);
        let keys = keys.ok_or_else(|| format!("ERR at least 1 input key is needed for '{name}' command"))?;
        let mut at = Some(keys.saturating_add(2 + first))
            .filter(|at| *at <= args.len())
            .ok_or(Error::SYNTAX)?;
        let mut options = Self {
            inputs: (first..first + keys)
                .map(|key| Input::new(call, key))
                .collect::<Result<_, _>>()?,
            aggregate: |sum, score| number(sum + score),
            with_scores: false,
            limit: 0,
        };
        let (is_counted, is_weighted) = (
            output == Output::Count,
            output != Output::Count && operation != Operation::Difference,
        );
        while at < args.len() {
            at += match call.word(at).as_str() {
                "weights" if is_weighted && at + keys < args.len() => {
                    for (input, weight) in options.inputs.iter_mut().zip(args.from(at + 1)) {
                        input.weight = parse_f64(weight).ok_or(Error::new("ERR weight value is not a float"))?;
                    }
                    1 + keys
                }
                "aggregate" if is_weighted => {
                    options.aggregate = match call.word(at + 1).as_str() {
                        "sum" => |sum, score| number(sum + score),
                        "min" => f64::min,
                        "max" => f64::max,
                        _ => return Err(Error::SYNTAX),
                    };
                    2
                }
                "withscores" if first == 0 && !is_counted => {
                    options.with_scores = true;
                    1
                }
                "limit" if is_counted && at + 1 < args.len() => {
                    options.limit = at_least(0, args.at(at + 1), "ERR LIMIT can't be negative")?;
                    2
                }
                _ => return Err(Error::SYNTAX),
            };
        }
        Ok(options)
    }

    fn union<'s>(&self, call: &'s Call<'_>) -> Result<Vec<(&'s [u8], f64)>, Error> {
        handled(self.inputs.iter().map(|input| input.len).sum())?;
        let mut scores = BTreeMap::new();
        for input in &self.inputs {
            input.visit(call, |member, score| {
                let aggregate = |sum: &mut f64| *sum = (self.aggregate)(*sum, score);
                scores.entry(member).and_modify(aggregate).or_insert(score);
                true
            });
        }
        Ok(scores.into_iter().collect())
    }

    /// The members of the first input that are in all others, or in none.
    fn filter<'s>(&self, call: &'s Call<'_>, is_common: bool) -> Result<Vec<(&'s [u8], f64)>, Error> {
        let most = if self.limit == 0 { u64::MAX } else { self.limit };
        let (mut found, mut searches) = (Vec::new(), 0);
        handled(self.inputs[0].len.min(most))?;
        self.inputs[0].visit(call, |member, score| {
            let mut others = self.inputs[1..].iter().inspect(|_| searches += 1);
            let score = others.try_fold(score, |sum, other| match other.weighted(call, member) {
                Some(score) => is_common.then(|| (self.aggregate)(sum, score)),
                None => (!is_common).then_some(sum),
            });
            found.extend(score.map(|score| (member, score)));
            searches <= MAX_SEARCHES && (found.len() as u64) < most
        });
        (searches <= MAX_SEARCHES)
            .then_some(found)
            .ok_or_else(|| too_many(MAX_SEARCHES))
    }
}

/// `ZUNION`, `ZINTER`, `ZDIFF`, their forms that store, and `ZINTERCARD`.
pub(crate) fn combined(call: &mut Call<'_>, operation: Operation, output: Output) -> Outcome {
    let mut options = Options::new(call, operation, output)?;
    if operation != Operation::Difference {
        // Sums are made in this order in Redis too, so they round alike.
        options.inputs.sort_by_key(|input| input.len);
    }
    let mut found = if operation == Operation::Union {
        options.union(call)?
    } else {
        options.filter(call, operation == Operation::Intersection)?
    };
    if output == Output::Count {
        return count(found.len());
    }
    call.admit(found.iter().map(|(member, _)| member.len()))?;
    found.sort_unstable_by(|left, right| left.1.total_cmp(&right.1).then(left.0.cmp(right.0)));
    let members: Vec<Scored> = found
        .into_iter()
        .map(|(member, score)| (member.to_vec(), score))
        .collect();
    match (output == Output::Stored, options.with_scores) {
        (true, _) => store(call, &members),
        (false, true) => reply(Value::Pairs(flat(members))),
        (false, false) => reply(Value::Array(
            members.into_iter().map(|(member, _)| Value::bulk(member)).collect(),
        )),
    }
}
