//! A set of key prefixes that is searched for every request of a restricted client.
//!
//! No member begins with another, so a key has at most one match. The last match is tried first. Otherwise a Patricia tree, which looks only
//! at the bytes in which members differ, finds the one candidate, and that is compared.

use std::cell::Cell;

/// Marks a link to a member, as opposed to a branch.
const MEMBER: u32 = 1 << 31;

/// A link for a byte that no member has. It is past the last member.
const NONE: u32 = u32::MAX;

#[derive(Debug)]
struct Member {
    bytes: Box<[u8]>,
    /// The first and the last eight bytes. A shorter prefix has only `head`, padded with zeros, and `mask` covers its length.
    head: u64,
    tail: u64,
    mask: u64,
}

#[derive(Debug, Clone, Copy)]
struct Branch {
    /// The position of the byte that decides.
    offset: u32,
    /// Its links are for the bytes from `low` to `low + last`, and start at `links`.
    links: u32,
    low: u8,
    last: u8,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct PrefixSet {
    members: Vec<Member>,
    branches: Vec<Branch>,
    links: Vec<u32>,
    root: u32,
    recent: Cell<usize>,
}

impl Member {
    fn new(bytes: &[u8]) -> Self {
        let len = bytes.len().min(8);
        let mut head = [0; 8];
        let mut mask = [0; 8];
        head[..len].copy_from_slice(&bytes[..len]);
        mask[..len].fill(0xff);
        Self {
            bytes: bytes.into(),
            head: u64::from_le_bytes(head),
            tail: bytes.last_chunk().map_or(0, |tail| u64::from_le_bytes(*tail)),
            mask: u64::from_le_bytes(mask),
        }
    }

    /// `key.starts_with(self.bytes)`, without a call for prefixes of up to 16 bytes.
    #[inline]
    fn begins(&self, key: &[u8]) -> bool {
        let (Some(head), Some(start)) = (key.first_chunk(), key.get(..self.bytes.len())) else {
            return key.starts_with(&self.bytes);
        };
        u64::from_le_bytes(*head) & self.mask == self.head
            && start.last_chunk().is_none_or(|tail| {
                u64::from_le_bytes(*tail) == self.tail && (start.len() <= 16 || *start == *self.bytes)
            })
    }
}

impl PrefixSet {
    pub(crate) fn new(mut prefixes: Vec<&[u8]>) -> Self {
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, kept| longer.starts_with(kept));
        let mut set = Self {
            members: prefixes.iter().map(|prefix| Member::new(prefix)).collect(),
            branches: Vec::new(),
            links: Vec::new(),
            root: NONE,
            recent: Cell::new(0),
        };
        // Ranges of members that have no subtree yet, each with the link that is to lead to it. A tree can be too deep for recursion.
        let mut open = Vec::from_iter((!prefixes.is_empty()).then_some((0..prefixes.len(), None)));
        while let Some((range, link)) = open.pop() {
            let first = prefixes[range.start];
            let last = prefixes[range.end - 1];
            let mut target = MEMBER | range.start as u32;
            if range.len() > 1 {
                let offset = first.iter().zip(last).take_while(|(a, b)| a == b).count();
                let low = first[offset];
                let links = set.links.len();
                target = set.branches.len() as u32;
                set.branches.push(Branch {
                    offset: offset as u32,
                    links: links as u32,
                    low,
                    last: last[offset] - low,
                });
                set.links.resize(links + usize::from(last[offset] - low) + 1, NONE);
                let mut start = range.start;
                for run in prefixes[range].chunk_by(|a, b| a[offset] == b[offset]) {
                    let link = links + usize::from(run[0][offset] - low);
                    open.push((start..start + run.len(), Some(link)));
                    start += run.len();
                }
            }
            *link.map_or(&mut set.root, |link| &mut set.links[link]) = target;
        }
        set
    }

    /// Whether a member begins `key`.
    #[inline]
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        let recent = self.members.get(self.recent.get());
        recent.is_some_and(|member| member.begins(key)) || self.find(key).is_some()
    }

    /// The member that begins `key`.
    pub(crate) fn find(&self, key: &[u8]) -> Option<&[u8]> {
        let mut link = self.root;
        // A link to a member is past the last branch.
        while let Some(branch) = self.branches.get(link as usize) {
            let step = key.get(branch.offset as usize)?.wrapping_sub(branch.low);
            if step > branch.last {
                return None;
            }
            link = *self.links.get(branch.links as usize + usize::from(step))?;
        }
        let index = (link & !MEMBER) as usize;
        let member = self.members.get(index).filter(|member| member.begins(key))?;
        self.recent.set(index);
        Some(&member.bytes)
    }

    /// Its members, in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.members.iter().map(|member| &*member.bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Few different bytes, so that prefixes and keys have much in common.
    fn bytes(most: usize) -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![8 => Just(b'a'), 1 => Just(0), 1 => Just(255)], 0..most)
    }

    proptest! {
        #[test]
        fn it_agrees_with_a_linear_search(mut prefixes in vec(bytes(24), 0..40), keys in vec(bytes(30), 60), least in 0..20_usize) {
            prefixes.retain(|prefix| prefix.len() >= least);
            let set = PrefixSet::new(prefixes.iter().map(Vec::as_slice).collect());
            let cut = prefixes.iter().map(|prefix| &prefix[..prefix.len().saturating_sub(1)]);
            for key in keys.iter().chain(&prefixes).map(Vec::as_slice).chain(cut) {
                let shortest = prefixes.iter().filter(|prefix| key.starts_with(prefix)).min();
                prop_assert_eq!(set.covers(key), shortest.is_some());
                prop_assert_eq!(set.find(key), shortest.map(Vec::as_slice));
            }
        }
    }
}
