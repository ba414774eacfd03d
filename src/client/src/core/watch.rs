//! The state of a watch: each shard's source and position, and deduplication against a concurrent listing.
//!
//! A watch resumes on another node from the last version received, so no change is missed or delivered twice.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use generation_proto::{Notice, NoticeKind, Place};

use super::session::{ParseTokenError, SessionToken};

/// The version in a token of a shard whose listing has begun and not ended. No change has so low a version.
pub const UNLISTED: u64 = 1;

/// The position from which a watch resumes. Its text form (comma-separated `SHARD.EPOCH.VERSION`) can be stored. It is valid on every
/// replica that still has the changes since that position.
#[derive(Debug, Clone, PartialEq, Eq, Default, Hash)]
pub struct WatchToken(SessionToken);

impl WatchToken {
    /// The last (epoch, version) received for a shard; (0, 0) starts at its current state.
    pub fn at(&self, shard: u16) -> (u32, u64) {
        self.0.seen(shard)
    }

    /// The shards that have a position, in ascending order, each with the epoch of that position.
    pub fn positions(&self) -> impl Iterator<Item = (u16, u32)> {
        self.0.epochs()
    }

    /// Records that all changes of a shard up to this version were received.
    pub fn advance(&mut self, shard: u16, epoch: u32, version: u64) {
        self.0.observe(shard, epoch, version);
    }

    /// Whether a listing of a shard had begun and not ended. A watch with entries that resumes here reports a gap in that shard.
    pub fn is_listing(&self, shard: u16) -> bool {
        self.at(shard).1 == UNLISTED
    }

    /// Replaces the position of a shard, even with an older one. (0, 0) removes it.
    #[doc(hidden)]
    pub fn set(&mut self, shard: u16, epoch: u32, version: u64) {
        self.0.replace(shard, (epoch, version));
    }
}

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for WatchToken {
    type Err = ParseTokenError;

    fn from_str(text: &str) -> Result<Self, ParseTokenError> {
        text.parse().map(Self)
    }
}

/// The meaning of a notice from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The notice is from a former source of the shard, and is ignored.
    Stale,
    /// An entry has changed.
    Changed,
    /// No watched key has changed up to this version.
    Quiet,
    /// Some changes are no longer available.
    Compacted,
    /// The node no longer serves the watch of this shard.
    Gone,
}

#[derive(Debug, Clone, Copy, Default)]
struct Followed {
    epoch: u32,
    version: u64,
    /// Who tells of it; 0: nobody.
    source: u64,
}

/// The source and the position of each shard in a watch.
#[derive(Debug, Clone)]
pub struct Following {
    shards: Vec<Followed>,
}

impl Following {
    /// Starts a watch of all shards at `token`.
    pub fn new(shards: u16, token: &WatchToken) -> Self {
        let followed = |shard| {
            let (epoch, version) = token.at(shard);
            Followed {
                epoch,
                version,
                source: 0,
            }
        };
        Self {
            shards: (0..shards).map(followed).collect(),
        }
    }

    /// Adds a shard that was split off, if it is new. With `from_birth` its changes are wanted from its first on, and otherwise from now.
    pub fn add(&mut self, shard: u16, from_birth: bool) {
        self.shards
            .resize(self.shards.len().max(usize::from(shard) + 1), Followed::default());
        self.shards[usize::from(shard)].version = from_birth.into();
    }

    /// Has a shard that was [added](Self::add) go on from its position in `token`.
    pub fn resume(&mut self, shard: u16, token: &WatchToken) {
        let followed = &mut self.shards[usize::from(shard)];
        (followed.epoch, followed.version) = token.at(shard);
    }

    /// Makes `source` (not 0) the only source of a shard, and returns the position to start from.
    pub fn follow(&mut self, shard: u16, source: u64) -> Place {
        let followed = &mut self.shards[usize::from(shard)];
        followed.source = source;
        Place {
            shard,
            epoch: followed.epoch,
            after: followed.version,
        }
    }

    /// The shards that a source serves. Source 0 stands for the shards without one.
    pub fn of(&self, source: u64) -> impl Iterator<Item = u16> {
        let shards = (0..).zip(&self.shards);
        shards
            .filter(move |(_, followed)| followed.source == source)
            .map(|(shard, _)| shard)
    }

    /// The source of a shard; 0 if it has none.
    pub fn source(&self, shard: u16) -> u64 {
        self.shards[usize::from(shard)].source
    }

    /// Removes a source, and returns the shards that it served.
    pub fn lose(&mut self, source: u64) -> Vec<u16> {
        let lost: Vec<u16> = self.of(source).collect();
        for &shard in &lost {
            self.shards[usize::from(shard)].source = 0;
        }
        lost
    }

    /// The (epoch, version) up to which a shard's changes were received.
    pub fn at(&self, shard: u16) -> (u32, u64) {
        let followed = self.shards.get(usize::from(shard)).copied().unwrap_or_default();
        (followed.epoch, followed.version)
    }

    /// Processes a notice from a source.
    pub fn hear(&mut self, source: u64, notice: &Notice<'_>) -> Heard {
        let followed = self.shards.get_mut(usize::from(notice.shard));
        let Some(followed) = followed.filter(|followed| followed.source == source) else {
            return Heard::Stale;
        };
        if notice.kind == NoticeKind::Gone {
            followed.source = 0;
            return Heard::Gone;
        }
        (followed.epoch, followed.version) = (notice.epoch, notice.version);
        match notice.kind {
            NoticeKind::Mark => Heard::Quiet,
            NoticeKind::Compacted => Heard::Compacted,
            _ => Heard::Changed,
        }
    }
}

/// Merges a listing of a shard with its concurrent changes, so that each key's versions are delivered once and in order.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// What is later may be listed and told.
    from: u64,
    /// The highest version of keys that have changed since.
    newest: BTreeMap<Bytes, u64>,
    /// The versions after `from` that an earlier listing has delivered. Older changes would take their keys back.
    ahead: BTreeMap<Bytes, u64>,
    /// The highest version that was listed.
    last: u64,
    is_done: bool,
}

impl Listing {
    /// Starts a listing of a shard whose changes were received up to this version.
    pub fn new(from: u64) -> Self {
        Self {
            from,
            ..Self::default()
        }
    }

    /// Starts another listing in the place of this one, in the same epoch.
    #[must_use]
    pub fn again(self, from: u64) -> Self {
        let mut ahead = self.ahead;
        ahead.extend(self.newest);
        ahead.retain(|_, version| *version > from);
        Self {
            ahead,
            last: self.last,
            ..Self::new(from)
        }
    }

    /// Whether a change should be delivered.
    pub fn change(&mut self, key: &Bytes, version: u64) -> bool {
        if self.ahead.get(key).is_some_and(|listed| version < *listed) {
            return false;
        }
        let newest = self.newest.entry(key.clone()).or_default();
        let is_new = *newest < version;
        *newest = version.max(*newest);
        is_new
    }

    /// Whether a listed entry should be delivered.
    pub fn entry(&mut self, key: &Bytes, version: u64) -> bool {
        self.last = self.last.max(version);
        if version > self.from {
            self.change(key, version)
        } else {
            !self.newest.contains_key(key)
        }
    }

    /// Records that the listing is complete.
    pub const fn finish(&mut self) {
        self.is_done = true;
    }

    /// Whether no change after `version` can duplicate a listed entry.
    pub const fn is_over(&self, version: u64) -> bool {
        self.is_done && version >= self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(kind: NoticeKind, shard: u16, version: u64) -> Notice<'static> {
        Notice {
            kind,
            shard,
            epoch: 7,
            version,
            expires_at_ms: 0,
            key: b"",
            value: b"",
        }
    }

    #[test]
    fn whoever_told_before_is_not_heard_any_more() {
        let mut following = Following::new(2, &"1.7.500".parse().unwrap());
        let place = |shard, epoch, after| Place { shard, epoch, after };
        assert_eq!(following.follow(0, 1), place(0, 0, 0));
        assert_eq!(following.follow(1, 1), place(1, 7, 500));
        assert_eq!(following.hear(1, &notice(NoticeKind::Mark, 0, 90)), Heard::Quiet);
        assert_eq!(following.hear(1, &notice(NoticeKind::Put, 0, 100)), Heard::Changed);
        assert_eq!(following.follow(0, 2), place(0, 7, 100));
        assert_eq!(following.hear(1, &notice(NoticeKind::Put, 0, 101)), Heard::Stale);
        assert_eq!(
            following.hear(2, &notice(NoticeKind::Compacted, 0, 120)),
            Heard::Compacted
        );
        assert_eq!(following.at(0), (7, 120));
        assert_eq!(following.hear(1, &notice(NoticeKind::Gone, 1, 0)), Heard::Gone);
        assert_eq!(following.of(0).collect::<Vec<_>>(), [1]);
        assert_eq!(following.at(1), (7, 500), "where it goes on elsewhere");
        assert_eq!(following.lose(2), [0]);
        assert_eq!(following.hear(2, &notice(NoticeKind::Put, 9, 1)), Heard::Stale);
    }

    #[test]
    fn a_second_listing_repeats_an_entry_and_does_not_take_it_back() {
        let key = Bytes::from_static(b"key");
        let mut listing = Listing::new(5);
        assert!(listing.entry(&key, 10));
        let mut listing = listing.again(6);
        assert!(!listing.change(&key, 8));
        assert!(listing.entry(&key, 10));
        assert!(!listing.change(&key, 10));
    }

    proptest::proptest! {
        /// Changes are told while pages are read, in any interleaving: what comes out of both is in the order of versions, key by key,
        /// each once, and ends with what there is.
        #[test]
        fn a_listing_brings_no_key_out_of_order(
            before in proptest::collection::vec(0u8..4, 0..8),
            after in proptest::collection::vec((0u8..4, proptest::prelude::any::<bool>()), 0..12),
            pages in proptest::collection::vec(0usize..12, 4),
        ) {
            let key = |key: u8| Bytes::copy_from_slice(&[key]);
            let mut state = BTreeMap::new();
            let mut version = 0;
            for put in before {
                version += 1;
                state.insert(put, version);
            }
            let mut listing = Listing::new(version);
            // The log goes on, and each key's page is read at some place of it.
            let mut states = vec![state.clone()];
            let mut events = Vec::new();
            for (at, is_put) in after {
                version += 1;
                if is_put { state.insert(at, version); } else { state.remove(&at); }
                states.push(state.clone());
                events.push((at, is_put, version));
            }
            let mut reported: BTreeMap<u8, u64> = BTreeMap::new();
            let mut shown: BTreeMap<u8, u64> = BTreeMap::new();
            let mut notify = |at: u8, version: u64, is_put: bool| {
                let last = reported.insert(at, version).unwrap_or(0);
                assert!(last < version, "{last} before {version}");
                if is_put { shown.insert(at, version); } else { shown.remove(&at); }
            };
            let mut heard = 0;
            for (at, page) in (0u8..).zip(pages) {
                let page = page.min(events.len());
                if let Some(&version) = states[page].get(&at) && listing.entry(&key(at), version) {
                    notify(at, version, true);
                }
                for &(at, is_put, version) in &events[heard..(heard + page / 2).min(events.len())] {
                    if listing.change(&key(at), version) { notify(at, version, is_put); }
                }
                heard = (heard + page / 2).min(events.len());
            }
            listing.finish();
            for &(at, is_put, version) in &events[heard..] {
                if listing.change(&key(at), version) { notify(at, version, is_put); }
            }
            proptest::prop_assert!(listing.is_over(version));
            proptest::prop_assert_eq!(shown, state);
        }
    }
}
