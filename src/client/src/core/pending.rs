//! Requests that wait for their replies, by request id.

use slab::Slab;

/// A table of unanswered requests.
///
/// An id consists of an index (low 32 bits) and a generation (high 32 bits) that changes whenever the index is reused. A late reply to an
/// abandoned request therefore matches nothing. A generation repeats only after 2³² insertions.
#[derive(Debug)]
pub struct Pending<T> {
    slab: Slab<(u32, T)>,
    generation: u32,
}

impl<T> Default for Pending<T> {
    fn default() -> Self {
        Self {
            slab: Slab::new(),
            generation: 0,
        }
    }
}

impl<T> Pending<T> {
    /// The id that the next [`Pending::insert`] will return.
    pub fn next_id(&self) -> u64 {
        let index = self.slab.vacant_key() as u32;
        u64::from(self.generation) << 32 | u64::from(index)
    }

    /// Adds a request and returns its id.
    pub fn insert(&mut self, request: T) -> u64 {
        let id = self.next_id();
        self.slab.insert((self.generation, request));
        self.generation = self.generation.wrapping_add(1);
        id
    }

    /// The request with this id, if it is still pending.
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        match self.slab.get_mut(index_of(id)) {
            Some((generation, request)) if *generation == generation_of(id) => Some(request),
            _ => None,
        }
    }

    /// Removes and returns the request with this id, if it is still pending.
    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.get_mut(id)?;
        Some(self.slab.remove(index_of(id)).1)
    }

    /// All requests.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slab.iter_mut().map(|(_, (_, request))| request)
    }

    /// The number of pending requests.
    pub fn len(&self) -> usize {
        self.slab.len()
    }

    /// Whether no request is pending.
    pub fn is_empty(&self) -> bool {
        self.slab.is_empty()
    }
}

const fn index_of(id: u64) -> usize {
    id as u32 as usize
}

const fn generation_of(id: u64) -> u32 {
    (id >> 32) as u32
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Against a map from id to request, in which an id that was removed stays unknown.
        #[test]
        fn requests_are_found_by_their_id_until_they_are_removed(steps in prop::collection::vec((any::<bool>(), any::<prop::sample::Index>()), 1..200)) {
            let mut pending = Pending::default();
            let mut model = BTreeMap::new();
            let mut given = Vec::new();
            for (n, (insert, which)) in steps.into_iter().enumerate() {
                if insert || given.is_empty() {
                    let id = pending.insert(n);
                    prop_assert_eq!(model.insert(id, n), None, "an id is given once");
                    given.push(id);
                } else {
                    let id = *which.get(&given);
                    prop_assert_eq!(pending.get_mut(id).copied(), model.get(&id).copied());
                    prop_assert_eq!(pending.remove(id), model.remove(&id));
                }
                prop_assert_eq!(pending.len(), model.len());
            }
        }
    }

    #[test]
    fn a_late_reply_finds_nothing_even_when_the_index_is_in_use_again() {
        let mut pending = Pending::default();
        let first = pending.insert("first");
        assert_eq!(pending.remove(first), Some("first"));
        assert_eq!(pending.next_id() as u32, first as u32, "the index is used again");
        let second = pending.insert("second");
        assert_eq!(pending.get_mut(first), None);
        assert_eq!(pending.remove(first), None);
        assert_eq!(pending.get_mut(second), Some(&mut "second"));
        assert_eq!(pending.get_mut(u64::MAX), None);
        assert_eq!(pending.len(), 1);
    }
}
