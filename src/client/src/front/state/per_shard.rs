//! A value for each shard, which is made at its first use and found without a lock.

use std::sync::OnceLock;

/// The shards whose cells are allocated together.
const PAGE_SHARDS: usize = 1 << 10;
/// Enough pages for any shard number.
const PAGES: usize = (1 << u16::BITS) / PAGE_SHARDS;

type Page<T> = Box<[OnceLock<T>]>;

/// See the module.
#[derive(Debug)]
pub(super) struct PerShard<T>(Box<[OnceLock<Page<T>>]>);

impl<T> Default for PerShard<T> {
    fn default() -> Self {
        Self(empty_cells(PAGES))
    }
}

impl<T> PerShard<T> {
    pub(super) fn get_or_init(&self, shard: u16, init: impl FnOnce() -> T) -> &T {
        let shard = usize::from(shard);
        let page = self.0[shard / PAGE_SHARDS].get_or_init(|| empty_cells(PAGE_SHARDS));
        page[shard % PAGE_SHARDS].get_or_init(init)
    }

    /// The values that exist, with their shards.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, &T)> {
        let pages = (0..=u16::MAX).step_by(PAGE_SHARDS).zip(&self.0);
        let cells = pages.flat_map(|(first, page)| (first..=u16::MAX).zip(page.get().into_iter().flatten()));
        cells.filter_map(|(shard, cell)| Some((shard, cell.get()?)))
    }
}

fn empty_cells<T>(count: usize) -> Box<[OnceLock<T>]> {
    std::iter::repeat_with(OnceLock::new).take(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_keeps_its_first_value() {
        let values = PerShard::default();
        let shards = [0, 1_023, 1_024, u16::MAX];
        for shard in shards {
            values.get_or_init(shard, || shard);
            assert_eq!(*values.get_or_init(shard, || 7), shard);
        }
        assert!(values.iter().eq(shards.iter().map(|shard| (*shard, shard))));
    }
}
