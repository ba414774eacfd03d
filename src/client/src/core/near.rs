//! The near cache: entries cached in the client for session and stale reads, and invalidated by a watch.
//!
//! ```text
//! miss ─▶ reply at an index ─▶ cached, unless the key changed meanwhile
//! watch ─▶ change of a key ─▶ invalidated        watch ─▶ progress to an index ─▶ the cache is valid at that index
//! ```
//!
//! # Invariants
//! - A shard's cached entries reflect its state at the index up to which the watch has delivered all changes. A `session` read is
//!   served from the cache if its token is not ahead of that index.
//! - A `stale` read is served from the cache if that state was current at some time within the bound, by the client's clock. That time
//!   is the start of a request whose reply had such an index, minus the age that the reply reported. One reply therefore refreshes all
//!   keys of a shard. Without replies the bound runs out, so a partitioned node cannot make a read staler than it allows.
//! - Linearizable reads are never served from the cache.
//! - A shard's entries are not used while the shard is not watched, and are discarded if changes were missed.
//! - Keys and values stay within the byte limit; the least recently read entries are evicted first.
//!
//! The caller provides the clock and the watch, and sends misses to the cluster.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use generation_proto::Consistency;

use super::reply::{Entry, GetReply, Meta};

/// What an entry takes beside its key and value.
const OVERHEAD: usize = 200;

/// The counters and gauges of a near cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NearMetrics {
    /// Reads served from the cache.
    pub hits: u64,
    /// Cacheable reads whose key was not cached, or not known to be fresh enough.
    pub misses: u64,
    /// Entries removed because they changed.
    pub invalidations: u64,
    /// The number of cached entries.
    pub entries: usize,
    /// Their size in bytes.
    pub bytes: usize,
}

#[derive(Debug, Clone, Copy, Default)]
struct Shard {
    /// Somebody tells of it.
    is_live: bool,
    /// Counts how often everything that was kept of it became worthless.
    generation: u64,
    epoch: u32,
    /// Everything up to this version was told.
    told: u64,
    /// When the state there was the newest.
    fresh: Option<Duration>,
    /// The same for indexes that have not been told yet: the first that was heard of, and the last.
    ahead: Option<(Duration, u64)>,
    last: Option<(Duration, u64)>,
}

impl Shard {
    /// The index whose state is known. Of a log entry that was told in part, that is the state before it.
    fn index(&self) -> u64 {
        ((self.told + 1) >> 16).saturating_sub(1)
    }

    /// The index that nothing later was told of.
    fn touched(&self) -> u64 {
        self.told >> 16
    }

    fn settle(&mut self) {
        let known = self.index();
        for _ in 0..2 {
            if let Some((at, index)) = self.ahead
                && index <= known
            {
                self.fresh = self.fresh.max(Some(at));
                self.ahead = self.last.take();
            }
        }
    }
}

#[derive(Debug)]
struct Kept {
    shard: u16,
    generation: u64,
    /// Its place among the others by when it was read.
    stamp: u64,
    entry: Option<Entry>,
    meta: Meta,
    /// When it was read from a node.
    at: Duration,
}

/// A read that is sent to a node, and whose reply may be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    number: u64,
    shard: u16,
    generation: u64,
    index: u64,
    begun: Duration,
}

/// A client-side cache of entries.
#[derive(Debug)]
pub struct NearCache {
    limit: usize,
    kept: HashMap<Bytes, Kept>,
    /// Keys by when they were read.
    recency: BTreeMap<u64, Bytes>,
    /// Keys that are being read, by the last who does.
    loading: HashMap<Bytes, u64>,
    shards: Vec<Shard>,
    clock: u64,
    metrics: NearMetrics,
}

impl NearCache {
    /// An empty cache of at most `limit` bytes.
    pub fn new(shards: u16, limit: usize) -> Self {
        Self {
            limit,
            kept: HashMap::new(),
            recency: BTreeMap::new(),
            loading: HashMap::new(),
            shards: vec![Shard::default(); shards.into()],
            clock: 0,
            metrics: NearMetrics::default(),
        }
    }

    /// The current metrics.
    pub fn metrics(&self) -> NearMetrics {
        NearMetrics {
            entries: self.kept.len(),
            ..self.metrics
        }
    }

    /// Serves a read from the cache. On a miss it returns a [`Load`] for [`NearCache::loaded`], or `None` if the reply must not be
    /// cached.
    pub fn read(
        &mut self,
        shard: u16,
        key: &[u8],
        consistency: Consistency,
        now: Duration,
    ) -> Result<GetReply, Option<Load>> {
        let known = self.shards.get(usize::from(shard)).copied().unwrap_or_default();
        if consistency == Consistency::Linearizable {
            return Err(None);
        }
        let age = known.fresh.map(|fresh| now.saturating_sub(fresh));
        let is_fresh = known.is_live
            && match consistency {
                Consistency::Linearizable => false,
                Consistency::Session { epoch, index, .. } => (epoch, index) <= (known.epoch, known.index()),
                Consistency::Stale { max_age_ms } => {
                    age.is_some_and(|age| age <= Duration::from_millis(max_age_ms.into()))
                }
            };
        if is_fresh && let Some(reply) = self.find(key, &known, consistency, age, now) {
            self.metrics.hits += 1;
            return Ok(reply);
        }
        self.metrics.misses += 1;
        if !known.is_live {
            return Err(None);
        }
        self.clock += 1;
        self.loading.insert(Bytes::copy_from_slice(key), self.clock);
        Err(Some(Load {
            number: self.clock,
            shard,
            generation: known.generation,
            index: known.touched(),
            begun: now,
        }))
    }

    fn find(
        &mut self,
        key: &[u8],
        known: &Shard,
        consistency: Consistency,
        age: Option<Duration>,
        now: Duration,
    ) -> Option<GetReply> {
        let kept = self.kept.get_mut(key)?;
        let since = now.saturating_sub(kept.at).as_millis() as u64;
        let server_time_ms = kept.meta.server_time_ms + since;
        let expires_at_ms = kept.entry.as_ref().and_then(|entry| entry.expires_at_ms);
        if kept.generation != known.generation || expires_at_ms.is_some_and(|at| at <= server_time_ms) {
            self.forget(key);
            return None;
        }
        self.clock += 1;
        let key = self.recency.remove(&std::mem::replace(&mut kept.stamp, self.clock));
        self.recency.extend(key.map(|key| (self.clock, key)));
        let is_stale = matches!(consistency, Consistency::Stale { .. });
        Some(GetReply {
            entry: kept.entry.clone(),
            meta: Meta {
                index: known.index().max(kept.meta.index),
                server_time_ms,
                consistency_code: consistency.code(),
                age_ms: age
                    .filter(|_| is_stale)
                    .map(|age| u32::try_from(age.as_millis()).unwrap_or(u32::MAX)),
                is_near: true,
                ..kept.meta
            },
        })
    }

    /// Records the reply to a read; `None` if the read failed.
    pub fn loaded(&mut self, load: Load, key: &[u8], reply: Option<&GetReply>, now: Duration) {
        // Whoever reads the same key later keeps its own reply.
        let is_last = self.loading.get(key) == Some(&load.number);
        if is_last {
            self.loading.remove(key);
        }
        let Some(reply) = reply else { return };
        let Some(shard) = self.shards.get_mut(usize::from(load.shard)) else {
            return;
        };
        if shard.generation != load.generation
            || !shard.is_live
            || reply.meta.shard_epoch != shard.epoch
            || reply.meta.shard > load.shard
        {
            return;
        }
        let age = match reply.meta.consistency() {
            "linearizable" => Some(0),
            "stale" => reply.meta.age_ms,
            _ => None,
        };
        if let Some(age) = age {
            let at = load.begun.saturating_sub(Duration::from_millis(age.into()));
            let heard = Some((at, reply.meta.index));
            if shard.ahead.is_none() {
                shard.ahead = heard;
            } else {
                shard.last = heard;
            }
            shard.settle();
        }
        // A change that was told before the read began may be missing from what an older replica answers.
        if is_last && reply.meta.index >= load.index {
            self.keep(load, key, reply, now);
        }
    }

    fn keep(&mut self, load: Load, key: &[u8], reply: &GetReply, now: Duration) {
        self.forget(key);
        let cost = cost(key, reply.entry.as_ref());
        if cost > self.limit {
            return;
        }
        self.make_room(cost);
        self.metrics.bytes += cost;
        let key = Bytes::copy_from_slice(key);
        self.recency.insert(load.number, key.clone());
        self.kept.insert(
            key,
            Kept {
                shard: load.shard,
                generation: load.generation,
                stamp: load.number,
                entry: reply.entry.clone(),
                meta: reply.meta,
                at: now,
            },
        );
    }

    fn make_room(&mut self, cost: usize) {
        while self.metrics.bytes + cost > self.limit {
            let Some((_, oldest)) = self.recency.first_key_value() else {
                break;
            };
            let oldest = oldest.clone();
            self.forget(&oldest);
        }
    }

    /// Changes the byte limit, and evicts what exceeds it.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.make_room(0);
    }

    /// Invalidates a key that has changed.
    pub fn changed(&mut self, key: &[u8]) {
        self.loading.remove(key);
        self.metrics.invalidations += u64::from(self.forget(key));
    }

    /// Records that the watch has delivered all changes of a shard up to this version.
    pub fn told(&mut self, shard: u16, epoch: u32, version: u64) {
        if let Some(shard) = self.shards.get_mut(usize::from(shard)) {
            shard.epoch = epoch;
            shard.told = version;
            shard.settle();
        }
    }

    /// Sets whether a shard is being watched. A watch resumes where it stopped, so the cached entries then become usable again.
    pub fn set_live(&mut self, shard: u16, is_live: bool) {
        // A split adds shards.
        self.shards
            .resize(self.shards.len().max(usize::from(shard) + 1), Shard::default());
        if let Some(shard) = self.shards.get_mut(usize::from(shard)) {
            shard.is_live = is_live;
        }
    }

    /// Discards a shard's entries and its reads in flight, because changes were missed.
    pub fn compacted(&mut self, shard: u16) {
        let Some(known) = self.shards.get_mut(usize::from(shard)) else {
            return;
        };
        *known = Shard {
            is_live: known.is_live,
            generation: known.generation + 1,
            ..Shard::default()
        };
        let of_shard = self.kept.iter().filter(|(_, kept)| kept.shard == shard);
        let gone: Vec<Bytes> = of_shard.map(|(key, _)| key.clone()).collect();
        for key in gone {
            self.forget(&key);
        }
    }

    /// Discards all entries and reads in flight, because the watch has ended.
    pub fn clear(&mut self) {
        for shard in &mut self.shards {
            *shard = Shard {
                generation: shard.generation + 1,
                ..Shard::default()
            };
        }
        (self.kept, self.recency, self.metrics.bytes) = Default::default();
    }

    fn forget(&mut self, key: &[u8]) -> bool {
        let Some(kept) = self.kept.remove(key) else {
            return false;
        };
        self.recency.remove(&kept.stamp);
        self.metrics.bytes -= cost(key, kept.entry.as_ref());
        true
    }
}

fn cost(key: &[u8], entry: Option<&Entry>) -> usize {
    OVERHEAD + key.len() + entry.map_or(0, |entry| entry.value.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Consistency = Consistency::Stale { max_age_ms: 100 };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn reply(index: u64, value: &'static str, age_ms: u32) -> GetReply {
        GetReply {
            entry: Some(Entry {
                value: value.into(),
                version: index << 16,
                expires_at_ms: None,
            }),
            meta: Meta {
                index,
                shard_epoch: 1,
                consistency_code: BOUND.code(),
                age_ms: Some(age_ms),
                ..Meta::default()
            },
        }
    }

    fn told(cache: &mut NearCache, index: u64) {
        cache.told(0, 1, index << 16 | 0xffff);
    }

    /// A cache that is told of shard 0, up to index 5.
    fn cache(limit: usize) -> NearCache {
        let mut cache = NearCache::new(1, limit);
        assert_eq!(cache.read(0, b"k", BOUND, ms(0)), Err(None), "nobody tells of it yet");
        cache.set_live(0, true);
        told(&mut cache, 5);
        cache
    }

    fn load(cache: &mut NearCache, key: &[u8], now: u64) -> Load {
        cache
            .read(0, key, BOUND, ms(now))
            .unwrap_err()
            .expect("a reply may be kept")
    }

    fn value(cache: &mut NearCache, consistency: Consistency, now: u64) -> Option<Bytes> {
        let reply = cache.read(0, b"k", consistency, ms(now)).ok()?;
        assert!(reply.meta.is_near);
        reply.into_value()
    }

    #[test]
    fn what_is_kept_is_as_old_as_the_last_proof_of_its_shard() {
        let mut cache = cache(10_000);
        let first = load(&mut cache, b"k", 1000);
        cache.loaded(first, b"k", Some(&reply(5, "one", 20)), ms(1010));
        // The state was the newest at 980.
        assert_eq!(value(&mut cache, BOUND, 1080), Some("one".into()));
        assert_eq!(value(&mut cache, BOUND, 1081), None);
        // The read of another key is proof for all, once what led to its state was told.
        let other = load(&mut cache, b"other", 1100);
        cache.loaded(other, b"other", Some(&reply(7, "two", 0)), ms(1110));
        assert_eq!(value(&mut cache, BOUND, 1120), None);
        told(&mut cache, 7);
        assert_eq!(value(&mut cache, BOUND, 1200), Some("one".into()));
        assert_eq!(value(&mut cache, BOUND, 1201), None);
    }

    #[test]
    fn a_change_is_seen_whether_the_reply_or_the_watch_is_first() {
        let mut cache = cache(10_000);
        let read = load(&mut cache, b"k", 0);
        cache.changed(b"k");
        cache.loaded(read, b"k", Some(&reply(5, "old", 0)), ms(1));
        assert_eq!(value(&mut cache, BOUND, 2), None, "it has changed while it was read");
        let read = load(&mut cache, b"k", 3);
        cache.loaded(read, b"k", Some(&reply(4, "older", 0)), ms(4));
        assert_eq!(value(&mut cache, BOUND, 5), None, "of a replica that is behind");
        let read = load(&mut cache, b"k", 6);
        cache.loaded(read, b"k", Some(&reply(6, "new", 0)), ms(7));
        told(&mut cache, 6);
        assert_eq!(value(&mut cache, BOUND, 8), Some("new".into()));
        cache.changed(b"k");
        assert_eq!(value(&mut cache, BOUND, 9), None);
        assert_eq!(cache.metrics().invalidations, 1);
    }

    #[test]
    fn what_a_log_entry_changes_that_was_told_in_part_is_not_taken_from_before_it() {
        let mut cache = cache(10_000);
        cache.changed(b"k");
        cache.told(0, 1, 6 << 16);
        let read = load(&mut cache, b"k", 0);
        cache.loaded(read, b"k", Some(&reply(5, "old", 0)), ms(1));
        // The rest of the entry says nothing of the key any more.
        told(&mut cache, 6);
        let other = load(&mut cache, b"other", 2);
        cache.loaded(other, b"other", Some(&reply(6, "two", 0)), ms(3));
        assert_eq!(value(&mut cache, BOUND, 4), None);
        let read = load(&mut cache, b"k", 5);
        cache.loaded(read, b"k", Some(&reply(6, "new", 0)), ms(6));
        assert_eq!(value(&mut cache, BOUND, 7), Some("new".into()));
    }

    #[test]
    fn a_token_promises_what_was_read() {
        let mut cache = cache(10_000);
        let read = load(&mut cache, b"k", 0);
        cache.loaded(read, b"k", Some(&reply(7, "newer", 0)), ms(1));
        let session = Consistency::Session {
            shard: 0,
            epoch: 1,
            index: 5,
        };
        let near = cache.read(0, b"k", session, ms(2)).unwrap();
        assert_eq!((near.meta.index, near.into_value()), (7, Some("newer".into())));
    }

    #[test]
    fn a_session_is_answered_what_it_has_seen_and_nobody_the_newest() {
        let mut cache = cache(10_000);
        let read = load(&mut cache, b"k", 0);
        cache.loaded(read, b"k", Some(&reply(5, "one", 0)), ms(1));
        let session = |epoch, index| Consistency::Session { shard: 0, epoch, index };
        assert_eq!(value(&mut cache, session(1, 5), 1_000_000), Some("one".into()));
        assert_eq!(value(&mut cache, session(1, 6), 2), None);
        assert_eq!(value(&mut cache, session(2, 1), 2), None);
        assert_eq!(cache.read(0, b"k", Consistency::Linearizable, ms(2)), Err(None));
        // A log entry of which a part was told is not known.
        cache.told(0, 1, 6 << 16);
        assert_eq!(value(&mut cache, session(1, 6), 2), None);
        told(&mut cache, 6);
        assert_eq!(value(&mut cache, session(1, 6), 2), Some("one".into()));
    }

    #[test]
    fn nothing_is_used_of_a_shard_that_nobody_tells_of() {
        let mut cache = cache(10_000);
        let read = load(&mut cache, b"k", 0);
        cache.loaded(read, b"k", Some(&reply(5, "one", 0)), ms(1));
        let late = load(&mut cache, b"late", 1);
        cache.set_live(0, false);
        assert_eq!(cache.read(0, b"k", BOUND, ms(2)), Err(None));
        cache.set_live(0, true);
        assert_eq!(value(&mut cache, BOUND, 3), Some("one".into()), "nothing was missed");
        cache.compacted(0);
        cache.loaded(late, b"late", Some(&reply(5, "one", 0)), ms(3));
        assert_eq!(value(&mut cache, BOUND, 4), None);
        assert_eq!((cache.metrics().entries, cache.metrics().bytes), (0, 0));
    }

    #[test]
    fn the_least_recently_read_make_room() {
        let mut cache = cache(3 * (OVERHEAD + 4));
        for (now, key) in (0..).zip([b"a", b"b", b"c"]) {
            let read = load(&mut cache, key, now);
            cache.loaded(read, key, Some(&reply(5, "one", 0)), ms(now));
        }
        assert!(cache.read(0, b"a", BOUND, ms(4)).is_ok());
        let read = load(&mut cache, b"d", 5);
        cache.loaded(read, b"d", Some(&reply(5, "one", 0)), ms(5));
        let mut is_kept = |key: &[u8]| cache.read(0, key, BOUND, ms(6)).is_ok();
        assert_eq!(
            [b"a", b"b", b"c", b"d"].map(|key| is_kept(key)),
            [true, false, true, true]
        );
        assert_eq!(cache.metrics().bytes, 3 * (OVERHEAD + 4));
    }

    #[test]
    fn nothing_is_served_past_its_time() {
        let mut cache = cache(10_000);
        let read = load(&mut cache, b"k", 0);
        let mut expiring = reply(5, "one", 0);
        expiring.meta.server_time_ms = 70_000;
        if let Some(entry) = &mut expiring.entry {
            entry.expires_at_ms = Some(70_050);
        }
        cache.loaded(read, b"k", Some(&expiring), ms(10));
        let reply = cache.read(0, b"k", BOUND, ms(59)).unwrap();
        assert_eq!(reply.ttl(), Some(ms(1)));
        assert_eq!(value(&mut cache, BOUND, 60), None);
    }
}
