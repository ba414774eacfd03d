//! An index of the patterns that have subscribers, which finds the few that a channel can match.
//!
//! A *literal* is a run of a pattern's bytes that has no wildcard or class. Each pattern is in the bucket of one of its literals, and a
//! channel is tried only against the buckets whose literals it has.
//!
//! | anchor | literal | example |
//! |---|---|---|
//! | start | the prefix, which may be empty | `user:7:` of `user:7:*` |
//! | end | the suffix, reversed | `:user:7` of `__keyspace@*:user:7` |
//! | inside | a piece of any other | `:room:7:` of `*:room:7:*` |
//!
//! A new pattern joins the smallest of its buckets, so a literal that many patterns share does not collect them all. Patterns without
//! any literal, such as `*[0-9]`, have the empty prefix and are tried on every channel.
//!
//! # Invariants
//! - No bucket is empty, and each is sorted by the names of its patterns.
//! - The choice of a bucket decides what finding a pattern costs, and never whether a channel that matches it finds it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use generation_proto::glob::Glob;

/// What one search in a map of names counts as, in steps of matching.
pub(super) const SEARCH_STEPS: usize = 32;

/// The longest piece of an inner literal. It bounds the searches for each byte of a channel.
const PIECE_BYTES: usize = 16;

/// The most pieces among which a pattern chooses.
const MAX_PIECES: usize = 16;

/// The number of patterns by which the bucket of a piece must be smaller than those of the ends. Looking for pieces takes a search for
/// each byte of a channel, which costs about as much as trying so many patterns.
const PIECE_PENALTY: usize = 8;

/// Where a channel must have a literal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Anchor {
    Start,
    End,
    Inside,
}

/// A compiled pattern, with the literal ends by which a channel is ruled out without matching.
#[derive(Debug)]
pub(super) struct Pattern {
    pub(super) name: Rc<[u8]>,
    pub(super) glob: Glob,
    prefix: Box<[u8]>,
    suffix: Box<[u8]>,
}

/// Patterns by literal.
type Buckets = BTreeMap<Box<[u8]>, Vec<Pattern>>;

/// A set of patterns, indexed by their literals.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    /// By anchor.
    buckets: [Buckets; 3],
}

impl Patterns {
    /// Adds a pattern that is not in the set. One that is too long to compile matches nothing, and is left out.
    pub(super) fn insert(&mut self, name: &Rc<[u8]>) {
        let Ok(glob) = Glob::new(name) else { return };
        let literals: Vec<_> = glob.literals().collect();
        let cost = |(anchor, literal): &(Anchor, Box<[u8]>)| {
            let len = self.buckets[*anchor as usize].get(literal).map_or(0, Vec::len);
            len + if *anchor == Anchor::Inside { PIECE_PENALTY } else { 0 }
        };
        let (anchor, literal) = places(&literals)
            .min_by_key(cost)
            .expect("invariant: every pattern has a prefix");
        let pattern = Pattern {
            name: Rc::clone(name),
            glob,
            prefix: literals[0].as_slice().into(),
            suffix: literals[literals.len() - 1].as_slice().into(),
        };
        let bucket = self.buckets[anchor as usize]
            .entry(literal)
            .or_insert_with(|| Vec::with_capacity(1));
        bucket.insert(bucket.partition_point(|other| other.name < *name), pattern);
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        let Ok(glob) = Glob::new(name) else { return };
        let literals: Vec<_> = glob.literals().collect();
        for (anchor, literal) in places(&literals) {
            let buckets = &mut self.buckets[anchor as usize];
            if let Some(bucket) = buckets.get_mut(&literal)
                && let Ok(at) = bucket.binary_search_by_key(&name, |pattern| &pattern.name)
            {
                bucket.remove(at);
                if bucket.is_empty() {
                    buckets.remove(&literal);
                } else if bucket.capacity() > 2 * bucket.len() {
                    // Only the memory of its present patterns is charged to subscribers.
                    bucket.shrink_to(bucket.len() + bucket.len() / 2);
                }
                return;
            }
        }
    }

    /// The patterns that a channel may match, in the order of their names. Adds the steps that finding them has taken to `work`.
    pub(super) fn candidates(&self, channel: &[u8], work: &mut usize) -> Vec<&Pattern> {
        let [starts, ends, pieces] = &self.buckets;
        let mut buckets = Vec::new();
        if !pieces.is_empty() {
            for at in 0..channel.len() {
                find_prefixes(pieces, &channel[at..], &mut buckets, work);
            }
            // A channel may have the same piece many times.
            buckets.sort_unstable_by_key(|(literal, _)| *literal);
            buckets.dedup_by_key(|(literal, _)| *literal);
        }
        if !ends.is_empty() {
            find_prefixes(ends, &reversed(channel), &mut buckets, work);
        }
        find_prefixes(starts, channel, &mut buckets, work);
        let mut found = Vec::new();
        for pattern in buckets.into_iter().flat_map(|(_, bucket)| bucket) {
            *work += 2 + (pattern.prefix.len() + pattern.suffix.len()) / 16;
            if channel.starts_with(&pattern.prefix) && channel.ends_with(&pattern.suffix) {
                found.push(pattern);
            }
        }
        // The stable sort merges the buckets, which are sorted already.
        found.sort_by_key(|pattern| &pattern.name);
        found
    }
}

/// The buckets that a pattern with these [literals](Glob::literals) may be in.
fn places(literals: &[Vec<u8>]) -> impl Iterator<Item = (Anchor, Box<[u8]>)> {
    let start = literals.first().map(|prefix| (Anchor::Start, prefix.as_slice().into()));
    let suffix = literals.last().filter(|suffix| !suffix.is_empty());
    let end = suffix.map(|suffix| (Anchor::End, reversed(suffix)));
    let inner = literals.iter().take(literals.len() - 1).skip(1);
    let pieces = inner.flat_map(|literal| literal.chunks(PIECE_BYTES)).take(MAX_PIECES);
    let inside = pieces.map(|piece| (Anchor::Inside, piece.into()));
    start.into_iter().chain(end).chain(inside)
}

fn reversed(bytes: &[u8]) -> Box<[u8]> {
    bytes.iter().rev().copied().collect()
}

/// Adds the buckets whose literals `text` starts with to `found`.
fn find_prefixes<'a>(
    buckets: &'a Buckets,
    mut text: &[u8],
    found: &mut Vec<(&'a [u8], &'a [Pattern])>,
    work: &mut usize,
) {
    // The last literal up to `text` starts with every other prefix of `text` that is in the map.
    while let Some((literal, bucket)) = buckets
        .range::<[u8], _>((Bound::Unbounded, Bound::Included(text)))
        .next_back()
    {
        let mut common = literal.iter().zip(text).take_while(|(one, other)| one == other).count();
        *work += SEARCH_STEPS + common;
        if common == literal.len() {
            found.push((literal, bucket));
            let Some(shorter) = common.checked_sub(1) else { return };
            common = shorter;
        }
        text = &text[..common];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(names: impl IntoIterator<Item = String>) -> Patterns {
        let mut patterns = Patterns::default();
        for name in names {
            patterns.insert(&name.as_bytes().into());
        }
        patterns
    }

    #[test]
    fn a_channel_is_tried_against_few_patterns_wherever_they_differ() {
        for (shape, channel) in [
            ("user:#:*", "user:777:name"),
            ("*:user:#", "shop:user:777"),
            ("*:room:#:*", "chat:room:777:text"),
            ("__keyspace@*__:user:#", "__keyspace@0__:user:777"),
            (
                "__keyspace@?__:a:long:shared:name:#:*",
                "__keyspace@0__:a:long:shared:name:777:x",
            ),
            ("[ab]\\*#\\?[cd]", "a*777?d"),
        ] {
            let name = |number: usize| shape.replace('#', &number.to_string());
            let patterns = index((0..1_000).map(name));
            let found = patterns.candidates(channel.as_bytes(), &mut 0);
            assert!(
                found.iter().any(|pattern| *pattern.name == *name(777).as_bytes()),
                "{shape}"
            );
            let largest = patterns.buckets.iter().flat_map(Buckets::values).map(Vec::len).max();
            assert!(found.len() <= 20 && largest <= Some(20), "{shape}: {largest:?}");
        }
    }

    #[test]
    fn removed_patterns_leave_no_memory() {
        let names = || (0..100).flat_map(|n| [format!("*[{n}]"), format!("*{n}*"), format!("*{n}"), format!("{n}*")]);
        let mut patterns = index(names());
        assert!(!patterns.buckets.iter().any(Buckets::is_empty));
        for name in names() {
            patterns.remove(name.as_bytes());
            let mut buckets = patterns.buckets.iter().flat_map(Buckets::values);
            assert!(buckets.all(|bucket| bucket.capacity() <= (2 * bucket.len()).max(4)));
        }
        assert!(patterns.buckets.iter().all(Buckets::is_empty));
    }
}
