//! The background work that builds or dissolves a partition, in steps of bounded work.
//!
//! A step does the first of these that has anything left:
//! 1. It *packs* both sides, so that the memory which one side gains is returned by the other.
//! 2. It moves entries to their sides in hash order. In that order one hash index shrinks as the other grows.
//! 3. It sorts a *block* of a list into two [runs](super::runs), and moves the entries of that block which are newer than the second pass.
//!    An entry's place in the order of eviction changes by at most a block, and never relative to another entry of its side.

use super::Selection;
use super::runs::{End, Runs};
use crate::arena::{NIL, Packing, Ref, Side};
use crate::classes::MAX_STRIDE;
use crate::config::DATABASES;
use crate::progress::Progress;
use crate::store::{LISTS, Store};

/// The work after which a step ends, counted in examined entries. The last block or group can take as much again.
const STEP_WORK: u64 = 2_048;
/// The work that each use or removal of an entry since the last step adds to the next, so that the steps outpace the requests.
const WORK_PER_DEPARTURE: u64 = 8;
/// The limit of that addition.
const MAX_ADDED_WORK: u64 = 7 * STEP_WORK;
/// Number of copied bytes that count as one more examined entry.
const BYTES_PER_WORK: u64 = 512;
/// The work of updating the index of an ordered database.
const ORDER_WORK: u64 = 4;

/// A block has one of so many entries of the store, within [`BLOCK_ENTRIES`].
const BLOCK_SHARE: u64 = 64;
const BLOCK_ENTRIES: [u64; 2] = [8, 1_024];

/// Number of pages whose entries one step moves to the lists of their databases.
const PAGES_PER_STEP: usize = 8;

/// A snapshot copies each entry that moves before it is saved. Steps wait while it holds more than this.
const MAX_COPIED_BYTES: u64 = 1 << 20;

/// What a partition is to become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The selected entries are on the given side, but for less than a block at each end of each list.
    Prepared(Selection),
    /// All of them are, and every list consists of runs. It withdraws all offers, and abandons the snapshot in progress.
    Complete(Selection),
    /// There is no partition.
    Dissolved,
}

impl Store {
    /// Takes one step towards a goal, and returns whether it is reached. All flushed entries must have been freed. All references are stale
    /// afterwards.
    pub(crate) fn advance_partition(&mut self, goal: Goal, budget_bytes: u64) -> Progress {
        assert!(!self.has_deleted_entries(), "invariant: no flushed entry changes sides");
        let selection = match goal {
            Goal::Prepared(selection) | Goal::Complete(selection) => Some(selection),
            Goal::Dissolved => None,
        };
        let is_complete = matches!(goal, Goal::Complete(_));
        if is_complete {
            self.forget_offers();
            self.snapshot_abandon();
        }
        if self.own.is_moving() {
            self.move_entries(PAGES_PER_STEP);
        }
        if self.own.is_moving() || (!self.is_precopying() && self.image_bytes() > MAX_COPIED_BYTES) {
            return Progress::More;
        }
        if self.partition.is_none() {
            self.begin_partition(budget_bytes);
        }
        let partition = self.partition_mut();
        if partition.selection != selection {
            partition.selection = selection;
            partition.cursor = Some((0, 0));
            partition.runs.fill(Runs::EMPTY);
        }
        let added = (std::mem::take(&mut partition.departures) * WORK_PER_DEPARTURE).min(MAX_ADDED_WORK);
        let mut left = STEP_WORK + added;
        while left > 0 {
            let work = self.pack_sides(left).or_else(|| self.move_group());
            let Some(work) = work.or_else(|| selection.and_then(|_| self.sort_block(is_complete))) else {
                if goal == Goal::Dissolved {
                    self.end_partition();
                }
                return Progress::Done;
            };
            left = left.saturating_sub(work);
        }
        Progress::More
    }

    /// Packs for about `most_work` at most. Returns the work, or `None` if both sides are packed.
    fn pack_sides(&mut self, most_work: u64) -> Option<u64> {
        let mut work = 0;
        for side in Side::BOTH {
            while work < most_work
                && let Some(entry) = self.entries.arena.next_to_move_on(side, Packing::Tightest)
            {
                work += self.work_of_moving(entry);
                self.relocate(entry, side);
            }
        }
        (work > 0).then_some(work)
    }

    /// Moves the entries of the next group in hash order to their sides. Returns the work, or `None` if the pass is over.
    fn move_group(&mut self) -> Option<u64> {
        let (database, from) = self.partition_mut().cursor?;
        let (group, last) = self.group_from(1 << database, from);
        let next_database = || (database + 1 < DATABASES).then_some((database + 1, 0));
        let mut cursor = last.checked_add(1).map(|hash| (database, hash)).or_else(next_database);
        let mut work = 0;
        for &(hash, entry) in &group {
            if work >= STEP_WORK {
                cursor = Some((database, hash));
                break;
            }
            let moved = self.move_to_its_side(entry);
            work += if moved == entry { 0 } else { self.work_of_moving(moved) };
        }
        self.partition_mut().cursor = cursor;
        Some(work + group.len() as u64)
    }

    /// Sorts a block beside the runs of some list. Returns the work, or `None` if there is no block.
    fn sort_block(&mut self, may_be_short: bool) -> Option<u64> {
        let mut places = (0..LISTS).flat_map(|list| [(list, End::New), (list, End::Old)]);
        let (list, end, (mut block, work)) =
            places.find_map(|(list, end)| Some((list, end, self.block_at(list, end, may_be_short)?)))?;
        for entry in &mut block {
            *entry = self.move_to_its_side(*entry);
        }
        let is_kept = |entry: &Ref| self.entries.arena.side_of(*entry) == Side::Kept;
        let in_place = block.iter().copied().take_while(is_kept).count();
        let (kept, given): (Vec<Ref>, Vec<Ref>) = block.iter().copied().partition(is_kept);
        for &entry in &kept[in_place..] {
            self.lists[list].unlink(&mut self.entries, entry);
            self.lists[list].insert_below(&mut self.entries, given[0], entry);
        }
        let sorted = [&kept[..], &given[..]].concat();
        if self.kept[list] == block[0] {
            self.kept[list] = sorted[0];
        }
        self.ages.reorder(list, &block, &sorted);
        for run in if end == End::New { [kept, given] } else { [given, kept] } {
            self.partition_mut().runs[list].add(end, &run);
        }
        Some(work)
    }

    /// Returns the block beyond one end of a list's runs, oldest first, with the work of sorting it.
    fn block_at(&self, list: usize, end: End, may_be_short: bool) -> Option<(Vec<Ref>, u64)> {
        let beyond = |entry: Ref| match end {
            End::Old => self.entries.header(entry).older.get(),
            End::New => self.entries.header(entry).newer.get(),
        };
        let mut next = match self.partition.as_ref()?.runs[list].end(end) {
            Some(entry) => beyond(entry),
            None if end == End::New => self.kept[list],
            None => return None,
        };
        let most = (self.len() / BLOCK_SHARE).clamp(BLOCK_ENTRIES[0], BLOCK_ENTRIES[1]) as usize;
        let mut block = Vec::new();
        let mut work = 0;
        while block.len() < most && work < STEP_WORK {
            if next == NIL || self.is_offered(next) {
                if may_be_short && !block.is_empty() {
                    break;
                }
                return None;
            }
            let is_in_place = self.side_for(next) == self.entries.arena.side_of(next);
            work += 1 + if is_in_place { 0 } else { self.work_of_moving(next) };
            block.push(next);
            next = beyond(next);
        }
        if end == End::Old {
            block.reverse();
        }
        Some((block, work))
    }

    /// Returns the side on which an entry belongs.
    pub(super) fn side_for(&self, entry: Ref) -> Side {
        let selection = self.partition.as_deref().and_then(|it| it.selection.as_ref());
        if selection.is_some_and(|selection| selection.has(self.database_of(entry), self.key(entry))) {
            Side::Given
        } else {
            Side::Kept
        }
    }

    /// Moves an entry to the side on which it belongs, unless it is there. Returns its cell.
    fn move_to_its_side(&mut self, entry: Ref) -> Ref {
        let side = self.side_for(entry);
        if side == self.entries.arena.side_of(entry) {
            return entry;
        }
        let list = self.list_of(entry);
        let cost = self.cost(entry);
        let moved = self.relocate(entry, side);
        let partition = self.partition.as_deref_mut().expect("invariant: there are two sides");
        if side == Side::Given {
            partition.counts.add(&self.entries, moved);
            partition.counts.lists[list].add(cost);
        } else {
            partition.counts.remove(&self.entries, moved);
            partition.counts.lists[list].remove(cost);
        }
        moved
    }

    /// Returns the work of moving an entry. A collection's tree and the pages of a long string stay where they are.
    fn work_of_moving(&self, entry: Ref) -> u64 {
        let order_work = if self.surcharge_of(entry) > 0 { ORDER_WORK } else { 0 };
        1 + self.cost(entry).min(MAX_STRIDE as u64) / BYTES_PER_WORK + order_work
    }
}
