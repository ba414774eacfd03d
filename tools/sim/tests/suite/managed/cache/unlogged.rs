//! The only copy of a shard writes without a log, and nobody can tell: not a new replica, a watcher or a successor.

use generation_engine::Version;
use generation_proto::backup::Backup;
use generation_proto::{Notice, Place, PlaceList, Watch};

use super::*;

/// A shard of the first node that has begun to skip its log.
struct Unlogged {
    sim: Sim,
    lanes: Vec<Lane>,
    shard: u16,
    key: Vec<u8>,
}

impl Unlogged {
    fn new(seed: u64) -> Self {
        let (mut sim, lanes) = cache(seed, 1, 1);
        let map = map_of(&mut sim, lanes[0]);
        let shard = map.shards.iter().position(|shard| shard.leader == 1).unwrap() as u16;
        let key = key_of(&map, shard);
        put(&mut sim, lanes[0], &key, b"first");
        sim.run_for(Duration::from_secs(3));
        Self { sim, lanes, shard, key }
    }

    fn log_index(&mut self) -> u64 {
        stat(&mut self.sim, self.lanes[0], &format!("shard.{}.log_index", self.shard))
    }

    fn put(&mut self, value: &[u8]) -> u64 {
        put(&mut self.sim, self.lanes[0], &self.key, value).meta.version
    }
}

#[test]
fn writes_and_expiries_add_nothing_to_the_log() {
    let mut cache = Unlogged::new(20);
    let before = cache.log_index();
    let versions: Vec<u64> = (0..20).map(|_| cache.put(b"value")).collect();
    assert!(versions.is_sorted_by(|a, b| a < b));
    multi_put_for(&mut cache.sim, cache.lanes[0], &[(&cache.key, b"brief")], Some(50));
    cache.sim.run_for(Duration::from_secs(2));
    let records = format!("shard.{}.records", cache.shard);
    assert_eq!(stat(&mut cache.sim, cache.lanes[0], &records), 0);
    assert_eq!(cache.log_index(), before);
}

#[test]
fn a_full_shard_evicts_without_a_log_also_for_a_write_that_needs_many_victims() {
    const KEYS: u64 = 20_000;
    let mut cache = Unlogged::new(25);
    let lane = cache.lanes[0];
    let mut body = BytesMut::new();
    generation_proto::cluster::encode_setting("memory_budget", "1MiB", &mut body);
    order(&mut cache.sim, lane, Verb::Configure, &body);
    let tag = String::from_utf8(cache.key.clone()).unwrap();
    let fill = |cache: &mut Unlogged, round: u64| {
        let keys: Vec<String> = (0..KEYS).map(|number| format!("{{{tag}}}{round}-{number}")).collect();
        for keys in keys.chunks(500) {
            let items: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (key.as_bytes(), &[7; 20][..])).collect();
            assert_eq!(status(&multi_put(&mut cache.sim, lane, &items)), Status::Ok);
        }
    };
    // The shard's budget settles, and each change of it is logged.
    for round in 0..3 {
        fill(&mut cache, round);
        cache.sim.run_for(Duration::from_secs(3));
    }
    let counter = format!("shard.{}.evictions", cache.shard);
    let evictions = stat(&mut cache.sim, lane, &counter);
    let before = cache.log_index();
    fill(&mut cache, 3);
    let long = vec![9; 50_000];
    cache.put(&long);
    assert!(get(&mut cache.sim, lane, &cache.key) == Some(long));
    assert!(stat(&mut cache.sim, lane, &counter) > evictions + KEYS);
    assert_eq!(cache.log_index(), before);
}

#[test]
fn a_cut_of_the_budget_holds_few_victims_at_a_time_and_waits_for_no_tick() {
    let mut cache = Unlogged::new(26);
    let lane = cache.lanes[0];
    let set_budget = |cache: &mut Unlogged, budget| {
        let mut body = BytesMut::new();
        generation_proto::cluster::encode_setting("memory_budget", budget, &mut body);
        order(&mut cache.sim, lane, Verb::Configure, &body);
        cache.sim.run_for(Duration::from_secs(3));
    };
    set_budget(&mut cache, "256MiB");
    let tag = String::from_utf8(cache.key.clone()).unwrap();
    for number in 0..1_000 {
        put(
            &mut cache.sim,
            lane,
            format!("{{{tag}}}{number}").as_bytes(),
            &vec![7; 20_000],
        );
    }
    let used = format!("shard.{}.used_bytes", cache.shard);
    assert!(stat(&mut cache.sim, lane, &used) > 20_000_000);
    let before = cache.log_index();
    set_budget(&mut cache, "1MiB");
    assert!(stat(&mut cache.sim, lane, &used) <= 1 << 20);
    assert!(cache.log_index() - before >= 19_000_000 / (256 << 10));
}

#[test]
fn a_write_wakes_its_core_no_more_often_than_a_read() {
    let [of_reads, of_writes] = [false, true].map(|writes| {
        let mut cache = Unlogged::new(24);
        cache.sim.run_for(SETTLED);
        let before = cache.sim.counters().wake_ups;
        for _ in 0..100 {
            if writes {
                cache.put(b"value");
            } else {
                get(&mut cache.sim, cache.lanes[0], &cache.key);
            }
            cache.sim.run_for(Duration::from_millis(40));
        }
        cache.sim.counters().wake_ups - before
    });
    assert!(of_writes <= of_reads + 10, "{of_writes} against {of_reads}");
}

#[test]
fn a_shard_that_moves_under_writes_arrives_with_all_of_them() {
    guards_against(Mutant::UnloggedDuringMove, || {
        let Unlogged {
            mut sim, lanes, shard, ..
        } = Unlogged::new(21);
        let map = map_of(&mut sim, lanes[0]);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let keys = (0..).map(|number| format!("moving-{number}").into_bytes());
        let mut keys = keys.filter(|key| table.shard_of(key) == shard);
        let mut written = Vec::new();
        order(&mut sim, lanes[1], Verb::Drain, &node_body(1));
        let end = sim.now() + Duration::from_secs(20);
        loop {
            let key = keys.next().unwrap();
            let response = call(&mut sim, lanes[0], Operation::Put { key: &key, value: &key });
            match status(&response) {
                Status::Ok => written.push((key, response.meta.version)),
                Status::Moved => break,
                _ => {}
            }
            assert!(sim.now() < end, "the shard does not move");
            sim.run_for(Duration::from_millis(1));
        }
        let leader_in = |map: &Map| map.shards[usize::from(shard)].leader;
        let has_moved = |map: &Map| shares(map)[&1] == (0, 0) && leader_in(map) != 0;
        let leader = leader_in(&until(&mut sim, lanes[1], has_moved));
        let lane = lanes[leader as usize - 1];
        assert!(written.len() > 5, "{}", written.len());
        for (key, version) in &written {
            let found = call(&mut sim, lane, Operation::Get { key });
            assert_eq!((&found.body[..], found.meta.version), (&key[..], *version));
        }
        let (key, last) = written.last().unwrap();
        assert!(put(&mut sim, lane, key, b"later").meta.version > *last);
    });
}

#[test]
fn a_watcher_gets_every_change() {
    guards_against(Mutant::UnloggedUnwatched, || {
        let mut cache = Unlogged::new(22);
        let before = cache.log_index();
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
        cache.sim.run_for(Duration::from_millis(100));
        let written: Vec<u64> = (0..50).map(|_| cache.put(b"value")).collect();
        cache.sim.run_for(Duration::from_millis(100));
        let mut reported = Vec::new();
        for reply in cache.sim.clients[watcher.client].reported(watcher.key, id) {
            let notices = Notice::decode_all(&reply.body).map(Result::unwrap);
            reported.extend(
                notices
                    .filter(|notice| notice.kind.is_change())
                    .map(|notice| notice.version),
            );
        }
        assert_eq!(reported, written);
        assert_eq!(cache.log_index(), before);
    });
}

#[test]
fn no_rate_of_writes_gives_a_version_that_a_successor_would_repeat() {
    guards_against(Mutant::IndexUnpaced, || {
        let Unlogged {
            mut sim,
            lanes,
            shard,
            key,
        } = Unlogged::new(23);
        // This puts the shard's index at the clock's, where a recreated shard begins too.
        let raise = Operation::Backup(Backup::RaiseVersions { shard, known_index: 0 });
        assert_eq!(status(&call(&mut sim, lanes[0], raise)), Status::Ok);
        let write = Operation::Put { key: &key, value: b"" };
        let mut ids = Vec::new();
        for _ in 0..1_500 {
            ids.push(send(&mut sim, lanes[0], write, RequestOptions::default()));
            sim.run_for(Duration::from_micros(4));
        }
        let replies: Vec<_> = ids.into_iter().map(|id| wait(&mut sim, lanes[0], id)).collect();
        assert!(replies.iter().all(|reply| status(reply) == Status::Ok));
        assert!(replies.is_sorted_by(|a, b| a.meta.version < b.meta.version));
        let last = replies.last().unwrap().meta;
        let successor = Version::recovery_index(last.server_time_ms + 1, 0);
        assert!(Version::from(last.version).index() < successor);
    });
}
