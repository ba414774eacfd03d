//! The reads of a tracking connection that are not answered yet, and which changes their replies have seen.
//!
//! A reply does not name its keys. So the reads that start together form a *group*, and each is taken to have seen no
//! more than the oldest reply that its group got from its shard. That errs only towards an invalidation.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

/// Which changes of their shard some reads have seen, by version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// All have seen those up to this one.
    pub(crate) least: u64,
    /// None has seen a later one.
    pub(crate) most: u64,
}

impl Seen {
    /// That of a reply with this log index. A procedure may be followed by writes of the same entry.
    pub(crate) const fn of(index: u64, is_procedure: bool) -> Self {
        const fn end_of(index: u64) -> u64 {
            index << 16 | u16::MAX as u64
        }
        Self {
            least: end_of(index.saturating_sub(is_procedure as u64)),
            most: end_of(index),
        }
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self {
            least: self.least.min(other.least),
            most: self.most.max(other.most),
        }
    }
}

/// The read of one key.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) name: (u8, Rc<[u8]>),
    pub(super) shard: u16,
    /// Tells its tracked key from a later one of that name.
    pub(super) number: u64,
}

/// Tracked reads that are answered together.
#[derive(Debug)]
pub(super) struct Group {
    /// Its commands have no earlier entry in the connection's pipeline, and once that is known, none from the end on.
    start: u64,
    end: Option<u64>,
    pub(super) reads: Vec<Read>,
    seen: BTreeMap<u16, Seen>,
    /// If it has a script: the count of the core's changes when that started.
    pub(super) script_since: Option<u64>,
}

impl Group {
    /// What its reads in a shard have seen: nothing, without a reply.
    pub(super) fn seen(&self, shard: u16) -> Seen {
        self.seen.get(&shard).copied().unwrap_or_default()
    }

    fn overlaps(&self, entries: &RangeInclusive<u64>) -> bool {
        self.start <= *entries.end() && self.end.is_none_or(|end| *entries.start() < end)
    }
}

/// The groups of one connection, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Reads {
    groups: VecDeque<Group>,
    /// The end of the pipeline's entries at the last call of [`Reads::next_answered`].
    end: u64,
}

impl Reads {
    /// About their memory, in bytes.
    pub(super) fn size(&self) -> usize {
        let size = |group: &Group| size_of::<Group>() + group.reads.len() * size_of::<Read>();
        self.groups.iter().map(size).sum()
    }

    /// The group of the commands that start now.
    pub(super) fn current(&mut self) -> &mut Group {
        if self.groups.back().is_none_or(|last| last.end.is_some()) {
            self.groups.push_back(Group {
                start: self.end,
                end: None,
                reads: Vec::new(),
                seen: BTreeMap::new(),
                script_since: None,
            });
        }
        self.groups.back_mut().expect("invariant: one was added just now")
    }

    /// Takes note of a shard's reply to some entries.
    pub(super) fn replied(&mut self, entries: &RangeInclusive<u64>, shard: u16, seen: Seen) {
        for group in self.groups.iter_mut().filter(|group| group.overlaps(entries)) {
            let known = group.seen.entry(shard).or_insert(seen);
            *known = known.union(seen);
        }
    }

    /// When the first script among some entries started, if there is one.
    pub(super) fn script_since(&self, entries: &RangeInclusive<u64>) -> Option<u64> {
        let mut groups = self.groups.iter().filter(|group| group.overlaps(entries));
        groups.find_map(|group| group.script_since)
    }

    /// The last group that has a script among some entries, so that none of those is answered after it.
    pub(super) fn of_script(&mut self, entries: &RangeInclusive<u64>) -> Option<&mut Group> {
        let mut groups = self.groups.iter_mut();
        groups.rfind(|group| group.script_since.is_some() && group.overlaps(entries))
    }

    /// Takes the oldest group, if it has none of the `unanswered` entries. Later commands begin a new group.
    pub(super) fn next_answered(&mut self, unanswered: &Range<u64>) -> Option<Group> {
        self.end = unanswered.end;
        self.groups.back_mut()?.end.get_or_insert(unanswered.end);
        let is_answered = self.groups.front()?.end <= Some(unanswered.start);
        is_answered.then(|| self.groups.pop_front()).flatten()
    }
}
