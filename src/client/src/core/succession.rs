//! When a watch goes on in a shard that was split off.
//!
//! A key's changes come from the parent up to the split and from the child afterwards. So the child is watched only once the parent has
//! delivered all of its own, which its marks show: they name the end of its slots.

use std::collections::BTreeMap;

use super::routing::Routes;

/// The children that a watch has yet to follow.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// By child: whether earlier changes or entries of its keys are missing.
    waiting: BTreeMap<u16, bool>,
    /// By shard: each end of its slots that a mark has named, and whether changes or entries were missing then.
    ends: BTreeMap<u16, Vec<(u16, bool)>>,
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
    pub(crate) fn wait(&mut self, child: u16, has_gap: bool) {
        self.waiting.insert(child, has_gap);
    }

    /// Notes a mark that names the end of a shard's slots. Returns whether it has fewer than before.
    pub(crate) fn mark(&mut self, shard: u16, end: u16, has_gap: bool) -> bool {
        let ends = self.ends.entry(shard).or_default();
        let is_narrower = ends.last().is_none_or(|(last, _)| end < *last);
        ends.extend(is_narrower.then_some((end, has_gap)));
        is_narrower
    }

    /// Notes that a listing of a shard has ended, which may lack the keys of the children that wait.
    pub(crate) fn listed(&mut self, routes: &Routes, shard: u16) {
        for (child, has_gap) in &mut self.waiting {
            *has_gap |= parent(routes, *child) == Some(shard);
        }
    }

    /// Whether a mark has shown a split that the map does not.
    pub(crate) fn is_map_behind(&self, routes: &Routes) -> bool {
        let end = |shard| Some(self.ends.get(&shard)?.last()?.0);
        !self.ends.is_empty()
            && routes
                .map()
                .ranges
                .iter()
                .any(|range| end(range.shard).is_some_and(|end| end <= range.last))
    }

    /// Takes the children whose turn has come, each with whether something is missing.
    pub(crate) fn take_due(&mut self, routes: &Routes) -> Vec<(u16, bool)> {
        let gap_at_split = |child: u16| {
            let first = routes.map().ranges.iter().find(|range| range.shard == child)?.first;
            let ends = self.ends.get(&parent(routes, child)?)?;
            ends.iter().find(|(end, _)| *end <= first).map(|(_, has_gap)| *has_gap)
        };
        let due = self
            .waiting
            .iter()
            .filter_map(|(child, has_gap)| Some((*child, gap_at_split(*child)? || *has_gap)));
        let due: Vec<(u16, bool)> = due.collect();
        self.waiting
            .retain(|child, _| due.iter().all(|(started, _)| started != child));
        due
    }
}
