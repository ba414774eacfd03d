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
//!   An entry's own reply is such a proof for that entry, even before the watch has reached its index.
//! - Any of a key's overlapping reads may store its reply, unless the key has changed since that read began.
//! - A read may share the reply to one that is in flight, if that reply satisfies its own consistency level. So a change of a key costs one
//!   request, however often the key is read.
//! - Linearizable reads are never served from the cache.
//! - A shard's entries are not used while the shard is not watched, and are discarded if changes were missed.
//! - Hits that no node sees would let the cluster evict the hottest keys. So a hit of an entry that was last read from a node a second
//!   ago or more is repeated there in the background, for at most one in 64 hits.
//! - Keys, values and their bookkeeping stay within the byte limit; the least recently read entries are evicted first.
//!
//! The caller provides the clock and the watch, and sends misses to the cluster.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::Consistency;

use super::reply::{Entry, GetReply, Meta};

/// What an entry takes beside its key and value: its [`Kept`]; 25 bytes in a hash table that may be a quarter full; 24 in a tree that may be
/// half full; and the reference counts and the allocator's headers of its key and its value.
const OVERHEAD: usize = size_of::<Kept>() + 4 * 25 + 2 * 24 + 80;

/// The longest that a read is in flight before others stop sharing it.
pub const SHARE_LIMIT: Duration = Duration::from_secs(1);

/// A reply counts as received at most this long after its read began, because its caller may have been paused.
const MAX_TRANSIT: Duration = Duration::from_millis(100);

/// The least time between two reads that report the hits of one entry to the cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The hits that allow one such read, and the most hits that are saved up for them.
const HITS_PER_REPORT: u32 = 64;
const MAX_SAVED_HITS: u32 = 16 * HITS_PER_REPORT;

/// The counters and gauges of a near cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NearMetrics {
    /// Reads that sent no request: they were served from the cache, or shared the reply to another read.
    pub hits: u64,
    /// Cacheable reads whose key was not cached, or not known to be fresh enough.
    pub misses: u64,
    /// Entries removed because they changed.
    pub invalidations: u64,
    /// The number of cached entries.
    pub entries: usize,
    /// Their size in bytes, with their bookkeeping.
    pub bytes: usize,
}

#[derive(Debug, Clone, Copy, Default)]
struct Shard {
    /// Somebody tells of it.
    is_live: bool,
    /// Counts how often everything that was kept of it became worthless.
    generation: u64,
    epoch: u32,
    /// Everything up to this version has been delivered by the watch.
    delivered_version: u64,
    /// When the state there was the newest.
    fresh: Option<Duration>,
    /// The same for indexes that have not been told yet: the first that was heard of, and the last.
    ahead: Option<(Duration, u64)>,
    last: Option<(Duration, u64)>,
    /// When the latest read began that may renew `fresh`.
    asked: Duration,
}

impl Shard {
    /// The index whose state is known. Of a log entry that was told in part, that is the state before it.
    fn index(&self) -> u64 {
        ((self.delivered_version + 1) >> 16).saturating_sub(1)
    }

    /// The index that nothing later was told of.
    fn touched(&self) -> u64 {
        self.delivered_version >> 16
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
    /// When a node was last asked for it.
    reported_at: Duration,
    /// When its reply was the newest state.
    fresh: Option<Duration>,
}

/// The reads of one key that have begun since it last changed, and are still in flight.
#[derive(Debug)]
struct Reads {
    /// The number of the first.
    first: u64,
    count: usize,
    /// The latest with its consistency level, while it is in flight.
    latest: Option<(Load, Consistency)>,
}

/// The result of [`NearCache::look_up`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    /// The reply. A [`Load`] asks the caller to read the key in the background, which renews its shard before the bound runs out,
    /// or shows the cluster that the key is in use.
    Hit(GetReply, Option<Load>),
    /// This read of the key is in flight. Pass its reply to [`NearCache::share`].
    InFlight(Load),
    /// The key has to be read. The reply goes to [`NearCache::loaded`], unless it must not be cached.
    Miss(Option<Load>),
}

/// A read that is sent to a node, and whose reply may be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Load {
    number: u64,
    shard: u16,
    generation: u64,
    index: u64,
    begun: Duration,
}

impl Load {
    /// When the state of its reply was the newest, if the reply says so.
    fn fresh(self, reply: &GetReply) -> Option<Duration> {
        let age_ms = match reply.meta.consistency() {
            "linearizable" => 0,
            "stale" => reply.meta.age_ms?,
            _ => return None,
        };
        Some(self.begun.saturating_sub(Duration::from_millis(age_ms.into())))
    }
}

/// A client-side cache of entries.
#[derive(Debug)]
pub struct NearCache {
    limit: usize,
    /// Boxed, so that the free places of the table take little.
    kept: HashMap<Arc<[u8]>, Box<Kept>>,
    /// Keys by when they were read.
    recency: BTreeMap<u64, Arc<[u8]>>,
    loading: HashMap<Bytes, Reads>,
    shards: Vec<Shard>,
    clock: u64,
    /// The hits that have not paid for a report yet.
    saved_hits: u32,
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
            saved_hits: 0,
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
        if consistency == Consistency::Linearizable {
            return Err(None);
        }
        self.find(shard, key, consistency, now)
            .ok_or_else(|| self.miss(shard, key, consistency, now))
    }

    /// As [`NearCache::read`], for a caller that lets reads share a request, and can read in the background.
    pub fn look_up(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Lookup {
        if consistency == Consistency::Linearizable {
            return Lookup::Miss(None);
        }
        if let Some((reply, reported_at)) = self.serve(shard, key, consistency, now) {
            self.saved_hits = MAX_SAVED_HITS.min(self.saved_hits + 1);
            let mut load = self.renew(shard, key, consistency, now);
            if load.is_none() && reported_at + REPORT_INTERVAL <= now {
                load = self.report(shard, key, consistency, now);
            }
            return Lookup::Hit(reply, load);
        }
        let limit = match consistency {
            Consistency::Stale { max_age_ms } => SHARE_LIMIT.min(Duration::from_millis(max_age_ms.into())),
            _ => SHARE_LIMIT,
        };
        if let Some((load, sent)) = self.loading.get(key).and_then(|reads| reads.latest)
            && let Some(known) = self.live(shard)
            && (load.shard, load.generation) == (shard, known.generation)
            && covers(sent, consistency)
            && now < load.begun + limit
        {
            return Lookup::InFlight(load);
        }
        Lookup::Miss(self.miss(shard, key, consistency, now))
    }

    /// Answers a read that was told [`Lookup::InFlight`] at the time `asked`, with the reply to that `load` if there is one. `None`: the
    /// read has to send its own request.
    pub fn share(
        &mut self,
        load: Load,
        reply: Option<&GetReply>,
        consistency: Consistency,
        asked: Duration,
    ) -> Option<GetReply> {
        // The index of a shard that was split off says nothing about a token of this one.
        let shared = reply.filter(|reply| reply.meta.shard == load.shard).and_then(|reply| {
            Some(GetReply {
                meta: local_meta(reply.meta, load.fresh(reply), consistency, asked)?,
                entry: reply.entry.clone(),
            })
        });
        self.metrics.hits += u64::from(shared.is_some());
        self.metrics.misses += u64::from(shared.is_none());
        shared
    }

    /// Serves a read from the cache, if that is possible. It begins no load, and counts no miss.
    pub fn find(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Option<GetReply> {
        self.serve(shard, key, consistency, now).map(|(reply, _)| reply)
    }

    /// [`NearCache::find`], which also returns when a node was last asked for the key.
    fn serve(
        &mut self,
        shard: u16,
        key: &[u8],
        consistency: Consistency,
        now: Duration,
    ) -> Option<(GetReply, Duration)> {
        let known = *self.live(shard)?;
        let kept = self.kept.get_mut(key).filter(|kept| kept.shard == shard)?;
        let server_time_ms = kept.meta.server_time_ms + now.saturating_sub(kept.at).as_millis() as u64;
        let expires_at_ms = kept.entry.as_ref().and_then(|entry| entry.expires_at_ms);
        if kept.generation != known.generation || expires_at_ms.is_some_and(|at| at <= server_time_ms) {
            self.forget(key);
            return None;
        }
        let meta = Meta {
            index: known.index().max(kept.meta.index),
            server_time_ms,
            ..kept.meta
        };
        let meta = local_meta(meta, known.fresh.max(kept.fresh), consistency, now)?;
        self.clock += 1;
        let key = self.recency.remove(&std::mem::replace(&mut kept.stamp, self.clock));
        self.recency.extend(key.map(|key| (self.clock, key)));
        self.metrics.hits += 1;
        let entry = kept.entry.clone();
        Some((GetReply { entry, meta }, kept.reported_at))
    }

    fn live(&self, shard: u16) -> Option<&Shard> {
        self.shards.get(usize::from(shard)).filter(|known| known.is_live)
    }

    /// Begins a read when half of a shard's bound has passed. A reply counts only when the watch has reached its index, and all keys of the
    /// shard would miss during that time if the read began at the end of the bound.
    fn renew(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Option<Load> {
        let Consistency::Stale { max_age_ms } = consistency else {
            return None;
        };
        let known = self.live(shard)?;
        let half = Duration::from_millis(max_age_ms.into()) / 2;
        if known.asked + half > now {
            return None;
        }
        self.begin(shard, key, consistency, now)
    }

    /// Begins a read of a key that has just hit, to show the cluster that it is in use, if enough hits allow that.
    fn report(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Option<Load> {
        self.saved_hits = self.saved_hits.checked_sub(HITS_PER_REPORT)?;
        self.kept.get_mut(key)?.reported_at = now;
        self.begin(shard, key, consistency, now)
    }

    fn miss(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Option<Load> {
        self.metrics.misses += 1;
        self.begin(shard, key, consistency, now)
    }

    fn begin(&mut self, shard: u16, key: &[u8], consistency: Consistency, now: Duration) -> Option<Load> {
        let known = self.shards.get_mut(usize::from(shard)).filter(|known| known.is_live)?;
        if matches!(consistency, Consistency::Stale { .. }) {
            known.asked = now;
        }
        self.clock += 1;
        let load = Load {
            number: self.clock,
            shard,
            generation: known.generation,
            index: known.touched(),
            begun: now,
        };
        let reads = self.loading.entry(Bytes::copy_from_slice(key)).or_insert(Reads {
            first: load.number,
            count: 0,
            latest: None,
        });
        reads.count += 1;
        reads.latest = Some((load, consistency));
        Some(load)
    }

    /// Records the reply to a read; `None` if the read failed.
    pub fn loaded(&mut self, load: Load, key: &[u8], reply: Option<&GetReply>, now: Duration) {
        let is_unchanged = self.end(load, key);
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
        if let Some(at) = load.fresh(reply) {
            let heard = Some((at, reply.meta.index));
            if shard.ahead.is_none() {
                shard.ahead = heard;
            } else {
                shard.last = heard;
            }
            shard.settle();
        }
        // A change that was told before the read began may be missing from what an older replica answers.
        let is_overtaken = self
            .kept
            .get(key)
            .is_some_and(|kept| kept.shard == load.shard && kept.meta.index > reply.meta.index);
        if is_unchanged && !is_overtaken && reply.meta.index >= load.index {
            self.keep(load, key, reply, now);
        }
    }

    /// Ends a read. Returns whether no change of its key was told since it began.
    fn end(&mut self, load: Load, key: &[u8]) -> bool {
        let Some(reads) = self.loading.get_mut(key).filter(|reads| reads.first <= load.number) else {
            return false;
        };
        reads.latest.take_if(|(latest, _)| *latest == load);
        reads.count -= 1;
        if reads.count == 0 {
            self.loading.remove(key);
        }
        true
    }

    fn keep(&mut self, load: Load, key: &[u8], reply: &GetReply, now: Duration) {
        self.forget(key);
        let cost = cost(key, reply.entry.as_ref());
        if cost > self.limit {
            return;
        }
        self.make_room(cost);
        self.metrics.bytes += cost;
        // The reply's value is a part of a receive buffer, all of which it would keep alive.
        let entry = reply.entry.as_ref().map(|entry| Entry {
            value: Bytes::copy_from_slice(&entry.value),
            ..*entry
        });
        let key = Arc::<[u8]>::from(key);
        self.recency.insert(load.number, key.clone());
        self.kept.insert(
            key,
            Box::new(Kept {
                shard: load.shard,
                generation: load.generation,
                stamp: load.number,
                entry,
                meta: reply.meta,
                at: now.min(load.begun + MAX_TRANSIT),
                reported_at: load.begun,
                fresh: load.fresh(reply),
            }),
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
        // A few large entries may have replaced many small ones.
        if self.kept.capacity() > 64.max(8 * self.kept.len()) {
            self.kept.shrink_to(2 * self.kept.len());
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
            shard.delivered_version = version;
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
        let gone: Vec<Arc<[u8]>> = of_shard.map(|(key, _)| key.clone()).collect();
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

/// The metadata of a local reply, if a state with `meta` that was the newest at `fresh` satisfies a read at `now`.
fn local_meta(meta: Meta, fresh: Option<Duration>, consistency: Consistency, now: Duration) -> Option<Meta> {
    let age_ms = match consistency {
        Consistency::Session { epoch, index, .. } if (epoch, index) <= (meta.shard_epoch, meta.index) => None,
        Consistency::Stale { max_age_ms } => {
            let age =
                Some(now.saturating_sub(fresh?)).filter(|age| *age <= Duration::from_millis(max_age_ms.into()))?;
            Some(age.as_millis() as u32)
        }
        Consistency::Session { .. } | Consistency::Linearizable => return None,
    };
    Some(Meta {
        consistency_code: consistency.code(),
        age_ms,
        is_near: true,
        ..meta
    })
}

/// Whether a read at the level `sent` asks for at least as much as one at the level `wanted`.
fn covers(sent: Consistency, wanted: Consistency) -> bool {
    match (sent, wanted) {
        (Consistency::Stale { max_age_ms: sent }, Consistency::Stale { max_age_ms }) => sent <= max_age_ms,
        (
            Consistency::Session { epoch, index, .. },
            Consistency::Session {
                epoch: least_epoch,
                index: least_index,
                ..
            },
        ) => (epoch, index) >= (least_epoch, least_index),
        _ => false,
    }
}

fn cost(key: &[u8], entry: Option<&Entry>) -> usize {
    OVERHEAD + key.len() + entry.map_or(0, |entry| entry.value.len())
}

#[cfg(test)]
mod hit_ratio;
#[cfg(test)]
mod tests;
