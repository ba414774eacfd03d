//! Copies again the keys that have expired here although the source renewed them in time.
//!
//! A replica expires nothing by itself, but the cluster does. So a renewal that arrives late, as after a long snapshot, finds its key gone.
//! Such a key is *suspect*. Once the follower has caught up, it reads the key from the source together with the stream's offset, and writes
//! that value when it reaches the offset.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use generation_proto::limits::DEFAULT_MAX_VALUE_LEN;
use generation_proto::placement::Placement;
use redis::{FromRedisValue as _, Value};

use super::lag::{Gauge, offset_in};
use super::writes::{Effect, Write, lane_of};
use crate::Failure;
use crate::kv::import::keys::Mapping;
use crate::kv::output::{quoted, warn};
use crate::kv::remote::{Link, Server};

/// Most bytes of suspect keys that are remembered. Each counts [`KEY_OVERHEAD`] more.
const MAX_SUSPECT_BYTES: usize = 64 << 20;
const KEY_OVERHEAD: usize = 64;

/// Keys that are read at once.
const FETCHED_KEYS: usize = 256;

/// Most warnings of keys that could not be copied again.
const MAX_WARNINGS: u32 = 10;

/// A key's payload, its time to live in milliseconds, the seconds and microseconds of the clock, and `INFO replication`.
type Fetched = (Option<Vec<u8>>, i64, (u64, u64), String);

/// See the module.
pub(super) struct Renewals {
    source: Server,
    link: Option<Link>,
    gauge: Arc<Gauge>,
    mapping: Mapping,
    placement: Placement,
    /// Each with its database in the cluster.
    suspects: BTreeSet<(u8, Vec<u8>)>,
    suspect_bytes: usize,
    /// In the order of their offsets.
    repairs: VecDeque<Write>,
    warnings: u32,
    json: bool,
}

impl Renewals {
    pub(super) fn new(source: Server, gauge: Arc<Gauge>, mapping: Mapping, placement: Placement, json: bool) -> Self {
        Self {
            source,
            link: None,
            gauge,
            mapping,
            placement,
            suspects: BTreeSet::new(),
            suspect_bytes: 0,
            repairs: VecDeque::new(),
            warnings: 0,
            json,
        }
    }

    /// Notes a write that did not find its keys as the source had them.
    pub(super) fn suspect(&mut self, write: &Write) {
        for key in write.keys() {
            if write.effect == Effect::Repair {
                self.give_up(key, "RESTORE has refused it");
            } else if self.suspect_bytes >= MAX_SUSPECT_BYTES {
                self.give_up(key, "there are too many such keys");
            } else if self.suspects.insert((write.lane.database, key.clone())) {
                self.suspect_bytes += key.len() + KEY_OVERHEAD;
            }
        }
    }

    fn give_up(&mut self, key: &[u8], reason: &str) {
        self.warnings = self.warnings.saturating_add(1);
        if self.warnings <= MAX_WARNINGS {
            let message = format!(
                "the key {} may have expired here before its renewal arrived, and was not copied again ({reason}): compare with --verify",
                quoted(key)
            );
            warn("may_differ", &message, self.json);
        }
    }

    /// Adds the repairs up to `end` to the source's writes up to there, each in its place.
    pub(super) fn insert_due(&mut self, writes: &mut Vec<Write>, end: u64) {
        let due = self.repairs.partition_point(|repair| repair.offset <= end);
        writes.extend(self.repairs.drain(..due));
        if due > 0 {
            // The sort is stable, so a repair follows the write that ends at its offset.
            writes.sort_by_key(|write| write.offset);
        }
    }

    /// Reads some suspects from the source, if it is their turn. It blocks.
    pub(super) fn fetch(&mut self) {
        if self.repairs.is_empty() && !self.gauge.is_behind.load(Ordering::SeqCst) {
            let keys: Vec<_> = std::iter::from_fn(|| self.suspects.pop_first())
                .take(FETCHED_KEYS)
                .collect();
            self.suspect_bytes -= keys.iter().map(|(_, key)| key.len() + KEY_OVERHEAD).sum::<usize>();
            // A connection that was idle may have been closed.
            match self.read(&keys).or_else(|_| self.read(&keys)) {
                Ok(all) => keys
                    .into_iter()
                    .zip(all)
                    .for_each(|(key, fetched)| self.add_repair(key, fetched)),
                Err(failure) => keys.iter().for_each(|(_, key)| self.give_up(key, &failure.message)),
            }
        }
        let is_repairing = !self.suspects.is_empty() || !self.repairs.is_empty();
        self.gauge.is_repairing.store(is_repairing, Ordering::SeqCst);
    }

    fn read(&mut self, keys: &[(u8, Vec<u8>)]) -> Result<Vec<Option<Fetched>>, Failure> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let mut link = self
            .link
            .take()
            .map_or_else(|| self.source.connect(&self.gauge.address, 0), Ok)?;
        let mut pipeline = redis::pipe();
        for (database, key) in keys {
            pipeline.cmd("SELECT").arg(self.mapping.source(*database)).cmd("MULTI");
            pipeline.cmd("DUMP").arg(&key[..]).cmd("PTTL").arg(&key[..]);
            pipeline.cmd("TIME").cmd("INFO").arg("replication").cmd("EXEC");
        }
        let each = pipeline.len() / keys.len();
        let replies = link
            .ask_all::<Value>("DUMP", &mut pipeline)?
            .into_iter()
            .skip(each - 1)
            .step_by(each);
        self.link = Some(link);
        Ok(replies
            .map(|reply| Fetched::from_redis_value(reply.ok()?).ok())
            .collect())
    }

    fn add_repair(&mut self, (database, key): (u8, Vec<u8>), fetched: Option<Fetched>) {
        let fetched =
            fetched.and_then(|(payload, ttl_ms, time, info)| Some((payload, ttl_ms, time, offset_in(&info)?)));
        let Some((payload, ttl_ms, (seconds, microseconds), offset)) = fetched else {
            return self.give_up(&key, "the source has refused DUMP, PTTL, TIME or INFO in a block");
        };
        let lane = lane_of(&self.placement, database, &key);
        let words = match payload {
            None => vec!["DEL".into(), key],
            Some(payload) if payload.len() > DEFAULT_MAX_VALUE_LEN => return self.give_up(&key, "it is too large"),
            Some(payload) => {
                let at_ms = u64::try_from(ttl_ms).map_or(0, |ttl_ms| seconds * 1_000 + microseconds / 1_000 + ttl_ms);
                vec![
                    "RESTORE".into(),
                    key,
                    at_ms.to_string().into(),
                    payload,
                    "REPLACE".into(),
                    "ABSTTL".into(),
                ]
            }
        };
        self.repairs.push_back(Write::new(lane, offset, Effect::Repair, words));
    }
}
