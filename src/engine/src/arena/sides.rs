//! The two sides of an arena whose shard is about to be split.
//!
//! Each chunk belongs to one side, and each side allocates and packs by itself, in its own [`Pool`]. So the chunks of the given side can go
//! to another arena as they are, at the same references. Only this module exchanges the pools, and never for longer than one call.

use super::{Arena, Extent, NEVER, NO_CLASS, ORDERS, Packing, Pool, Ref, UNITS_PER_CHUNK, chunk_of};

/// The shard that a cell will belong to after a split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Side {
    /// The parent. Without a split, every cell is on this side.
    #[default]
    Kept,
    /// The child.
    Given,
}

impl Side {
    pub(crate) const BOTH: [Self; 2] = [Self::Kept, Self::Given];
}

impl Arena {
    /// Adds an empty given side.
    pub(crate) fn add_side(&mut self) {
        self.other = Some(Box::new(Pool::new(Side::Given)));
    }

    /// Removes the given side, which must have no live cell.
    pub(crate) fn remove_side(&mut self) {
        self.on_side(Side::Given, |arena| {
            while let Some(spare) = arena.pool.free[ORDERS - 1].pop_first() {
                arena.drop_chunk(chunk_of(spare));
            }
            assert_eq!(arena.pool.touched, 0, "invariant: a side that is removed is empty");
        });
        self.other = None;
    }

    #[inline]
    pub(crate) fn side_of(&self, cell: Ref) -> Side {
        if self.other.is_none() {
            return Side::Kept;
        }
        self.extents[chunk_of(cell / super::GRANULES_PER_UNIT)].side
    }

    /// [`Arena::allocate`] on a side.
    pub(crate) fn allocate_on(&mut self, side: Side, class: u8) -> Ref {
        self.on_side(side, |arena| arena.allocate(class))
    }

    /// [`Arena::next_to_move`] on a side.
    pub(crate) fn next_to_move_on(&mut self, side: Side, packing: Packing) -> Option<Ref> {
        self.on_side(side, |arena| arena.next_to_move(packing))
    }

    #[cold]
    pub(super) fn release_given(&mut self, cell: Ref) {
        self.on_side(Side::Given, |arena| arena.free_cell(cell));
    }

    /// Makes the given side the only side of `child`, which must be new. No cell is copied.
    pub(crate) fn give_side_to(&mut self, child: &mut Self) {
        child.pool = *self.other.take().expect("invariant: the arena has two sides");
        child.pool.side = Side::Kept;
        let mut earliest = NEVER;
        for number in 0..self.extents.len() {
            let extent = self.extents[number];
            if extent.side == Side::Kept {
                continue;
            }
            while child.extents.len() <= number {
                let added = child.add_chunk();
                child.vacant.insert(added);
            }
            child.vacant.remove(&(number as u32));
            child.extents[number] = Extent {
                side: Side::Kept,
                ..extent
            };
            if usize::from(extent.touched) == UNITS_PER_CHUNK {
                child.plain.push_back(number as u32);
            }
            self.cells.give_chunk(number, &mut child.cells);
            self.extents[number] = Extent::default();
            self.vacant.insert(number as u32);
            for unit in number * UNITS_PER_CHUNK..(number + 1) * UNITS_PER_CHUNK {
                let class = std::mem::replace(&mut self.owners[unit], NO_CLASS);
                child.owners[unit] = class;
                let unit = unit as u32;
                if class != NO_CLASS && super::first_unit(unit, class) == unit {
                    *child.page_mut(unit) = *self.page(unit);
                    earliest = earliest.min(self.page(unit).earliest);
                }
            }
        }
        child.earliest_noted = earliest;
    }

    fn on_side<T>(&mut self, side: Side, work: impl FnOnce(&mut Self) -> T) -> T {
        let exchange = |arena: &mut Self| {
            if side == Side::Given {
                let other = arena.other.as_deref_mut().expect("invariant: the arena has two sides");
                std::mem::swap(&mut arena.pool, other);
            }
        };
        exchange(self);
        let result = work(self);
        exchange(self);
        result
    }
}
