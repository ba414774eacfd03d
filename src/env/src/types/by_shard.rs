//! A map from shard numbers, in which a look-up takes the same time however many shards a core has.

/// See the module. Insertions and removals take time in proportion to its size.
#[derive(Debug)]
pub struct ByShard<K, V> {
    /// Ascending by shard.
    entries: Vec<(K, V)>,
    /// By [`index`]: the place of a shard's entry, if it has one.
    places: Vec<u32>,
}

/// The controller's number, which is the highest, comes first, so that it does not make the table long.
#[inline]
fn index(shard: impl Into<u32>) -> usize {
    usize::from((shard.into() as u16).wrapping_add(1))
}

impl<K, V> Default for ByShard<K, V> {
    fn default() -> Self {
        Self {
            entries: Vec::new(),
            places: Vec::new(),
        }
    }
}

impl<K: Copy + Ord + Into<u32>, V> ByShard<K, V> {
    /// The shard's value, in constant time.
    #[inline]
    pub fn get(&self, shard: K) -> Option<&V> {
        let (own, value) = self.entries.get(*self.places.get(index(shard))? as usize)?;
        (*own == shard).then_some(value)
    }

    /// The shard's value, to be changed.
    #[inline]
    pub fn get_mut(&mut self, shard: K) -> Option<&mut V> {
        let (own, value) = self.entries.get_mut(*self.places.get(index(shard))? as usize)?;
        (*own == shard).then_some(value)
    }

    /// Adds or replaces a shard's value, and returns it.
    pub fn insert(&mut self, shard: K, value: V) -> &mut V {
        let place = self.entries.partition_point(|(own, _)| *own < shard);
        if let Some(entry) = self.entries.get_mut(place).filter(|(own, _)| *own == shard) {
            entry.1 = value;
        } else {
            self.entries.insert(place, (shard, value));
            self.places.resize(self.places.len().max(index(shard) + 1), u32::MAX);
            self.renumber(place);
        }
        &mut self.entries[place].1
    }

    /// Takes the shard's value out.
    pub fn remove(&mut self, shard: K) -> Option<V> {
        let place = self.entries.binary_search_by_key(&shard, |(own, _)| *own).ok()?;
        let (_, value) = self.entries.remove(place);
        self.renumber(place);
        Some(value)
    }

    /// Whether no shard has a value.
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of shards that have a value.
    pub const fn len(&self) -> usize {
        self.entries.len()
    }

    /// Ascending by shard.
    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.entries.iter().map(|(shard, value)| (*shard, value))
    }

    /// The values, in the order of their shards.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.entries.iter_mut().map(|(_, value)| value)
    }

    fn renumber(&mut self, from: usize) {
        for (place, (shard, _)) in self.entries.iter().enumerate().skip(from) {
            self.places[index(*shard)] = place as u32;
        }
    }
}

impl<K: Copy + Ord + Into<u32>, V> FromIterator<(K, V)> for ByShard<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut all = Self::default();
        for (shard, value) in entries {
            all.insert(shard, value);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn it_behaves_as_an_ordered_map() {
        let shards = [7, 0, u16::MAX, 300, 3];
        let mut table = ByShard::default();
        let mut model = BTreeMap::new();
        for step in 0..200_usize {
            let shard = shards[step * step / 7 % shards.len()];
            if step % 3 == 0 {
                assert_eq!(table.remove(shard), model.remove(&shard));
            } else {
                assert_eq!(*table.insert(shard, step), step);
                model.insert(shard, step);
            }
            assert!(table.iter().eq(model.iter().map(|(shard, value)| (*shard, value))));
            assert!(shards.iter().all(|shard| table.get(*shard) == model.get(shard)));
        }
        assert_eq!(table.places.len(), 302);
    }
}
