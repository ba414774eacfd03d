//! What a leader asks the controller before it takes a vote away.

use std::sync::Arc;

use generation_env::types::view::{View, Views};
use generation_placement::cluster::records::{Config, Node, RecordKey, key_of};
use generation_placement::cluster::{Cluster, placement};

use super::*;
use crate::joining::Placement;

/// The other members of the controller, which have these records. Without any they do not answer.
fn members(records: Rc<RefCell<Option<Cluster>>>) -> Others {
    Others::answering(move |_, kind, payload| {
        let since = u64::from_le_bytes(payload[..].try_into().ok().filter(|_| kind == Kind::Records.code())?);
        Some((Duration::ZERO, records.borrow().as_ref()?.encode_delta(since).into()))
    })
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
        let theirs = Rc::default();
        let mut records = founded();
        let config = ShardsConfig {
            journal: JOURNAL,
            durability: Durability::Sync,
            snapshot_bytes: 1 << 20,
            progress: generation_env::types::progress::StartProgress::default(),
        };
        let opening = Shards::open(
            bench.ambient(),
            MemoryDisk::on(&bench).handle(),
            Transport::over(members(Rc::clone(&theirs))),
            config,
        );
        let shards = opening.await.unwrap();
        let placement = Rc::new(Placement {
            node: 1,
            views: Views::new(View::of(&Arc::new(records.clone()))),
            durability: Durability::Sync,
            timing: Timing::default(),
        });
        shards.settle(placement, replica_config(&[1]).machine).await.unwrap();
        assert!(!shards.is_up_to_date(0).await, "nobody answers");

        theirs.replace(Some(records.clone()));
        assert!(shards.is_up_to_date(0).await);

        let key = key_of(RecordKey::Shard(0));
        let value = records.delta(0).find(|(own, ..)| *own == key).unwrap().1.to_vec();
        records.apply(&key, &value, records.version() + 1).unwrap();
        theirs.replace(Some(records));
        assert!(!shards.is_up_to_date(0).await, "the record was written again");
        shards.stop().await;
    });
}

generation_mutants::planted! {
    a_leader_goes_by_its_record_only_if_a_member_confirms_that_it_is_the_newest: StaleMapAccepted,
}
