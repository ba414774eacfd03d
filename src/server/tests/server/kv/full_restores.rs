//! The backup of a full cluster is restored into that cluster.

use super::node::Node;
use super::valkey::ask;

/// Repeats a write with a value of each length in turn, until it has been refused several times. `#` becomes a new number each time.
fn fill(node: &Node, command: &str, lengths: &[usize]) {
    let mut connection = node.redis(1, 0);
    let mut numbers = 0..;
    for len in lengths {
        let is_refused = |number: &u32| {
            let command = command.replace('#', &number.to_string());
            let words: Vec<&str> = command.split(' ').collect();
            redis::cmd(words[0])
                .arg(&words[1..])
                .arg(vec![b'v'; *len])
                .exec(&mut connection)
                .is_err()
        };
        numbers.by_ref().filter(is_refused).nth(8);
    }
}

fn assert_restored_in_every_mode(node: &Node) {
    let contents = || {
        let mut lines: Vec<String> = node.must("kv export -").text().lines().map(str::to_owned).collect();
        lines.sort();
        lines
    };
    let before = contents();
    node.must("backup create backups");
    for mode in [" --merge", " --replace", ""] {
        if mode.is_empty() {
            ask::<()>(&mut node.redis(1, 0), "FLUSHALL");
        }
        node.must(&format!("backup restore backups{mode}"));
        assert!(contents() == before, "{mode}");
    }
}

#[test]
fn shards_that_have_used_up_the_budget_are_restored() {
    let node = Node::start(&["--shards", "2", "--memory", "2MiB"]);
    node.must("database set 0 --policy no-evict");
    fill(&node, "RPUSH queue", &[300_000]);
    ask::<()>(&mut node.redis(1, 0), "LTRIM queue 0 1");
    fill(&node, "SET #", &[50_000, 3_000, 200]);
    assert_restored_in_every_mode(&node);
}

#[test]
fn a_queue_whose_workers_have_used_the_reserve_above_its_quota_is_restored() {
    let node = Node::start(&["--as-redis", "--shards", "1"]);
    node.must("database set 0 --quota 256KiB");
    fill(&node, "RPUSH queue", &[10_000]);
    for number in 0..15 {
        let work = format!("EVAL redis.call('SET',KEYS[1],redis.call('RPOP','queue'):rep(3)) 1 failed:{number}");
        ask::<()>(&mut node.redis(1, 0), &work);
    }
    assert_restored_in_every_mode(&node);

    // The reserve is closed again afterwards, and a lower quota is not exceeded.
    let line = br#"{"key":"more","type":"set","items":[{"member":"x"}]}"#;
    assert_eq!(node.kv_with_input(&["import", "-", "--timeout", "60s"], line).code, 1);
    ask::<()>(&mut node.redis(1, 0), "FLUSHALL");
    node.must("database set 0 --quota 200KiB");
    assert!(node.run("backup restore backups").stderr.contains("does not fit"));
}
