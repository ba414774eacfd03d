//! The shards whose keys the consumer of a watch may confuse.
//!
//! A consumer knows a key by the shard of its last event, and a split moves keys without one. So a gap in a parent would make it forget
//! keys that the child has, and a gap in the child would leave it with keys that are deleted. A watch with entries therefore reports a gap
//! for all shards that have exchanged keys, and lists them all again. After that the consumer knows where each key is, and the next gap
//! concerns one shard.

use std::collections::{BTreeMap, BTreeSet};

use super::routing::Routes;
use super::succession::parent;

/// The shards that have exchanged keys since they were listed.
#[derive(Debug, Default)]
pub(crate) struct Attribution {
    /// By shard: its *family*, which is the shard of the bootstrap that had its slots.
    families: Vec<u16>,
    /// By family.
    mixed: BTreeMap<u16, BTreeSet<u16>>,
    /// The families that have had a gap.
    with_gap: BTreeSet<u16>,
}

impl Attribution {
    /// Takes on the shards that are new in the map.
    pub(crate) fn grow(&mut self, routes: &Routes) {
        for shard in self.families.len() as u16..routes.shards() {
            let family = parent(routes, shard).map_or(shard, |parent| self.family(parent));
            self.families.push(family);
        }
    }

    pub(crate) fn family(&self, shard: u16) -> u16 {
        self.families.get(usize::from(shard)).copied().unwrap_or(shard)
    }

    /// Notes that keys may have moved into this shard or out of it.
    pub(crate) fn mix(&mut self, shard: u16) {
        self.mixed.entry(self.family(shard)).or_default().insert(shard);
    }

    /// Notes a gap in a shard, and returns the other shards that must be listed again with it.
    pub(crate) fn gap(&mut self, shard: u16) -> BTreeSet<u16> {
        let family = self.family(shard);
        self.with_gap.insert(family);
        let mixed = self.mixed.entry(family).or_default();
        if mixed.remove(&shard) {
            std::mem::take(mixed)
        } else {
            BTreeSet::new()
        }
    }

    /// Whether a shard of this one's family has had a gap.
    pub(crate) fn has_had_gap(&self, shard: u16) -> bool {
        self.with_gap.contains(&self.family(shard))
    }
}
