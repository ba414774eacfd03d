//! A client that watches every key of every shard: now at the leader, now at another replica, and sometimes it does not take what it is told.
//!
//! Where it goes on is the client library's core; here are connections, time and chance.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_client::core::routing::Target;
use generation_client::core::watch::{Following, Heard, WatchToken};
use generation_proto::{Notice, NoticeKind, Operation, PlaceList, RequestOptions, Status, Watch};
use generation_quic::{ConnectionKey, StreamId};

use super::Log;
use super::endpoint::{Endpoint, Way};
use crate::dice::Dice;
use crate::history::{Cause, Event, Told};
use crate::sim::Sim;

/// After a node did not do, another is tried.
const PAUSE: Duration = Duration::from_millis(50);

/// Greatest time that a node is watched at, and that nothing is read of it, in milliseconds.
const STAY_MS: u64 = 3_000;
const STALL_MS: u64 = 1_500;

/// What a core of a node tells, by the number of the request.
#[derive(Debug)]
struct Source {
    key: ConnectionKey,
    stream: StreamId,
}

#[derive(Debug)]
pub(super) struct Watcher {
    number: u32,
    endpoint: usize,
    following: Option<Following>,
    /// How many shards it follows.
    shards: Option<u16>,
    sources: BTreeMap<u64, Source>,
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
            sources: BTreeMap::new(),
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
        let numbers: Vec<u64> = self.sources.keys().copied().collect();
        for number in numbers {
            self.hear(sim, endpoint, log, number);
        }
        if self.read_at.is_some_and(|at| at <= now) {
            self.read_at = None;
            self.read(sim, endpoint, true);
        }
        if self.move_at <= now {
            self.move_at = now + Duration::from_millis(self.dice.below(STAY_MS));
            sim.wake_at(self.move_at);
            if self.dice.chance(300) {
                self.read(sim, endpoint, false);
                let at = now + Duration::from_millis(self.dice.below(STALL_MS));
                self.read_at = Some(at);
                sim.wake_at(at);
            } else if let Some(number) = self.sources.keys().next().copied() {
                self.leave(sim, endpoint, number);
            }
        }
        if self.next_try <= now {
            self.subscribe(sim, endpoint);
        }
    }

    /// Whether what nodes tell is read.
    fn read(&self, sim: &mut Sim, endpoint: &Endpoint, reads: bool) {
        for source in self.sources.values() {
            sim.clients[endpoint.client].set_reading(source.key, source.stream, reads);
        }
    }

    /// Takes what a source has told.
    fn hear(&mut self, sim: &mut Sim, endpoint: &Endpoint, log: &mut Log, number: u64) {
        let Some(following) = &mut self.following else { return };
        let Some(source) = self.sources.get(&number) else {
            return;
        };
        let at = sim.elapsed().as_nanos() as u64;
        let client = &mut sim.clients[endpoint.client];
        let mut is_over = client.closed(source.key).is_some() || client.has_ended(source.key, source.stream);
        for response in client.reported(source.key, number) {
            is_over |= response.meta.status() != Some(Status::Ok);
            for notice in Notice::decode_all(&response.body) {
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
        if let Some(source) = self.sources.remove(&number) {
            sim.clients[endpoint.client].finish(source.key, source.stream);
        }
        if let Some(following) = &mut self.following {
            following.lose(number);
        }
        self.next_try = sim.now() + PAUSE;
        sim.wake_at(self.next_try);
    }

    /// Has somebody tell of the shards that nobody tells of.
    fn subscribe(&mut self, sim: &mut Sim, endpoint: &mut Endpoint) {
        let (Some(following), Some(routes)) = (&mut self.following, &endpoint.routes) else {
            return;
        };
        let mut wanted: BTreeMap<(u64, u16), Vec<u16>> = BTreeMap::new();
        let turn = self.dice.roll();
        for shard in following.of(0) {
            let replicas: Vec<Target> = routes.replicas(shard).collect();
            let target = match routes.leader(shard) {
                Some(leader) if turn.is_multiple_of(2) => Some(leader),
                _ if replicas.is_empty() => routes.target(shard, turn as u32),
                _ => Some(replicas[turn as usize / 2 % replicas.len()]),
            };
            if let Some(target) = target {
                wanted.entry((target.node, target.core)).or_default().push(shard);
            }
        }
        if wanted.is_empty() {
            return;
        }
        self.next_try = sim.now() + PAUSE;
        sim.wake_at(self.next_try);
        for ((node, core), shards) in wanted {
            let node = (node - 1) as usize;
            let Way::Open(key, _) = endpoint.way(sim, node, core) else {
                continue;
            };
            let client = &mut sim.clients[endpoint.client];
            let Some(stream) = client.open(key) else { continue };
            let number = client.next_id();
            let places: Vec<_> = shards.iter().map(|&shard| following.follow(shard, number)).collect();
            let mut buffer = BytesMut::new();
            let watch = Watch {
                prefix: b"",
                is_key: false,
                values: true,
                places: PlaceList::build(places, &mut buffer),
            };
            let sent = client.send(key, stream, Operation::Watch(watch), RequestOptions::default());
            assert_eq!(sent, number, "the next request has the next number");
            self.sources.insert(number, Source { key, stream });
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
