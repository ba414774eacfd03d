//! The pages of `SCAN`, `KEYS`, `RANDOMKEY` and of the commands about the keys of one slot.
//!
//! A `SCAN` cursor is a shard in the upper half and a position in the lower. Positions hold on every replica, so no state is kept.
//! An unsharded database is looked for in its own shard alone, and the upper half is 0.
//! A pattern whose literal start has a whole `{tag}` is looked for only in the shard of that tag.
//!
//! A shard answers only a node that knows of its splits. So a scan that began elsewhere *probes* the shards that it has passed before it
//! ends: the node that listed them may have known of a child that this one does not.

use generation_proto::glob::Glob;
use generation_proto::reply::{Page, PageEntry};
use generation_proto::slot::{has_tag, slot_of};
use generation_proto::{Frame, Operation, Scan};
use siphasher::sip::SipHasher13;

use super::introspection::slot_stats::SlotStats;
use super::shared::Shared;
use crate::scan::{GLOB_STEPS, INVALID_CURSOR, ScanArgs};
use crate::value::{Error, Value};

/// Keys in one page, and the pages that one `SCAN` reads to find its `COUNT`.
const PAGE_KEYS: usize = 1_024;
const PAGES_PER_SCAN: usize = 64;

pub(super) const UNREADABLE: Error = Error::new("ERR internal error: a shard's reply cannot be read");

#[derive(Debug, Clone, Copy)]
enum Purpose {
    /// With the cursor that it was given, and how many more keys and pages to examine.
    Scan {
        start: u64,
        keys: usize,
        pages: usize,
    },
    Keys,
    /// It ends at its first key. `wraps`: it has yet to start again from the first shard.
    Random {
        wraps: bool,
    },
    /// So many keys of a slot, or with `None` their number.
    Slot {
        slot: u16,
        most: Option<usize>,
    },
}

/// A listing of keys that is under way.
#[derive(Debug)]
pub(super) struct Listing {
    purpose: Purpose,
    database: u8,
    /// It covers only the shards of this node's master for Redis Cluster clients.
    is_per_master: bool,
    /// Ascending, and the place of the current one.
    shards: Vec<u16>,
    place: usize,
    position: u64,
    /// How many shards the cluster had when those were chosen.
    known_shards: u16,
    has_probed: bool,
    glob: Glob,
    /// The slot of the pattern's tag, if it has one.
    tag_slot: Option<u16>,
    /// As [`ScanArgs::kind`].
    kind: Option<u8>,
    keys: Vec<Value<'static>>,
    count: usize,
    bytes: usize,
    /// Takes the keys in place of `keys`.
    stats: Option<SlotStats>,
}

impl Listing {
    pub(super) fn scan(args: ScanArgs, place: (u8, bool), shared: &Shared) -> Result<Self, Error> {
        let start = args.cursor;
        let first = u16::try_from(args.cursor >> 32).map_err(|_| INVALID_CURSOR)?;
        let purpose = Purpose::Scan {
            start,
            keys: args.count,
            pages: PAGES_PER_SCAN,
        };
        let mut listing = Self::new(purpose, args, place, shared);
        listing.position = start & u64::from(u32::MAX);
        // A shard that was begun is finished, also if it has another master by now.
        match shared.home_shard(place.0) {
            _ if start == 0 => {}
            Some(_) if first > 0 => return Err(INVALID_CURSOR),
            Some(home) => listing.shards = vec![home],
            None => {
                listing.shards.retain(|shard| *shard > first);
                listing
                    .shards
                    .splice(..0, (first < listing.known_shards).then_some(first));
            }
        }
        Ok(listing)
    }

    pub(super) fn keys(pattern: &[u8], place: (u8, bool), shared: &Shared) -> Result<Self, Error> {
        Ok(Self::new(
            Purpose::Keys,
            ScanArgs::of_pattern(Glob::new(pattern)?),
            place,
            shared,
        ))
    }

    pub(super) fn random(database: u8, shared: &Shared) -> Result<Self, Error> {
        let drawn = SipHasher13::new_with_key(&shared.node.script_seed.to_le_bytes())
            .hash(&shared.counters.commands.to_le_bytes());
        let mut listing = Self::keys(b"*", (database, false), shared)?;
        listing.purpose = Purpose::Random { wraps: true };
        (listing.place, listing.position) = (
            (drawn >> 32) as usize % listing.shards.len(),
            drawn & u64::from(u32::MAX),
        );
        Ok(listing)
    }

    pub(super) fn of_slot(slot: u16, most: Option<usize>, database: u8, shared: &Shared) -> Result<Self, Error> {
        let mut listing = Self::keys(b"*", (database, false), shared)?;
        listing.purpose = Purpose::Slot { slot, most };
        listing.choose_shards(shared);
        Ok(listing)
    }

    pub(super) fn of_slots(stats: SlotStats, database: u8, shared: &Shared) -> Result<Self, Error> {
        let mut listing = Self::keys(b"*", (database, true), shared)?;
        listing.stats = Some(stats);
        Ok(listing)
    }

    /// The memory of its keys, in bytes.
    pub(super) fn size(&self) -> usize {
        self.bytes + self.stats.as_ref().map_or(0, SlotStats::size)
    }

    /// Its first requests.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Vec<(u16, Frame)> {
        self.next(true, shared)
    }

    /// Takes the reply to a request, and returns those that follow.
    pub(super) fn add(&mut self, body: &[u8], shared: &mut Shared) -> Result<Vec<(u16, Frame)>, Error> {
        if self.has_probed {
            return Ok(Vec::new());
        }
        let wants_more = self.follow_split(shared) || self.add_page(body, shared)?;
        Ok(self.next(wants_more, shared))
    }

    /// The command's reply, once no request is left.
    pub(super) fn reply(&mut self, shared: &Shared) -> Value<'static> {
        if let Some(stats) = &self.stats {
            return stats.reply();
        }
        let mut keys = std::mem::take(&mut self.keys);
        match self.purpose {
            Purpose::Scan { start, .. } => match self.cursor(start, shared) {
                Some(cursor) => Value::Array(vec![Value::bulk(cursor.to_string()), Value::Array(keys)]),
                None => INVALID_CURSOR.into(),
            },
            Purpose::Random { .. } => keys.pop().unwrap_or(Value::Nil),
            Purpose::Slot { most: None, .. } => Value::count(self.count),
            Purpose::Keys | Purpose::Slot { .. } => Value::Array(keys),
        }
    }

    fn new(purpose: Purpose, args: ScanArgs, (database, is_per_master): (u8, bool), shared: &Shared) -> Self {
        let prefix = args.glob.prefix();
        let mut listing = Self {
            purpose,
            database,
            is_per_master,
            shards: Vec::new(),
            tag_slot: has_tag(&prefix).then(|| slot_of(&prefix)),
            place: 0,
            position: 0,
            known_shards: shared.node.shards,
            has_probed: false,
            glob: args.glob,
            kind: args.kind,
            keys: Vec::new(),
            count: 0,
            bytes: 0,
            stats: None,
        };
        listing.shards = listing.candidates(shared);
        listing
    }

    /// The shard of the pattern's tag, if it has one and the database is sharded.
    fn tag_shard(&self, shared: &Shared) -> Option<u16> {
        let slot = self.tag_slot.filter(|_| shared.home_shard(self.database).is_none())?;
        Some(shared.scheduler.shard_of(slot))
    }

    /// The shards that this node lists, and that can hold a key of the pattern.
    fn candidates(&self, shared: &Shared) -> Vec<u16> {
        let mut shards = shared.listed_shards(self.database, self.is_per_master);
        if let Some(only) = self.tag_shard(shared) {
            shards.retain(|shard| *shard == only);
        }
        shards
    }

    fn choose_shards(&mut self, shared: &Shared) {
        self.shards = match self.purpose {
            Purpose::Slot { slot, .. } => vec![
                shared
                    .home_shard(self.database)
                    .unwrap_or_else(|| shared.scheduler.shard_of(slot)),
            ],
            _ => self.candidates(shared),
        };
    }

    /// Where a scan goes on. `None` if the cursor that it was given names no shard.
    fn cursor(&self, start: u64, shared: &Shared) -> Option<u64> {
        let is_sharded = shared.home_shard(self.database).is_none();
        match self.shards.get(self.place) {
            Some(shard) => Some(u64::from(if is_sharded { *shard } else { 0 }) << 32 | self.position),
            None if start >> 32 >= self.known_shards.into() => {
                (start >> 32 < shared.node.shards.into()).then_some(start)
            }
            None if self.has_probed && self.known_shards < shared.node.shards => {
                let mut children = self.candidates(shared).into_iter();
                Some(u64::from(children.find(|shard| *shard >= self.known_shards).unwrap_or(0)) << 32)
            }
            None => Some(0),
        }
    }

    /// The request for the next page if one is wanted, or at the end the probes.
    fn next(&mut self, wants_more: bool, shared: &mut Shared) -> Vec<(u16, Frame)> {
        let (shards, limit, cursor) = match (self.shards.get(self.place), self.purpose) {
            (Some(_), _) if !wants_more => return Vec::new(),
            (Some(&shard), Purpose::Scan { keys, .. }) => (shard..shard + 1, keys.min(PAGE_KEYS), self.position),
            (Some(&shard), Purpose::Random { .. }) => (shard..shard + 1, 1, self.position),
            (Some(&shard), _) => (shard..shard + 1, PAGE_KEYS, self.position),
            (None, Purpose::Scan { start, .. }) if shared.node.is_replicated => {
                self.has_probed = true;
                let passed = 0..self.known_shards.min((start >> 32) as u16);
                let tagged = self.tag_shard(shared).map(|shard| shard..passed.end.min(shard + 1));
                (tagged.unwrap_or(passed), 1, 0)
            }
            (None, _) => return Vec::new(),
        };
        let prefix = &self.glob.prefix();
        let limit = limit as u32;
        let request = |shard| {
            (
                shard,
                shared.frames.in_database(
                    self.database,
                    Operation::Scan(Scan {
                        shard,
                        limit,
                        cursor,
                        prefix,
                    }),
                ),
            )
        };
        shards.map(request).collect()
    }

    /// Takes on the shards that were split off since the last page. Returns whether the page at hand is to be asked for again.
    fn follow_split(&mut self, shared: &Shared) -> bool {
        let known = std::mem::replace(&mut self.known_shards, shared.node.shards);
        if known == shared.node.shards {
            return false;
        }
        match (self.purpose, shared.home_shard(self.database)) {
            // Its keys may have moved, and positions hold in both shards.
            (_, Some(home)) => self.shards = vec![home],
            (Purpose::Scan { .. }, None) => {
                let all = self.candidates(shared);
                self.shards.extend(all.into_iter().filter(|shard| *shard >= known));
            }
            // The others list no key twice.
            (_, None) => {
                self.choose_shards(shared);
                self.stats.iter_mut().for_each(SlotStats::restart);
                (self.keys, self.count, self.bytes, self.place, self.position) = Default::default();
            }
        }
        true
    }

    /// Returns whether another page is wanted.
    fn add_page(&mut self, body: &[u8], shared: &Shared) -> Result<bool, Error> {
        let (page, entries) = Page::decode(body).map_err(|_| UNREADABLE)?;
        let mut steps = GLOB_STEPS;
        let limit = shared.config.max_output_bytes;
        let (slot, most) = match self.purpose {
            Purpose::Slot { slot, most } => (Some(slot), most.unwrap_or(0)),
            _ => (None, usize::MAX),
        };
        for entry in entries {
            let PageEntry { key, value, .. } = entry.map_err(|_| UNREADABLE)?;
            if let Some(stats) = &mut self.stats {
                stats.add_key(slot_of(key));
            } else if self.kind.is_none_or(|kind| kind == value.first().copied().unwrap_or(0))
                && slot.is_none_or(|slot| slot == slot_of(key))
                && self.glob.matches(key, &mut steps)?
            {
                self.count += 1;
                if self.keys.len() < most {
                    self.bytes += key.len() + size_of::<Value<'_>>();
                    self.keys.push(Value::bulk(key));
                }
            }
        }
        self.place += usize::from(page.done);
        self.position = if page.done { 0 } else { page.next };
        match &mut self.purpose {
            Purpose::Scan { keys, pages, .. } => {
                (*keys, *pages) = (keys.saturating_sub(page.count as usize), *pages - 1);
                Ok(*keys > 0 && *pages > 0 && self.bytes <= limit)
            }
            Purpose::Random { wraps } => {
                if self.place == self.shards.len() && std::mem::take(wraps) {
                    self.place = 0;
                }
                Ok(self.keys.is_empty())
            }
            _ if self.bytes > limit => {
                Err(format!("ERR the reply would be longer than {limit} bytes; use SCAN").into())
            }
            Purpose::Slot { most: Some(most), .. } => Ok(self.count < *most),
            Purpose::Keys | Purpose::Slot { .. } => Ok(true),
        }
    }
}
