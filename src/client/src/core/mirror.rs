//! The contents of a live map: a copy of the watched keys, kept by the updates of a watch with entries.
//!
//! Each entry has the shard of its last event, and the *round* in which that came. A gap or a new watch begins a round. When the listing
//! after it is complete, the entries of earlier rounds that it concerns are dropped, because they were not listed.
//!
//! # Invariants
//! - An entry is dropped only for an event of its key, or at the end of a complete listing.
//! - The entries never count more than the limit. One that does not fit is left out, and the copy is incomplete until a new watch has
//!   listed everything without that happening.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::error::Error;
use super::events::{ChangeKind, Update, WatchEvent};

/// Bytes that an entry counts beside its key and its stored value.
pub const ENTRY_OVERHEAD_BYTES: usize = 192;

/// How long a replica may go on serving a watch after it has ceased to get the shard's changes.
const UNNOTICED: Duration = Duration::from_secs(2);

/// Updates whose values are decoded, so that applying them keeps no reader waiting for the codec.
#[derive(Debug)]
pub struct Decoded<V>(Vec<Step<V>>);

#[derive(Debug)]
enum Step<V> {
    Put(Bytes, Slot<V>),
    Remove(Bytes),
    Gap(u16),
    Listed(u16),
    Current(Duration),
    Failed(Error),
}

impl<V> Decoded<V> {
    /// Decodes the values of `updates`, and takes the first `prefix_len` bytes off their keys. `decode` gets a whole key and its stored value.
    pub fn new(updates: Vec<Update>, prefix_len: usize, mut decode: impl FnMut(&Bytes, &Bytes) -> V) -> Self {
        let step = |update| match update {
            Update::Event(WatchEvent::Change(change)) => {
                // A copy, because the key shares its allocation with the stored value.
                let key = Bytes::copy_from_slice(change.key.get(prefix_len..)?);
                if change.kind != ChangeKind::Put {
                    return Some(Step::Remove(key));
                }
                let slot = Slot {
                    value: decode(&change.key, &change.value),
                    len_bytes: change.key.len() + change.value.len() + ENTRY_OVERHEAD_BYTES,
                    shard: change.shard,
                    round: 0,
                };
                Some(Step::Put(key, slot))
            }
            Update::Event(WatchEvent::Compacted { shard }) => Some(Step::Gap(shard)),
            Update::Event(WatchEvent::Listed { shard }) => Some(Step::Listed(shard)),
            Update::Current(at) => Some(Step::Current(at)),
            Update::Failed(error) => Some(Step::Failed(error)),
            Update::At { .. } | Update::Begun(_) | Update::Started | Update::Lost(_) | Update::Narrowed(_) => None,
        };
        Self(updates.into_iter().filter_map(step).collect())
    }
}

#[derive(Debug)]
struct Slot<V> {
    value: V,
    len_bytes: usize,
    shard: u16,
    round: u64,
}

/// Entries were left out for lack of room.
#[derive(Debug)]
struct Overflow {
    /// The key of the last one. The copy cannot become complete before that key has changed, or room has become free.
    key: Bytes,
    /// Its round.
    round: u64,
    /// The watched keys may have shrunk since the watch began.
    may_fit: bool,
}

/// A copy of the watched keys.
#[derive(Debug)]
pub struct Mirror<V> {
    entries: BTreeMap<Bytes, Slot<V>>,
    len_bytes: usize,
    max_bytes: usize,
    round: u64,
    /// The shards that are being listed after a gap, each with the round that the gap began.
    gaps: BTreeMap<u16, u64>,
    /// The round with which the watch began, until it has listed every shard.
    first_round: Option<u64>,
    overflow: Option<Overflow>,
    /// When the copy was last known to have every entry and change.
    current_at: Option<Duration>,
    failure: Option<Error>,
}

impl<V> Mirror<V> {
    /// An empty copy whose entries may count `max_bytes`.
    pub const fn new(max_bytes: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            len_bytes: 0,
            max_bytes,
            round: 0,
            gaps: BTreeMap::new(),
            first_round: Some(0),
            overflow: None,
            current_at: None,
            failure: None,
        }
    }

    /// Notes that the updates come from a new watch without a token. The entries stay until that has listed every shard.
    pub fn begin_watch(&mut self) {
        self.round += 1;
        self.first_round = Some(self.round);
        self.gaps.clear();
        if let Some(overflow) = &mut self.overflow {
            overflow.may_fit = false;
        }
    }

    /// Applies updates. Returns whether the entries, the completeness or the failure may have changed.
    pub fn apply(&mut self, updates: Decoded<V>) -> bool {
        let status = |this: &Self| (this.is_complete(), this.overflow.is_some(), this.failure.is_some());
        let before = status(self);
        let mut has_changed = false;
        // One pass over the entries serves all shards whose listings end together.
        let mut listed = BTreeMap::new();
        for step in updates.0 {
            match step {
                Step::Put(key, slot) => {
                    self.put(key, slot);
                    has_changed = true;
                }
                Step::Remove(key) => {
                    has_changed |= self.remove(&key).is_some();
                    self.note_shrinking();
                }
                Step::Gap(shard) => {
                    self.round += 1;
                    self.gaps.insert(shard, self.round);
                    self.note_shrinking();
                }
                Step::Listed(shard) => listed.extend(self.gaps.remove_entry(&shard)),
                Step::Current(at) => has_changed |= self.confirm(at),
                Step::Failed(error) => self.failure = Some(error),
            }
        }
        if !listed.is_empty() {
            has_changed |= self.drop_unlisted(|slot| listed.get(&slot.shard).is_some_and(|round| slot.round < *round));
        }
        has_changed || status(self) != before
    }

    fn put(&mut self, key: Bytes, slot: Slot<V>) {
        // The former value goes even if the new one does not fit, because it is known to be wrong.
        if self
            .remove(&key)
            .is_some_and(|former| former.len_bytes > slot.len_bytes)
        {
            self.note_shrinking();
        }
        let round = self.round;
        if slot.len_bytes <= self.max_bytes - self.len_bytes {
            if self.overflow.as_ref().is_some_and(|overflow| overflow.key == key) {
                self.note_shrinking();
            }
            self.len_bytes += slot.len_bytes;
            self.entries.insert(key, Slot { round, ..slot });
        } else {
            let may_fit = self.overflow.as_ref().is_some_and(|overflow| overflow.may_fit);
            self.overflow = Some(Overflow { key, round, may_fit });
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<Slot<V>> {
        self.entries
            .remove(key)
            .inspect(|slot| self.len_bytes -= slot.len_bytes)
    }

    const fn note_shrinking(&mut self) {
        if let Some(overflow) = &mut self.overflow {
            overflow.may_fit = true;
        }
    }

    /// Notes that the watch has delivered everything up to `at`. Returns whether entries were dropped.
    fn confirm(&mut self, at: Duration) -> bool {
        self.failure = None;
        let mut has_dropped = false;
        if let Some(first) = self.first_round.take() {
            has_dropped = self.drop_unlisted(|slot| slot.round < first);
            self.overflow.take_if(|overflow| overflow.round < first);
        }
        if self.overflow.is_none() {
            self.current_at = self.current_at.max(Some(at));
        }
        has_dropped
    }

    /// Returns whether there were any.
    fn drop_unlisted(&mut self, is_unlisted: impl Fn(&Slot<V>) -> bool) -> bool {
        let dropped = self.entries.extract_if(.., |_, slot| is_unlisted(slot));
        let freed_bytes: usize = dropped.map(|(_, slot)| slot.len_bytes).sum();
        self.len_bytes -= freed_bytes;
        if freed_bytes > 0 {
            self.note_shrinking();
        }
        freed_bytes > 0
    }

    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        self.entries.get(key).map(|slot| &slot.value)
    }

    /// The keys and values, in the order of the keys.
    pub fn entries(&self) -> impl Iterator<Item = (&Bytes, &V)> {
        self.entries.iter().map(|(key, slot)| (key, &slot.value))
    }

    /// The bytes that the entries count.
    pub const fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Whether every shard has been listed, and no entry is left out.
    pub const fn is_complete(&self) -> bool {
        self.current_at.is_some() && self.overflow.is_none()
    }

    /// The limit, if entries are left out because of it.
    pub fn exceeded_limit(&self) -> Option<usize> {
        self.overflow.as_ref().map(|_| self.max_bytes)
    }

    /// Whether a new watch may bring the entries that are left out.
    pub fn wants_new_watch(&self) -> bool {
        self.first_round.is_none() && self.overflow.as_ref().is_some_and(|overflow| overflow.may_fit)
    }

    /// The error that ended the last watch, until another has listed every shard.
    pub const fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// How old the oldest change may be that the copy lacks. `None`: it has never been complete.
    pub fn age(&self, now: Duration) -> Option<Duration> {
        self.current_at.map(|at| now.saturating_sub(at) + UNNOTICED)
    }
}
