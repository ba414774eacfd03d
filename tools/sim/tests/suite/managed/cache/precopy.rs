//! A shard moves, and a follower catches up, while the shard is written faster than its link carries.

use generation_proto::reply::Stat;
use generation_proto::{Notice, NoticeKind, Place, PlaceList, Watch};
use generation_sim::{Bandwidth, Bottleneck, Response};

use super::*;

const MIB: u64 = 1 << 20;
const MS: Duration = Duration::from_millis(1);

/// The shard has 16 MB, which its link carries in 4 s. A writer that is not slowed rewrites it in 2 s.
const KEYS: usize = 800;
const VALUE_BYTES: usize = 20_000;
const LINK_MBIT: u64 = 32;
const BATCH: usize = 20;
const INTERVAL: Duration = Duration::from_millis(50);

/// A cache, with a full shard that its first node leads.
struct Busy {
    sim: Sim,
    lanes: Vec<Lane>,
    shard: u16,
    keys: Vec<Vec<u8>>,
    /// The last value of each key that was acknowledged, by its first byte, and later ones that are in doubt.
    values: Vec<Vec<u8>>,
    writes: usize,
    /// The most that the logs and snapshots of the first node have taken.
    peak_bytes: u64,
    /// Its counters after the last write.
    counters: BTreeMap<String, u64>,
}

impl Busy {
    fn new(copies: u8, adjust: impl Fn(&mut NodeSetup)) -> Self {
        let mut setup = of_cache(1);
        (setup.shard.budget_bytes, setup.node_limits.log_bytes) = (32 * MIB, 16 << 20);
        adjust(&mut setup);
        let (mut sim, lanes) = cache_with(30, &setup, copies);
        let map = map_of(&mut sim, lanes[0]);
        let shard = map.shards.iter().position(|shard| shard.leader == 1).unwrap() as u16;
        let tag = String::from_utf8(key_of(&map, shard)).unwrap();
        Self {
            sim,
            lanes,
            shard,
            keys: (0..KEYS)
                .map(|number| format!("{{{tag}}}{number}").into_bytes())
                .collect(),
            values: vec![Vec::new(); KEYS],
            writes: 0,
            peak_bytes: 0,
            counters: BTreeMap::new(),
        }
    }

    fn fill(&mut self) {
        while self.values.iter().any(Vec::is_empty) {
            assert!(self.write());
        }
    }

    fn limit_links(&mut self, to: &[usize]) {
        let bottleneck = Bottleneck {
            from: vec![Host::Node(0)],
            to: to.iter().copied().map(Host::Node).collect(),
            bandwidth: Bandwidth::mbit(LINK_MBIT, 20 * MS),
        };
        self.sim.set_weather(|weather| weather.bottlenecks = vec![bottleneck]);
    }

    /// Writes the next keys at the first node. Returns `false` once that leads the shard no more.
    fn write(&mut self) -> bool {
        let lane = self.lanes[0];
        let due = self.sim.now() + INTERVAL;
        let sent: Vec<_> = (self.writes..self.writes + BATCH)
            .map(|write| {
                let number = write * 7 % KEYS;
                let round = (write / KEYS) as u8;
                let key = &self.keys[number][..];
                let value = &vec![round; VALUE_BYTES][..];
                let id = send(
                    &mut self.sim,
                    lane,
                    Operation::Put { key, value },
                    RequestOptions::default(),
                );
                (number, round, id)
            })
            .collect();
        self.writes += BATCH;
        let mut leads = true;
        for (number, round, id) in sent {
            match self.reply(id).as_ref().map(status) {
                Some(Status::Ok) => self.values[number] = vec![round],
                Some(Status::Busy) => {}
                _ => {
                    self.values[number].push(round);
                    leads = false;
                }
            }
        }
        let id = send(&mut self.sim, lane, Operation::Stats, RequestOptions::default());
        if let Some(reply) = self.reply(id).filter(|reply| status(reply) == Status::Ok) {
            let counters = Stat::decode_all(&reply.body).map(Result::unwrap);
            self.counters = counters.map(|stat| (stat.name.to_owned(), stat.value)).collect();
            let held = ["logs", "snapshots"].map(|part| self.counters[&format!("core.0.memory.{part}.used_bytes")]);
            self.peak_bytes = self.peak_bytes.max(held.iter().sum());
        }
        self.sim.run_for(due.saturating_duration_since(self.sim.now()));
        leads
    }

    /// The first node's reply to a request, unless it stops before that.
    fn reply(&mut self, id: u64) -> Option<Response> {
        let lane = self.lanes[0];
        self.sim.until(|sim| {
            let reply = sim.clients[lane.client].response(lane.key, id);
            reply.map(Some).or_else(|| sim.has_stopped(0).then_some(None))
        })
    }

    fn stat(&mut self, node: usize, name: &str) -> u64 {
        stat(&mut self.sim, self.lanes[node], name)
    }

    /// Stops the first node, and writes for as long as it leads.
    fn stop_under_writes(&mut self) {
        self.limit_links(&[1, 2]);
        self.sim.stop(0);
        let end = self.sim.now() + Duration::from_secs(20);
        self.peak_bytes = 0;
        while self.write() {
            assert!(self.sim.now() < end, "the shard does not move");
        }
        self.sim.until(|sim| sim.has_stopped(0).then_some(()));
    }

    /// The number of keys that are left. Each must have its last value.
    fn count_kept(&mut self) -> usize {
        let leader = until(&mut self.sim, self.lanes[1], |map| {
            map.shards[usize::from(self.shard)].leader > 1
        });
        let lane = self.lanes[leader.shards[usize::from(self.shard)].leader as usize - 1];
        let is_kept = |(key, rounds): &(&Vec<u8>, &Vec<u8>)| {
            let value = get(&mut self.sim, lane, key);
            value
                .inspect(|value| assert!(rounds.contains(&value[0]), "an old value"))
                .is_some()
        };
        self.keys.iter().zip(&self.values).filter(is_kept).count()
    }
}

#[test]
fn a_stop_moves_a_shard_whose_writers_outrun_the_link() {
    guards_against(Mutant::PrecopyOutrun, || {
        let mut cache = Busy::new(1, |_| ());
        cache.fill();
        cache.stop_under_writes();
        assert!(cache.peak_bytes < 7 * MIB, "{}", cache.peak_bytes);
        assert_eq!(cache.count_kept(), KEYS);
    });
}

#[test]
fn a_stop_that_would_miss_its_deadline_evicts_the_unsent_entries_and_says_so() {
    for evacuation_ms in [5_500, 6_000, 6_500, 7_000] {
        stop_late(Duration::from_millis(evacuation_ms));
    }
}

/// The shard is watched, so its successor would also fetch its history.
fn stop_late(evacuation: Duration) {
    let mut cache = Busy::new(1, |setup| setup.node_limits.evacuation = evacuation);
    cache.fill();
    let watcher = sibling(&mut cache.sim, cache.lanes[0]);
    let mut buffer = BytesMut::new();
    let place = Place {
        shard: cache.shard,
        epoch: 0,
        after: 0,
    };
    let watch = Watch {
        prefix: b"",
        is_key: false,
        values: false,
        places: PlaceList::build([place], &mut buffer),
    };
    let id = send(
        &mut cache.sim,
        watcher,
        Operation::Watch(watch),
        RequestOptions::default(),
    );
    cache.stop_under_writes();
    let mut evictions = 0;
    for reply in cache.sim.clients[watcher.client].reported(watcher.key, id) {
        let notices = Notice::decode_all(&reply.body).map(Result::unwrap);
        evictions += notices.filter(|notice| notice.kind == NoticeKind::Evict).count();
    }
    let kept = cache.count_kept();
    assert!(kept > KEYS / 4 && kept < KEYS, "{kept} after {evacuation:?}");
    assert!(evictions >= KEYS - kept, "{evictions} events, {kept} entries");
}

#[test]
fn a_follower_with_no_room_for_two_states_catches_up_under_such_writes() {
    let mut cache = Busy::new(3, |setup| setup.node_limits.snapshot_copy_bytes = 16 << 20);
    // The controller is not to replace the follower while it is away.
    let mut body = BytesMut::new();
    generation_proto::cluster::encode_setting("replace_after", "1m", &mut body);
    order(&mut cache.sim, cache.lanes[0], Verb::Configure, &body);
    cache.fill();
    let [records, replica] = ["records", "replica"].map(|name| format!("shard.{}.{name}", cache.shard));
    let id = cache.stat(2, &replica);
    cache.sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
    (0..80).for_each(|_| assert!(cache.write()));
    cache.sim.heal();
    cache.limit_links(&[2]);
    let end = cache.sim.now() + Duration::from_secs(20);
    let mut was_vacant = false;
    let [snapshots, lag] = ["snapshots", "lag_bytes"].map(|name| format!("shard.{}.follower.3.{name}", cache.shard));
    while !was_vacant || cache.stat(2, &records) == 0 || cache.counters.get(&lag) > Some(&(MIB / 2)) {
        assert!(cache.write() && cache.sim.now() < end, "it does not catch up");
        assert!(cache.counters.get(&snapshots) <= Some(&1), "it is sent the shard again");
        was_vacant |= cache.stat(2, &records) == 0;
    }
    cache.sim.run_for(Duration::from_secs(1));
    assert_eq!((cache.stat(2, &records), cache.stat(2, &replica)), (KEYS as u64, id));
    cache.sim.kill(0, Kill::Power);
    cache.sim.run_for(HEALED);
    assert_eq!(cache.count_kept(), KEYS);
}
