//! The bytes of elements. A *run* is elements one after the other: a packed collection, a leaf, and a part of a snapshot are runs.
//!
//! ```text
//! element  varint name length, varint value length, name, value
//! varint   seven bits a byte, lowest first; the highest bit says that another follows
//! ```

use std::cmp::Ordering;
use std::ops::Range;

/// The most bytes of one element, name and value together: those of the longest string, and room for what its kind adds.
pub const MAX_ELEMENT_BYTES: usize = 513 << 20;

/// The most bytes of an element that is not staged. With others beside it, it still fits an entry of a snapshot.
pub const MAX_WHOLE_BYTES: usize = 15 << 20;

/// A name and a value. Either may be empty.
pub type Element<'a> = (&'a [u8], &'a [u8]);

/// Appends an element to a run.
pub fn put(run: &mut Vec<u8>, (name, value): Element<'_>) {
    run.reserve(name.len() + value.len() + 8);
    put_varint(run, name.len() as u64);
    put_varint(run, value.len() as u64);
    run.extend_from_slice(name);
    run.extend_from_slice(value);
}

/// Encodes the lengths of an element that has no name and a value of less than 16 KiB.
pub(super) fn unnamed_head(value_len: usize, buffer: &mut [u8; 3]) -> &[u8] {
    assert!(value_len < 1 << 14, "invariant: the length fits two bytes");
    let is_long = value_len >= 0x80;
    *buffer = [0, value_len as u8 | u8::from(is_long) << 7, (value_len >> 7) as u8];
    &buffer[..2 + usize::from(is_long)]
}

/// What an element takes in a run.
pub(super) const fn len_bytes((name, value): Element<'_>) -> usize {
    const fn with_length(len: usize) -> usize {
        len + (len | 1).ilog2() as usize / 7 + 1
    }
    with_length(name.len()) + with_length(value.len())
}

/// The elements of a run, up to the first that cannot be read.
pub fn each(mut run: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || take(&mut run))
}

/// The number of elements of a run. `None` if it is not one.
pub fn count(mut run: &[u8]) -> Option<u64> {
    let mut count = 0;
    while !run.is_empty() {
        take(&mut run).filter(|(name, value)| name.len() + value.len() <= MAX_ELEMENT_BYTES)?;
        count += 1;
    }
    Some(count)
}

#[inline(always)]
#[expect(clippy::inline_always, reason = "it is the body of every loop over a leaf")]
pub(super) fn take<'a>(run: &mut &'a [u8]) -> Option<Element<'a>> {
    let (name_len, value_len, rest) = match **run {
        [name_len @ ..0x80, value_len @ ..0x80, ref rest @ ..] => (name_len.into(), value_len.into(), rest),
        _ => long_lengths(run)?,
    };
    let (name, rest) = rest.split_at_checked(name_len)?;
    let (value, rest) = rest.split_at_checked(value_len)?;
    *run = rest;
    Some((name, value))
}

/// The lengths of the name and the value of the element that begins with these bytes, and the bytes after those lengths.
pub fn lengths(start: &[u8]) -> Option<(usize, usize, &[u8])> {
    long_lengths(start)
}

/// The two lengths at the start of a run, and what follows them.
#[inline(never)]
fn long_lengths(mut run: &[u8]) -> Option<(usize, usize, &[u8])> {
    let name_len = take_varint(&mut run)?;
    let value_len = take_varint(&mut run)?;
    Some((name_len.try_into().ok()?, value_len.try_into().ok()?, run))
}

/// The encoded elements of a run.
pub(super) fn encoded(mut run: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let whole = run;
        take(&mut run)?;
        Some(&whole[..whole.len() - run.len()])
    })
}

/// Where a search has ended, so that an edit there need not read the run again. It holds until its collection is edited.
///
/// The default is the beginning of every collection.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Bookmark {
    /// The elements before it in its collection.
    pub(crate) rank: u64,
    /// Those of them in its run, and their bytes.
    within: u32,
    offset: u32,
}

/// Where the elements of these ranks are in a run of `count`. A bookmark with as many elements before it in its run must be of this run.
pub(super) fn span(run: &[u8], count: u64, ranks: &Range<u64>, bookmark: Bookmark) -> Range<usize> {
    let offset = |from: usize, rank: u64, elements: u64| {
        if rank >= count {
            return run.len();
        }
        run.len() - skip(&run[from..], elements).len()
    };
    let start = if u64::from(bookmark.within) == ranks.start {
        bookmark.offset as usize
    } else {
        offset(0, ranks.start, ranks.start)
    };
    debug_assert_eq!(start, offset(0, ranks.start, ranks.start), "a stale bookmark");
    start..offset(start, ranks.end, ranks.end - ranks.start)
}

/// What follows so many elements of a run.
#[inline]
fn skip(run: &[u8], elements: u64) -> &[u8] {
    let mut at = 0;
    for _ in 0..elements {
        let (name_len, value_len) = match run.get(at..at + 2) {
            Some(&[name_len, value_len]) => (usize::from(name_len), usize::from(value_len)),
            _ => return &[],
        };
        at = if name_len | value_len < 0x80 {
            at + 2 + name_len + value_len
        } else {
            after_long(run, at)
        };
    }
    run.get(at..).unwrap_or_default()
}

/// Where the element ends that begins `at`.
#[inline(never)]
fn after_long(run: &[u8], at: usize) -> usize {
    let mut rest = run.get(at..).unwrap_or_default();
    take(&mut rest).map_or(run.len(), |_| run.len() - rest.len())
}

/// In a run that is ordered by name: where `name` is or would be, and its value.
#[inline]
pub(super) fn search<'a>(run: &'a [u8], name: &[u8]) -> (Bookmark, Option<&'a [u8]>) {
    let wanted = prefix::<8>(name) as u64;
    let mut rank = 0_u32;
    let mut at = 0;
    let value = loop {
        // Most names differ within their first bytes. What follows a short one only makes it seem later than it is.
        while let Some(&[name_len, value_len, ref first @ ..]) =
            run.get(at..at + 10).and_then(<[u8]>::first_chunk::<10>)
            && name_len | value_len < 0x80
            && u64::from_be_bytes(*first) < wanted
        {
            (rank, at) = (rank + 1, at + 2 + usize::from(name_len + value_len));
        }
        let mut rest = run.get(at..).unwrap_or_default();
        match take(&mut rest).map(|(own, value)| (own.cmp(name), value)) {
            Some((Ordering::Less, _)) => (rank, at) = (rank + 1, run.len() - rest.len()),
            Some((Ordering::Equal, value)) => break Some(value),
            Some((Ordering::Greater, _)) | None => break None,
        }
    };
    let bookmark = Bookmark {
        rank: rank.into(),
        within: rank,
        offset: at as u32,
    };
    (bookmark, value)
}

/// The first `N` bytes of a name, padded with zeros, as a number. Where two differ, they are in the order of their names.
#[inline]
pub(super) fn prefix<const N: usize>(name: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    match name.first_chunk::<N>() {
        Some(first) => bytes[16 - N..].copy_from_slice(first),
        None => bytes[16 - N..][..name.len()].copy_from_slice(name),
    }
    u128::from_be_bytes(bytes)
}

/// Visits some elements of a run until `visit` returns `false`. Returns whether it never did.
pub(super) fn visit<'a>(
    run: &'a [u8],
    ranks: Range<u64>,
    is_backwards: bool,
    visit: &mut dyn FnMut(&'a [u8], &'a [u8]) -> bool,
) -> bool {
    let mut chosen = each(skip(run, ranks.start)).take(ranks.end.saturating_sub(ranks.start) as usize);
    if is_backwards && ranks.end - ranks.start > 1 {
        let chosen: Vec<_> = chosen.collect();
        return chosen.into_iter().rev().all(|(name, value)| visit(name, value));
    }
    chosen.all(|(name, value)| visit(name, value))
}

#[inline]
pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let first = *bytes.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }
    let mut number = u64::from(first & 0x7f);
    for shift in (7..56).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            // A number has one encoding, so equal elements have equal bytes.
            return (byte != 0).then_some(number);
        }
    }
    None
}
