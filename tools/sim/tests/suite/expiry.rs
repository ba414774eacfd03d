//! How soon watchers learn that an entry has expired.

use std::time::Duration;

use generation_proto::{NoticeKind, Operation, Status};
use generation_sim::NodeSetup;

use crate::common::*;
use crate::watches::{Watching, place};

#[test]
fn an_expiry_is_reported_within_a_second_beside_counters_that_expire_all_the_time() {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        ..NodeSetup::default()
    };
    let replicated = NodeSetup {
        replication: Some(replication(4 << 20, 4, 8 << 20)),
        ..setup.clone()
    };
    for setup in [setup, replicated] {
        let (mut sim, lane) = one_node(1, &setup);
        eventually(&mut sim, |sim| {
            (status(&call(sim, lane, Operation::Put { key: b"up", value: b"" })) == Status::Ok).then_some(())
        });
        // Every page has entries that expire in each of the next seconds.
        for batch in 0..1_000 {
            let keys: Vec<_> = (0..20).map(|number| format!("counter:{batch}:{number}")).collect();
            let items: Vec<_> = keys.iter().map(|key| (key.as_bytes(), &b"1"[..])).collect();
            multi_put_for(&mut sim, lane, &items, Some(10_000 + batch * 7_919 % 10_000));
        }
        sim.run_for(Duration::from_secs(10));
        let watch = Watching::begin(&mut sim, lane, b"member:", [place(0)]);
        for ttl_ms in [300, 450, 600, 750] {
            let due = sim.elapsed() + Duration::from_millis(ttl_ms);
            multi_put_for(&mut sim, lane, &[(b"member:1", b"address")], Some(ttl_ms));
            watch.until(&mut sim, |told| told.iter().any(|told| told.kind == NoticeKind::Expire));
            let lateness = sim.elapsed().saturating_sub(due);
            assert!(lateness < Duration::from_millis(700), "{lateness:?}");
        }
        assert!(
            stat(&mut sim, lane, "shard.0.records") > 2_000,
            "counters are still expiring"
        );
    }
}
