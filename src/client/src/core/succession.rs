//! When a watch goes on in a shard that was split off.
//!
//! A key's changes come from the parent up to the split and from the child afterwards. So the child is watched only once the parent has
//! delivered all of its own, which its marks show: they name the end of its slots.

use std::collections::BTreeMap;

use super::routing::Routes;

/// What a watch lacks of the keys that a child has taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Missing {
    Nothing,
    /// It has had all changes, but a listing may not have reached every entry.
    Entries,
    Changes,
}

/// The children that a watch has yet to follow.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// By child.
    waiting: BTreeMap<u16, Missing>,
    /// By shard: each end of its slots that a mark has named, and what was missing then.
    ends: BTreeMap<u16, Vec<(u16, Missing)>>,
}

/// The shard that `shard` was split off.
pub(crate) fn parent(routes: &Routes, shard: u16) -> Option<u16> {
    routes.map().parent_of(shard, routes.placement().founding()?)
}

/// A shard, and those that have had its slots before, newest first.
pub(crate) fn lineage(routes: &Routes, shard: u16) -> impl Iterator<Item = u16> {
    std::iter::successors(Some(shard), |shard| parent(routes, *shard))
}

impl Succession {
    /// Has a child wait for its parent.
    pub(crate) fn wait(&mut self, child: u16, missing: Missing) {
        self.waiting.insert(child, missing);
    }

    /// Notes a mark that names the end of a shard's slots. Returns whether it has fewer than before.
    pub(crate) fn mark(&mut self, shard: u16, end: u16, missing: Missing) -> bool {
        let ends = self.ends.entry(shard).or_default();
        let is_narrower = ends.last().is_none_or(|(last, _)| end < *last);
        ends.extend(is_narrower.then_some((end, missing)));
        is_narrower
    }

    /// The children that wait.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = u16> {
        self.waiting.keys().copied()
    }

    /// Notes that a listing of a shard begins, which lacks the keys of the children that it has had so far.
    pub(crate) fn listing(&mut self, shard: u16) {
        for (_, missing) in self.ends.get_mut(&shard).into_iter().flatten() {
            *missing = Missing::Entries.max(*missing);
        }
    }

    /// Notes that a listing of a shard has ended, which may lack the keys of the children that wait.
    pub(crate) fn listed(&mut self, routes: &Routes, shard: u16) {
        for (child, missing) in &mut self.waiting {
            if parent(routes, *child) == Some(shard) {
                *missing = Missing::Entries.max(*missing);
            }
        }
    }

    /// The slot after a shard's last, if a mark has named it.
    pub(crate) fn end_of(&self, shard: u16) -> Option<u16> {
        Some(self.ends.get(&shard)?.last()?.0)
    }

    /// Whether a mark has shown a split that the map does not.
    pub(crate) fn is_map_behind(&self, routes: &Routes) -> bool {
        !self.ends.is_empty()
            && routes
                .map()
                .ranges
                .iter()
                .any(|range| self.end_of(range.shard).is_some_and(|end| end <= range.last))
    }

    /// Takes the children whose turn has come, each with what is missing.
    pub(crate) fn take_due(&mut self, routes: &Routes) -> Vec<(u16, Missing)> {
        let missing_at_split = |child: u16| {
            let first = routes.map().ranges.iter().find(|range| range.shard == child)?.first;
            let ends = self.ends.get(&parent(routes, child)?)?;
            ends.iter().find(|(end, _)| *end <= first).map(|(_, missing)| *missing)
        };
        let due = self
            .waiting
            .iter()
            .filter_map(|(child, missing)| Some((*child, missing_at_split(*child)?.max(*missing))));
        let due: Vec<(u16, Missing)> = due.collect();
        self.waiting
            .retain(|child, _| due.iter().all(|(started, _)| started != child));
        due
    }
}
