//! A client that watches every key of every shard: now at the leader, now at another replica, and sometimes it does not take what it is told.
//!
//! Where it goes on is the client library's core; here are connections, time and chance.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_client::core::watch::{Following, Heard, WatchToken};
use generation_proto::{Notice, NoticeKind};

use super::Log;
use super::endpoint::Endpoint;
use super::sources::Sources;
use crate::dice::Dice;
use crate::history::{Cause, Event, Told};
use crate::sim::Sim;

/// After a node did not do, another is tried.
const PAUSE: Duration = Duration::from_millis(50);

/// Greatest time that a node is watched at, and that nothing is read of it, in milliseconds.
const STAY_MS: u64 = 3_000;
const STALL_MS: u64 = 1_500;

#[derive(Debug)]
pub(super) struct Watcher {
    number: u32,
    endpoint: usize,
    following: Option<Following>,
    /// How many shards it follows.
    shards: Option<u16>,
    sources: Sources,
    /// The version of each key, as it was last told, and its shard.
    versions: BTreeMap<String, (u16, u64)>,
    next_try: Instant,
    /// When it moves on, and since when it reads again.
    move_at: Instant,
    read_at: Option<Instant>,
    dice: Dice,
}

impl Watcher {
    pub(super) fn new(number: u32, endpoint: usize, now: Instant, seed: u64) -> Self {
        Self {
            number,
            endpoint,
            following: None,
            shards: None,
            sources: Sources::default(),
            versions: BTreeMap::new(),
            next_try: now,
            move_at: now,
            read_at: None,
            dice: Dice::new(seed),
        }
    }

    pub(super) const fn endpoint(&self) -> usize {
        self.endpoint
    }

    /// Does what can be done at the present moment.
    pub(super) fn turn(&mut self, sim: &mut Sim, endpoint: &mut Endpoint, log: &mut Log) {
        let Some(routes) = &endpoint.routes else { return };
        let shards = routes.shards();
        let now = sim.now();
        let following = self
            .following
            .get_or_insert_with(|| Following::new(shards, &WatchToken::default()));
        // A shard that is split off is watched from its first change on.
        for shard in self.shards.replace(shards).unwrap_or(shards)..shards {
            following.add(shard, true);
            let at = sim.elapsed().as_nanos() as u64;
            let watcher = self.number;
            log.history.events.push(Event::Told {
                at,
                watcher,
                shard,
                epoch: 0,
                version: 1,
                what: Told::Mark,
            });
        }
        for number in self.sources.numbers() {
            self.hear(sim, endpoint, log, number);
        }
        if self.read_at.is_some_and(|at| at <= now) {
            self.read_at = None;
            self.sources.set_reading(sim, endpoint, true);
        }
        if self.move_at <= now {
            self.move_at = now + Duration::from_millis(self.dice.below(STAY_MS));
            sim.wake_at(self.move_at);
            if self.dice.chance(300) {
                self.sources.set_reading(sim, endpoint, false);
                let at = now + Duration::from_millis(self.dice.below(STALL_MS));
                self.read_at = Some(at);
                sim.wake_at(at);
            } else if let Some(&number) = self.sources.numbers().first() {
                self.leave(sim, endpoint, number);
            }
        }
        if self.next_try <= now {
            self.subscribe(sim, endpoint);
        }
    }

    /// Takes what a source has told.
    fn hear(&mut self, sim: &mut Sim, endpoint: &Endpoint, log: &mut Log, number: u64) {
        let Some(following) = &mut self.following else { return };
        let at = sim.elapsed().as_nanos() as u64;
        let (bodies, is_over) = self.sources.take(sim, endpoint, number);
        for body in bodies {
            for notice in Notice::decode_all(&body) {
                let notice = notice.expect("a node's notices can be read");
                if matches!(following.hear(number, &notice), Heard::Stale | Heard::Gone) {
                    continue;
                }
                log.history.events.push(Event::Told {
                    at,
                    watcher: self.number,
                    shard: notice.shard,
                    epoch: notice.epoch,
                    version: notice.version,
                    what: reported(&notice),
                });
                log.history.events.extend(gone(&mut self.versions, at, &notice));
            }
        }
        if is_over {
            self.leave(sim, endpoint, number);
        }
    }

    /// Does not listen to a source any more.
    fn leave(&mut self, sim: &mut Sim, endpoint: &Endpoint, number: u64) {
        self.sources.close(sim, endpoint, number);
        if let Some(following) = &mut self.following {
            following.lose(number);
        }
        self.next_try = sim.now() + PAUSE;
        sim.wake_at(self.next_try);
    }

    /// Has somebody tell of the shards that nobody tells of.
    fn subscribe(&mut self, sim: &mut Sim, endpoint: &mut Endpoint) {
        let Some(following) = &mut self.following else { return };
        let shards: Vec<u16> = following.of(0).collect();
        let follow = |shard, number| following.follow(shard, number);
        if self.sources.subscribe(sim, endpoint, &shards, self.dice.roll(), follow) {
            self.next_try = sim.now() + PAUSE;
            sim.wake_at(self.next_try);
        }
    }
}

/// What the log has removed by itself, where the version that it removed is known.
fn gone(versions: &mut BTreeMap<String, (u16, u64)>, at: u64, notice: &Notice<'_>) -> Option<Event> {
    let key = String::from_utf8_lossy(notice.key).into_owned();
    let cause = match notice.kind {
        NoticeKind::Mark | NoticeKind::Gone => return None,
        NoticeKind::Compacted => {
            versions.retain(|_, (shard, _)| *shard != notice.shard);
            return None;
        }
        NoticeKind::Put => {
            versions.insert(key, (notice.shard, notice.version));
            return None;
        }
        NoticeKind::Delete => None,
        NoticeKind::Evict => Some(Cause::Evicted),
        NoticeKind::Expire => Some(Cause::Expired),
    };
    let (shard, version) = versions.remove(&key)?;
    Some(Event::Gone {
        at,
        shard,
        epoch: notice.epoch,
        by: notice.version,
        version,
        cause: cause?,
    })
}

fn reported(notice: &Notice<'_>) -> Told {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let key = text(notice.key);
    match notice.kind {
        NoticeKind::Mark | NoticeKind::Gone => Told::Mark,
        NoticeKind::Compacted => Told::Compacted,
        NoticeKind::Put => Told::Put {
            key,
            value: text(notice.value),
            perishable: notice.expires_at_ms != 0,
        },
        NoticeKind::Delete | NoticeKind::Evict | NoticeKind::Expire => Told::Removed { key },
    }
}
