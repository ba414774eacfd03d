//! Each read counts as one hit or one miss, however often a node has to look its key up.

use redis::{Commands as _, Connection};

use crate::load::{block_on, connect};
use crate::processes::{Cluster, wait_until};

fn start() -> (Cluster, Connection) {
    let cluster = Cluster::start(&["--nodes", "1", "--cores", "1", "--shards", "1"]);
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(1))).unwrap();
    let connection = client.get_connection().unwrap();
    (cluster, connection)
}

fn hits_and_misses(cluster: &Cluster) -> [u64; 2] {
    let stats = block_on(async { connect(&cluster.config()).await.stats_of(1).await.unwrap() });
    ["shard.0.hits", "shard.0.misses"].map(|name| stats.get(name).unwrap())
}

/// Checks by how much the counters have grown, once they cover so many reads.
fn assert_counted(cluster: &Cluster, before: [u64; 2], wanted: [u64; 2]) {
    let mut grown = [0; 2];
    wait_until("the reads to be counted", || {
        let after = hits_and_misses(cluster);
        grown = [after[0] - before[0], after[1] - before[1]];
        grown[0] + grown[1] >= wanted[0] + wanted[1]
    });
    assert_eq!(grown, wanted);
}

#[test]
fn a_long_value_that_waits_for_room_is_one_hit() {
    const READS: usize = 200;
    let (cluster, mut connection) = start();
    // The second is stored in pages.
    for len in [100_000, 1 << 20] {
        let () = connection.set("long", vec![7_u8; len]).unwrap();
        let before = hits_and_misses(&cluster);
        let mut pipeline = redis::pipe();
        for _ in 0..READS {
            pipeline.get("long");
        }
        let values: Vec<Vec<u8>> = pipeline.query(&mut connection).unwrap();
        assert!(values.iter().all(|value| value.len() == len));
        assert_counted(&cluster, before, [READS as u64, 0]);
    }
}

#[test]
fn an_entry_that_has_just_expired_is_one_miss() {
    const KEYS: u64 = 20;
    let (cluster, mut connection) = start();
    let before = hits_and_misses(&cluster);
    let mut hits = 0;
    for key in 0..KEYS {
        let () = connection.pset_ex(key, "value", 20).unwrap();
        while connection.get::<_, Option<String>>(key).unwrap().is_some() {
            hits += 1;
        }
    }
    assert_counted(&cluster, before, [hits, KEYS]);
}
