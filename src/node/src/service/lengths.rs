//! The lengths of a stored collection as Redis counts them, and how far a stream's consumer groups are. Each takes a few searches.

use generation_engine::collection::Elements;
use generation_proto::collection::Kind;
use generation_proto::collection::stream::{GROUP, Id, Record, STATE, entry_name, name_in_group};

pub(super) fn kind(elements: Elements<'_>) -> Kind {
    Kind::from_code(elements.kind()).expect("invariant: the protocol names every kind")
}

/// Its elements, members, fields or entries.
pub(super) fn length(elements: Elements<'_>) -> u64 {
    match kind(elements) {
        // Each member is in the index too.
        Kind::SortedSet => elements.size().count / 2,
        Kind::Stream => elements.search(&[STATE]).0,
        Kind::Hash => elements.fields(),
        _ => elements.size().count,
    }
}

/// The entries of a stream with a higher id.
pub(super) fn entries_after(stream: Elements<'_>, id: Id) -> u64 {
    let (rank, found) = stream.search(&entry_name(id));
    length(stream) - rank - u64::from(found.is_some())
}

/// The entries that a group has not been delivered; `None` if the stream has no such group.
pub(super) fn lag(stream: Elements<'_>, group: &[u8]) -> Option<u64> {
    let name = [&[GROUP], group].concat();
    match Record::decode(&name, stream.search(&name).1?)? {
        Record::Group(_, progress) => Some(entries_after(stream, progress.last_id)),
        _ => None,
    }
}

/// The names of a stream's first groups, up to `most`.
pub(super) fn groups(stream: Elements<'_>, most: u64) -> Vec<&[u8]> {
    let first = stream.search(&[GROUP]).0;
    let mut names = Vec::new();
    stream.visit(first..first + most, false, &mut |name, _| {
        names.extend(name.strip_prefix(&[GROUP]));
        true
    });
    names
}

/// How many records of a `sort` a group has: consumers or pending entries.
pub(super) fn records_of(stream: Elements<'_>, sort: u8, group: &[u8]) -> u64 {
    let start = name_in_group(sort, group, &[]);
    let mut end = start.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    *end.last_mut().expect("invariant: no sort has the highest byte") += 1;
    stream.search(&end).0 - stream.search(&start).0
}
