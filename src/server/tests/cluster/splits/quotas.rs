//! Splits of shards that hold a part of a database's quota.

use super::*;

/// The bytes of the list, which is in the last quarter of the slots.
const LIST_BYTES: usize = 1_500_000;

const ADVICE: &str = "`generation database set 2 --quota ";

/// Runs the command that a message advises.
fn follow(cluster: &Cluster, message: &str) {
    let command = message.split('`').nth(1).unwrap();
    json(cluster, command.strip_prefix("generation ").unwrap());
}

fn database(cluster: &Cluster) -> redis::Connection {
    let client = redis::Client::open(format!("redis://:{}@{}/2", cluster.token(), cluster.redis(1)));
    client.unwrap().get_connection().unwrap()
}

/// Gives database 2 a quota of which a list takes more than a third.
fn store_list(cluster: &Cluster) {
    json(cluster, "database set 2 --quota 4MiB");
    let mut connection = database(cluster);
    for _ in 0..LIST_BYTES / 50_000 {
        connection.rpush::<_, _, ()>("a", vec![7_u8; 50_000]).unwrap();
    }
}

fn assert_list_is_whole(cluster: &Cluster) {
    let elements: Vec<Vec<u8>> = database(cluster).lrange("a", 0, -1).unwrap();
    assert_eq!(elements.concat().len(), LIST_BYTES);
}

#[test]
fn a_split_is_made_only_if_every_piece_fits_its_part_of_a_quota() {
    let cluster = start("--nodes 3 --shards 1");
    json(&cluster, "database set 1 --unsharded --quota 64KiB");
    store_list(&cluster);
    for line in ["cluster split --to 4", "cluster split --to 4 --dry-run"] {
        assert_fails(&cluster, line, 1, ADVICE);
    }

    // The list's shard has half of the slots, and of the quota.
    split(&cluster, 3);
    json(&cluster, "backup create data/backups");
    json(&cluster, "backup restore data/backups --replace");
    assert_list_is_whole(&cluster);
    assert_fails(&cluster, "database set 3 --quota 192KiB", 1, "at least 256KiB");

    let refusal = run(&cluster, "cluster split 1").stderr;
    follow(&cluster, &String::from_utf8_lossy(&refusal));
    split(&cluster, 4);
    assert_list_is_whole(&cluster);

    let other = start("--nodes 3 --shards 4 --evict");
    let line = format!("backup restore {}", cluster.data().join("backups").display());
    follow(&other, &String::from_utf8_lossy(&run(&other, &line).stderr));
    json(&other, &line);
    assert_list_is_whole(&other);
}

#[test]
fn a_list_that_fitted_before_the_splits_is_stored_and_restored_after_them() {
    let cluster = start("--nodes 1 --shards 1");
    json(&cluster, "database set 2 --quota 4MiB --policy no-evict");
    split(&cluster, 4);
    store_list(&cluster);
    json(&cluster, "backup create data/backups");
    json(&cluster, "backup restore data/backups --replace");
    assert_list_is_whole(&cluster);
}

#[test]
fn a_cache_at_its_quota_is_split_and_keeps_its_size() {
    const QUOTA: usize = 1 << 20;
    let cluster = start("--nodes 3 --shards 1 --evict");
    json(&cluster, "database set 0 --quota 1MiB");
    let count = || entries(&cluster).len();
    fill(&cluster, "key:", QUOTA / 100);
    let before = count();
    split(&cluster, 4);
    assert!(count() > before * 95 / 100);
    fill(&cluster, "new:", QUOTA / 100);
    assert!((before * 95 / 100..before * 105 / 100).contains(&count()));
}

#[test]
fn auto_split_says_that_it_waits_for_a_quota_and_goes_on_when_that_is_raised() {
    let cluster = start("--nodes 4 --shards 1");
    store_list(&cluster);
    json(&cluster, "cluster config set auto_split 1s");
    let status = || json(&cluster, "cluster status").remove(0);
    let mut stuck = String::new();
    wait_until("the reason", || {
        stuck = status()["stuck"].to_string();
        stuck.contains("auto_split waits") && stuck.contains(ADVICE)
    });
    assert_eq!(status()["shards"].as_array().unwrap().len(), 1);
    follow(&cluster, &stuck[stuck.find(ADVICE).unwrap()..]);
    wait_until("the splits", || status()["shards"].as_array().unwrap().len() == 4);
    split(&cluster, 4);
    assert!(!status()["stuck"].to_string().contains("auto_split"));
    assert_list_is_whole(&cluster);
}
