use super::*;
use crate::cluster::placement::tests::node;
use crate::cluster::planner::tests::world::{REPLICA_BYTES, World};
use crate::cluster::records::{Cause, RecordKey, Recovery, parse_key};

fn settled(count: u64, zones: &[&str], replication: u8) -> World {
    let mut world = World::of(count, zones, 8, replication);
    world.settle();
    world
}

/// Does what was allowed; the texts.
fn carry_out(world: &mut World, steps: Result<Vec<Step>, Refusal>) -> Vec<String> {
    let steps = steps.unwrap();
    for step in &steps {
        let key = parse_key(&step.key).unwrap();
        assert_eq!(step.expected_version, world.cluster.version_of(key));
        world.put(&Record::decode(key, &step.value).unwrap());
    }
    steps.into_iter().map(|step| step.text).collect()
}

fn state(world: &World, id: u64) -> NodeState {
    world.cluster.node(id).unwrap().state
}

/// What is asked of a world, and why it is refused.
fn refused(asked: Result<Vec<Step>, Refusal>) -> String {
    asked.unwrap_err().to_string()
}

#[test]
fn nothing_is_done_to_what_is_not_there() {
    let empty = Cluster::new();
    let seen = Observed::default();
    assert_eq!(drain(&empty, &seen, 1), Err(Refusal::NotBootstrapped));
    assert_eq!(set_config(&empty, "replication", "3"), Err(Refusal::NotBootstrapped));
    let membership = Membership { name: "test", id: 1 };
    assert_eq!(
        join(&empty, &seen, membership, &node(1, "", 1)),
        Err(Refusal::NotBootstrapped)
    );
    let mut world = settled(4, &[""], 3);
    let seen = world.observe();
    let known = vec![1, 2, 3, 4];
    let unknown = Err(Refusal::UnknownNode { node: 9, known });
    assert_eq!(drain(&world.cluster, &seen, 9), unknown);
    assert_eq!(resume(&world.cluster, 9), unknown);
    assert_eq!(decommission(&world.cluster, &seen, 9), unknown);
    assert_eq!(replace(&world.cluster, &seen, 9, 1), unknown);
    assert_eq!(replace(&world.cluster, &seen, 1, 9), unknown);
    world.set_state(4, NodeState::Gone);
    let gone = Err(Refusal::Gone { node: 4 });
    assert_eq!(drain(&world.cluster, &seen, 4), gone);
    assert_eq!(resume(&world.cluster, 4), gone);
    assert_eq!(decommission(&world.cluster, &seen, 4), gone);
}

#[test]
fn a_node_is_drained_and_resumed() {
    let mut world = settled(3, &[""], 3);
    let steps = drain(&world.cluster, &world.observe(), 2);
    assert_eq!(carry_out(&mut world, steps), ["draining node 2"]);
    assert_eq!(state(&world, 2), NodeState::Draining);
    assert_eq!(
        drain(&world.cluster, &world.observe(), 2),
        Ok(Vec::new()),
        "twice is once"
    );
    let steps = resume(&world.cluster, 2);
    assert_eq!(carry_out(&mut world, steps), ["resuming node 2"]);
    assert_eq!(state(&world, 2), NodeState::Up);
    assert_eq!(resume(&world.cluster, 2), Ok(Vec::new()));
}

#[test]
fn somebody_must_be_able_to_lead() {
    let mut world = settled(3, &[""], 3);
    let steps = drain(&world.cluster, &world.observe(), 1);
    carry_out(&mut world, steps);
    world.kill(3);
    assert_eq!(
        drain(&world.cluster, &world.observe(), 2),
        Err(Refusal::LastToLead { node: 2 })
    );
    world.revive(3);
    // Alive, but its clock is wrong.
    let mut seen = world.observe();
    seen.nodes.get_mut(&3).unwrap().clock_ok = false;
    assert_eq!(drain(&world.cluster, &seen, 2), Err(Refusal::LastToLead { node: 2 }));

    let alone = settled(2, &[""], 1);
    let Err(Refusal::OnlyLeader { node: 1, shards }) = drain(&alone.cluster, &alone.observe(), 1) else {
        panic!("nobody else could lead them");
    };
    assert_eq!(shards.len(), 4);

    world.set_state(2, NodeState::Leaving);
    assert_eq!(
        drain(&world.cluster, &world.observe(), 2),
        Err(Refusal::Leaving { node: 2 })
    );
}

#[test]
fn a_node_is_decommissioned_to_the_end() {
    let mut world = settled(4, &[""], 3);
    let steps = decommission(&world.cluster, &world.observe(), 2);
    assert_eq!(carry_out(&mut world, steps), ["decommissioning node 2"]);
    assert_eq!(
        decommission(&world.cluster, &world.observe(), 2),
        Ok(Vec::new()),
        "twice is once"
    );
    world.settle();
    assert_eq!(state(&world, 2), NodeState::Gone);
    world.check_settled();
}

#[test]
fn enough_nodes_must_stay() {
    let mut world = settled(4, &[""], 3);
    let steps = decommission(&world.cluster, &world.observe(), 2);
    carry_out(&mut world, steps);
    let below = Refusal::BelowReplication {
        nodes: 2,
        replication: 3,
    };
    assert_eq!(decommission(&world.cluster, &world.observe(), 3), Err(below.clone()));
    assert!(below.to_string().contains("lower the replication factor"), "{below}");
    // One that drains holds replicas still.
    let mut world = settled(4, &[""], 3);
    world.set_state(1, NodeState::Draining);
    assert!(decommission(&world.cluster, &world.observe(), 2).is_ok());
    let alone = settled(1, &[""], 1);
    assert!(decommission(&alone.cluster, &alone.observe(), 1).is_err());
}

#[test]
fn zones_must_stay_as_safe_as_they_are() {
    let mut world = settled(4, &["a", "b", "c"], 3);
    let zones = Refusal::Zones {
        node: 2,
        before: 1,
        after: 2,
    };
    assert_eq!(decommission(&world.cluster, &world.observe(), 2), Err(zones));
    assert!(
        decommission(&world.cluster, &world.observe(), 1).is_ok(),
        "zone a has another"
    );
    world.join("b", 1);
    world.settle();
    assert!(decommission(&world.cluster, &world.observe(), 2).is_ok());
    // Where the rule cannot hold anyway, nothing gets worse.
    let world = settled(5, &["a", "a", "b"], 3);
    assert!(decommission(&world.cluster, &world.observe(), 1).is_ok());
}

#[test]
fn others_must_have_room() {
    let mut world = settled(4, &[""], 3);
    world.limit_bytes = 7 * REPLICA_BYTES;
    let refusal = Refusal::NoRoom {
        node: 1,
        used: 6 * REPLICA_BYTES,
        free: 3 * REPLICA_BYTES,
    };
    assert_eq!(decommission(&world.cluster, &world.observe(), 1), Err(refusal));
    world.limit_bytes = 8 * REPLICA_BYTES;
    assert!(decommission(&world.cluster, &world.observe(), 1).is_ok());
}

#[test]
fn room_is_promised_once() {
    let mut world = settled(5, &[""], 3);
    // Four nodes have room for all 24 replicas, three have not.
    world.limit_bytes = 7 * REPLICA_BYTES;
    let steps = decommission(&world.cluster, &world.observe(), 5);
    carry_out(&mut world, steps);
    let second = refused(decommission(&world.cluster, &world.observe(), 4));
    assert!(second.contains("add a node, or memory"), "{second}");
    // Where a node can hold a replica of every shard there is room for as long as there are nodes enough.
    world.limit_bytes = 8 * REPLICA_BYTES;
    let steps = decommission(&world.cluster, &world.observe(), 4);
    carry_out(&mut world, steps);
    world.settle();
    assert!(world.cluster.shards().all(|shard| shard.targets == [1, 2, 3]));
    world.check_settled();
}

#[test]
fn a_dead_node_is_replaced_by_a_new_one() {
    let mut world = settled(3, &[""], 3);
    world.kill(2);
    let new = world.join("", 1);
    let steps = replace(&world.cluster, &world.observe(), 2, new);
    carry_out(&mut world, steps);
    world.settle();
    assert_eq!(state(&world, 2), NodeState::Gone);
    assert!(world.cluster.shards().all(|shard| shard.targets == [1, 3, 4]));
    world.check_settled();
}

#[test]
fn only_a_dead_node_is_replaced_and_only_by_a_live_one() {
    let mut world = settled(4, &[""], 3);
    let ask = |world: &World, dead, new| replace(&world.cluster, &world.observe(), dead, new);
    assert_eq!(ask(&world, 1, 2), Err(Refusal::Alive { node: 1 }));
    assert_eq!(ask(&world, 1, 1), Err(Refusal::Itself { node: 1 }));
    world.kill(1);
    world.set_state(2, NodeState::Draining);
    world.kill(3);
    assert!(refused(ask(&world, 1, 2)).contains("node 2 is draining and answers"));
    assert!(refused(ask(&world, 1, 3)).contains("node 3 is up and does not answer"));
    assert!(ask(&world, 1, 4).is_ok());
}

const OWN: Membership<'static> = Membership { name: "test", id: 1 };

#[test]
fn a_node_joins_and_returns() {
    let mut world = settled(1, &[""], 3);
    let mut new = node(2, "a", 4);
    let ask = |world: &World, node: &Node| join(&world.cluster, &world.observe(), OWN, node);
    let steps = ask(&world, &new);
    assert_eq!(
        carry_out(&mut world, steps),
        ["node 2 joins at 127.0.0.1:7002 with 4 cores"]
    );
    assert_eq!(ask(&world, &new), Ok(Vec::new()), "twice is once");
    // Elsewhere, with more cores, after a restart: it stays what it was to be.
    world.set_state(2, NodeState::Draining);
    new.generation += 1;
    new.cores = 8;
    new.addr.set_port(9000);
    let steps = ask(&world, &new);
    assert_eq!(
        carry_out(&mut world, steps),
        ["node 2 rejoins at 127.0.0.1:9000 with 8 cores"]
    );
    assert_eq!(state(&world, 2), NodeState::Draining);
    assert_eq!(world.cluster.node(2).unwrap().cores, 8);
    // Its disk is lost: once nobody hears of it, it may come with another directory. Not so a node of another cluster.
    new.directory = 99;
    let foreign = Membership { name: "test", id: 2 };
    assert!(matches!(
        join(&world.cluster, &world.observe(), foreign, &new),
        Err(Refusal::ForeignCluster { .. })
    ));
    let steps = ask(&world, &new);
    assert_eq!(
        carry_out(&mut world, steps),
        ["node 2 rejoins with a new directory at 127.0.0.1:9000 with 8 cores"]
    );
    assert_eq!(world.cluster.node(2).unwrap().generation, new.generation + 1);
    assert_eq!(state(&world, 2), NodeState::Draining);
    // What a newcomer says of its own state does not matter.
    let mut gone = node(3, "", 1);
    gone.state = NodeState::Gone;
    let steps = ask(&world, &gone);
    carry_out(&mut world, steps);
    assert_eq!(state(&world, 3), NodeState::Up);
}

#[test]
fn whoever_is_not_who_it_says_is_kept_out() {
    let mut world = settled(3, &[""], 3);
    let ask = |world: &World, change: fn(&mut Node)| {
        let mut node = node(4, "", 1);
        change(&mut node);
        join(&world.cluster, &world.observe(), OWN, &node)
    };
    let foreign = |of| join(&world.cluster, &world.observe(), of, &node(4, "", 1));
    assert!(refused(foreign(Membership { name: "other", id: 1 })).contains("\"other\""));
    assert!(matches!(
        foreign(Membership { name: "test", id: 2 }),
        Err(Refusal::ForeignCluster { .. })
    ));
    assert!(ask(&world, |_| {}).is_ok());
    assert_eq!(ask(&world, |node| node.id = 0), Err(Refusal::NoId));
    // Another directory under a known id.
    let other = ask(&world, |node| node.id = 2);
    assert_eq!(
        other,
        Err(Refusal::OtherDirectory {
            node: 2,
            known: 2,
            found: 4
        })
    );
    // A known directory under another id.
    let taken = ask(&world, |node| node.directory = 2);
    assert_eq!(
        taken,
        Err(Refusal::DirectoryTaken {
            node: 4,
            directory: 2,
            owner: 2
        })
    );
    // An address that is in use, and one that was.
    let taken = |world: &World| ask(world, |node| node.addr.set_port(7002));
    assert!(matches!(taken(&world), Err(Refusal::AddressTaken { owner: 2, .. })));
    world.kill(2);
    assert!(taken(&world).is_ok());
    // One that has left for good.
    world.set_state(3, NodeState::Gone);
    assert_eq!(
        join(&world.cluster, &world.observe(), OWN, &node(3, "", 1)),
        Err(Refusal::Gone { node: 3 })
    );
    // What cannot be written down.
    assert!(matches!(
        ask(&world, |node| node.zone = "z".repeat(300)),
        Err(Refusal::Record(_))
    ));
    assert!(matches!(ask(&world, |node| node.cores = 0), Err(Refusal::Record(_))));
}

#[test]
fn settings_are_changed_by_name() {
    let mut world = settled(3, &[""], 3);
    for (key, value, text) in [
        ("replication", "5", "replication set to 5 (was 3)"),
        ("replace-after", "5m", "replace_after set to 300000ms (was 120000ms)"),
        ("moves_per_node", "4", "moves_per_node set to 4 (was 2)"),
        ("MOVES_TOTAL", "64", "moves_total set to 64 (was 16)"),
    ] {
        let steps = set_config(&world.cluster, key, value);
        assert_eq!(carry_out(&mut world, steps), [text]);
        assert_eq!(set_config(&world.cluster, key, value), Ok(Vec::new()), "twice is once");
    }
    assert_eq!(world.cluster.version_of(RecordKey::Config), world.cluster.version());
    // The format and the shared settings have a test of their own.
    for setting in SETTINGS
        .into_iter()
        .filter(|setting| !matches!(setting, Setting::Format | Setting::Shared(_)))
    {
        let value = setting.value(world.config());
        match set_config(&world.cluster, setting.name(), &value) {
            Ok(steps) => assert_eq!(steps, [], "{value} is what it is"),
            Err(refusal) => assert_eq!(refusal, Refusal::Fixed { key: setting.name() }),
        }
    }
}

#[test]
fn shared_settings_can_be_set_and_the_format_cannot() {
    let mut world = settled(3, &[""], 3);
    for (key, value, text) in [
        ("policy", "no-evict", "policy set to no-evict (was unset)"),
        ("memory.policy", "lru", "policy set to lru (was no-evict)"),
        ("max-value", "1MiB", "max_value set to 1MiB (was unset)"),
    ] {
        let steps = set_config(&world.cluster, key, value);
        assert_eq!(carry_out(&mut world, steps), [text]);
    }
    assert!(refused(set_config(&world.cluster, "policy", "random")).contains("lru, s3-fifo or no-evict"));
    assert!(refused(set_config(&world.cluster, "format", "1")).contains("raised automatically"));
}

#[test]
fn settings_are_refused_with_advice() {
    let mut world = settled(4, &[""], 3);
    let ask = |world: &World, key: &str, value: &str| refused(set_config(&world.cluster, key, value));
    for even in ["2", "4", "0", "7", "three", "-1", "256"] {
        assert!(ask(&world, "replication", even).contains("1, 3 or 5"));
    }
    assert!(ask(&world, "replace_after", "120").contains("such as 500ms, 90s"));
    assert!(ask(&world, "moves_total", "0").contains("from 1"));
    assert!(ask(&world, "shards", "32").contains("cluster split"));
    let refusal = ask(&world, "replicaton", "3");
    assert!(
        refusal.contains("did you mean replication?") && refusal.ends_with("lists the settings") && refusal.len() < 255,
        "{refusal}"
    );
    assert!(!ask(&world, "colour", "red").contains("did you mean"));
    world.set_state(4, NodeState::Leaving);
    assert!(ask(&world, "replication", "5").contains("3 nodes would remain for 5 replicas"));
}

#[test]
fn what_stopping_nodes_would_cost_can_be_asked() {
    let mut world = settled(3, &[""], 3);
    let ask = |world: &World, stopped: &[u64]| {
        shards_without(&world.cluster, &world.observe(), &stopped.iter().copied().collect()).len()
    };
    assert_eq!(ask(&world, &[1]), 0);
    assert_eq!(ask(&world, &[1, 2]), 8);
    world.kill(3);
    assert_eq!(ask(&world, &[]), 0);
    assert_eq!(ask(&world, &[1]), 8);
}

#[test]
fn a_shard_that_has_lost_its_majority_is_created_anew() {
    let mut world = settled(4, &[""], 3);
    let [number, other] = [5, 6];
    let ask = |world: &World, shards: &[u16]| recover(&world.cluster, &world.observe(), shards);
    assert_eq!(ask(&world, &[]), Ok(Vec::new()), "nothing is lost");
    assert!(matches!(ask(&world, &[number]), Err(Refusal::Led { shard: 5, .. })));
    assert_eq!(ask(&world, &[8]), Err(Refusal::UnknownShard { shard: 8, count: 8 }));

    // Two of its nodes keep nothing and were started again: the replicas that the third knows are no more.
    let before = world.cluster.shard(number).unwrap().clone();
    let survivor = before.targets[0];
    world
        .voters
        .insert(RecordKey::Shard(number), [survivor, 101, 102].into());
    world.leaderless_ms = LOST_AFTER_MS - 1;
    let refusal = refused(ask(&world, &[]));
    assert!(
        refusal.contains("no leader for 9 s") && refusal.contains("for 10 s"),
        "{refusal}"
    );
    world.leaderless_ms += 1;
    world.kill(survivor);
    let nodes = vec![survivor];
    assert_eq!(ask(&world, &[number]), Err(Refusal::MayReturn { shard: number, nodes }));
    world.revive(survivor);

    let steps = ask(&world, &[]);
    let texts = carry_out(&mut world, steps);
    assert!(
        texts.len() == 1 && texts[0].starts_with("recreating shard 5 empty"),
        "{texts:?}"
    );
    let shard = world.cluster.shard(number).unwrap().clone();
    let founder = shard.home.unwrap();
    let directory = world.cluster.node(founder).unwrap().directory;
    let recovery = |founder| Some(Recovery { times: 1, founder });
    assert_eq!((shard.epoch, shard.recovery), (before.epoch + 1, recovery(directory)));
    assert_eq!((&shard.targets, shard.cause), (&before.targets, Cause::Recovered));
    assert_eq!(world.cluster.shard(other).unwrap().recovery, None);
    world.voters.insert(RecordKey::Shard(number), [founder].into());
    world.settle();
    world.check_settled();
    let settled = world.cluster.shard(number).unwrap();
    assert_eq!(
        (settled.epoch, settled.recovery),
        (before.epoch + 1, recovery(0)),
        "it is formed once"
    );
}

#[test]
fn a_lost_shard_restarts_on_the_survivor_that_is_named_if_that_is_fit() {
    let mut world = settled(3, &[""], 3);
    world.voters.insert(RecordKey::Shard(5), [2, 101, 102].into());
    world.leaderless_ms = LOST_AFTER_MS;
    let ask = |world: &World, seen: &Observed, node| recover_from(&world.cluster, seen, &[(5, Some(node))], false);
    let mut seen = world.observe();
    seen.nodes.get_mut(&2).unwrap().clock_ok = false;
    for node in [2, 9] {
        assert_eq!(ask(&world, &seen, node), Err(Refusal::SurvivorUnfit { shard: 5, node }));
    }
    let steps = ask(&world, &world.observe(), 2);
    carry_out(&mut world, steps);
    let shard = world.cluster.shard(5).unwrap();
    let founder = world.cluster.node(2).unwrap().directory;
    assert_eq!(shard.recovery, Some(Recovery { times: 1, founder }));
    assert!(shard.is_restoring() && shard.targets == [1, 2, 3]);
    let again = form_again(&world.cluster, &world.observe(), shard);
    assert_eq!(again, None, "only an operator gives up a survivor's data");
}

#[test]
fn a_shard_whose_nodes_are_all_lost_is_created_on_another() {
    let mut world = settled(4, &[""], 1);
    let lost = 2;
    let shards: Vec<u16> = world
        .cluster
        .shards()
        .filter(|shard| shard.targets == [lost])
        .map(|shard| shard.number)
        .collect();
    world.kill(lost);
    world.leaderless_ms = LOST_AFTER_MS;
    let nodes = vec![lost];
    let may_return = Err(Refusal::MayReturn {
        shard: shards[0],
        nodes,
    });
    assert_eq!(recover(&world.cluster, &world.observe(), &[]), may_return);
    let steps = decommission(&world.cluster, &world.observe(), lost);
    carry_out(&mut world, steps);
    let steps = recover(&world.cluster, &world.observe(), &[]);
    assert_eq!(carry_out(&mut world, steps).len(), shards.len());
    let taken: BTreeSet<u64> = shards
        .iter()
        .map(|shard| world.cluster.shard(*shard).unwrap().targets[0])
        .collect();
    assert!(
        !taken.contains(&lost) && taken.len() == shards.len().min(3),
        "{taken:?}"
    );
    let mut seen = world.observe();
    seen.nodes.values_mut().for_each(|node| node.clock_ok = false);
    assert!(matches!(
        recover(&world.cluster, &seen, &[]),
        Err(Refusal::NobodyFit { .. })
    ));
}

#[test]
fn recovering_all_shards_skips_those_that_may_still_get_a_leader() {
    let mut world = settled(3, &[""], 3);
    let [electing, lost] = [2, 5];
    for number in [electing, lost] {
        world.voters.insert(RecordKey::Shard(number), [1, 101, 102].into());
    }
    world.leaderless_ms = LOST_AFTER_MS;
    let mut seen = world.observe();
    seen.leaderless_ms.insert(electing, 300);
    assert!(matches!(
        recover(&world.cluster, &seen, &[electing, lost]),
        Err(Refusal::LeaderlessLately { shard: 2, .. })
    ));
    let steps = recover(&world.cluster, &seen, &[]);
    let texts = carry_out(&mut world, steps);
    assert!(
        texts.len() == 1 && texts[0].starts_with("recreating shard 5 empty"),
        "{texts:?}"
    );
}
