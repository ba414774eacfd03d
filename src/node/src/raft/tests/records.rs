//! What a leader asks the controller before it takes a vote away.

use std::sync::Arc;

use generation_engine::cluster::records::{Config, Node, RecordKey, key_of};
use generation_engine::cluster::{Cluster, placement};

use super::*;
use crate::raft::joining::Placement;
use crate::types::view::{View, Views};

/// The other members of the controller, with their records. Without any they do not answer.
#[derive(Clone, Default)]
struct Members(Rc<RefCell<Option<Cluster>>>);

impl Transport for Members {
    async fn call(&self, node: u64, _: u16, kind: u8, payload: Bytes, _: Instant) -> Result<Bytes, CallError> {
        let records = self.0.borrow();
        let records = records.as_ref().filter(|_| kind == Kind::Records.code());
        let since = || u64::from_le_bytes(payload[..].try_into().unwrap());
        let delta = records.map(|records| records.encode_delta(since()).into());
        delta.ok_or(CallError::Unreachable(node))
    }

    fn tell(&self, _: u64, _: u16, _: u8, _: Bytes) {}

    fn is_alive(&self, _: u64) -> bool {
        true
    }
}

/// The records of three nodes with one shard.
fn founded() -> Cluster {
    let node = |id: u64| Node::new(id, ([10, 0, 0, id as u8], 1).into(), String::new(), 1, id.into());
    let records = placement::found(&Config::new("test", 1, 1, 3), &[1, 2, 3].map(node), 1).unwrap();
    let mut cluster = Cluster::new();
    for (record, version) in records.iter().zip(1..) {
        cluster
            .apply(&key_of(record.key()), &record.encode().unwrap(), version)
            .unwrap();
    }
    cluster
}

#[test]
fn a_leader_goes_by_its_record_only_if_a_member_confirms_that_it_is_the_newest() {
    let bench = Bench::new();
    bench.run(async {
        let (members, mut records) = (Members::default(), founded());
        let config = ShardsConfig {
            journal: JOURNAL,
            durability: Durability::Sync,
            snapshot_bytes: 1 << 20,
        };
        let opening = Shards::open(bench.ambient(), MemoryDisk::on(&bench), members.clone(), config);
        let shards = opening.await.unwrap();
        let placement = Rc::new(Placement {
            node: 1,
            views: Views::new(View::of(&Arc::new(records.clone()))),
            durability: Durability::Sync,
            timing: Timing::default(),
        });
        shards.settle(placement, replica_config(&[1]).machine).await.unwrap();
        assert!(!shards.is_up_to_date(0).await, "nobody answers");

        members.0.replace(Some(records.clone()));
        assert!(shards.is_up_to_date(0).await);

        let key = key_of(RecordKey::Shard(0));
        let value = records.delta(0).find(|(own, ..)| *own == key).unwrap().1.to_vec();
        records.apply(&key, &value, records.version() + 1).unwrap();
        members.0.replace(Some(records));
        assert!(!shards.is_up_to_date(0).await, "the record was written again");
        shards.stop().await;
    });
}

generation_engine::planted! {
    a_leader_goes_by_its_record_only_if_a_member_confirms_that_it_is_the_newest: StaleMapAccepted,
}
