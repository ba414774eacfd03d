//! The hit ratio of a Zipf workload in virtual time, against that of a cache which misses only after a change.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use generation_proto::{Consistency, splitmix};

use super::{Load, Lookup, NearCache};
use crate::core::reply::{Entry, GetReply, Meta};

const KEYS: usize = 1_000;
const OPERATIONS: u32 = 60_000;
const ONE_WAY: Duration = Duration::from_millis(1);
/// How often a node reports the progress of a watch whose keys do not change.
const MARK_INTERVAL: Duration = Duration::from_millis(250);
const BOUND: Consistency = Consistency::Stale { max_age_ms: 1_000 };

/// A message from the node.
enum Message {
    Reply(Load, usize, GetReply),
    /// The watch has reached an index, at which a key may have changed.
    Notice(u64, Option<usize>),
}

/// One shard and one client. Other prefixes of the shard are written all the time, so every reply is ahead of the watch.
struct World {
    cache: NearCache,
    now: Duration,
    index: u64,
    /// The index of each key's last write, at the node and as far as the client was notified.
    written: Vec<u64>,
    notified: Vec<u64>,
    /// Messages in flight with their times of arrival.
    to_node: VecDeque<(Duration, Load, usize)>,
    to_client: VecDeque<(Duration, Message)>,
    next_mark: Duration,
    /// The times at which reads have begun to wait for each load.
    waiting: HashMap<Load, Vec<Duration>>,
    requests: u32,
}

impl World {
    fn new() -> Self {
        let mut cache = NearCache::new(1, 1 << 20);
        cache.set_live(0, true);
        cache.told(0, 1, 0xffff);
        Self {
            cache,
            now: Duration::ZERO,
            index: 0,
            written: vec![0; KEYS],
            notified: vec![0; KEYS],
            to_node: VecDeque::new(),
            to_client: VecDeque::new(),
            next_mark: MARK_INTERVAL,
            waiting: HashMap::new(),
            requests: 0,
        }
    }

    fn advance(&mut self, now: Duration) {
        self.now = now;
        while let Some(&(at, load, key)) = self.to_node.front().filter(|(at, ..)| *at <= now) {
            self.to_node.pop_front();
            self.index += 1;
            let reply = GetReply {
                entry: Some(Entry {
                    value: "value".into(),
                    version: self.written[key],
                    expires_at_ms: None,
                }),
                meta: Meta {
                    index: self.index,
                    shard_epoch: 1,
                    consistency_code: BOUND.code(),
                    age_ms: Some(0),
                    ..Meta::default()
                },
            };
            self.to_client
                .push_back((at + ONE_WAY, Message::Reply(load, key, reply)));
        }
        if self.next_mark <= now {
            self.next_mark += MARK_INTERVAL;
            self.to_client
                .push_back((now + ONE_WAY, Message::Notice(self.index, None)));
        }
        while self.to_client.front().is_some_and(|(at, _)| *at <= now) {
            let (_, message) = self.to_client.pop_front().unwrap();
            self.receive(message);
        }
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Reply(load, key, reply) => {
                self.cache.loaded(load, &key.to_le_bytes(), Some(&reply), self.now);
                for asked in self.waiting.remove(&load).unwrap_or_default() {
                    assert!(self.cache.share(load, Some(&reply), BOUND, asked).is_some());
                }
            }
            Message::Notice(index, key) => {
                if let Some(key) = key {
                    self.notified[key] = index;
                    self.cache.changed(&key.to_le_bytes());
                }
                self.cache.told(0, 1, index << 16 | 0xffff);
            }
        }
    }

    fn write(&mut self, key: usize) {
        self.index += 1;
        self.written[key] = self.index;
        self.to_client
            .push_back((self.now + ONE_WAY, Message::Notice(self.index, Some(key))));
    }

    fn read(&mut self, key: usize) {
        let load = match self.cache.look_up(0, &key.to_le_bytes(), BOUND, self.now) {
            Lookup::Hit(reply, renewal) => {
                assert!(reply.entry.unwrap().version >= self.notified[key], "a stale hit");
                renewal
            }
            Lookup::InFlight(load) => return self.waiting.entry(load).or_default().push(self.now),
            Lookup::Miss(load) => Some(load.unwrap()),
        };
        if let Some(load) = load {
            self.requests += 1;
            self.to_node.push_back((self.now + ONE_WAY, load, key));
        }
    }
}

/// The percentages of reads that sent no request, and that an ideal cache would have served.
fn hit_percentages(per_second: u32, writes_per_thousand: u64) -> (f64, f64) {
    let mut keys = BTreeMap::new();
    let mut total = 0;
    for key in 0..KEYS {
        keys.insert(total, key);
        total += 1_000_000 / (key as u64 + 1);
    }
    let mut world = World::new();
    let mut random = u64::from(per_second);
    let mut is_cached = vec![false; KEYS];
    let mut reads = 0_u32;
    let mut ideal_hits = 0;
    for operation in 0..OPERATIONS {
        world.advance(Duration::from_secs(operation.into()) / per_second);
        let (_, &key) = keys.range(..=splitmix::next(&mut random) % total).next_back().unwrap();
        let is_read = splitmix::next(&mut random) % 1_000 >= writes_per_thousand;
        if is_read {
            world.read(key);
            reads += 1;
            ideal_hits += u32::from(is_cached[key]);
        } else {
            world.write(key);
        }
        is_cached[key] = is_read;
    }
    let percentage = |count: u32| 100.0 * f64::from(count) / f64::from(reads);
    (percentage(reads - world.requests), percentage(ideal_hits))
}

#[test]
fn hits_are_within_five_points_of_what_the_invalidations_allow_at_any_rate() {
    for writes_per_thousand in [10, 0] {
        for per_second in [200, 5_000, 100_000, 2_000_000] {
            let (hits, ideal) = hit_percentages(per_second, writes_per_thousand);
            println!("{per_second} a second, {writes_per_thousand} writes in 1,000: {hits:.1} % of {ideal:.1} %");
            assert!(ideal > 95.0 && hits > ideal - 5.0);
        }
    }
}
