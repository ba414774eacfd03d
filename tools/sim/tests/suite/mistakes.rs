//! Operators' mistakes and machines' surprises: disks that go back in time, configuration files that differ, and clocks that jump.

mod clocks;
pub(crate) mod disks;
pub(crate) mod settings;

use generation_engine::Policy;
use generation_proto::{Consistency, Operation, RequestOptions, Status};
use generation_sim::NodeSetup;

use crate::common::*;

/// Nodes with one shard.
pub(crate) fn setup(nodes: usize) -> NodeSetup {
    let mut setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes,
        replication: Some(replication(4_096 * 64, 32, 4 << 20)),
        ..NodeSetup::default()
    };
    setup.shard.policy = Policy::Lru;
    setup
}

#[test]
fn the_last_survivor_serves_stale_reads_that_nobody_has_asked_for_before() {
    for survivor in 0..3 {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 3);
        cluster.put_for("brief", 40_000);
        cluster.pass(30);
        (0..3)
            .filter(|node| *node != survivor)
            .for_each(|node| cluster.kill(node));
        cluster.pass(20);
        let lane = cluster.lane(survivor);
        let mut read = |key: &[u8], max_age_ms| {
            let options = RequestOptions {
                consistency: Consistency::Stale { max_age_ms },
                ..RequestOptions::default()
            };
            call_with(&mut cluster.sim, lane, Operation::Get { key }, options)
        };
        let found = read(b"a1", 600_000);
        assert_eq!(status(&found), Status::Ok);
        assert!((20_000..27_000).contains(&found.age_ms.unwrap()), "{found:?}");
        assert_eq!(status(&read(b"brief", 600_000)), Status::NotFound);
        assert_eq!(status(&read(b"a1", 19_000)), Status::TooStale);
    }
}
