//! The largest entries of one core.
//!
//! A long write becomes a candidate at once. A slow scan finds the rest: short values, and what was replicated or restored. It rests while
//! a shard is unchanged. Candidates are looked up before they are reported, so a deleted entry is never shown.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::{Command, Cursor};
use generation_proto::diagnostics::{Key, LargeKey};

use crate::env::disk::Disk;
use crate::shard::local::LocalShards;

const KEPT: usize = 32;

/// The shortest value whose write is noted. Searching the candidates costs little beside copying that much.
const LONG_BYTES: usize = 4 << 10;

/// Entries scanned in a tick, on average.
const SCANNED: usize = 128;

/// How often a candidate is looked up, and so how long its write may take to be applied.
const RECHECK: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Candidate {
    shard: u16,
    key: Vec<u8>,
    value_bytes: usize,
    checked: Instant,
}

impl Candidate {
    fn stored_bytes<D: Disk>(&self, shards: &mut LocalShards<D>) -> Option<usize> {
        let member = shards.member_mut(self.shard);
        member.with(|shard| shard.peek(&self.key).map(|entry| entry.len_bytes() as usize))?
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct LargeKeys {
    candidates: Vec<Candidate>,
    /// Values shorter than this cannot become candidates.
    floor_bytes: usize,
    /// The shard that is scanned, or was last.
    shard: u16,
    cursor: Option<Cursor>,
    /// Entries that were scanned beyond the allowance of the ticks so far.
    ahead: usize,
    /// By shard: its applied index when its last scan began.
    scanned: BTreeMap<u16, u64>,
}

impl LargeKeys {
    #[inline]
    pub(super) fn note_write(&mut self, shard: u16, command: &Command<'_>, now: Instant) {
        if let Command::Put { key, value, .. } = command
            && value.len() >= LONG_BYTES
        {
            self.offer(shard, key, value.len(), now);
        }
    }

    #[inline(never)]
    fn offer(&mut self, shard: u16, key: &[u8], value_bytes: usize, now: Instant) {
        if value_bytes < self.floor_bytes {
            return;
        }
        if let Some(known) = self.candidates.iter_mut().find(|known| known.key == key) {
            known.value_bytes = known.value_bytes.max(value_bytes);
            return;
        }
        let smallest = self.candidates.iter().enumerate();
        let smallest = smallest.min_by_key(|(_, known)| known.value_bytes);
        let mut buffer = match smallest {
            Some((place, _)) if self.candidates.len() == KEPT => self.candidates.swap_remove(place).key,
            _ => Vec::new(),
        };
        buffer.clear();
        buffer.extend_from_slice(key);
        self.candidates.push(Candidate {
            shard,
            key: buffer,
            value_bytes,
            checked: now,
        });
        self.update_floor();
    }

    fn update_floor(&mut self) {
        let smallest = self.candidates.iter().map(|known| known.value_bytes + 1).min();
        self.floor_bytes = smallest.filter(|_| self.candidates.len() == KEPT).unwrap_or(0);
    }

    pub(super) fn tick<D: Disk>(&mut self, now: Instant, shards: &mut LocalShards<D>, active: &[u16]) {
        let mut has_shrunk = false;
        self.candidates.retain_mut(|known| {
            if now.saturating_duration_since(known.checked) < RECHECK {
                return true;
            }
            let stored = known.stored_bytes(shards);
            has_shrunk |= stored < Some(known.value_bytes);
            (known.value_bytes, known.checked) = (stored.unwrap_or(0), now);
            stored.is_some()
        });
        self.update_floor();
        if has_shrunk {
            // What was too small before may count now.
            self.scanned.clear();
        }
        self.scan(now, shards, active);
    }

    /// Continues the scan, or tries the next shard.
    ///
    /// The engine hashes and sorts a whole segment of its index, however few of its entries are visited. So a step visits all of them, and
    /// the following ticks are skipped to keep the average rate.
    fn scan<D: Disk>(&mut self, now: Instant, shards: &mut LocalShards<D>, active: &[u16]) {
        self.ahead = self.ahead.saturating_sub(SCANNED);
        if self.ahead >= SCANNED {
            return;
        }
        if self.cursor.is_none() {
            let next = active.iter().find(|shard| **shard > self.shard).or(active.first());
            let Some(&next) = next else { return };
            self.shard = next;
        }
        let (number, cursor) = (self.shard, self.cursor.take());
        shards.member_mut(number).with(|shard| {
            let index = shard.applied_index();
            if cursor.is_some() || self.scanned.insert(number, index) != Some(index) {
                let cursor = cursor.unwrap_or(Cursor::from(0));
                self.cursor = shard.scan(cursor, &[], usize::MAX, usize::MAX, SCANNED, |key, entry| {
                    self.ahead += 1;
                    self.offer(number, key, entry.len_bytes() as usize, now);
                });
            }
        });
    }

    pub(super) fn encode<D: Disk>(&self, shards: &mut LocalShards<D>, out: &mut BytesMut) {
        for known in &self.candidates {
            if let Some(value_bytes) = known.stored_bytes(shards) {
                LargeKey {
                    shard: known.shard,
                    value_bytes: value_bytes as u32,
                    key: Key::new(&known.key),
                }
                .encode(out);
            }
        }
    }
}
