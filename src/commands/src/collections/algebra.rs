//! Unions, intersections and differences of sets and sorted sets. A plain set takes part with scores of 1.
//!
//! Both keep their members in the order of the same names, so no member is hashed again. Inputs are used one after the other, which
//! suits the [window](super::pace) of open keys.

use generation_proto::collection::{BY_MEMBER, Kind, POSITION_LEN, score_of, sortable};

use super::index;
use super::pile::Pile;
use super::{Call, Held, Operation};
use crate::value::Error;

/// Members under their names in a sorted set's index, with their sortable scores.
pub(super) type Members = Pile<[u8; 8]>;

/// The bytes by which a union grows, beside doubling, before its repeated members are merged.
const UNMERGED_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct Input {
    key: usize,
    is_plain: bool,
    len: u64,
    pub(super) weight: f64,
}

impl Input {
    /// A set, or if `kind` is that of sorted sets, either.
    pub(super) fn new(call: &mut Call<'_>, key: usize, kind: Kind) -> Result<Self, Error> {
        call.open(key)?;
        let is_plain = kind == Kind::Set || matches!(call.held(key), Held::Collection(Kind::Set, _));
        let len = if is_plain {
            call.count(key, Kind::Set)?
        } else {
            call.count(key, kind)? / 2
        };
        Ok(Self {
            key,
            is_plain,
            len,
            weight: 1.0,
        })
    }

    /// Takes a batch of members with their weighted scores, after `skipped` others.
    fn batch(self, call: &mut Call<'_>, skipped: u64) -> Result<Members, Error> {
        let mut batch = Members::new();
        let first = if self.is_plain { 0 } else { self.len };
        call.open(self.key)?;
        call.walk(
            self.key,
            first + skipped..first + self.len,
            false,
            |call, (name, value)| {
                let parts = if self.is_plain {
                    [&[BY_MEMBER], name]
                } else {
                    [
                        &name[..=POSITION_LEN],
                        super::members::indexed_member(call, self.key, (&name[1..], value)),
                    ]
                };
                batch.push(
                    call,
                    &parts,
                    sortable(number(self.weighted(value.first_chunk().copied()))),
                )?;
                Ok(batch.has_room())
            },
        )?;
        Ok(batch)
    }

    fn weighted(self, score: Option<[u8; 8]>) -> f64 {
        score.map_or(1.0, score_of) * self.weight
    }
}

/// Infinities that cancel give 0.
pub(super) fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score + 0.0 }
}

/// An operation with its operands.
pub(super) struct Combination {
    pub(super) inputs: Vec<Input>,
    pub(super) operation: Operation,
    pub(super) aggregate: fn(f64, f64) -> f64,
}

impl Combination {
    pub(super) fn new(
        call: &mut Call<'_>,
        keys: std::ops::Range<usize>,
        kind: Kind,
        operation: Operation,
    ) -> Result<Self, Error> {
        Ok(Self {
            inputs: keys.map(|key| Input::new(call, key, kind)).collect::<Result<_, _>>()?,
            operation,
            aggregate: |sum, score| number(sum + score),
        })
    }

    /// The result, in the order of its names.
    pub(super) fn members(mut self, call: &mut Call<'_>) -> Result<Members, Error> {
        self.order(call)?;
        let mut found = Members::new();
        if self.operation != Operation::Union {
            self.filter(call, |call, batch| append(call, &mut found, batch).map(|()| true))?;
            return Ok(found);
        }
        let mut merged_bytes = 0;
        for input in &self.inputs {
            let mut done = 0;
            while done < input.len {
                let batch = input.batch(call, done)?;
                done += batch.len() as u64;
                append(call, &mut found, &batch)?;
                if found.size() > 2 * merged_bytes + UNMERGED_BYTES {
                    found = self.merge(call, found)?;
                    merged_bytes = found.size();
                }
            }
        }
        self.merge(call, found)
    }

    /// The size of an intersection, up to `limit` unless that is 0.
    pub(super) fn count(mut self, call: &mut Call<'_>, limit: u64) -> Result<u64, Error> {
        self.order(call)?;
        let most = if limit == 0 { u64::MAX } else { limit };
        let mut count = 0;
        self.filter(call, |_, batch| {
            count += batch.len() as u64;
            Ok(count < most)
        })?;
        Ok(count.min(most))
    }

    /// Puts the smallest inputs first. Sums are made in this order in Redis too, so they round alike.
    fn order(&mut self, call: &mut Call<'_>) -> Result<(), Error> {
        if self.operation != Operation::Difference {
            call.expect(self.inputs.len() * 16)?;
            self.inputs.sort_by(|left, right| {
                call.proceed(1);
                left.len.cmp(&right.len)
            });
        }
        Ok(())
    }

    /// Makes one of the members that have the same name.
    fn merge(&self, call: &mut Call<'_>, mut all: Members) -> Result<Members, Error> {
        all.sort(call, |left, right| left.0.cmp(right.0))?;
        let mut merged = Members::new();
        for (name, score) in all.iter() {
            call.pace()?;
            call.spend(2);
            call.spend_bytes(name.len());
            match merged.last_mut() {
                Some((last, sum)) if last == name => {
                    *sum = sortable((self.aggregate)(score_of(*sum), score_of(*score)));
                }
                _ => merged.push(call, &[name], *score)?,
            }
        }
        Ok(merged)
    }

    /// Gives `take` the members of the first input that are in all others, or in none, until it returns `false`.
    fn filter(
        &self,
        call: &mut Call<'_>,
        mut take: impl FnMut(&mut Call<'_>, &Members) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let is_common = self.operation == Operation::Intersection;
        let mut done = 0;
        while done < self.inputs[0].len {
            let mut batch = self.inputs[0].batch(call, done)?;
            done += batch.len() as u64;
            for other in &self.inputs[1..] {
                if batch.is_empty() {
                    break;
                }
                call.open(other.key)?;
                batch.retain(call, |call, name, sum| {
                    let found = if other.is_plain {
                        call.search(other.key, &name[1..]).1.map(|_| None)
                    } else {
                        index::find(call, other.key, name).1.map(Some)
                    };
                    match found {
                        Some(value) => {
                            is_common.then(|| sortable((self.aggregate)(score_of(sum), other.weighted(value))))
                        }
                        None => (!is_common).then_some(sum),
                    }
                })?;
            }
            if !take(call, &batch)? {
                break;
            }
        }
        Ok(())
    }
}

fn append(call: &Call<'_>, members: &mut Members, batch: &Members) -> Result<(), Error> {
    batch
        .iter()
        .try_for_each(|(name, score)| members.push(call, &[name], *score))
}
