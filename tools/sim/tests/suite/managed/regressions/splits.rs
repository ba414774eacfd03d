//! Moments of a split that random faults seldom meet.

use generation_engine::slots::slot_of;
use generation_node::points::SPLIT_REPLAYED;
use generation_node::records::growth::REQUEST_SETTING;
use generation_node::records::splits::Splits;
use generation_proto::cluster::encode_setting;
use generation_proto::reply::{Page, Stat};
use generation_proto::request::Scan;
use generation_sim::{Ambush, Bandwidth, Bottleneck, Host, Strike};

use super::*;
use crate::backups::image_of;

/// A cluster of one shard, which has the keys of [`write_all`].
fn filled(nodes: usize, replication_factor: u8) -> (Sim, Vec<Lane>) {
    let setup = NodeSetup { shards: 1, ..setup(1) };
    let (mut sim, lanes) = cluster_of(&setup, 53, nodes, replication_factor);
    write_all(&mut sim, &lanes, 0);
    (sim, lanes)
}

fn begin_split(sim: &mut Sim, lane: Lane) {
    configure(sim, lane, REQUEST_SETTING, "to 2");
}

fn configure(sim: &mut Sim, lane: Lane, name: &str, value: &str) {
    let mut body = BytesMut::new();
    encode_setting(name, value, &mut body);
    // It is refused until the nodes have agreed on their format.
    eventually(sim, |sim| {
        (status(&ask(sim, lane, Verb::Configure, &body)) == Status::Ok).then_some(())
    });
}

fn await_split(sim: &mut Sim, lane: Lane) -> Map {
    until(sim, lane, |map| {
        map.shards.get(1).is_some_and(|child| child.leader != 0)
    })
}

#[test]
fn writes_do_not_outrun_a_split() {
    guards_against(Mutant::LogNotHeld, || {
        let mut setup = NodeSetup { shards: 1, ..setup(1) };
        setup.shard.budget_bytes = 64 << 20;
        let journal = setup.replication.as_mut().unwrap();
        (journal.segment_bytes, journal.segments) = (512 << 10, 64);
        let (mut sim, lanes) = cluster_of(&setup, 53, 2, 1);
        let (from, to) = (vec![Host::Node(0), Host::Node(1)], vec![Host::Node(0), Host::Node(1)]);
        let bandwidth = Bandwidth::mbit(8, Duration::from_millis(20));
        sim.set_weather(|weather| weather.bottlenecks.push(Bottleneck { from, to, bandwidth }));
        // Twice what the link carries.
        for number in 0..2_500_u32 {
            if number == 200 {
                begin_split(&mut sim, lanes[0]);
            }
            write(&mut sim, &lanes, 0, &(number % 75).to_le_bytes(), &vec![7; 20_000]);
            sim.run_for(Duration::from_millis(10));
            if map_of(&mut sim, lanes[1]).shards.len() == 2 {
                let records = Records::decode(&order(&mut sim, lanes[0], Verb::Records, &[])).unwrap();
                return assert_eq!(Splits::of(&records).attempts, 1);
            }
        }
        panic!("the split does not end");
    });
}

#[test]
fn a_confirmation_that_comes_after_its_seal_was_lifted_commits_nothing() {
    guards_against(Mutant::OldSealCommitted, || {
        let (mut sim, lanes) = filled(2, 1);
        let parent = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        let child = 1 - parent;
        sim.ambush(Ambush {
            node: Some(child),
            point: Some(SPLIT_REPLAYED.to_owned()),
            skip: 0,
            strike: Strike::Freeze,
        });
        begin_split(&mut sim, lanes[parent]);
        sim.until(|sim| sim.is_frozen(child).then_some(()));
        let keys: Vec<String> = (0..24).map(|number| format!("key-{number}")).collect();
        for key in &keys {
            write(&mut sim, &lanes, parent, key.as_bytes(), b"later");
        }
        assert_eq!(map_of(&mut sim, lanes[parent]).shards.len(), 1);
        sim.thaw(child);
        await_split(&mut sim, lanes[parent]);
        for key in &keys {
            assert_eq!(read(&mut sim, &lanes, parent, key.as_bytes()).unwrap(), b"later");
        }
    });
}

/// A client with the old map takes the index of a write in the child for the parent's.
#[test]
fn a_token_of_the_parent_does_not_satisfy_a_read_of_the_child() {
    guards_against(Mutant::ParentTokenAccepted, || {
        let (mut sim, lanes) = filled(3, 3);
        begin_split(&mut sim, lanes[0]);
        await_split(&mut sim, lanes[0]);
        sim.run_for(Duration::from_secs(5));
        let map = settled(&mut sim, lanes[0], 3);
        let (key, leader) = (key_of(&map, 1), map.shards[1].leader as usize - 1);
        let (behind, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let sources = [Host::Node(leader), Host::Node(other)];
        sim.slow_link(&sources, &[Host::Node(behind)], Duration::from_millis(50));
        let written = put(&mut sim, lanes[leader], &key, b"later").meta;
        let options = RequestOptions {
            consistency: Consistency::Session {
                shard: 0,
                epoch: 0,
                index: written.index,
            },
            ..RequestOptions::default()
        };
        let response = call_with(&mut sim, lanes[behind], Operation::Get { key: &key }, options);
        assert_eq!((status(&response), &response.body[..]), (Status::Ok, &b"later"[..]));
    });
}

#[test]
fn a_listing_has_every_key_unless_its_map_shows_the_child() {
    guards_against(Mutant::ListedOnOldMap, || {
        let (mut sim, lanes) = filled(3, 3);
        let lane = lanes[map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1];
        let scan = Scan {
            shard: 0,
            limit: 100,
            cursor: 0,
            prefix: b"",
        };
        begin_split(&mut sim, lane);
        let (deadline, mut refused) = (sim.now() + Duration::from_secs(30), 0);
        loop {
            let response = call(&mut sim, lane, Operation::Keys(scan));
            if map_of(&mut sim, lane).shards.len() > 1 {
                break;
            } else if status(&response) == Status::Ok {
                assert_eq!(Page::decode(&response.body).unwrap().0.count, 24);
            } else {
                refused += 1;
            }
            assert!(sim.now() < deadline, "the split never ends");
        }
        assert!(refused > 0, "no listing fell between the commit and the publication");
    });
}

#[test]
fn the_keys_of_a_child_that_does_not_serve_yet_count_only_in_its_parent() {
    let (mut sim, lanes) = filled(3, 3);
    sim.run_for(Duration::from_secs(1));
    begin_split(&mut sim, lanes[0]);
    let (deadline, mut has_met_copy) = (sim.now() + Duration::from_secs(30), false);
    while map_of(&mut sim, lanes[0]).shards.len() == 1 {
        for lane in &lanes {
            let response = call(&mut sim, *lane, Operation::Stats);
            let sum = |name: &str| -> u64 {
                let names = [0, 1].map(|shard| format!("shard.{shard}.{name}"));
                let stats = Stat::decode_all(&response.body).map(Result::unwrap);
                let of_shards = stats.filter(|stat| names.iter().any(|name| name == stat.name));
                of_shards.map(|stat| stat.value).sum()
            };
            if sum("pruning") == 0 && sum("records") > 24 {
                assert_eq!((sum("database.0.records"), sum("split_copy")), (24, 1));
                has_met_copy = true;
            }
        }
        assert!(sim.now() < deadline, "the split never ends");
    }
    assert!(has_met_copy, "no node was asked while it had the copy");
}

#[test]
fn a_full_node_makes_room_before_it_takes_the_copy() {
    const BUDGET: u64 = 64 << 10;
    guards_against(Mutant::ChildUnreserved, || {
        let mut setup = NodeSetup { shards: 1, ..setup(1) };
        setup.shard.budget_bytes = BUDGET;
        let (mut sim, lanes) = cluster_of(&setup, 53, 3, 3);
        for number in 0..200 {
            write(&mut sim, &lanes, 0, format!("key-{number}").as_bytes(), &[0; 400]);
        }
        let used = |sim: &mut Sim| -> u64 {
            let response = call(sim, lanes[0], Operation::Stats);
            let stats = Stat::decode_all(&response.body).map(Result::unwrap);
            let of_shards = stats.filter(|stat| ["shard.0.used_bytes", "shard.1.used_bytes"].contains(&stat.name));
            of_shards.map(|stat| stat.value).sum()
        };
        assert!(used(&mut sim) > BUDGET * 3 / 4);
        begin_split(&mut sim, lanes[0]);
        eventually(&mut sim, |sim| {
            assert!(used(sim) <= BUDGET + BUDGET / 50);
            (map_of(sim, lanes[0]).shards.len() > 1).then_some(())
        });
    });
}

#[test]
fn the_child_of_a_dropped_attempt_never_serves() {
    guards_against(Mutant::CloneReused, || {
        let (mut sim, lanes) = filled(3, 1);
        let parent = map_of(&mut sim, lanes[0]).shards[0].leader as usize - 1;
        sim.ambush(Ambush {
            node: None,
            point: Some(SPLIT_REPLAYED.to_owned()),
            skip: 0,
            strike: Strike::Freeze,
        });
        begin_split(&mut sim, lanes[parent]);
        let first = sim.until(|sim| (0..3).find(|node| sim.is_frozen(*node)));
        let map = await_split(&mut sim, lanes[parent]);
        assert_ne!(map.shards[1].leader, first as u64 + 1);
        write(&mut sim, &lanes, parent, &key_of(&map, 1), b"later");
        sim.thaw(first);
        for _ in 0..2_000 {
            sim.run_for(Duration::from_millis(2));
            let response = call(&mut sim, lanes[first], Operation::Get { key: &key_of(&map, 1) });
            assert!(status(&response) != Status::Ok || response.body[..] == *b"later");
        }
    });
}

/// As a backup does: it reads the child's image only if the parent's leaves slots out.
#[test]
fn the_images_of_each_stage_of_a_split_have_every_key_once() {
    guards_against(Mutant::RangeNotInSnapshot, || {
        let (mut sim, lanes) = filled(3, 3);
        begin_split(&mut sim, lanes[0]);
        let mut seen = [0; 2];
        for image in 1.. {
            let mut images = vec![image_of(&mut sim, lanes[0], (0, image), |_| ())];
            if images[0].0.slots.is_some() {
                await_split(&mut sim, lanes[0]);
                images.push(image_of(&mut sim, lanes[0], (1, image), |_| ()));
            }
            let owned = images.iter().flat_map(|(ownership, entries)| {
                let keys = entries.keys();
                keys.filter(|key| ownership.has(slot_of(key)))
            });
            assert_eq!(owned.count(), 24);
            seen[images.len() - 1] += 1;
            if seen[1] == 20 {
                break;
            }
            assert!(image < 2_000, "the split never ends");
        }
        assert!(seen[0] > 0, "no image is from before the commit");
    });
}

#[test]
fn a_quota_that_is_set_during_splits_ends_them_before_one_would_evict() {
    let (mut sim, lanes) = filled(3, 3);
    // Its keys have one tag, in the first quarter of the slots, and take a third of the quota.
    let keys: Vec<String> = (0..90).map(|number| format!("{{b}}{number}")).collect();
    for key in &keys {
        write(&mut sim, &lanes, 0, key.as_bytes(), &[7; 900]);
    }
    configure(&mut sim, lanes[0], REQUEST_SETTING, "to 4");
    configure(&mut sim, lanes[0], "database.0.quota", "256KiB");
    let (failure, shards) = eventually(&mut sim, |sim| {
        let records = records(sim, lanes[0]);
        let splits = Splits::of(&records);
        (splits.goal == 0).then(|| (splits.last_failure, records.shard_count()))
    });
    assert!(
        shards == 2 && failure.contains("database set 0 --quota"),
        "{shards}: {failure}"
    );
    sim.run_for(Duration::from_secs(2));
    for key in &keys {
        assert!(read(&mut sim, &lanes, 0, key.as_bytes()).is_some());
    }
}
