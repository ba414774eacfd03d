//! Moves what a shard holds on the heap out of the allocator's sparse pages.
//!
//! The nodes of trees, the pages of strings and the extents are blocks of the global allocator, which returns a page to the system only when
//! all of its blocks are free. So a few survivors would keep the memory of many that were deleted. A *round* asks the allocator about each
//! block, and copies those whose page is sparse: the copies fill some pages, and the others become free.
//!
//! It shows in no outcome. A block that has clones stays where it is, since they would keep it there.
//!
//! Not here: when rounds run, and the arena, which [packs](crate::store::Store::maintain) itself.

/// Whether the block at an address lies in a page of the allocator that had better be emptied.
pub type IsSparse = fn(usize) -> bool;

/// A block counts as one more unit of work for so many bytes that are copied.
const BYTES_PER_WORK: usize = 1 << 10;

/// One bounded step of a round, which may span several shards.
#[derive(Debug)]
pub struct Repack {
    is_sparse: IsSparse,
    work_left: usize,
    moved: usize,
    is_tight: bool,
}

impl Repack {
    /// A step that looks at about `work` blocks.
    pub const fn new(is_sparse: IsSparse, work: usize) -> Self {
        Self {
            is_sparse,
            work_left: work,
            moved: 0,
            is_tight: false,
        }
    }

    /// Sets whether the step also packs the few holes that an arena usually keeps, because their memory is needed.
    #[must_use]
    pub const fn tight(self, is_tight: bool) -> Self {
        Self { is_tight, ..self }
    }

    pub(crate) const fn is_tight(&self) -> bool {
        self.is_tight
    }

    /// Whether it has done its work.
    pub const fn is_spent(&self) -> bool {
        self.work_left == 0
    }

    /// How many blocks it has moved.
    pub const fn moved(&self) -> usize {
        self.moved
    }

    /// Counts a look at something.
    pub const fn spend(&mut self) {
        self.work_left = self.work_left.saturating_sub(1);
    }

    /// Whether the block that holds `value` should move.
    pub(crate) fn wants<T: ?Sized>(&mut self, value: &T) -> bool {
        self.spend();
        size_of_val(value) > 0 && (self.is_sparse)(std::ptr::from_ref(value).addr())
    }

    /// Counts a block of this length that has moved.
    pub(crate) const fn note_move(&mut self, len_bytes: usize) {
        self.work_left = self.work_left.saturating_sub(1 + len_bytes / BYTES_PER_WORK);
        self.moved += 1;
    }

    /// Moves a box, if it should.
    pub(crate) fn offer<T: ?Sized>(&mut self, block: &mut Box<T>)
    where
        Box<T>: Clone,
    {
        if self.wants(&**block) {
            // The copy is made while the old block is taken, so it is another one.
            let copy = block.clone();
            self.note_move(size_of_val(&*copy));
            *block = copy;
        }
    }
}
