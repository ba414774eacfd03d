//! The table of links, and the links that are to be dialled in the next flush.

use std::ops::{Index, IndexMut};

use crate::link::Link;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct LinkTable {
    links: Vec<Link>,
    dial_requests: Vec<usize>,
}

impl LinkTable {
    pub(super) const fn len(&self) -> usize {
        self.links.len()
    }

    pub(super) fn extend(&mut self, links: impl Iterator<Item = Link>) {
        self.links.extend(links);
    }

    /// Queues a dial, unless one is queued for the link.
    pub(super) fn request_dial(&mut self, index: usize) {
        if !std::mem::replace(&mut self.links[index].is_dial_requested, true) {
            self.dial_requests.push(index);
        }
    }

    pub(super) const fn has_dial_requests(&self) -> bool {
        !self.dial_requests.is_empty()
    }

    pub(super) fn take_dial_requests(&mut self) -> Vec<usize> {
        for &index in &self.dial_requests {
            self.links[index].is_dial_requested = false;
        }
        std::mem::take(&mut self.dial_requests)
    }
}

impl Index<usize> for LinkTable {
    type Output = Link;

    fn index(&self, index: usize) -> &Link {
        &self.links[index]
    }
}

impl IndexMut<usize> for LinkTable {
    fn index_mut(&mut self, index: usize) -> &mut Link {
        &mut self.links[index]
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::ids::PeerId;
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_link_is_dialled_once_per_flush() {
        let mut table = LinkTable::default();
        table.extend((0..2).map(|core| Link::new(PeerId { node: 2, core }, 0, test_origin())));
        for _ in 0..2 {
            for index in [1, 0, 1] {
                table.request_dial(index);
            }
            assert_eq!(table.take_dial_requests(), [1, 0]);
            assert!(!table.has_dial_requests());
        }
    }
}
