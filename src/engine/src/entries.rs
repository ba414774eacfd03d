//! The entries themselves: cells of the arena, and extents for what is too large for a cell.

use crate::arena::{Arena, Ref, Side};
use crate::classes;
use crate::collection::pages::{FLAT_BYTES, Pages, Text};
use crate::collection::{Elements, Scrap, Size, Tree};
use crate::config::cost;
use crate::cpu;
use crate::digest;
use crate::entry::{self, Cell, Form, Header};
use crate::hash::KeyHasher;
use crate::index;
use crate::progress::Progress;
use crate::repack::Repack;
use crate::version::Version;

/// What is held under a reference, beside the key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    /// A string, or the stored form of a collection.
    pub(crate) value: Text<'a>,
    pub(crate) is_collection: bool,
    pub(crate) version: Version,
    /// 0 = never.
    pub(crate) expires_at_ms: u64,
    pub(crate) flags: u8,
}

/// Whether an entry is pinned, and which share of the budget it then counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Pin {
    #[default]
    None,
    /// It has an expiry, as a lock has.
    Expiring,
    /// It is a collection without an expiry, as a queue is.
    Lasting,
}

impl Pin {
    #[inline]
    pub(crate) const fn of(is_pinned: bool, expires_at_ms: u64) -> Self {
        match (is_pinned, expires_at_ms) {
            (false, _) => Self::None,
            (true, 0) => Self::Lasting,
            (true, _) => Self::Expiring,
        }
    }
}

impl<'a> View<'a> {
    /// The stored form of a collection.
    #[inline]
    pub(crate) fn stored(&self) -> &'a [u8] {
        self.value.flat().expect("invariant: only strings are held as pages")
    }

    #[inline]
    pub(crate) const fn is_pinned(&self) -> bool {
        self.flags & entry::PINNED != 0
    }

    #[inline]
    pub(crate) const fn pin(&self) -> Pin {
        Pin::of(self.is_pinned(), self.expires_at_ms)
    }

    /// What it counts against the budget, under a key of this length.
    #[inline]
    pub(crate) fn cost(&self, key_len: usize) -> u64 {
        if self.is_collection {
            return Size::of_stored(self.stored()).cost(key_len);
        }
        cost(key_len, self.value.len())
    }
}

/// Returns the digest of an entry, given the hash of its key.
pub(crate) fn view_digest(hash: u64, view: &View<'_>) -> u128 {
    let lifetime = digest::lifetime(view.expires_at_ms, view.is_pinned());
    digest::hashed(hash, view.value.digest(), view.version.get(), lifetime)
}

/// The page-wise lower bounds of expiry times are in units of 2^10 ms from the epoch, rounded down; they last until 2109, and
/// after that only make the sweep look at more pages.
pub(crate) fn coarse(expires_at_ms: u64) -> u32 {
    u32::try_from(expires_at_ms >> 10).unwrap_or(u32::MAX).min(u32::MAX - 1)
}

/// Whether two keys are equal, without a call where they are of the usual lengths.
#[inline]
fn equal(a: &[u8], b: &[u8]) -> bool {
    /// The first and the last bytes, which overlap unless there are twice as many.
    fn ends<const N: usize>(bytes: &[u8]) -> Option<(&[u8; N], &[u8; N])> {
        bytes.first_chunk().zip(bytes.last_chunk())
    }
    if a.len() != b.len() || a.len() > 32 {
        return a == b;
    }
    if let Some((a, b)) = ends::<16>(a).zip(ends(b)) {
        return a == b;
    }
    if let Some((a, b)) = ends::<8>(a).zip(ends(b)) {
        return a == b;
    }
    a.iter().eq(b)
}

/// What a cell has no room for.
#[derive(Debug)]
struct Extent {
    /// The key, and the value unless that is in pages.
    bytes: Box<[u8]>,
    pages: Option<Box<Pages>>,
}

impl Extent {
    fn len_bytes(&self) -> u64 {
        (self.bytes.len() + self.pages.as_ref().map_or(0, |pages| pages.len())) as u64
    }
}

/// Arena, extents and the hash function that together say what a reference refers to.
#[derive(Debug)]
pub(crate) struct Entries {
    pub(crate) arena: Arena,
    pub(crate) hasher: KeyHasher,
    /// Key and value of large entries.
    extents: Vec<Option<Extent>>,
    vacant_extents: Vec<u32>,
    extent_bytes: u64,
    /// By the number of the extent that describes it, and what they count for together.
    trees: Vec<Option<Tree>>,
    tree_bytes: u64,
    pub(crate) scrap: Scrap,
    /// An extent or a tree has changed since this was last taken.
    pub(crate) has_freed: bool,
    /// A field may have an expiry.
    pub(crate) has_expiring_fields: bool,
    /// In the current round of the sweep, a page has had an expiry or a field has got one.
    pub(crate) has_met_expiry: bool,
    /// The extent that the round has reached, and the rank within its tree or its pages.
    round: (usize, u64),
}

impl Entries {
    /// None yet, of a shard with this budget.
    pub(crate) fn new(hasher: KeyHasher, budget_bytes: u64) -> Self {
        Self {
            arena: Arena::new(budget_bytes),
            hasher,
            extents: Vec::new(),
            vacant_extents: Vec::new(),
            extent_bytes: 0,
            trees: Vec::new(),
            tree_bytes: 0,
            scrap: Scrap::default(),
            has_freed: false,
            has_expiring_fields: false,
            has_met_expiry: false,
            round: (0, 0),
        }
    }

    #[inline]
    pub(crate) fn header(&self, entry: Ref) -> &Header {
        self.arena.header(entry)
    }

    #[inline]
    pub(crate) fn header_mut(&mut self, entry: Ref) -> &mut Header {
        self.arena.header_mut(entry)
    }

    #[inline]
    pub(crate) fn view(&self, entry: Ref) -> View<'_> {
        let cell = self.arena.cell(entry);
        let header = entry::header(cell);
        let value = if header.in_extent() {
            self.extent(cell).1
        } else {
            Text::Flat(&cell[header.body_start() + header.key_len()..][..header.value_len()])
        };
        View {
            value,
            is_collection: !entry::has_form(cell, Form::String),
            version: Version::from(header.version.get()),
            expires_at_ms: entry::expires_at_ms(cell),
            flags: header.flags(),
        }
    }

    /// [`View::stored`] without the rest of the view.
    #[inline]
    pub(crate) fn stored(&self, entry: Ref) -> &[u8] {
        let cell = self.arena.cell(entry);
        let header = entry::header(cell);
        if header.in_extent() {
            return self.view(entry).stored();
        }
        &cell[header.body_start() + header.key_len()..][..header.value_len()]
    }

    #[inline]
    pub(crate) fn key(&self, entry: Ref) -> &[u8] {
        let cell = self.arena.cell(entry);
        let header = entry::header(cell);
        if header.in_extent() {
            return self.extent(cell).0;
        }
        &cell[header.body_start()..][..header.key_len()]
    }

    #[inline]
    pub(crate) fn database(&self, entry: Ref) -> u8 {
        entry::database(self.arena.cell(entry))
    }

    /// Whether the entry is the key's in this database.
    #[inline]
    pub(crate) fn has_key(&self, entry: Ref, database: u8, key: &[u8]) -> bool {
        equal(self.key(entry), key) && self.database(entry) == database
    }

    /// 0 = never.
    #[inline]
    pub(crate) fn expires_at_ms(&self, entry: Ref) -> u64 {
        if self.header(entry).has(entry::EXPIRES) {
            entry::expires_at_ms(self.arena.cell(entry))
        } else {
            0
        }
    }

    #[inline]
    pub(crate) fn cost(&self, entry: Ref) -> u64 {
        self.cost_by(self.arena.header(entry), entry)
    }

    /// The cost of an entry that has this header.
    #[inline]
    pub(crate) fn cost_by(&self, header: &Header, entry: Ref) -> u64 {
        if header.in_extent() {
            return self.extent_cost(self.arena.cell(entry));
        }
        cost(header.key_len(), header.value_len())
    }

    fn extent_cost(&self, cell: &Cell) -> u64 {
        let (key, value) = self.extent(cell);
        if let Some(value) = value.flat().filter(|_| entry::has_form(cell, Form::Tree)) {
            return Size::of_stored(value).cost(key.len());
        }
        cost(key.len(), value.len())
    }

    /// The tree of an entry that has one.
    pub(crate) fn tree(&self, entry: Ref) -> Option<&Tree> {
        self.trees.get(self.tree_number(entry)?)?.as_ref()
    }

    /// When the first field of an entry expires, if it is a hash and one does.
    pub(crate) fn first_field_expiry_ms(&self, entry: Ref) -> Option<u64> {
        if entry::has_form(self.arena.cell(entry), Form::String) {
            return None;
        }
        Elements::of_stored(self.view(entry).stored(), self.tree(entry)).first_expiry_ms()
    }

    /// Has the sweep look at an entry when its first field expires.
    #[cold]
    pub(crate) fn note_fields(&mut self, entry: Ref) {
        if let Some(at_ms) = self.first_field_expiry_ms(entry) {
            self.arena.note_expiry(entry, coarse(at_ms));
            (self.has_expiring_fields, self.has_met_expiry) = (true, true);
        }
    }

    /// Ends a round of the sweep.
    pub(crate) fn end_sweep(&mut self) {
        self.has_expiring_fields &= std::mem::take(&mut self.has_met_expiry);
    }

    pub(crate) fn take_tree(&mut self, entry: Ref) -> Option<Tree> {
        let number = self.tree_number(entry)?;
        let tree = self.trees.get_mut(number)?.take()?;
        self.has_freed = true;
        self.tree_bytes -= Size::of_tree(&tree).cost(0);
        Some(tree)
    }

    /// Gives an entry the tree that its value describes.
    pub(crate) fn attach(&mut self, entry: Ref, tree: Tree) {
        self.tree_bytes += Size::of_tree(&tree).cost(0);
        let number = self.tree_number(entry).expect("invariant: it describes a tree");
        if self.trees.len() <= number {
            self.trees.resize(number + 1, None);
        }
        if self.trees[number].is_some() {
            self.discard_tree(entry);
        }
        self.trees[number] = Some(tree);
    }

    fn discard_tree(&mut self, entry: Ref) {
        if let Some(tree) = self.take_tree(entry) {
            self.scrap.add(tree);
        }
    }

    fn tree_number(&self, entry: Ref) -> Option<usize> {
        let cell = self.arena.cell(entry);
        entry::has_form(cell, Form::Tree).then(|| entry::extent(cell).0 as usize)
    }

    /// The number of an entry's extent, if it has one.
    pub(crate) fn extent_number(&self, entry: Ref) -> Option<usize> {
        let cell = self.arena.cell(entry);
        entry::header(cell).in_extent().then(|| entry::extent(cell).0 as usize)
    }

    /// Key and value of an entry that has an extent.
    fn extent(&self, cell: &Cell) -> (&[u8], Text<'_>) {
        let (number, key_len) = entry::extent(cell);
        let extent = self.extents[number as usize].as_ref();
        let extent = extent.expect("invariant: an entry's extent is held as long as the entry");
        let (key, value) = extent.bytes.split_at(key_len);
        (key, extent.pages.as_deref().map_or(Text::Flat(value), Text::Paged))
    }

    /// A header, a key of this length and the beginning of its value will be read soon.
    #[inline]
    pub(crate) fn prefetch_key(&self, entry: Ref, key_len: usize) {
        let cell = self.arena.cell(entry);
        cpu::prefetch(&cell[0]);
        cpu::prefetch(&cell[(size_of::<Header>() + key_len).min(cell.len() - 1)]);
    }

    /// All of an entry will be read soon, if it is of the usual size.
    #[inline]
    pub(crate) fn prefetch_all(&self, entry: Ref) {
        cpu::prefetch_bytes(self.arena.whole_cell(entry));
    }

    /// Writes a new entry. `flags` are its flags but for those that say where its parts are.
    pub(crate) fn create(
        &mut self,
        (database, key): (u8, &[u8]),
        (form, value): (Form, Text<'_>),
        version: Version,
        expires_at_ms: u64,
        flags: u8,
    ) -> Ref {
        let expires = expires_at_ms != 0;
        let tag = database | form as u8;
        let flags = flags & !(entry::EXPIRES | entry::TAGGED)
            | if expires { entry::EXPIRES } else { 0 }
            | if tag == 0 { 0 } else { entry::TAGGED };
        let inline = entry::inline_bytes(key.len(), value.len(), flags).filter(|_| form != Form::Tree);
        let class = classes::class_of(inline.unwrap_or(entry::extent_cell_bytes(flags)));
        let entry = self.arena.allocate(class);
        let extent = if inline.is_none() {
            Some(self.new_extent(key, value))
        } else {
            None
        };
        let cell = self.arena.cell_mut(entry);
        let header = entry::header_mut(cell);
        header.version.set(version.get());
        if let Some(extent) = extent {
            header.set_flags(flags);
            header.set_in_extent();
            entry::set_extent(cell, extent, key.len());
        } else {
            let value = value.flat().expect("invariant: a string in pages fits no cell");
            header.describe(flags, key.len(), value.len());
            let start = header.body_start();
            cell[start..start + key.len()].copy_from_slice(key);
            cell[start + key.len()..start + key.len() + value.len()].copy_from_slice(value);
        }
        entry::set_tag(cell, tag);
        if expires {
            entry::set_expires_at_ms(cell, expires_at_ms);
            self.arena.note_expiry(entry, coarse(expires_at_ms));
        }
        entry
    }

    /// Writes value, version and expiry over the old ones, if the cell is the right one for them; `false` if it is not.
    pub(crate) fn overwrite(
        &mut self,
        entry: Ref,
        (form, value): (Form, Text<'_>),
        version: Version,
        expires_at_ms: u64,
    ) -> bool {
        if !entry::has_form(self.arena.cell(entry), form) {
            return false;
        }
        let value = match value {
            Text::Flat(value) => value,
            Text::Paged(pages) => {
                return self.exchange_pages(entry, pages) && self.restamp(entry, version, expires_at_ms);
            }
        };
        if form == Form::Tree {
            return self.redescribe(entry, value, version, expires_at_ms);
        }
        let expires = expires_at_ms != 0;
        let class = self.arena.class(entry);
        let cell = self.arena.cell_mut(entry);
        let header = entry::header(cell);
        let key_len = header.key_len();
        let fits = entry::inline_bytes(key_len, value.len(), header.flags()).map(classes::class_of) == Some(class);
        if !fits || header.in_extent() || header.has(entry::EXPIRES) != expires {
            return false;
        }
        let start = header.body_start() + key_len;
        cell[start..start + value.len()].copy_from_slice(value);
        let header = entry::header_mut(cell);
        header.set_lengths(key_len, value.len());
        header.version.set(version.get());
        if expires {
            entry::set_expires_at_ms(cell, expires_at_ms);
            self.arena.note_expiry(entry, coarse(expires_at_ms));
        }
        true
    }

    /// Gives an entry other pages; `false` if it has none.
    fn exchange_pages(&mut self, entry: Ref, pages: &Pages) -> bool {
        let number = self.extent_number(entry);
        let Some(held) = number.and_then(|number| self.extents[number].as_mut()?.pages.as_deref_mut()) else {
            return false;
        };
        self.has_freed = true;
        self.extent_bytes = self.extent_bytes - held.len() as u64 + pages.len() as u64;
        std::mem::replace(held, pages.clone()).discard(Some(pages), &mut self.scrap);
        true
    }

    /// Overwrites the description of a tree, whose length is always the same.
    fn redescribe(&mut self, entry: Ref, value: &[u8], version: Version, expires_at_ms: u64) -> bool {
        let (number, key_len) = entry::extent(self.arena.cell(entry));
        let extent = self.extents[number as usize].as_mut();
        let extent = extent.expect("invariant: an entry's extent is held as long as the entry");
        extent.bytes[key_len..].copy_from_slice(value);
        self.restamp(entry, version, expires_at_ms)
    }

    /// Writes version and expiry, if the cell has room for them as it is; `false` if it has not.
    pub(crate) fn restamp(&mut self, entry: Ref, version: Version, expires_at_ms: u64) -> bool {
        let cell = self.arena.cell_mut(entry);
        let header = entry::header_mut(cell);
        let expires = expires_at_ms != 0;
        if header.in_extent() {
            // The tag and the number of the extent stand behind the expiry, and the cell has room for all.
            let (extent, key_len) = entry::extent(cell);
            let tag = entry::tag(cell);
            entry::header_mut(cell).set(entry::EXPIRES, expires);
            entry::set_tag(cell, tag);
            entry::set_extent(cell, extent, key_len);
        } else if header.has(entry::EXPIRES) != expires {
            return false;
        }
        entry::header_mut(cell).version.set(version.get());
        if expires_at_ms != 0 {
            entry::set_expires_at_ms(cell, expires_at_ms);
            self.arena.note_expiry(entry, coarse(expires_at_ms));
        }
        true
    }

    /// Copies an entry into a fresh cell of the same class on a side; the old one stays until it is released with
    /// [`Entries::release_moved`].
    pub(crate) fn duplicate(&mut self, entry: Ref, side: Side) -> Ref {
        let to = self.copy_cell(entry, side);
        if self.has_expiring_fields {
            self.note_fields(to);
        }
        to
    }

    /// Moves an entry that has just been [created](Entries::create) to the given side.
    #[cold]
    pub(crate) fn give_new(&mut self, entry: Ref) -> Ref {
        let to = self.copy_cell(entry, Side::Given);
        self.release_moved(entry);
        to
    }

    fn copy_cell(&mut self, entry: Ref, side: Side) -> Ref {
        let to = self.arena.allocate_on(side, self.arena.class(entry));
        self.arena.copy(entry, to);
        let expires_at_ms = entry::expires_at_ms(self.arena.cell(to));
        if expires_at_ms != 0 {
            self.arena.note_expiry(to, coarse(expires_at_ms));
        }
        to
    }

    /// Moves the entries of the given side to `child`, which must be new. `is_given` marks the numbers of their extents.
    pub(crate) fn give_side_to(&mut self, child: &mut Self, is_given: &[bool]) {
        self.arena.give_side_to(&mut child.arena);
        child.hasher = self.hasher.clone();
        child.has_expiring_fields = self.has_expiring_fields;
        child.has_met_expiry = self.has_expiring_fields;
        for (number, &is_given) in is_given.iter().enumerate() {
            let extent = is_given.then(|| self.extents[number].take()).flatten();
            if let Some(extent) = &extent {
                self.extent_bytes -= extent.len_bytes();
                child.extent_bytes += extent.len_bytes();
            }
            child.extents.push(extent);
            let vacant = if is_given { &mut *self } else { &mut *child };
            vacant.vacant_extents.push(number as u32);
            if is_given && let Some(tree) = self.trees.get_mut(number).and_then(Option::take) {
                let cost = Size::of_tree(&tree).cost(0);
                self.tree_bytes -= cost;
                child.tree_bytes += cost;
                child.trees.resize(number, None);
                child.trees.push(Some(tree));
            }
        }
    }

    /// Releases a cell whose entry lives on elsewhere.
    pub(crate) fn release_moved(&mut self, entry: Ref) {
        self.arena.release(entry);
    }

    /// Releases an entry that has this header.
    #[inline]
    pub(crate) fn release(&mut self, header: &Header, entry: Ref) {
        if header.in_extent() {
            self.drop_extent(entry);
        }
        self.arena.release(entry);
    }

    #[cold]
    fn drop_extent(&mut self, entry: Ref) {
        self.discard_tree(entry);
        let (number, _) = entry::extent(self.arena.cell(entry));
        let extent = self.extents[number as usize].take();
        let extent = extent.expect("invariant: an entry's extent is held as long as the entry");
        self.extent_bytes -= extent.len_bytes();
        if let Some(pages) = extent.pages {
            pages.discard(None, &mut self.scrap);
        }
        self.vacant_extents.push(number);
        self.has_freed = true;
    }

    /// Frees about `most` blocks or pages of 4 KiB, after which no entry may be used. Returns whether it has found any.
    pub(crate) fn dismantle(&mut self, most: usize) -> bool {
        if !self.scrap.is_empty() {
            self.scrap.free(most);
            return true;
        }
        let mut work = 0;
        while work < most {
            let len_bytes = if let Some(tree) = self.trees.pop() {
                let len_bytes = tree.as_ref().map_or(0, |tree| Size::of_tree(tree).bytes);
                if let Some(tree) = tree {
                    self.scrap.free_later(tree);
                }
                len_bytes
            } else if let Some(extent) = self.extents.pop() {
                let len_bytes = extent.as_ref().map_or(0, Extent::len_bytes);
                if let Some(pages) = extent.and_then(|extent| extent.pages) {
                    pages.free(len_bytes, &mut self.scrap);
                }
                len_bytes
            } else if let Some(len_bytes) = self.arena.drop_last_chunk() {
                len_bytes
            } else {
                break;
            };
            work += 1 + (len_bytes >> 12) as usize;
        }
        work > 0
    }

    /// Goes on with a [round](crate::repack).
    pub(crate) fn repack(&mut self, step: &mut Repack) -> Progress {
        if self.vacant_extents.len() == self.extents.len() {
            (self.extents, self.vacant_extents, self.trees) = Default::default();
        }
        while let Some(extent) = self.extents.get_mut(self.round.0) {
            if step.is_spent() {
                return Progress::More;
            }
            let (number, from) = self.round;
            let tree = self.trees.get_mut(number).and_then(Option::as_mut);
            let mut rest = tree.and_then(|tree| tree.repack(from, step));
            step.spend();
            if let Some(Extent { bytes, pages }) = extent {
                step.offer(bytes);
                if let Some(pages) = pages {
                    step.offer(pages);
                    rest = pages.repack(from, step);
                }
            }
            self.round = rest.map_or((number + 1, 0), |rank| (number, rank));
        }
        self.round = (0, 0);
        Progress::Done
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        let table = self.extents.capacity() * size_of::<Option<Extent>>() + self.vacant_extents.capacity() * 4;
        self.arena.resident_bytes() + self.extent_bytes + self.tree_bytes + table as u64
    }

    fn new_extent(&mut self, key: &[u8], value: Text<'_>) -> u32 {
        let (bytes, pages) = match value {
            Text::Flat(value) => ([key, value].concat().into(), None),
            Text::Paged(pages) => (key.into(), Some(Box::new(pages.clone()))),
        };
        let extent = Extent { bytes, pages };
        self.extent_bytes += extent.len_bytes();
        if let Some(number) = self.vacant_extents.pop() {
            self.extents[number as usize] = Some(extent);
            return number;
        }
        self.extents.push(Some(extent));
        u32::try_from(self.extents.len() - 1).expect("invariant: fewer extents than cells")
    }

    /// Panics on a broken invariant; returns the number of live cells.
    pub(crate) fn check(&self) -> u64 {
        let held = self.extents.iter().flatten();
        assert_eq!(
            held.clone().map(Extent::len_bytes).sum::<u64>(),
            self.extent_bytes,
            "extents are miscounted"
        );
        for pages in held.clone().filter_map(|extent| extent.pages.as_deref()) {
            assert!(pages.len() > FLAT_BYTES, "a short string is held as pages");
            pages.check();
        }
        assert_eq!(
            held.count() + self.vacant_extents.len(),
            self.extents.len(),
            "an extent was lost"
        );
        self.arena.check()
    }
}

impl index::Entries for Entries {
    #[inline]
    fn hash(&self, entry: Ref) -> u64 {
        self.hasher.hash_in(self.database(entry), self.key(entry))
    }

    #[inline]
    fn prefetch(&self, entry: Ref) {
        // A header and a short key lie in one line or in two.
        const SHORT: usize = 16;
        self.prefetch_key(entry, SHORT);
    }
}
