//! Keeps an index of the keys in ascending order for each *ordered* database, beside the hash index.
//!
//! An index is local state. A database that becomes ordered while it has entries gets an empty [tree](KeyTree), and a cursor then goes
//! through the hash index in bounded steps and adds what the tree lacks. Writes maintain the tree from the start, so it is *complete* when
//! the cursor reaches the end. A store that is loaded from a snapshot fills its trees as the entries arrive. In a
//! [partitioned](super::partition) store each side has a tree, and reads merge the two.
//!
//! The *charge* for an index is [`ORDER_BYTES`] for each entry of the database, however much of it this replica has built. The lists and
//! the census count plain costs, and the charge is added where their totals are read. So a change of the setting visits no entry.
//!
//! # Invariants
//! - A tree has only entries that are in its database's hash table, and a complete one has all of them.
//! - A [flush](super::flushed) takes the tree along with the hash table. That tree follows moves of cells until the first of its entries
//!   is freed, so that the flush can be undone.

use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

use generation_mutants::mutants::{Mutant, active};

use super::Store;
use crate::arena::{Ref, Side};
use crate::census::Usage;
use crate::config::{DATABASES, ORDER_BYTES};
use crate::entries::Entries;
use crate::index::{Entries as _, Group};
use crate::key_tree::{KeyTree, Slot, TAG_SHIFT};
use crate::progress::Progress;

/// Number of tags that can be read in the time that it takes to examine one entry.
const TAGS_PER_WORK: usize = 32;

/// Number of entries whose cells are prefetched together.
const PREFETCHED: usize = 16;

/// Number of entries that are taken from a tree at a time, while two are merged.
const MERGED: usize = 64;

/// The index of one database.
#[derive(Debug)]
pub(super) struct KeyIndex {
    /// The tree of each side.
    trees: [KeyTree; 2],
    /// The hash from which on entries may be missing, or `None` if the tree is complete.
    unbuilt: Option<u64>,
}

impl KeyIndex {
    /// Follows an entry to the cell `new`, or removes it if that is `None`.
    pub(super) fn replace(&mut self, entries: &Entries, old: Ref, new: Option<Ref>) {
        let side = entries.arena.side_of(old);
        let crossed = new.filter(|new| entries.arena.side_of(*new) != side);
        let stayed = new.filter(|_| crossed.is_none());
        self.trees[side as usize].replace(old, stayed, compare_with(entries, old));
        if let Some(new) = crossed {
            self.insert(entries, entries.hash(new), new);
        }
    }

    fn insert(&mut self, entries: &Entries, hash: u64, entry: Ref) {
        let tree = &mut self.trees[entries.arena.side_of(entry) as usize];
        tree.insert(Slot::new(hash, entry), compare_with(entries, entry));
    }

    /// Returns the trees, without that of a given side which is empty.
    fn into_trees(self) -> impl Iterator<Item = KeyTree> {
        let [kept, given] = self.trees;
        std::iter::once(kept).chain(Some(given).filter(|tree| tree.len() > 0))
    }
}

/// The indexes of all ordered databases, and their charge.
#[derive(Debug, Default)]
pub(super) struct KeyIndexes {
    /// Mask of the ordered databases.
    pub(super) mask: u16,
    /// The charge for all indexes.
    pub(super) charged_bytes: u64,
    /// The part of the charge that is for offered entries.
    pub(super) offered_bytes: u64,
    /// The index of each ordered database.
    each: [Option<Box<KeyIndex>>; DATABASES as usize],
    /// Subtrees of former indexes, which are freed in steps.
    discarded: Vec<KeyTree>,
}

impl KeyIndexes {
    /// Leaves an index to be freed in steps.
    pub(super) fn discard(&mut self, index: Option<Box<KeyIndex>>) {
        self.discarded
            .extend(index.into_iter().flat_map(|index| index.into_trees()));
    }

    /// Makes the trees of the given side the indexes of `child`.
    pub(super) fn give_side_to(&mut self, child: &mut Self) {
        for (index, of_child) in self.each.iter_mut().zip(&mut child.each) {
            *of_child = index.as_mut().map(|index| {
                let tree = std::mem::take(&mut index.trees[Side::Given as usize]);
                Box::new(KeyIndex {
                    trees: [tree, KeyTree::default()],
                    unbuilt: index.unbuilt,
                })
            });
        }
    }

    /// Frees up to `most` nodes of discarded trees, and returns whether there were any.
    fn free(&mut self, most: usize) -> bool {
        let has_any = !self.discarded.is_empty();
        for _ in 0..most {
            let Some(tree) = self.discarded.pop() else { break };
            self.discarded.extend(tree.into_children());
        }
        has_any
    }

    /// Discards all indexes, and frees like [`KeyIndexes::free`].
    pub(super) fn dismantle(&mut self, most: usize) -> bool {
        let trees = self
            .each
            .iter_mut()
            .filter_map(Option::take)
            .flat_map(|index| index.into_trees());
        self.discarded.extend(trees);
        self.free(most)
    }

    /// Returns an upper bound of the memory that the trees take.
    pub(super) fn resident_bytes(&self) -> u64 {
        let trees = self.each.iter().flatten().flat_map(|index| &index.trees);
        trees.chain(&self.discarded).map(KeyTree::len).sum::<usize>() as u64 * ORDER_BYTES
    }
}

/// The entries of an ordered database whose keys are in some range.
#[derive(Debug)]
pub(crate) struct KeySpan<'a> {
    entries: &'a Entries,
    /// Its part in the tree of each side.
    parts: [Part<'a>; 2],
}

/// Consecutive entries of a tree.
#[derive(Debug)]
struct Part<'a> {
    tree: &'a KeyTree,
    ranks: Range<usize>,
}

impl Part<'_> {
    /// Returns the entries in the order of their keys, or in the reverse order.
    fn iter(&self, entries: &Entries, is_descending: bool) -> impl Iterator<Item = Ref> {
        let Range { start, end } = self.ranks;
        (0..self.ranks.len()).step_by(MERGED).flat_map(move |passed| {
            let count = MERGED.min(end - start - passed);
            let first = if is_descending {
                end - passed - count
            } else {
                start + passed
            };
            let mut found = Vec::with_capacity(count);
            let _: ControlFlow<()> = self.tree.visit(first..first + count, false, &mut |slots| {
                found.extend(
                    slots
                        .iter()
                        .map(|slot| slot.entry)
                        .inspect(|entry| entries.prefetch(*entry)),
                );
                ControlFlow::Continue(())
            });
            if is_descending {
                found.reverse();
            }
            found
        })
    }
}

impl KeySpan<'_> {
    /// Returns the number of entries, including expired ones.
    pub(crate) fn len(&self) -> usize {
        self.parts.iter().map(|part| part.ranks.len()).sum()
    }

    /// Passes the entries to `visit` in the order of their keys, or in the reverse order.
    pub(crate) fn visit<B>(&self, is_descending: bool, mut visit: impl FnMut(Ref) -> ControlFlow<B>) -> ControlFlow<B> {
        let [kept, given] = &self.parts;
        if !given.ranks.is_empty() {
            return self.merged(is_descending).try_for_each(visit);
        }
        let prefetch = |slots: &&[Slot]| slots.iter().for_each(|slot| self.entries.prefetch(slot.entry));
        kept.tree.visit(kept.ranks.clone(), is_descending, &mut |slots| {
            let each = |slot: &Slot| visit(slot.entry);
            if is_descending {
                let chunks = slots.rchunks(PREFETCHED).inspect(prefetch);
                chunks.flat_map(|slots| slots.iter().rev()).try_for_each(each)
            } else {
                slots.chunks(PREFETCHED).inspect(prefetch).flatten().try_for_each(each)
            }
        })
    }

    fn merged(&self, is_descending: bool) -> impl Iterator<Item = Ref> {
        let entries = self.entries;
        let [mut kept, mut given] = self
            .parts
            .each_ref()
            .map(|part| part.iter(entries, is_descending).peekable());
        std::iter::from_fn(move || {
            let rival = given.peek().map(|entry| entries.key(*entry));
            let is_first = |entry: &Ref| rival.is_none_or(|rival| (entries.key(*entry) < rival) != is_descending);
            kept.next_if(is_first).or_else(|| given.next())
        })
    }

    /// Returns the work of one call of [`KeySpan::group_around`] apart from its result, counted in examined entries.
    pub(crate) fn work(&self) -> usize {
        self.len() / TAGS_PER_WORK
    }

    /// Returns whether [`KeySpan::group_around`] finds `wanted` of the entries with less than half the work of a scan of the whole
    /// database.
    pub(crate) fn is_sparse(&self, wanted: usize) -> bool {
        let wanted = wanted.min(self.len()) as u128;
        let all: usize = self.parts.iter().map(|part| part.tree.len()).sum();
        2 * (self.work() as u128 + wanted) * self.len() as u128 <= wanted * all as u128
    }

    /// Returns a group like [`Store::group_around`] that has only entries of the span, and usually a little more than `wanted`.
    pub(crate) fn group_around(&self, hash: u64, wanted: usize) -> (Group, u64) {
        let wanted = wanted.min(self.len()) * 5 / 4 + PREFETCHED;
        let first = (hash >> TAG_SHIFT) as u16;
        let width = u16::try_from((wanted << u16::BITS) / self.len().max(1)).unwrap_or(u16::MAX);
        let mut last = first.saturating_add(width);
        let mut found: Vec<Slot> = Vec::new();
        for part in &self.parts {
            let _: ControlFlow<()> = part.tree.visit(part.ranks.clone(), false, &mut |slots| {
                found.extend(slots.iter().filter(|slot| slot.tag.wrapping_sub(first) <= last - first));
                ControlFlow::Continue(())
            });
        }
        // The hashes are not spread evenly after a deletion in hash order has removed the lower ones.
        if found.len() > 2 * wanted {
            last = found.select_nth_unstable_by_key(wanted, |slot| slot.tag).1.tag;
            found.retain(|slot| slot.tag <= last);
        }
        let mut group = Vec::with_capacity(found.len());
        for slots in found.chunks(PREFETCHED) {
            for slot in slots {
                self.entries.prefetch(slot.entry);
            }
            group.extend(slots.iter().map(|slot| (self.entries.hash(slot.entry), slot.entry)));
        }
        group.sort_unstable();
        (group.into(), u64::from(last) << TAG_SHIFT | u64::MAX >> u16::BITS)
    }
}

impl Store {
    /// Sets the mask of the ordered databases. If that is a change, it withdraws all offers.
    pub(crate) fn set_ordered(&mut self, mask: u16) {
        let changed = std::mem::replace(&mut self.ordered.mask, mask) ^ mask;
        if changed == 0 {
            return;
        }
        self.forget_offers();
        for database in (0..DATABASES).filter(|database| changed >> database & 1 == 1) {
            let former = self.exchange_index(database, None);
            self.ordered.discard(former);
        }
        self.update_tracking();
    }

    /// Returns the mask of the ordered databases.
    #[inline]
    pub(crate) const fn ordered(&self) -> u16 {
        self.ordered.mask
    }

    /// Returns the bytes that each entry of a database is charged beyond its cost.
    #[inline]
    pub(crate) const fn surcharge(&self, database: u8) -> u64 {
        (self.ordered.mask >> database & 1) as u64 * ORDER_BYTES
    }

    /// Returns an entry's cost plus its [surcharge](Store::surcharge).
    #[inline]
    pub(crate) fn charge(&self, entry: Ref) -> u64 {
        self.cost(entry) + self.surcharge_of(entry)
    }

    #[inline]
    pub(super) fn surcharge_of(&self, entry: Ref) -> u64 {
        if self.ordered.mask == 0 {
            0
        } else {
            self.surcharge(self.entries.database(entry))
        }
    }

    /// Returns what the entries of a database are charged.
    #[inline]
    pub(crate) fn usage(&self, database: u8) -> Usage {
        let usage = self.census.usage[usize::from(database)];
        let count = self.census.databases[usize::from(database)];
        let each = self.surcharge(database);
        if each == 0 {
            return usage;
        }
        Usage {
            bytes: usage.bytes + each * count.keys,
            expiring_bytes: usage.expiring_bytes + each * count.expiring,
            pinned: (usage.pinned.0 + each * usage.pinned.1, usage.pinned.1),
            lasting: (usage.lasting.0 + each * usage.lasting.1, usage.lasting.1),
        }
    }

    /// Returns the selected database's entries from the first key for which `is_before` fails, to the last for which `is_within_end`
    /// holds. Returns `None` if the database has no complete index.
    pub(crate) fn span(
        &self,
        is_before: impl Fn(&[u8]) -> bool,
        is_within_end: impl Fn(&[u8]) -> bool,
    ) -> Option<KeySpan<'_>> {
        let index = self.ordered.each[usize::from(self.database)].as_deref();
        let trees = &index.filter(|index| index.unbuilt.is_none())?.trees;
        let entries = &self.entries;
        let parts = trees.each_ref().map(|tree| {
            let start = tree.rank(|entry| is_before(entries.key(entry)));
            let end = tree.rank(|entry| is_within_end(entries.key(entry)));
            Part {
                tree,
                ranks: start..end,
            }
        });
        Some(KeySpan { entries, parts })
    }

    /// Returns whether an index is incomplete, or a former one is not freed yet.
    pub(crate) fn has_index_work(&self) -> bool {
        let is_incomplete = |index: &Option<Box<KeyIndex>>| index.as_ref().is_some_and(|index| index.unbuilt.is_some());
        !self.ordered.discarded.is_empty() || (self.ordered.mask != 0 && self.ordered.each.iter().any(is_incomplete))
    }

    /// Frees about `most` nodes of former indexes, or else adds about `most` entries to an incomplete one.
    pub(crate) fn advance_indexes(&mut self, most: usize) -> Progress {
        let unbuilt = |database: u8| Some((database, self.ordered.each[usize::from(database)].as_ref()?.unbuilt?));
        let next = (0..DATABASES).find_map(unbuilt);
        if self.ordered.free(most) {
            self.entries.has_freed = true;
        } else if let Some((database, from)) = next {
            self.build(database, from, most);
        }
        if self.has_index_work() {
            Progress::More
        } else {
            Progress::Done
        }
    }

    /// Adds up to about `most` entries from the hash `from` on to a database's index, from one group of the hash index.
    fn build(&mut self, database: u8, from: u64, most: usize) {
        let (mut group, last) = self.group_from(1 << database, from);
        let mut unbuilt = last.checked_add(1);
        // The cursor cannot point between entries of equal hash.
        if let Some(end) = (most.max(1)..group.len()).find(|&place| group[place].0 != group[place - 1].0) {
            unbuilt = Some(group[end].0);
            group.truncate(end);
        }
        if let Some(index) = &mut self.ordered.each[usize::from(database)] {
            for (hash, entry) in group {
                index.insert(&self.entries, hash, entry);
            }
            index.unbuilt = unbuilt;
        }
    }

    /// Adds a new entry to its database's index, if there is one.
    #[inline]
    pub(super) fn add_to_order(&mut self, hash: u64, entry: Ref) {
        if self.ordered.mask != 0 {
            self.insert_in_order(hash, entry);
        }
    }

    #[cold]
    fn insert_in_order(&mut self, hash: u64, entry: Ref) {
        let Some(index) = &mut self.ordered.each[usize::from(self.entries.database(entry))] else {
            return;
        };
        self.ordered.charged_bytes += ORDER_BYTES;
        if !(active(Mutant::OrderMissesInserts) && index.unbuilt.is_none() && hash & 1 == 1) {
            index.insert(&self.entries, hash, entry);
        }
    }

    /// Takes an entry that is about to be freed out of its database's index and of the charge.
    #[cold]
    pub(super) fn remove_from_order(&mut self, entry: Ref) {
        self.ordered.charged_bytes -= self.surcharge_of(entry);
        self.replace_in_order(entry, None);
    }

    /// Calls [`KeyIndex::replace`] on the index of an entry's database, if there is one.
    pub(super) fn replace_in_order(&mut self, old: Ref, new: Option<Ref>) {
        if let Some(index) = &mut self.ordered.each[usize::from(self.entries.database(old))] {
            index.replace(&self.entries, old, new);
        }
    }

    /// Gives a database the index that fits its setting and its entries, and returns the former one. `known` is an index of these entries,
    /// if there is one. Call it after the census has changed.
    pub(super) fn exchange_index(&mut self, database: u8, known: Option<Box<KeyIndex>>) -> Option<Box<KeyIndex>> {
        let has_entries = self.census.databases[usize::from(database)].keys > 0;
        let empty = || KeyIndex {
            trees: Default::default(),
            unbuilt: has_entries.then_some(0),
        };
        let index = if self.surcharge(database) == 0 {
            self.ordered.discard(known);
            None
        } else {
            known.or_else(|| Some(Box::new(empty())))
        };
        self.recharge();
        std::mem::replace(&mut self.ordered.each[usize::from(database)], index)
    }

    /// Recomputes the charge. Call it after the census has changed by many entries at once.
    pub(super) fn recharge(&mut self) {
        self.ordered.charged_bytes = self.charge_by_census();
    }

    fn charge_by_census(&self) -> u64 {
        let counts = (0..).zip(&self.census.databases);
        counts
            .map(|(database, count)| count.keys * self.surcharge(database))
            .sum()
    }

    /// Panics if an index or the charge breaks an invariant. `offered_bytes` is the sum of the offered entries' surcharges.
    pub(super) fn check_ordered(&self, offered_bytes: u64) {
        let charged = (self.ordered.charged_bytes, self.ordered.offered_bytes);
        assert_eq!(charged, (self.charge_by_census(), offered_bytes), "the charge is wrong");
        for (database, index) in (0..).zip(&self.ordered.each) {
            assert_eq!(index.is_some(), self.surcharge(database) > 0, "an index has no setting");
            let Some(index) = index else { continue };
            let mut owned = 0;
            for (side, tree) in Side::BOTH.into_iter().zip(&index.trees) {
                tree.check();
                owned += tree.len() as u64;
                let mut previous: &[u8] = &[];
                let _: ControlFlow<()> = tree.visit(0..tree.len(), false, &mut |slots| {
                    for &Slot { entry, tag } in slots {
                        let key = self.key(entry);
                        let hash = self.hash_in(database, key);
                        assert!(std::mem::replace(&mut previous, key) < key, "keys are out of order");
                        assert_eq!(self.find_in(database, hash, key), Some(entry), "a reference is stale");
                        assert_eq!(u64::from(tag), hash >> TAG_SHIFT, "a tag is wrong");
                        assert_eq!(
                            self.entries.arena.side_of(entry),
                            side,
                            "an entry is in the tree of the other side"
                        );
                    }
                    ControlFlow::Continue(())
                });
            }
            let is_whole = owned == self.census.databases[usize::from(database)].keys;
            let may_lack = index.unbuilt.is_some() || active(Mutant::OrderMissesInserts);
            assert!(is_whole || may_lack, "a complete index lacks entries");
        }
    }
}

/// Returns the function that orders an entry relative to `sought`.
///
/// Equal keys are ordered by their versions. Only the receiver of a pre-copy has any: it may get a key's new entry before the removal of
/// the flushed one.
fn compare_with(entries: &Entries, sought: Ref) -> impl Fn(Ref) -> Ordering {
    let key = entries.key(sought);
    let version = move |entry: Ref| entries.header(entry).version.get();
    move |entry| {
        let by_key = entries.key(entry).cmp(key);
        by_key.then_with(|| version(entry).cmp(&version(sought)))
    }
}
