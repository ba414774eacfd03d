//! The two elements of a sorted set's member. A long member is held once: its element of the index is *abridged*.
//!
//! ```text
//! whole     name 1, position, member                  value score
//! abridged  name 1, position, 4 more bytes of hash    value score, the start of the member
//! ```
//!
//! # Invariants
//! - Among the members of one score, an abridged one is the first that is not before its start. So one search finds it.
//! - A member stays whole if its abridged name is taken, or is the name of a member of 4 bytes. So hashes may collide.
//! - A member of any length may be whole, because formats 6 and 7 stored all members so.

use generation_proto::collection::Kind::SortedSet;
use generation_proto::collection::{BY_MEMBER, BY_SCORE, POSITION_LEN};

use crate::collections::Call;
use crate::collections::members::{self, hash_of, member_of, name_of};
use crate::value::Error;

/// A member of up to so many bytes is never abridged.
const WHOLE_BYTES: usize = 128;

/// The least that an abridged element has of its member. A shorter member cannot come between the two.
const START_BYTES: usize = 32;

/// The bytes that a name in the order of scores shares with an abridged member's if it comes between the two.
const SHARED_BYTES: usize = 1 + size_of::<Score>() + START_BYTES;

/// A score in its sortable form.
pub(super) type Score = [u8; 8];

/// The name of a member's element in the order of scores.
pub(super) fn ranked_name(score: [u8; 8], member: &[u8]) -> Vec<u8> {
    [&[BY_SCORE][..], &score, member].concat()
}

/// The name that a member has if it is abridged.
fn abridged_name(member: &[u8]) -> Option<[u8; 9]> {
    let hash = is_long_member(member).then(|| hash_of(member))?;
    let mut name = [BY_MEMBER; 9];
    name[1..].copy_from_slice(&hash.rotate_left(32).to_be_bytes());
    (hash_of(&name[1 + POSITION_LEN..]) as u32 != hash as u32).then_some(name)
}

/// Whether a member is long enough to be abridged.
pub(super) const fn is_long_member(member: &[u8]) -> bool {
    member.len() > WHOLE_BYTES
}

/// Whether the member of a whole name is long enough to be abridged.
pub(super) const fn is_long(name: &[u8]) -> bool {
    name.len() > 1 + POSITION_LEN + WHOLE_BYTES
}

/// The rank of a member's element of the index and its score, or the rank that its whole element would have.
#[inline]
pub(in crate::collections) fn find(call: &Call<'_>, key: usize, name: &[u8]) -> (u64, Option<Score>) {
    let (rank, value) = call.search(key, name);
    match value {
        Some(value) => (rank, value.first_chunk().copied()),
        None => {
            find_abridged(call, key, member_of(&name[1..])).map_or((rank, None), |(rank, score)| (rank, Some(score)))
        }
    }
}

fn find_abridged(call: &Call<'_>, key: usize, member: &[u8]) -> Option<(u64, Score)> {
    let (rank, value) = call.search(key, &abridged_name(member)?);
    let score = *value?.first_chunk()?;
    call.search(key, &ranked_name(score, member)).1.map(|_| (rank, score))
}

/// Gives a member a score. `found` is what [`find`] has just said of its `name`.
pub(super) fn put(
    call: &mut Call<'_>,
    key: usize,
    name: &[u8],
    (rank, old): (u64, Option<Score>),
    score: Score,
) -> Result<(), Error> {
    let member = member_of(&name[1..]);
    let replaced = rank..rank + u64::from(old.is_some());
    if !is_long(name) {
        call.splice(key, SortedSet, replaced, &[(name, &score)])?;
        return put_ranked(call, key, member, old, score);
    }
    // The new element comes before the old one goes, so that the key stays.
    let ranked = ranked_name(score, member);
    call.put(key, SortedSet, (&ranked, &[]))?;
    call.splice(key, SortedSet, replaced.start + 1..replaced.end + 1, &[])?;
    if let Some(old) = old {
        call.delete(key, SortedSet, &ranked_name(old, member))?;
    }
    let (rank, _) = call.search(key, &ranked);
    let is_free = |name: &[u8; 9]| call.search(key, name).1.is_none();
    if let Some(abridged) = abridged_name(member).filter(is_free) {
        let before = rank.checked_sub(1).map_or(&[][..], |rank| call.element(key, rank).0);
        let value = start_after(before, &ranked);
        call.put(key, SortedSet, (&abridged, value))?;
    } else {
        call.put(key, SortedSet, (name, &score))?;
    }
    lengthen_next(call, key, rank, &ranked)
}

/// Gives a short member its place in the order of scores, after its element of the index has been written.
#[inline]
pub(super) fn put_ranked(
    call: &mut Call<'_>,
    key: usize,
    member: &[u8],
    old: Option<Score>,
    score: Score,
) -> Result<(), Error> {
    if let Some(old) = old {
        call.delete(key, SortedSet, &ranked_name(old, member))?;
    }
    let ranked = ranked_name(score, member);
    let (rank, _) = call.search(key, &ranked);
    call.splice(key, SortedSet, rank..rank, &[(&ranked, &[])])?;
    if member.len() >= START_BYTES {
        lengthen_next(call, key, rank, &ranked)?;
    }
    Ok(())
}

/// Whether a new element in the order of scores may come between the element of a rank and its abridged start. Only [`put_ranked`] may
/// add it then.
pub(super) fn may_hide_next(call: &Call<'_>, key: usize, rank: u64, ranked: &[u8]) -> bool {
    ranked.len() >= SHARED_BYTES && {
        let next = call.element(key, rank).0;
        is_long_member(members::ranked(next).0) && next[..SHARED_BYTES] == ranked[..SHARED_BYTES]
    }
}

/// Keeps the member after a new one, which has this rank and name, the first that is not before its start.
fn lengthen_next(call: &mut Call<'_>, key: usize, rank: u64, ranked: &[u8]) -> Result<(), Error> {
    let next = call.element(key, rank + 1).0;
    if next.get(..SHARED_BYTES) != ranked.get(..SHARED_BYTES) {
        return Ok(());
    }
    call.spend_bytes(next.len());
    let Some(name) = abridged_name(members::ranked(next).0) else {
        return Ok(());
    };
    // Under that name may be another member's element, which this one does not get in the way of.
    let is_in_the_way = |value: &[u8]| ranked[1..].starts_with(value) && next[1..].starts_with(value);
    let own = |value: &[u8]| is_in_the_way(value) && call.search(key, &[&[BY_SCORE], value].concat()).0 == rank;
    if call.search(key, &name).1.is_some_and(own) {
        let value = start_after(ranked, next).to_vec();
        call.put(key, SortedSet, (&name, &value))?;
    }
    Ok(())
}

/// The value of an abridged element: the score and as much of the member as tells its `ranked` name from the one `before`.
fn start_after<'a>(before: &[u8], ranked: &'a [u8]) -> &'a [u8] {
    let shared = before
        .iter()
        .zip(ranked)
        .take_while(|(left, right)| left == right)
        .count();
    &ranked[1..=shared.max(size_of::<Score>() + START_BYTES)]
}

/// Removes the element of the index of a member that has lost its other one.
pub(super) fn remove(call: &mut Call<'_>, key: usize, member: &[u8]) -> Result<(), Error> {
    if !call.delete(key, SortedSet, &name_of(&[BY_MEMBER], member))?
        && let Some(name) = abridged_name(member)
    {
        call.delete(key, SortedSet, &name)?;
    }
    Ok(())
}
