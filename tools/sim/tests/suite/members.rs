//! Registrations under failovers, outages, splits and evictions, and in a cluster that has not been upgraded.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::BytesMut;
use generation_env::types::failpoints::SPLIT_PUBLISHED;
use generation_proto::registration::{Register, Renewal, RenewalList};
use generation_proto::reply::{MultiResult, Page};
use generation_proto::{Operation, RequestOptions, Scan, Status};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{NodeSetup, OldRelease};

use crate::common::{Cluster, Mutant, guards_against, replication, status, wait};

const KEY: &[u8] = b"member";
const TTL_MS: u32 = 9_000;

const REGISTER: Operation<'static> = Operation::Register(Register::Write {
    key: KEY,
    value: b"address",
    ttl_ms: TTL_MS,
});

fn setup() -> NodeSetup {
    NodeSetup {
        nodes: 3,
        shards: 1,
        replication: Some(replication(1 << 20, 4, 1 << 20)),
        ..NodeSetup::default()
    }
}

/// A cluster with one registration, and its version.
fn with_member(setup: NodeSetup) -> (Cluster, u64) {
    let mut cluster = Cluster::new(1, setup);
    let response = cluster.execute(REGISTER, RequestOptions::default());
    assert_eq!(status(&response), Status::Ok);
    (cluster, response.meta.version)
}

#[test]
fn live_members_stay_and_dead_ones_go() {
    let scenario = Scenario::of_name("members").unwrap();
    guards_against(Mutant::GraceForgotten, || {
        let mut seen: BTreeMap<&str, u64> = BTreeMap::new();
        for seed in 1..=2 {
            let run = run(scenario, seed, &Omission::default());
            assert_eq!(
                run.violations,
                [],
                "{}",
                replay_line(scenario, seed, &Omission::default())
            );
            let splits = run.points.get(SPLIT_PUBLISHED).map_or(0, |(passed, _)| *passed);
            for (name, count) in run.judged.into_iter().chain([("splits", splits)]) {
                *seen.entry(name).or_default() += count;
            }
        }
        for name in ["registrations", "departures", "graces", "evictions", "splits"] {
            assert!(seen.get(name) > Some(&0), "{name}: {seen:?}");
        }
    });
}

#[test]
fn a_listing_after_an_outage_has_the_member_and_the_grace_is_given_once() {
    let (mut cluster, _) = with_member(setup());
    let leader = cluster.leader();
    cluster.call(leader, Operation::TakeSnapshot { shard: 0 });
    (0..3).for_each(|node| cluster.cut_power(node));
    cluster.pass(60);
    (0..3).for_each(|node| cluster.sim.start(node));
    let scan = Operation::Keys(Scan {
        shard: 0,
        limit: 10,
        cursor: 0,
        prefix: b"",
    });
    let page = cluster.execute(scan, RequestOptions::default()).body;
    assert_eq!(Page::decode(&page).unwrap().0.count, 1);
    cluster.pass(7);
    assert_eq!(status(&cluster.get("member")), Status::Ok);
    cluster.pass(3);
    assert_eq!(status(&cluster.get("member")), Status::NotFound);
}

#[test]
fn flapping_leaders_keep_no_dead_member() {
    guards_against(Mutant::IdlenessIsOutage, || {
        let (mut cluster, _) = with_member(setup());
        for _ in 0..3 {
            cluster.pass(4);
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.leader();
            cluster.sim.start(leader);
        }
        assert_eq!(status(&cluster.get("member")), Status::NotFound);
    });
}

#[test]
fn a_follower_forwards_renewals() {
    let (mut cluster, version) = with_member(setup());
    let follower = (cluster.leader() + 1) % 3;
    let renewals = [KEY, b"absent"].map(|key| Renewal {
        key,
        version,
        ttl_ms: 60_000,
    });
    let mut buffer = BytesMut::new();
    let renew = Operation::Renew(RenewalList::build(renewals, &mut buffer));
    let lane = cluster.lane(follower);
    let client = &mut cluster.sim.clients[lane.client];
    let id = client.send_forwarded_if(true, lane.key, lane.stream, renew, RequestOptions::default());
    let body = wait(&mut cluster.sim, lane, id).body;
    let results = MultiResult::decode_all(&body).map(Result::unwrap);
    let results: Vec<_> = results.map(|result| (result.status, result.version)).collect();
    assert_eq!(results, [(Status::Ok.code(), version), (Status::NotFound.code(), 0)]);
    cluster.pass(30);
    assert_eq!(cluster.get("member").meta.version, version);
}

#[test]
fn a_cluster_of_format_11_refuses_them() {
    let old_release = Some(OldRelease {
        format: 11,
        until: Duration::MAX,
    });
    let mut cluster = Cluster::new(1, NodeSetup { old_release, ..setup() });
    let response = cluster.execute(REGISTER, RequestOptions::default());
    assert_eq!(status(&response), Status::UnknownOperation);
    assert!(response.message.unwrap().contains("format 12"));
}
