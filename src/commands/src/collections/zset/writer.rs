//! Adds, moves and removes the members that a command names. Many short ones take a [batch](crate::collections::batch) through the
//! index, which yields their scores, and then one through the order of scores. A long one depends on its neighbours, and goes alone.
//!
//! # Invariants
//! - A member's move from one score to another lies within one slice. A slice that shortens a sorted set counts as taking a job, which
//!   would open the reserve of a full database to `ZADD`.

use std::cmp::Ordering;

use generation_proto::collection::Kind::SortedSet;
use generation_proto::collection::{BY_MEMBER, BY_SCORE, score_of, sortable};

use crate::collections::Call;
use crate::collections::batch::{self, Batch, Change, Found};
use crate::collections::index::{self, Score, ranked_name};
use crate::collections::members::{member_of, name_of, ranked};
use crate::collections::pile::Pile;
use crate::value::Error;

/// The options of `ZADD` that decide whether a member gets a score, and whether that counts.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::collections) struct Rule {
    /// Whether the member must be present or absent.
    pub(in crate::collections) wants_member: Option<bool>,
    /// How the new score must compare with the old one.
    pub(in crate::collections) wants_order: Option<Ordering>,
    /// A changed score counts like a new member.
    pub(in crate::collections) counts_changes: bool,
}

impl Rule {
    #[inline]
    fn allows(self, old: Option<Score>, new: Score) -> bool {
        self.wants_member.is_none_or(|wanted| wanted == old.is_some())
            && old
                .zip(self.wants_order)
                .is_none_or(|(old, wanted)| new.cmp(&old) == wanted)
    }

    /// Returns whether the score is to be written, and adds to `counted` if that counts.
    #[inline]
    fn decide(self, old: Option<Score>, new: Score, counted: &mut usize) -> bool {
        let is_written = old != Some(new) && self.allows(old, new);
        *counted += usize::from(is_written && (old.is_none() || self.counts_changes));
        is_written
    }
}

/// Gives scores to members of the first key. Its owner ends with [`Writer::finish`].
#[derive(Debug)]
pub(in crate::collections) struct Writer {
    index: Batch,
    rule: Rule,
    counted: usize,
}

impl Writer {
    /// A writer of at most so many members.
    #[inline]
    pub(in crate::collections) const fn new(rule: Rule, members: usize) -> Self {
        Self {
            index: Batch::new((0, SortedSet), members),
            rule,
            counted: 0,
        }
    }

    /// Takes a member whose length has been checked.
    #[inline]
    pub(in crate::collections) fn put(&mut self, call: &mut Call<'_>, member: &[u8], score: f64) -> Result<(), Error> {
        let name = name_of(&[BY_MEMBER], member);
        let score = sortable(score);
        if self.index.is_worthwhile() && !index::is_long(&name) {
            self.index.push(call, &[&name], Some(&score));
            return if self.index.is_full() { self.apply(call) } else { Ok(()) };
        }
        let found = index::find(call, 0, &name);
        if self.rule.decide(found.1, score, &mut self.counted) {
            index::put(call, 0, &name, found, score)?;
        }
        Ok(())
    }

    /// Returns how many members count by its rule.
    #[inline]
    pub(in crate::collections) fn finish(mut self, call: &mut Call<'_>) -> Result<usize, Error> {
        if self.index.is_worthwhile() {
            self.apply(call)?;
        }
        Ok(self.counted)
    }

    fn apply(&mut self, call: &mut Call<'_>) -> Result<(), Error> {
        let mut added = Batch::new((0, SortedSet), usize::MAX);
        let mut moved = Pile::new();
        self.index
            .apply(call, |call: &Call<'_>, change: Change<'_>, found: Found<'_>| {
                let member = member_of(&change.name[1..]);
                let score = score_in(change.value).expect("invariant: each change has a score");
                match score_in(found.value) {
                    old if !self.rule.decide(old, score, &mut self.counted) => return Ok(false),
                    None => added.push(call, &[&[BY_SCORE], &score, member], Some(&[])),
                    old => moved.push(call, &[member], (old, score))?,
                }
                Ok(true)
            })?;
        let mut postponed = Pile::new();
        added.apply(call, |call: &Call<'_>, change: Change<'_>, found: Found<'_>| {
            if !index::may_hide_next(call, 0, found.rank, change.name) {
                return Ok(true);
            }
            let (member, score) = ranked(change.name);
            postponed.push(call, &[member], (None, sortable(score))).map(|()| false)
        })?;
        // A member that is named twice may be added and then moved.
        for (member, &(old, score)) in postponed.iter().chain(moved.iter()) {
            call.pace()?;
            index::put_ranked(call, 0, member, old, score)?;
        }
        Ok(())
    }
}

/// The score in the value of an element of the index.
fn score_in(value: Option<&[u8]>) -> Option<Score> {
    value?.first_chunk().copied()
}

/// Adds to the score of a member of the first key. Returns the sum, unless the rule forbids it.
pub(super) fn increment(call: &mut Call<'_>, rule: Rule, member: &[u8], delta: f64) -> Result<Option<f64>, Error> {
    let name = name_of(&[BY_MEMBER], member);
    let found = index::find(call, 0, &name);
    let sum = delta + found.1.map_or(0.0, score_of);
    if sum.is_nan() && rule.wants_member != Some(false) {
        return Err(Error::new("ERR resulting score is not a number (NaN)"));
    }
    let score = sortable(sum);
    let is_allowed = rule.allows(found.1, score);
    if is_allowed && found.1 != Some(score) {
        index::put(call, 0, &name, found, score)?;
    }
    Ok(is_allowed.then_some(sum))
}

/// Removes at most `count` members from the first key. Returns how many it had.
pub(super) fn remove<'m>(
    call: &mut Call<'_>,
    members: impl Iterator<Item = &'m [u8]>,
    count: usize,
) -> Result<usize, Error> {
    let mut batch = Batch::new((0, SortedSet), count);
    let mut removed = 0;
    for member in members {
        call.pace()?;
        let name = name_of(&[BY_MEMBER], member);
        if batch.is_worthwhile() && !index::is_long(&name) {
            batch.push(call, &[&name], None);
            if batch.is_full() {
                removed += remove_batch(call, &mut batch)?;
            }
        } else if let (rank, Some(score)) = index::find(call, 0, &name) {
            call.splice(0, SortedSet, rank..rank + 1, &[])?;
            removed += usize::from(call.delete(0, SortedSet, &ranked_name(score, member))?);
        }
    }
    if batch.is_worthwhile() {
        removed += remove_batch(call, &mut batch)?;
    }
    Ok(removed)
}

/// Applies removals from the index, and removes the other element of each member. Returns the number of members.
fn remove_batch(call: &mut Call<'_>, index: &mut Batch) -> Result<usize, Error> {
    let mut by_score = Batch::new((0, SortedSet), usize::MAX);
    let mut removed = 0;
    index.apply(call, |call: &Call<'_>, change: Change<'_>, found: Found<'_>| {
        if let Some(score) = score_in(found.value) {
            by_score.push(call, &[&[BY_SCORE], &score, member_of(&change.name[1..])], None);
            removed += 1;
        }
        Ok(true)
    })?;
    by_score.apply(call, batch::always())?;
    Ok(removed)
}
