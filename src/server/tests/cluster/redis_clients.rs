//! redis-rs against real nodes. Other libraries, and the comparison with Valkey, are in `tests/redis`.

use redis::{Commands as _, Connection};

use crate::processes::Cluster;

fn connect(cluster: &Cluster, node: usize, protocol: &str) -> Connection {
    let url = format!(
        "redis://:{}@{}/1?protocol={protocol}",
        cluster.token(),
        cluster.redis(node)
    );
    let client = redis::Client::open(url).unwrap();
    client
        .get_connection_with_timeout(std::time::Duration::from_mins(1))
        .unwrap()
}

#[test]
fn pipelined_writes_count_once_and_in_order_when_a_leader_is_killed() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    let leader = cluster.leader(0);
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut connections = [
        connect(&cluster, followers[0], "resp2"),
        connect(&cluster, followers[1], "resp3"),
    ];
    let mut count = 0;
    std::thread::scope(|scope| {
        let (mut killer, mut rounds_after) = (None, 0);
        for round in 0.. {
            if round == 2 {
                killer = Some(scope.spawn(|| cluster.kill(&[leader])));
            }
            let mut pipeline = redis::pipe();
            for _ in 0..20 {
                pipeline
                    .incr("count", 1)
                    .cmd("EVAL")
                    .arg("return redis.call('incr', KEYS[1])")
                    .arg(1)
                    .arg("count");
            }
            let replies: Vec<u64> = pipeline.query(&mut connections[round % 2]).unwrap();
            assert_eq!(replies, (count + 1..=count + 40).collect::<Vec<_>>());
            count += 40;
            rounds_after += usize::from(killer.as_ref().is_some_and(std::thread::ScopedJoinHandle::is_finished));
            if rounds_after == 2 {
                break;
            }
        }
    });
    let [first, second] = &mut connections;
    let doubled: (u64,) = redis::transaction(first, &["count"], |connection, pipeline| {
        let current: u64 = connection.get("count")?;
        pipeline.incr("count", current).query(connection)
    })
    .unwrap();
    assert_eq!(doubled.0, 2 * count);
    let keys: Vec<String> = second.scan().unwrap().map(Result::unwrap).collect();
    assert_eq!(keys, ["count"]);
}
