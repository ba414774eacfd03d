//! Small caches without values, which evict as the store does. They share one table of keys.
//!
//! # Invariants
//! - A key has a slot while any miniature holds it.
//! - The table is allocated once, with its first key.

use std::ops::{Index, IndexMut, Range};

use super::SIZES;
use crate::config::Policy;
use crate::ghost::Ghost;
use crate::s3_fifo::{self, Aging, MAX_PASSED_OVER, MAX_USES, Weight};

/// The most keys in the table.
pub(super) const MAX_KEYS: usize = 4_096;

/// The expiry time, or the time to live, of a key that does not expire.
pub(super) const NEVER: u32 = u32::MAX;

/// A key's place in the table.
pub(super) type Slot = u16;
const NONE: Slot = Slot::MAX;

/// LRU has only the small queue.
const SMALL: u8 = 0;
const MAIN: u8 = 1;
const ABSENT: u8 = 2;

/// A key in one miniature.
#[derive(Debug, Clone, Copy)]
struct Place {
    expires_at: u32,
    newer: Slot,
    older: Slot,
    queue: u8,
    uses: u8,
}

/// A sampled key.
#[derive(Debug)]
pub(super) struct Key {
    pub(super) hash: u64,
    pub(super) cost: u32,
    /// The time to live of its last write.
    pub(super) lifetime: u32,
    pub(super) database: u8,
    /// The shard has missed it, and it has not been written since.
    pub(super) awaits_fill: bool,
    is_free: bool,
    /// The next key of its bucket, or the next free slot.
    next: Slot,
    places: [Place; SIZES],
}

/// A hash table with chaining.
#[derive(Debug, Default)]
pub(super) struct Keys {
    slots: Vec<Key>,
    buckets: Vec<Slot>,
    first_free: Option<Slot>,
    len: usize,
}

impl Index<Slot> for Keys {
    type Output = Key;

    #[inline]
    fn index(&self, slot: Slot) -> &Key {
        &self.slots[usize::from(slot)]
    }
}

impl IndexMut<Slot> for Keys {
    #[inline]
    fn index_mut(&mut self, slot: Slot) -> &mut Key {
        &mut self.slots[usize::from(slot)]
    }
}

const fn bucket_of(hash: u64) -> usize {
    (hash >> 40) as usize % MAX_KEYS
}

impl Keys {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// All slots that have ever been used. A free one is in no miniature.
    pub(super) const fn slots(&self) -> Range<Slot> {
        0..self.slots.len() as Slot
    }

    pub(super) fn find(&self, hash: u64) -> Option<Slot> {
        let mut slot = *self.buckets.get(bucket_of(hash))?;
        while slot != NONE && self[slot].hash != hash {
            slot = self[slot].next;
        }
        (slot != NONE).then_some(slot)
    }

    /// Adds a key that no miniature holds yet, unless the table is full.
    pub(super) fn add(&mut self, hash: u64, database: u8) -> Option<Slot> {
        if self.len == MAX_KEYS {
            return None;
        }
        if self.buckets.is_empty() {
            (self.slots, self.buckets) = (Vec::with_capacity(MAX_KEYS), vec![NONE; MAX_KEYS]);
        }
        let slot = self.first_free.unwrap_or(self.slots.len() as Slot);
        let key = Key {
            hash,
            cost: 0,
            lifetime: NEVER,
            database,
            awaits_fill: false,
            is_free: false,
            next: std::mem::replace(&mut self.buckets[bucket_of(hash)], slot),
            places: [Place {
                expires_at: NEVER,
                newer: NONE,
                older: NONE,
                queue: ABSENT,
                uses: 0,
            }; SIZES],
        };
        match self.slots.get_mut(usize::from(slot)) {
            Some(free) => self.first_free = Some(std::mem::replace(free, key).next).filter(|next| *next != NONE),
            None => self.slots.push(key),
        }
        self.len += 1;
        Some(slot)
    }

    /// Frees the slot of a key that no miniature holds.
    pub(super) fn release_if_unused(&mut self, slot: Slot) {
        let key = &self[slot];
        if key.is_free || key.places.iter().any(|place| place.queue != ABSENT) {
            return;
        }
        let bucket = bucket_of(key.hash);
        let next = key.next;
        let mut before = self.buckets[bucket];
        if before == slot {
            self.buckets[bucket] = next;
        } else {
            while self[before].next != slot {
                before = self[before].next;
            }
            self[before].next = next;
        }
        self[slot].next = self.first_free.replace(slot).unwrap_or(NONE);
        self[slot].is_free = true;
        self.len -= 1;
    }
}

#[derive(Debug, Clone, Copy)]
struct Queue {
    newest: Slot,
    oldest: Slot,
    bytes: u64,
}

/// One simulated cache.
#[derive(Debug)]
pub(super) struct Miniature {
    /// Which of a key's places is its own.
    size: usize,
    is_s3_fifo: bool,
    queues: [Queue; 2],
    records: u64,
    max_bytes: u64,
    max_records: u64,
    ghost: Ghost,
    readmits: bool,
    aging: Aging,
    has_evicted: bool,
    rounding: u8,
}

impl Miniature {
    pub(super) fn new(size: usize, policy: Policy) -> Self {
        Self {
            size,
            is_s3_fifo: policy == Policy::S3Fifo,
            queues: [Queue {
                newest: NONE,
                oldest: NONE,
                bytes: 0,
            }; 2],
            records: 0,
            max_bytes: 0,
            max_records: 0,
            ghost: Ghost::default(),
            readmits: false,
            aging: Aging::default(),
            has_evicted: false,
            rounding: 0,
        }
    }

    /// Sets the limits, which the next insertion enforces.
    pub(super) const fn set_limits(&mut self, max_bytes: u64, max_records: u64) {
        (self.max_bytes, self.max_records) = (max_bytes, max_records);
    }

    /// Looks a key up, and counts it as used. Returns whether it is there.
    #[inline]
    pub(super) fn read(&mut self, keys: &mut Keys, slot: Slot, now: u32) -> bool {
        let place = &mut keys[slot].places[self.size];
        if place.queue == ABSENT || place.expires_at <= now {
            self.remove(keys, slot);
            return false;
        }
        if self.is_s3_fifo {
            place.uses = MAX_USES.min(place.uses + 1);
        } else if place.newer != NONE {
            self.unlink(keys, slot, SMALL);
            self.link(keys, slot, SMALL);
        }
        true
    }

    /// Gives a key another expiry time, and counts it as used, if it is there.
    pub(super) fn overwrite(&mut self, keys: &mut Keys, slot: Slot, expires_at: u32) {
        keys[slot].places[self.size].expires_at = expires_at;
        self.read(keys, slot, 0);
    }

    /// Follows a change of a key's cost.
    pub(super) fn resize(&mut self, keys: &Keys, slot: Slot, old_cost: u32) {
        if let Some(queue) = self.queues.get_mut(usize::from(keys[slot].places[self.size].queue)) {
            queue.bytes = queue.bytes - u64::from(old_cost) + u64::from(keys[slot].cost);
        }
    }

    /// Inserts a key behind the evictions that it needs, unless it is there or can never fit.
    pub(super) fn insert(&mut self, keys: &mut Keys, slot: Slot, expires_at: u32) {
        let cost = u64::from(keys[slot].cost);
        if keys[slot].places[self.size].queue != ABSENT || cost > self.max_bytes || self.max_records == 0 {
            return;
        }
        while self.bytes() + cost > self.max_bytes || self.records >= self.max_records {
            self.evict(keys, self.bytes() + cost > self.max_bytes);
        }
        let is_remembered = self.is_s3_fifo && self.ghost.take(keys[slot].hash);
        self.readmits ^= is_remembered;
        let is_filling = self.is_s3_fifo && !self.has_evicted && self.has_small_share();
        let is_main = is_remembered && self.readmits || is_filling;
        let place = &mut keys[slot].places[self.size];
        (place.expires_at, place.uses) = (expires_at, u8::from(is_remembered && !is_main));
        self.add(keys, slot, if is_main { MAIN } else { SMALL });
    }

    /// Removes a key if it has expired. Returns the expiry time of one that stays, or else [`NEVER`].
    pub(super) fn expire(&mut self, keys: &mut Keys, slot: Slot, now: u32) -> u32 {
        let place = keys[slot].places[self.size];
        if place.queue == ABSENT || place.expires_at <= now {
            self.remove(keys, slot);
            return NEVER;
        }
        place.expires_at
    }

    /// Removes a key, if it is there.
    pub(super) fn remove(&mut self, keys: &mut Keys, slot: Slot) {
        let queue = std::mem::replace(&mut keys[slot].places[self.size].queue, ABSENT);
        if queue != ABSENT {
            self.unlink(keys, slot, queue);
            self.queues[usize::from(queue)].bytes -= u64::from(keys[slot].cost);
            self.records -= 1;
        }
    }

    fn evict(&mut self, keys: &mut Keys, lacks_bytes: bool) {
        self.has_evicted = true;
        for passed_over in 0.. {
            let has_main = self.queues[MAIN as usize].oldest != NONE;
            let is_small = self.has_small_share() && !self.aging.is_due(self.records, has_main);
            let queue = if is_small {
                SMALL
            } else {
                let [small, main] = self.queues;
                self.aging.count_step(small.bytes, main.bytes);
                MAIN
            };
            let slot = self.queues[usize::from(queue)].oldest;
            let weight = if lacks_bytes && self.is_s3_fifo {
                Weight::new(keys[slot].cost.into(), self.bytes(), self.records)
            } else {
                Weight::EQUAL
            };
            self.remove(keys, slot);
            let uses = &mut keys[slot].places[self.size].uses;
            if self.is_s3_fifo
                && passed_over < MAX_PASSED_OVER
                && let Some(left) = weight.spare(queue == MAIN, *uses, &mut self.rounding)
            {
                *uses = left;
                self.add(keys, slot, MAIN);
                continue;
            }
            if self.is_s3_fifo && queue == SMALL {
                self.aging.count_victim(*uses);
                self.ghost.insert(keys[slot].hash, self.records);
            }
            return keys.release_if_unused(slot);
        }
    }

    const fn bytes(&self) -> u64 {
        self.queues[0].bytes + self.queues[1].bytes
    }

    const fn has_small_share(&self) -> bool {
        s3_fifo::has_small_share(self.queues[SMALL as usize].bytes, self.bytes())
    }

    fn add(&mut self, keys: &mut Keys, slot: Slot, queue: u8) {
        keys[slot].places[self.size].queue = queue;
        self.link(keys, slot, queue);
        self.queues[usize::from(queue)].bytes += u64::from(keys[slot].cost);
        self.records += 1;
    }

    #[inline]
    fn link(&mut self, keys: &mut Keys, slot: Slot, queue: u8) {
        let queue = &mut self.queues[usize::from(queue)];
        let older = std::mem::replace(&mut queue.newest, slot);
        let place = &mut keys[slot].places[self.size];
        (place.newer, place.older) = (NONE, older);
        match older {
            NONE => queue.oldest = slot,
            older => keys[older].places[self.size].newer = slot,
        }
    }

    #[inline]
    fn unlink(&mut self, keys: &mut Keys, slot: Slot, queue: u8) {
        let (queue, Place { newer, older, .. }) = (&mut self.queues[usize::from(queue)], keys[slot].places[self.size]);
        match newer {
            NONE => queue.newest = older,
            newer => keys[newer].places[self.size].older = older,
        }
        match older {
            NONE => queue.oldest = newer,
            older => keys[older].places[self.size].newer = newer,
        }
    }
}
