//! Shards that move between the cores of a node: by command, by load, and when the number of cores changes.

use std::time::Instant;

use crate::load::{Load, assert_all_there, block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// Writes between one move and the next.
const SOME: usize = 100;

/// Runs `generation cluster move-shard`: exit code and standard error.
fn move_shard(cluster: &Cluster, shard: usize, node: usize, core: u64) -> (Option<i32>, String) {
    let mut command = cluster.command();
    let output = command
        .args(["cluster", "move-shard", &shard.to_string()])
        .args(["--node", &node.to_string(), "--core", &core.to_string(), "--config"])
        .arg(cluster.config())
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn shards_change_cores_under_load_and_stay_there() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2", "--cores", "2"]);
    cluster.wait_until_alike(3);
    let load = Load::start(cluster.config(), "core");
    load.wait_for_more(SOME);
    for core in [1, 0, 1] {
        for node in 1..=3 {
            let (code, errors) = move_shard(&cluster, 0, node, core);
            assert_eq!(code, Some(0), "{errors}");
            load.wait_for_more(SOME);
        }
    }
    assert_eq!(load.failures(), [""; 0], "leadership goes before a replica stops");
    let there = |cluster: &Cluster| {
        let of_node = |node| cluster.replica(0, node).is_some_and(|replica| replica["core"] == 1);
        (1..=3).all(of_node)
    };
    assert!(there(&cluster));
    cluster.restart_well(2);
    wait_until("the shard on the core it was moved to", || there(&cluster));
    load.wait_for_more(SOME);
    let keys = load.finish();
    assert_all_there(&cluster.config(), &keys);
    cluster.wait_until_alike(3);
    let (code, errors) = move_shard(&cluster, 0, 1, 2);
    assert_eq!(code, Some(1), "{errors}");
    assert!(errors.contains("there is no core 2"), "{errors}");
    cluster.stop();
}

#[test]
fn nodes_restart_with_more_or_fewer_cores_and_keep_their_replicas() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::start(&["--nodes", &nodes.to_string(), "--shards", "3", "--cores", "2"]);
        cluster.wait_until_alike(nodes);
        let id = |cluster: &Cluster| cluster.replica(1, 1).unwrap()["id"].clone();
        let before = id(&cluster);
        let mut keys = Vec::new();
        for (cores, name) in [(3, "two"), (1, "three")] {
            let load = Load::start(cluster.config(), name);
            load.wait_for_more(SOME);
            keys.extend(load.finish());
            cluster.stop();
            cluster.set_option("--cores", &cores.to_string());
            cluster.start_again();
            cluster.wait_until_alike(nodes);
            wait_until("the new number of cores in the map", || {
                let status = cluster.status();
                status["nodes"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|node| node["cores"] == cores)
            });
            assert_all_there(&cluster.config(), &keys);
            assert_eq!(id(&cluster), before);
            wait_until("each shard on its home core", || {
                (0..3).all(|shard| {
                    cluster
                        .replica(shard, 1)
                        .is_some_and(|replica| replica["core"] == shard % cores)
                })
            });
            let names = std::fs::read_dir(cluster.node(1))
                .unwrap()
                .map(|entry| entry.unwrap().file_name());
            assert_eq!(
                names.filter(|name| name.to_string_lossy().contains("core-")).count(),
                cores
            );
        }
        cluster.stop();
    }
}

#[test]
fn one_of_two_busy_shards_leaves_their_core() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--shards", "4", "--cores", "2"]);
    let ranges = generation_proto::Map::even_ranges(4);
    let table = generation_proto::SlotTable::new(&ranges, 4).unwrap();
    let keys = (0..1_000).map(|number| format!("key-{number}"));
    let keys: Vec<String> = keys
        .filter(|key| table.shard_of(key.as_bytes()).is_multiple_of(2))
        .collect();
    let start = Instant::now();
    let core = |shard| cluster.replica(shard, 1).unwrap()["core"].clone();
    block_on(async {
        let client = connect(&cluster.config()).await;
        client.put(&keys[0], "kept").await.unwrap();
        let mut reads = 0;
        while core(0) == core(2) {
            assert!(start.elapsed() < WAIT_TIMEOUT, "no shard has moved");
            // A steady rate, which a busy machine can keep up.
            for _ in 0..20 {
                assert!(client.multi_get(&keys).await.iter().all(Result::is_ok));
                reads += 1;
                tokio::time::sleep_until((start + std::time::Duration::from_millis(50) * reads).into()).await;
            }
        }
        assert!(client.get(&keys[0]).await.unwrap().value().is_some());
        client.close().await;
    });
    cluster.stop();
}
