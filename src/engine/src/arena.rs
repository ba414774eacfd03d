//! Cells for entries, in pages of equal cells, in chunks from the system.
//!
//! Owns where cells are and which are free. A page belongs to one size class; pages are blocks of a buddy system of base four
//! (8, 32, 128, 512 KiB, 2 MiB) inside a chunk. What makes it keep its size when the sizes of entries drift is that it can name a
//! page (or a whole chunk) whose few entries had better live elsewhere; the store, which can move entries, then empties it
//! ([`Arena::next_to_move`]). It knows nothing of what is in a cell but whether the cell is taken.
//!
//! Invariants ([`Arena::check`]): a cell is live or free, never both; a page with a free cell is in its class's list of partial
//! pages unless it is being emptied; a page without a live cell does not exist; free blocks of a chunk never include the four
//! quarters of a larger block.

mod sides;

use std::collections::{BTreeSet, VecDeque};
use std::iter::StepBy;
use std::ops::Range;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

pub(crate) use self::sides::Side;
use crate::classes::{self, GRANULE_BYTES, UNIT_BYTES};
use crate::entry::{self, Cell, Header};
use crate::memory::{CHUNK_BYTES, PlainChunk, Region};

/// Names a cell: where it begins, in granules of 8 bytes, so a shard addresses 32 GiB.
pub(crate) type Ref = u32;

/// No cell.
pub(crate) const NIL: Ref = Ref::MAX;

/// No page.
const NO_PAGE: u32 = u32::MAX;

const UNITS_PER_CHUNK: usize = CHUNK_BYTES / UNIT_BYTES;

const GRANULES_PER_UNIT: u32 = (UNIT_BYTES / GRANULE_BYTES) as u32;

/// The chunks that references can name, but for the last, so that no cell is called [`NIL`].
const MOST_CHUNKS: usize = if cfg!(miri) {
    8
} else {
    (1 << 32) / (CHUNK_BYTES / GRANULE_BYTES) - 1
};

/// Block orders: 8 KiB to the whole chunk.
const ORDERS: usize = 5;

const _: () = assert!(
    UNITS_PER_CHUNK == 1 << (2 * (ORDERS - 1)),
    "the largest block is a chunk"
);

/// A page that has never been swept for expiry times has none.
pub(crate) const NEVER: u32 = u32::MAX;

/// Chunks kept although nothing is in them, so that a shard at the edge of one does not map and unmap with each write.
const SPARE_CHUNKS: usize = 1;

/// Cells that wait for another entry: a log entry's worth.
const MOST_SPARES: usize = 32;

/// Free blocks that are left alone in any case, in units.
const EVACUATE_FROM_UNITS: u64 = 32;

/// How tightly cells are packed. Its value is the share of the live bytes, as a divisor, that may be free cells, and again free blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packing {
    Usual = 25,
    /// While memory is short.
    Tight = 128,
    /// While entries change [sides](sides), which a full node has to do without evicting.
    Tightest = 512,
}

/// Of so many of the emptiest chunks one is emptied, if the pages of any find places elsewhere.
const CANDIDATES: usize = 8;

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct Page {
    /// Neighbours in the class's list of partial pages.
    previous: u32,
    next: u32,
    /// A lower bound of the expiry times in this page, in units of the store; [`NEVER`] if none expires.
    earliest: u32,
    /// Live cells. As wide as a register although two bytes would do: of narrow neighbours the compiler reads several at once, and
    /// the processor waits where one of them was just written.
    live: u32,
    /// Head of the list of freed cells, in granules from the beginning of the page; [`END_OF_FREE`] if there is none.
    free: u32,
    /// Cells from here on have never been used, in granules likewise.
    fresh: u32,
    class: u8,
    unused: [u8; 3],
}

const END_OF_FREE: u32 = u16::MAX as u32;

/// The unit is in no page.
const NO_CLASS: u8 = u8::MAX;

const _: () = assert!(classes::CLASSES <= NO_CLASS as usize);

/// How much of a chunk is in use. All zero for one that is not held.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Extent {
    /// Units below this have been handed out at some time, so their memory is resident.
    touched: u16,
    /// Units in pages.
    used: u16,
    side: Side,
}

#[derive(Debug, Clone, Copy)]
struct Class {
    first: u32,
    last: u32,
    pages: u32,
    live: u64,
}

/// What is being emptied.
#[derive(Debug, Clone, Copy)]
struct Emptying {
    page: u32,
    /// The next cell to look at.
    cell: Ref,
}

#[derive(Debug)]
pub(crate) struct Arena {
    /// All cells.
    cells: Region,
    /// The class of the page that each unit is in, [`NO_CLASS`] if it is in none.
    owners: Vec<u8>,
    /// The records of all pages, by page number: in a region of their own, so that growth neither moves them nor asks a general allocator,
    /// which may take its time. What is not the beginning of a page has a record that means nothing.
    pages: Region,
    extents: Vec<Extent>,
    /// The earliest expiry time that was noted since it was last taken; [`NEVER`] if none was.
    earliest_noted: u32,
    /// Numbers of chunks given back.
    vacant: BTreeSet<u32>,
    /// Chunks touched all over that no huge page has been asked for.
    plain: VecDeque<u32>,
    /// Nobody waits: new chunks get a huge page with their first byte.
    eager: bool,
    /// The pool that cells are taken from and given back to.
    pool: Pool,
    /// The pool of the other [side](sides), if there are two.
    other: Option<Box<Pool>>,
}

/// The free space in the chunks of one side.
#[derive(Debug)]
struct Pool {
    side: Side,
    /// Units touched, over all its chunks.
    touched: u64,
    /// Free blocks by order, by their first unit.
    free: [BTreeSet<u32>; ORDERS],
    classes: [Class; classes::CLASSES],
    /// Bytes of all pages.
    page_bytes: u64,
    /// Bytes of all live cells.
    live_bytes: u64,
    emptying: Option<Emptying>,
    /// The chunk whose pages are emptied one after the other; its free blocks are out of reach.
    evacuating: Option<u32>,
    /// After a search for something to empty found nothing, how many writes to let pass before the next.
    writes_until_search: u32,
    /// Cells given back last that still count as taken: where an entry goes to make room, one of its size mostly comes.
    spares: Vec<Ref>,
}

impl Pool {
    fn new(side: Side) -> Self {
        Self {
            side,
            touched: 0,
            free: Default::default(),
            classes: [Class {
                first: NO_PAGE,
                last: NO_PAGE,
                pages: 0,
                live: 0,
            }; classes::CLASSES],
            page_bytes: 0,
            live_bytes: 0,
            emptying: None,
            evacuating: None,
            writes_until_search: 0,
            spares: Vec::with_capacity(MOST_SPARES),
        }
    }
}

impl Arena {
    /// An empty one, of a shard with this budget.
    pub(crate) fn new(budget_bytes: u64) -> Self {
        Self {
            cells: Region::new(budget_bytes, MOST_CHUNKS),
            owners: Vec::new(),
            pages: Region::new(
                budget_bytes,
                (MOST_CHUNKS * UNITS_PER_CHUNK * size_of::<Page>()).div_ceil(CHUNK_BYTES),
            ),
            extents: Vec::new(),
            earliest_noted: NEVER,
            vacant: BTreeSet::new(),
            plain: VecDeque::new(),
            eager: false,
            pool: Pool::new(Side::Kept),
            other: None,
        }
    }

    /// Returns a chunk to the system with all its cells, after which no cell may be used. Returns its length, if there was one.
    pub(crate) fn drop_last_chunk(&mut self) -> Option<u64> {
        self.cells.truncate(self.cells.chunks().checked_sub(1)?);
        Some(CHUNK_BYTES as u64)
    }

    /// Says whether nobody waits for what is written now.
    pub(crate) fn set_eager(&mut self, eager: bool) {
        self.eager = eager;
    }

    /// What begins where a cell begins.
    #[inline]
    pub(crate) fn cell(&self, cell: Ref) -> &Cell {
        self.cells.get(start(cell))
    }

    /// As [`Arena::cell`].
    #[inline]
    pub(crate) fn cell_mut(&mut self, cell: Ref) -> &mut Cell {
        self.cells.get_mut(start(cell))
    }

    /// The bytes of a cell and no more.
    #[inline]
    pub(crate) fn whole_cell(&self, cell: Ref) -> &[u8] {
        &self.cell(cell)[..classes::stride(self.class(cell))]
    }

    #[inline]
    pub(crate) fn header(&self, cell: Ref) -> &Header {
        self.cells.get(start(cell))
    }

    #[inline]
    pub(crate) fn header_mut(&mut self, cell: Ref) -> &mut Header {
        self.cells.get_mut(start(cell))
    }

    /// Copies the bytes of one cell to another of the same class.
    pub(crate) fn copy(&mut self, from: Ref, to: Ref) {
        let stride = classes::stride(self.class(from));
        self.cells.copy(start(from), start(to), stride);
    }

    /// The class a cell belongs to.
    #[inline]
    pub(crate) fn class(&self, cell: Ref) -> u8 {
        self.owners[(cell / GRANULES_PER_UNIT) as usize]
    }

    /// The page a cell belongs to.
    #[inline]
    pub(crate) fn page_of(&self, cell: Ref) -> u32 {
        first_unit(cell / GRANULES_PER_UNIT, self.class(cell))
    }

    /// Takes a free cell of this class. Its bytes are whatever they were, but marked as taken only by what the caller writes.
    pub(crate) fn allocate(&mut self, class: u8) -> Ref {
        if let Some(spare) = self.pool.spares.pop() {
            if self.class(spare) == class {
                return spare;
            }
            self.free_cell(spare);
        }
        let mut page = self.pool.classes[class as usize].first;
        if page == NO_PAGE {
            page = self.new_page(class);
            self.push_partial(class, page);
        }
        let at = self.page(page);
        let cell = if at.free == END_OF_FREE {
            let cell = page * GRANULES_PER_UNIT + at.fresh;
            self.page_mut(page).fresh += granules(class);
            cell
        } else {
            let cell = page * GRANULES_PER_UNIT + at.free;
            let next = entry::free_next(self.cell(cell));
            self.page_mut(page).free = next;
            cell
        };
        let at = self.page_mut(page);
        at.live += 1;
        if at.live as usize == classes::cells(class) {
            self.unlink_partial(class, page);
        }
        self.pool.classes[class as usize].live += 1;
        self.pool.live_bytes += classes::stride(class) as u64;
        cell
    }

    /// Gives a cell back.
    pub(crate) fn release(&mut self, cell: Ref) {
        if self.side_of(cell) == Side::Given {
            return self.release_given(cell);
        }
        // What is being emptied is to have no cells that count as taken.
        if self.pool.spares.len() < MOST_SPARES && self.pool.emptying.is_none() && self.pool.evacuating.is_none() {
            entry::set_free(self.cell_mut(cell), 0);
            self.pool.spares.push(cell);
        } else {
            self.free_cell(cell);
        }
    }

    /// Gives the cells back that wait for another entry.
    fn settle(&mut self) {
        while let Some(spare) = self.pool.spares.pop() {
            self.free_cell(spare);
        }
    }

    fn free_cell(&mut self, cell: Ref) {
        let page = self.page_of(cell);
        let Page { class, free, live, .. } = *self.page(page);
        entry::set_free(self.cell_mut(cell), free);
        let was_full = live as usize == classes::cells(class);
        let at = self.page_mut(page);
        at.free = cell - page * GRANULES_PER_UNIT;
        at.live -= 1;
        self.pool.classes[class as usize].live -= 1;
        self.pool.live_bytes -= classes::stride(class) as u64;
        let emptying = self.pool.emptying.is_some_and(|emptying| emptying.page == page);
        if live == 1 {
            if emptying {
                self.pool.emptying = None;
            } else if !was_full {
                self.unlink_partial(class, page);
            }
            self.drop_page(page);
        } else if was_full && !emptying {
            self.push_partial(class, page);
        }
    }

    /// Whether memory was found well packed a moment ago. Counts the times it is asked: every so often it says no, so that somebody looks.
    #[inline]
    pub(crate) fn is_packed(&mut self) -> bool {
        let is_packed = self.pool.emptying.is_none() && self.pool.writes_until_search > 0;
        self.pool.writes_until_search -= u32::from(is_packed);
        is_packed
    }

    /// The cell whose entry should move next, if memory is spread too thinly; `None` if all is well, or nothing is found within
    /// the work of one call (then another call goes on). The caller moves the entry to a cell of the same class and releases this one.
    pub(crate) fn next_to_move(&mut self, packing: Packing) -> Option<Ref> {
        if self.pool.emptying.is_none() {
            self.choose(packing);
        }
        let Emptying { page, cell } = self.pool.emptying?;
        let Page { fresh, class, .. } = *self.page(page);
        for cell in (cell..page * GRANULES_PER_UNIT + fresh).step_by(granules(class) as usize) {
            if self.is_live(cell) {
                let next = cell + granules(class);
                self.pool.emptying = Some(Emptying { page, cell: next });
                return Some(cell);
            }
        }
        unreachable!("a page that is being emptied is dropped with its last live cell");
    }

    /// Takes a chunk that is in use all over, and for which no huge page has been asked.
    pub(crate) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        self.settle();
        while let Some(number) = self.plain.pop_front() {
            if usize::from(self.extents[number as usize].touched) == UNITS_PER_CHUNK {
                return Some(self.cells.plain_chunk(number as usize));
            }
        }
        None
    }

    /// Lowers the bound of the expiry times in the page of `cell`.
    #[inline]
    pub(crate) fn note_expiry(&mut self, cell: Ref, earliest: u32) {
        let page = self.page_of(cell);
        let page = self.page_mut(page);
        page.earliest = page.earliest.min(earliest);
        self.earliest_noted = self.earliest_noted.min(earliest);
    }

    /// The earliest expiry time that was noted since [`Arena::take_earliest_noted`].
    #[inline]
    pub(crate) const fn earliest_noted(&self) -> u32 {
        self.earliest_noted
    }

    pub(crate) const fn take_earliest_noted(&mut self) -> u32 {
        std::mem::replace(&mut self.earliest_noted, NEVER)
    }

    /// Sets the bound of the expiry times in a page, after all of it has been looked at.
    pub(crate) fn set_earliest(&mut self, page: u32, earliest: u32) {
        self.page_mut(page).earliest = earliest;
    }

    /// The first page that begins at unit `from` or after it.
    pub(crate) fn page_from(&self, mut from: u32) -> Option<Cells> {
        loop {
            let past = self
                .owners
                .get(from as usize..)?
                .iter()
                .position(|&class| class != NO_CLASS)?;
            let unit = from + past as u32;
            let class = self.owners[unit as usize];
            let page = first_unit(unit, class);
            if page < from {
                from = page + units(class);
                continue;
            }
            let Page { fresh, earliest, .. } = *self.page(page);
            let first = page * GRANULES_PER_UNIT;
            let used = (first..first + fresh).step_by(granules(class) as usize);
            return Some(Cells { page, used, earliest });
        }
    }

    /// The cells of a page that are live, or wait for another entry.
    pub(crate) fn taken_in(&self, page: u32) -> u32 {
        self.page(page).live
    }

    /// Whether the cell holds something.
    #[inline]
    pub(crate) fn is_live(&self, cell: Ref) -> bool {
        entry::is_live(self.cell(cell))
    }

    /// Memory resident for cells, and for the records of pages.
    pub(crate) fn resident_bytes(&self) -> u64 {
        let of_pages = self.owners.len() * (size_of::<Page>() + 1);
        let touched = self.pool.touched + self.other.as_ref().map_or(0, |other| other.touched);
        touched * UNIT_BYTES as u64 + of_pages as u64
    }

    #[inline]
    fn page(&self, page: u32) -> &Page {
        self.pages.get(page as usize * size_of::<Page>())
    }

    #[inline]
    fn page_mut(&mut self, page: u32) -> &mut Page {
        self.pages.get_mut(page as usize * size_of::<Page>())
    }

    /// Makes a page; the caller links it.
    fn new_page(&mut self, class: u8) -> u32 {
        let order = classes::order(class);
        let block = self.take_block(order as usize);
        let (number, unit) = split(block);
        let units = units(class) as u16;
        let extent = &mut self.extents[number];
        extent.used += units;
        let touched = unit as u16 + units;
        if touched > extent.touched {
            self.pool.touched += u64::from(touched - extent.touched);
            extent.touched = touched;
            if usize::from(touched) == UNITS_PER_CHUNK {
                self.cells.allow_huge(number);
                self.plain.push_back(number as u32);
            }
        }
        self.owners[block as usize..][..usize::from(units)].fill(class);
        *self.page_mut(block) = Page {
            class,
            live: 0,
            free: END_OF_FREE,
            fresh: 0,
            previous: NO_PAGE,
            next: NO_PAGE,
            earliest: NEVER,
            unused: [0; 3],
        };
        self.pool.page_bytes += classes::page_bytes(order) as u64;
        self.pool.classes[class as usize].pages += 1;
        block
    }

    fn drop_page(&mut self, page: u32) {
        let class = self.page(page).class;
        let order = classes::order(class);
        let number = chunk_of(page);
        self.owners[page as usize..][..units(class) as usize].fill(NO_CLASS);
        let extent = &mut self.extents[number];
        extent.used -= units(class) as u16;
        let empty = extent.used == 0;
        self.pool.page_bytes -= classes::page_bytes(order) as u64;
        self.pool.classes[class as usize].pages -= 1;
        if self.pool.evacuating == Some(number as u32) {
            // Its free blocks are already out of reach, and so is this one.
            if empty {
                self.pool.evacuating = None;
                self.drop_chunk(number);
            }
        } else {
            self.put_block(page, order as usize);
        }
    }

    /// Takes a free block, the lowest there is of the smallest order that will do.
    fn take_block(&mut self, order: usize) -> u32 {
        let found = (order..ORDERS).find(|&order| !self.pool.free[order].is_empty());
        let (mut held, block) = match found {
            Some(held) => (
                held,
                self.pool.free[held]
                    .pop_first()
                    .expect("invariant: just seen to hold a block"),
            ),
            None => (ORDERS - 1, self.new_chunk()),
        };
        while held > order {
            held -= 1;
            for quarter in 1..4 {
                self.pool.free[held].insert(block + (quarter << (2 * held)));
            }
        }
        block
    }

    /// Gives a block back, joined with its free neighbours.
    fn put_block(&mut self, mut block: u32, mut order: usize) {
        while order < ORDERS - 1 {
            let first = block & !((4 << (2 * order)) - 1);
            let mut others = (0..4)
                .map(|quarter| first + (quarter << (2 * order)))
                .filter(|&other| other != block);
            if !others.all(|other| self.pool.free[order].contains(&other)) {
                break;
            }
            for quarter in 0..4 {
                self.pool.free[order].remove(&(first + (quarter << (2 * order))));
            }
            block = first;
            order += 1;
        }
        if order == ORDERS - 1 && self.pool.free[order].len() >= SPARE_CHUNKS {
            self.drop_chunk(chunk_of(block));
        } else {
            self.pool.free[order].insert(block);
        }
    }

    /// Adds a chunk behind all others, and returns its number.
    fn add_chunk(&mut self) -> u32 {
        assert!(self.cells.add_chunk(), "a shard addresses 32 GiB");
        self.extents.push(Extent::default());
        self.owners.resize(self.cells.chunks() * UNITS_PER_CHUNK, NO_CLASS);
        while self.pages.chunks() * CHUNK_BYTES < self.owners.len() * size_of::<Page>() {
            assert!(
                self.pages.add_chunk(),
                "invariant: there is a record for each page that can be named"
            );
        }
        self.cells.chunks() as u32 - 1
    }

    fn new_chunk(&mut self) -> u32 {
        let number = self.vacant.pop_first().unwrap_or_else(|| self.add_chunk());
        self.extents[number as usize].side = self.pool.side;
        // The first grows by small pages: most of it may never be used.
        if self.eager && self.pool.touched > 0 {
            self.cells.allow_huge(number as usize);
        } else {
            self.cells.forbid_huge(number as usize);
        }
        number * UNITS_PER_CHUNK as u32
    }

    fn drop_chunk(&mut self, number: usize) {
        self.cells.clear(number);
        self.pool.touched -= u64::from(std::mem::take(&mut self.extents[number]).touched);
        self.vacant.insert(number as u32);
    }

    /// Looks for a page worth emptying: one of the class with the most free cells, or one of the chunk with the fewest pages.
    fn choose(&mut self, packing: Packing) {
        let is_tight = packing != Packing::Usual;
        let hole_share = packing as u64;
        self.settle();
        // Only an empty chunk returns memory, so that comes first when memory is short.
        if is_tight && self.pool.evacuating.is_none() {
            while let Some(spare) = self.pool.free[ORDERS - 1].pop_first() {
                self.drop_chunk(chunk_of(spare));
            }
            self.choose_chunk(hole_share);
        }
        // Small shards get a little more.
        let allowed = self.pool.live_bytes / hole_share + (128 << 10);
        if !(is_tight && self.pool.evacuating.is_some())
            && self.pool.page_bytes - self.pool.live_bytes > allowed
            && let Some(page) = self.sparse_page()
        {
            self.start_emptying(page);
            return;
        }
        if !is_tight && self.pool.evacuating.is_none() {
            self.choose_chunk(hole_share);
        }
        if let Some(number) = self.pool.evacuating {
            let first = self.page_from(number * UNITS_PER_CHUNK as u32);
            self.start_emptying(first.expect("invariant: it holds a page").page);
        } else {
            self.pool.writes_until_search = 256;
        }
    }

    fn start_emptying(&mut self, page: u32) {
        let Page { class, live, .. } = *self.page(page);
        if (live as usize) < classes::cells(class) {
            self.unlink_partial(class, page);
        }
        let cell = page * GRANULES_PER_UNIT;
        self.pool.emptying = Some(Emptying { page, cell });
    }

    /// The emptiest of some pages of the class that has the most bytes in free cells, if its other pages can take its entries.
    fn sparse_page(&self) -> Option<u32> {
        let free_cells = |class: u8, of: &Class| u64::from(of.pages) * classes::cells(class) as u64 - of.live;
        let (class, of) = (0u8..)
            .zip(&self.pool.classes)
            .filter(|&(class, of)| free_cells(class, of) >= classes::cells(class) as u64)
            .max_by_key(|&(class, of)| free_cells(class, of) * classes::stride(class) as u64)?;
        let mut best: Option<(u32, u32)> = None;
        // The list's end has the pages that became partial first and have had the most time to empty.
        let mut page = of.last;
        for _ in 0..32 {
            if page == NO_PAGE {
                break;
            }
            let at = self.page(page);
            if best.is_none_or(|(live, _)| at.live < live) {
                best = Some((at.live, page));
            }
            page = at.previous;
        }
        let (live, page) = best?;
        // What is free elsewhere in the class must hold what moves.
        let free_here = classes::cells(class) as u64 - u64::from(live);
        (free_cells(class, of) - free_here >= u64::from(live)).then_some(page)
    }

    /// Starts emptying the emptiest chunk for whose pages enough blocks are free in the others.
    fn choose_chunk(&mut self, hole_share: u64) {
        let held = self.pool.touched;
        let used = self.pool.page_bytes / UNIT_BYTES as u64;
        if held - used <= used / hole_share + EVACUATE_FROM_UNITS {
            return;
        }
        let mut chunks: Vec<_> = (0u32..)
            .zip(&self.extents)
            .filter(|(_, extent)| extent.used > 0 && extent.side == self.pool.side)
            .map(|(number, extent)| (extent.used, extent.touched, number))
            .collect();
        if chunks.len() > CANDIDATES {
            chunks.select_nth_unstable(CANDIDATES);
            chunks.truncate(CANDIDATES);
        }
        chunks.sort_unstable();
        let range_of = |number: u32| {
            let first = number * UNITS_PER_CHUNK as u32;
            first..first + UNITS_PER_CHUNK as u32
        };
        let chosen = chunks.into_iter().find(|&(moving, touched, number)| {
            // What is free elsewhere must hold what moves, or a new chunk would only take this one's place.
            let free_elsewhere = held - used - u64::from(touched - moving);
            free_elsewhere >= u64::from(moving) + EVACUATE_FROM_UNITS / 2 && self.has_blocks_for(&range_of(number))
        });
        let Some((.., number)) = chosen else { return };
        let range = range_of(number);
        for free in &mut self.pool.free {
            let blocks: Vec<u32> = free.range(range.clone()).copied().collect();
            for block in blocks {
                free.remove(&block);
            }
        }
        self.pool.evacuating = Some(number);
    }

    /// Whether there is a free block outside of a chunk, which is `range`, for each page in it. Where what is free lies scattered, a new chunk
    /// would take this one's place, and be the emptiest then.
    fn has_blocks_for(&self, range: &Range<u32>) -> bool {
        let mut pages = [0; ORDERS];
        let mut unit = range.start;
        while let Some(Cells { page, .. }) = self.page_from(unit).filter(|cells| range.contains(&cells.page)) {
            pages[usize::from(classes::order(self.owners[page as usize]))] += 1;
            unit = page + 1;
        }
        let mut spare = 0;
        (0..ORDERS).rev().all(|order| {
            let free = &self.pool.free[order];
            // A block that is not taken is four of the next order.
            spare = spare * 4 + free.len() - free.range(range.clone()).count();
            let is_room = pages[order] <= spare;
            spare = spare.saturating_sub(pages[order]);
            is_room
        })
    }

    fn push_partial(&mut self, class: u8, page: u32) {
        let first = self.pool.classes[class as usize].first;
        let at = self.page_mut(page);
        at.previous = NO_PAGE;
        at.next = first;
        if first == NO_PAGE {
            self.pool.classes[class as usize].last = page;
        } else {
            self.page_mut(first).previous = page;
        }
        self.pool.classes[class as usize].first = page;
    }

    fn unlink_partial(&mut self, class: u8, page: u32) {
        let Page { previous, next, .. } = *self.page(page);
        if previous == NO_PAGE {
            self.pool.classes[class as usize].first = next;
        } else {
            self.page_mut(previous).next = next;
        }
        if next == NO_PAGE {
            self.pool.classes[class as usize].last = previous;
        } else {
            self.page_mut(next).previous = previous;
        }
    }

    /// Panics on a broken invariant; returns the number of live cells.
    pub(crate) fn check(&self) -> u64 {
        let pools = std::iter::once(&self.pool).chain(self.other.as_deref());
        pools.map(|pool| self.check_pool(pool)).sum()
    }

    fn check_pool(&self, pool: &Pool) -> u64 {
        let mut live_cells = 0;
        let mut live_bytes = 0;
        let mut page_bytes = 0;
        let mut found = [(0u32, 0u64); classes::CLASSES];
        let mut at = 0;
        while let Some(Cells { page, used, .. }) = self.page_from(at) {
            at = page + 1;
            if self.extents[chunk_of(page)].side != pool.side {
                continue;
            }
            let held = self.page(page);
            let fresh = used.len();
            let live = used.filter(|cell| self.is_live(*cell) || pool.spares.contains(cell));
            let live = live.count();
            assert_eq!(live, held.live as usize, "a page's live cells are miscounted");
            assert!(live > 0, "an empty page was kept");
            let mut free = held.free;
            let mut listed = 0;
            while free != END_OF_FREE {
                let cell = self.cell(page * GRANULES_PER_UNIT + free);
                assert!(!entry::is_live(cell), "a live cell is in the list of free ones");
                free = entry::free_next(cell);
                listed += 1;
                assert!(listed <= fresh, "the list of free cells has a cycle");
            }
            assert_eq!(live + listed, fresh, "a cell is neither live nor free");
            found[held.class as usize].0 += 1;
            found[held.class as usize].1 += live as u64;
            live_cells += live as u64;
            live_bytes += (live * classes::stride(held.class)) as u64;
            page_bytes += classes::page_bytes(classes::order(held.class)) as u64;
        }
        assert_eq!(
            (live_bytes, page_bytes),
            (pool.live_bytes, pool.page_bytes),
            "bytes are miscounted"
        );
        for (class, &(pages, live)) in (0u8..).zip(&found) {
            let of = &pool.classes[class as usize];
            assert_eq!((pages, live), (of.pages, of.live), "class {class} is miscounted");
            let mut page = of.first;
            let mut previous = NO_PAGE;
            let mut partial = 0;
            while page != NO_PAGE {
                let at = self.page(page);
                assert_eq!(
                    (at.class, at.previous),
                    (class, previous),
                    "the list of partial pages is broken"
                );
                assert!(
                    (at.live as usize) < classes::cells(class),
                    "a full page is listed as partial"
                );
                partial += u64::from(classes::cells(class) as u32 - at.live);
                previous = page;
                page = at.next;
            }
            assert_eq!(of.last, previous, "the list of partial pages ends elsewhere");
            let emptying = pool.emptying.map_or(0, |emptying| {
                let at = self.page(emptying.page);
                if at.class == class {
                    classes::cells(class) as u64 - u64::from(at.live)
                } else {
                    0
                }
            });
            let free = u64::from(pages) * classes::cells(class) as u64 - live;
            assert_eq!(partial + emptying, free, "a page with room is not listed");
        }
        self.check_blocks(pool);
        let spares = pool.spares.iter().filter(|spare| !self.is_live(**spare)).count();
        assert_eq!(
            spares,
            pool.spares.len(),
            "a cell that waits for another entry holds one"
        );
        live_cells - spares as u64
    }

    fn check_blocks(&self, pool: &Pool) {
        let chunks = || (0..self.cells.chunks()).filter(|number| self.extents[*number].side == pool.side);
        let touched = chunks()
            .map(|number| u64::from(self.extents[number].touched))
            .sum::<u64>();
        assert_eq!(touched, pool.touched, "touched units are miscounted");
        for number in chunks() {
            let first = number * UNITS_PER_CHUNK;
            let owners = &self.owners[first..first + UNITS_PER_CHUNK];
            if self.vacant.contains(&(number as u32)) {
                assert_eq!(self.extents[number], Extent::default(), "a vacant chunk is in use");
                assert!(
                    owners.iter().all(|&class| class == NO_CLASS),
                    "a vacant chunk has pages"
                );
                continue;
            }
            let mut owned = [false; UNITS_PER_CHUNK];
            let mut claim = |unit: usize, order: usize| {
                for owned in &mut owned[unit..unit + (1 << (2 * order))] {
                    assert!(!*owned, "two blocks overlap");
                    *owned = true;
                }
            };
            let mut used = 0;
            let mut unit = 0;
            while unit < UNITS_PER_CHUNK {
                let class = owners[unit];
                if class == NO_CLASS {
                    unit += 1;
                    continue;
                }
                claim(unit, usize::from(classes::order(class)));
                assert_eq!(class, self.page((first + unit) as u32).class, "a page has two classes");
                let units = units(class) as usize;
                assert!(
                    owners[unit..unit + units].iter().all(|&owner| owner == class),
                    "a unit of a page is said to be in another"
                );
                used += units as u16;
                unit += units;
            }
            assert_eq!(used, self.extents[number].used, "a chunk's units are miscounted");
            for (order, free) in pool.free.iter().enumerate() {
                for &block in free.range(first as u32..(first + UNITS_PER_CHUNK) as u32) {
                    claim(split(block).1, order);
                }
            }
            let all = owned.iter().all(|&owned| owned);
            assert!(all || pool.evacuating == Some(number as u32), "a block was lost");
        }
    }
}

/// A page, for those that go through all there are.
#[derive(Debug)]
pub(crate) struct Cells {
    pub(crate) page: u32,
    /// Those that have ever been used.
    pub(crate) used: StepBy<Range<Ref>>,
    /// The bound of its expiry times.
    pub(crate) earliest: u32,
}

/// Where a cell begins, in bytes.
#[inline]
fn start(cell: Ref) -> usize {
    cell as usize * GRANULE_BYTES
}

/// From one cell of this class to the next.
#[inline]
fn granules(class: u8) -> u32 {
    (classes::stride(class) / GRANULE_BYTES) as u32
}

/// The units of a page of this class.
#[inline]
fn units(class: u8) -> u32 {
    1 << (2 * classes::order(class))
}

/// The first unit of a page of this class that has `unit`: pages begin at multiples of their size.
#[inline]
fn first_unit(unit: u32, class: u8) -> u32 {
    unit & !(units(class) - 1)
}

/// The chunk and the unit inside it.
#[inline]
fn split(unit: u32) -> (usize, usize) {
    (unit as usize / UNITS_PER_CHUNK, unit as usize % UNITS_PER_CHUNK)
}

#[inline]
fn chunk_of(unit: u32) -> usize {
    unit as usize / UNITS_PER_CHUNK
}
