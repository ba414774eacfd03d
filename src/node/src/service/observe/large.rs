//! The largest entries of one core, in each database. Lists, sorted sets and streams are also ranked by their
//! length, each kind apart, so that other keys hide no queue.
//!
//! The key of a long write or of a sampled procedure is a *suspect*, which the next tick or report looks up. A slow scan finds the rest:
//! short values, and what was replicated or restored. It rests while a shard is unchanged, and is slower while nobody asks for reports.
//! Candidates are looked up before they are reported, so a deleted entry is never shown.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::collection::Elements;
use generation_engine::{Command, Surveyed};
use generation_proto::collection::Kind;
use generation_proto::collection::stream::{CONSUMER, PENDING};
use generation_proto::diagnostics::{ConsumerGroup, Detail, Key, LargeKey};

use crate::service::lengths;
use crate::shard::local::LocalShards;

/// Candidates of one ranking, and those of all that are reported.
const KEPT: usize = 32;
const REPORTED: usize = 256;

/// Consumer groups that are reported of one stream, and of all.
const GROUPS_PER_STREAM: u64 = 16;
const REPORTED_GROUPS: u64 = 128;

/// Suspects of each origin between two ticks.
const SUSPECTS: usize = 64;

/// The shortest value whose write is noted. Searching the suspects costs little beside copying that much.
const LONG_BYTES: usize = 4 << 10;

/// Entries scanned in a tick, on average, and the same for [`ATTENTION`] after a report.
const SCANNED: usize = 32;
const SCANNED_AFTER_REPORT: usize = 128;
const ATTENTION: Duration = Duration::from_mins(10);

/// How often a candidate is looked up, and so how long its write may take to be applied.
const RECHECK: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
struct Suspect {
    shard: u16,
    database: u8,
    key: Box<[u8]>,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    shard: u16,
    hash: u64,
    /// What its ranking measures.
    size: u64,
    checked: Instant,
}

/// A database, and the code of the kind whose lengths are ranked. Without one, all its keys are ranked by their bytes.
type Ranking = (u8, Option<u8>);

/// The rankings that an entry belongs into, each with its size there.
fn rankings(entry: &Surveyed<'_>) -> impl Iterator<Item = (Ranking, u64)> + use<> {
    let by_length = entry.elements.and_then(|elements| {
        let kind = lengths::kind(elements);
        let is_queue = matches!(kind, Kind::List | Kind::SortedSet | Kind::Stream);
        is_queue.then(|| ((entry.database, Some(kind as u8)), lengths::length(elements)))
    });
    std::iter::once(((entry.database, None), entry.len_bytes)).chain(by_length)
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct LargeKeys {
    /// Each is in the order of their sizes, largest first.
    rankings: BTreeMap<Ranking, Vec<Candidate>>,
    /// No candidate is due before this.
    next_recheck: Option<Instant>,
    /// The keys of long writes, with the length of their values.
    written: Vec<(Suspect, u64)>,
    edited: Vec<Suspect>,
    /// The shard that is scanned, or was last.
    shard: u16,
    cursor: Option<u64>,
    /// Entries that were scanned beyond the allowance of the ticks so far.
    ahead: usize,
    /// By shard: its applied index when its last scan began.
    scanned: BTreeMap<u16, u64>,
    reported_at: Option<Instant>,
}

impl LargeKeys {
    #[inline]
    pub(super) fn note_write(&mut self, shard: u16, database: u8, command: &Command<'_>) {
        if let Command::Put { key, value, .. } = command
            && value.len() >= LONG_BYTES
        {
            self.note_long(shard, database, key, value.len() as u64);
        }
    }

    #[inline(never)]
    fn note_long(&mut self, shard: u16, database: u8, key: &[u8], len_bytes: u64) {
        let is_full = self.written.len() == SUSPECTS;
        if self.is_too_small((database, None), len_bytes) || (is_full && self.written[SUSPECTS - 1].1 >= len_bytes) {
            return;
        }
        self.written
            .retain(|(known, _)| known.database != database || *known.key != *key);
        self.written.truncate(SUSPECTS - 1);
        let place = self.written.partition_point(|(_, other)| *other >= len_bytes);
        let key = key.into();
        self.written
            .insert(place, (Suspect { shard, database, key }, len_bytes));
    }

    /// Notes a key that a procedure may have made larger.
    pub(super) fn note_edit(&mut self, shard: u16, database: u8, key: &[u8]) {
        let key = key.into();
        let suspect = Suspect { shard, database, key };
        if self.edited.len() < SUSPECTS && !self.edited.contains(&suspect) {
            self.edited.push(suspect);
        }
    }

    fn is_too_small(&self, ranking: Ranking, size: u64) -> bool {
        let last = self.rankings.get(&ranking).and_then(|kept| kept.get(KEPT - 1));
        last.is_some_and(|last| last.size >= size)
    }

    fn offer(&mut self, ranking: Ranking, candidate: Candidate) {
        if !self.is_too_small(ranking, candidate.size) {
            let kept = self.rankings.entry(ranking).or_default();
            kept.retain(|known| (known.shard, known.hash) != (candidate.shard, candidate.hash));
            kept.insert(kept.partition_point(|known| known.size >= candidate.size), candidate);
            kept.truncate(KEPT);
        }
    }

    /// Turns the suspects into candidates.
    fn look_up_suspects(&mut self, checked: Instant, shards: &mut LocalShards) {
        let written = std::mem::take(&mut self.written)
            .into_iter()
            .map(|(suspect, len)| (suspect, Some(len)));
        let edited = std::mem::take(&mut self.edited)
            .into_iter()
            .map(|suspect| (suspect, None));
        for (Suspect { shard, database, key }, written_bytes) in written.chain(edited) {
            shards.member_mut(shard).with(|state| {
                let hash = state.hash_in(database, &key);
                // A write may not be applied yet.
                let found = written_bytes.map(|len_bytes| ((database, None), len_bytes));
                let stored = state.surveyed(hash).filter(|_| found.is_none());
                for (ranking, size) in found.into_iter().chain(stored.iter().flat_map(rankings)) {
                    self.offer(
                        ranking,
                        Candidate {
                            shard,
                            hash,
                            size,
                            checked,
                        },
                    );
                }
            });
        }
    }

    pub(super) fn tick(&mut self, now: Instant, shards: &mut LocalShards, active: &[u16]) {
        self.look_up_suspects(now, shards);
        if self.next_recheck.is_none_or(|next| next <= now) {
            self.recheck(now, shards);
        }
        self.scan(now, shards, active);
    }

    /// Looks up the candidates that are due, and drops those that are gone.
    fn recheck(&mut self, now: Instant, shards: &mut LocalShards) {
        let mut has_shrunk = false;
        let stale = now.checked_sub(RECHECK);
        for (own, kept) in &mut self.rankings {
            kept.retain_mut(|known| {
                if Some(known.checked) > stale {
                    return true;
                }
                let stored = known.with(*own, shards, |_, size| size);
                has_shrunk |= stored < Some(known.size);
                (known.size, known.checked) = (stored.unwrap_or(0), now);
                stored.is_some()
            });
            kept.sort_by_key(|known| Reverse(known.size));
        }
        if has_shrunk {
            // What was too small before may count now.
            self.scanned.clear();
        }
        let oldest = self.rankings.values().flatten().map(|known| known.checked).min();
        self.next_recheck = Some(oldest.unwrap_or(now) + RECHECK);
    }

    /// Continues the scan, or tries the next shard.
    ///
    /// The engine hashes a whole segment of its index, however few of its entries are visited. So a step visits all of them, and
    /// the following ticks are skipped to keep the average rate.
    fn scan(&mut self, checked: Instant, shards: &mut LocalShards, active: &[u16]) {
        let is_asked = self.reported_at.is_some_and(|at| checked < at + ATTENTION);
        let allowance = if is_asked { SCANNED_AFTER_REPORT } else { SCANNED };
        self.ahead = self.ahead.saturating_sub(allowance);
        if self.ahead >= allowance {
            return;
        }
        if self.cursor.is_none() {
            let next = active.iter().find(|shard| **shard > self.shard).or(active.first());
            let Some(&next) = next else { return };
            self.shard = next;
        }
        let shard = self.shard;
        let cursor = self.cursor.take();
        shards.member_mut(shard).with(|state| {
            let index = state.applied_index();
            if cursor.is_some() || self.scanned.insert(shard, index) != Some(index) {
                self.cursor = state.survey(cursor.unwrap_or(0), |hash, entry| {
                    self.ahead += 1;
                    for (ranking, size) in rankings(&entry) {
                        self.offer(
                            ranking,
                            Candidate {
                                shard,
                                hash,
                                size,
                                checked,
                            },
                        );
                    }
                });
            }
        });
    }

    /// Appends the first of each ranking, then the second, and so on.
    pub(super) fn encode(&mut self, now: Instant, shards: &mut LocalShards, out: &mut BytesMut) {
        self.reported_at = Some(now);
        self.look_up_suspects(now, shards);
        let at = |place| {
            self.rankings
                .iter()
                .filter_map(move |(own, kept)| Some((*own, kept.get(place)?)))
        };
        let mut groups_left = REPORTED_GROUPS;
        let mut reported = BTreeSet::new();
        let distinct = (0..KEPT)
            .flat_map(at)
            .filter(|(_, known)| reported.insert((known.shard, known.hash)));
        for (own, known) in distinct.take(REPORTED) {
            known.with(own, shards, |entry, _| {
                let large = LargeKey {
                    shard: known.shard,
                    value_bytes: entry.len_bytes.try_into().unwrap_or(u32::MAX),
                    key: Key::new(entry.key),
                };
                let mut detail = Detail::of_database(entry.database);
                (detail.kind, detail.len_bytes) = (entry.elements.map(lengths::kind), entry.len_bytes);
                detail.length = entry.elements.map_or(0, lengths::length);
                large.encode(out);
                detail.encode(out);
                if let Some(stream) = entry.elements.filter(|_| detail.kind == Some(Kind::Stream)) {
                    groups_left -= encode_groups(entry, stream, groups_left.min(GROUPS_PER_STREAM), out);
                }
            });
        }
    }
}

impl Candidate {
    /// Works with its entry and the size of that, if that is present and still belongs into this ranking.
    fn with<T>(&self, own: Ranking, shards: &mut LocalShards, work: impl FnOnce(&Surveyed<'_>, u64) -> T) -> Option<T> {
        let member = shards.member_mut(self.shard);
        member.with(|state| {
            let entry = state.surveyed(self.hash)?;
            let (_, size) = rankings(&entry).find(|(ranking, _)| *ranking == own)?;
            Some(work(&entry, size))
        })?
    }
}

/// Appends up to `most` groups of a stream, and returns how many.
fn encode_groups(entry: &Surveyed<'_>, stream: Elements<'_>, most: u64, out: &mut BytesMut) -> u64 {
    let groups = lengths::groups(stream, most);
    for name in &groups {
        let [consumers, pending] = [CONSUMER, PENDING].map(|sort| lengths::records_of(stream, sort, name));
        let counts = [consumers, pending, lengths::lag(stream, name).unwrap_or(0)];
        ConsumerGroup::new(entry.database, Key::new(entry.key), Key::new(name), counts).encode(out);
    }
    groups.len() as u64
}
