//! The commands that [combine](crate::collections::algebra) sorted sets.

use generation_proto::collection::Kind::SortedSet;
use generation_proto::collection::score_of;

use super::{sort_by_score, store};
use crate::collections::algebra::{Combination, number};
use crate::collections::members::member_of;
use crate::collections::{Call, Operation, Outcome, at_least, count, reply};
use crate::number::parse_f64;
use crate::value::{Error, Value};
use crate::word::integer;

/// What becomes of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Output {
    Members,
    Count,
    Stored,
}

struct Options {
    combination: Combination,
    with_scores: bool,
    limit: u64,
}

impl Options {
    fn new(call: &mut Call<'_>, operation: Operation, output: Output) -> Result<Self, Error> {
        let args = call.args;
        let name = call.name;
        let first = usize::from(output == Output::Stored);
        let keys = usize::try_from(integer(args.at(1 + first))?)
            .ok()
            .filter(|keys| *keys > 0);
        let keys = keys.ok_or_else(|| format!("ERR at least 1 input key is needed for '{name}' command"))?;
        let mut at = Some(keys.saturating_add(2 + first))
            .filter(|at| *at <= args.len())
            .ok_or(Error::SYNTAX)?;
        let mut options = Self {
            combination: Combination::new(call, first..first + keys, SortedSet, operation)?,
            with_scores: false,
            limit: 0,
        };
        let is_counted = output == Output::Count;
        let is_weighted = output != Output::Count && operation != Operation::Difference;
        while at < args.len() {
            at += match call.word(at).as_str() {
                "weights" if is_weighted && at + keys < args.len() => {
                    for (input, weight) in options.combination.inputs.iter_mut().zip(args.from(at + 1)) {
                        input.weight = parse_f64(weight).ok_or(Error::new("ERR weight value is not a float"))?;
                    }
                    1 + keys
                }
                "aggregate" if is_weighted => {
                    options.combination.aggregate = match call.word(at + 1).as_str() {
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
}

/// `ZUNION`, `ZINTER`, `ZDIFF`, their forms that store, and `ZINTERCARD`.
pub(crate) fn combined(call: &mut Call<'_>, operation: Operation, output: Output) -> Outcome {
    let options = Options::new(call, operation, output)?;
    if output == Output::Count {
        return count(options.combination.count(call, options.limit)?);
    }
    let mut found = options.combination.members(call)?;
    if output == Output::Stored {
        return store(call, 0, found);
    }
    sort_by_score(call, &mut found)?;
    let mut rows = call.rows();
    for (name, score) in found.iter() {
        call.pace()?;
        let member = Value::Bulk(member_of(&name[1..]).into());
        call.spend(if options.with_scores {
            rows.push_pair(&member, &Value::Double(score_of(*score)))?
        } else {
            rows.push(&member)?
        });
    }
    reply(rows.array())
}
