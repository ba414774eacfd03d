//! Who is asked what any replica may answer, and what becomes of nodes that do not answer.

use std::time::{Duration, Instant};

use generation_client::{BreakerState, Client, ClientBuilder, Consistency, Error, RetryPolicy, State};
use generation_proto::options::{Moved, ReplyOptions};
use generation_proto::{Opcode, Status};

use crate::fake::{Act, Authority, FakeNode, key_of_shard, map_of};
use crate::{connect_in_time, until};

const AGE: Duration = Duration::from_secs(1);

/// Three nodes with the same entries, of which the first leads everything, and a client without a single retry.
async fn three(authority: &Authority) -> (Vec<FakeNode>, Client) {
    three_for(authority, |builder| builder).await
}

/// The same, with a client configured in this way too. The nodes are in the zones a, b and c.
async fn three_for(
    authority: &Authority,
    build: impl FnOnce(ClientBuilder) -> ClientBuilder,
) -> (Vec<FakeNode>, Client) {
    let first = FakeNode::start(authority, 1, 1);
    let second = FakeNode::start_beside(authority, 2, 1, &first);
    let third = FakeNode::start_beside(authority, 3, 1, &first);
    let nodes = vec![first, second, third];
    let mut map = map_of(
        1,
        &[(1, nodes[0].addr, 1), (2, nodes[1].addr, 1), (3, nodes[2].addr, 1)],
        1,
        1,
    );
    for (node, zone) in map.nodes.iter_mut().zip(["a", "b", "c"]) {
        zone.clone_into(&mut node.zone);
    }
    for node in &nodes {
        node.set_map(map.clone());
    }
    let policy = RetryPolicy {
        budget_capacity: 0,
        ..RetryPolicy::default()
    };
    let client = build(authority.builder(&[&nodes[0]]).retry(policy));
    let client = client.connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    (nodes, client)
}

fn counts(nodes: &[FakeNode], opcode: Opcode) -> Vec<usize> {
    nodes.iter().map(|node| node.count(opcode)).collect()
}

#[tokio::test]
async fn relaxed_reads_are_spread_over_the_replicas_and_linearizable_ones_go_to_the_leader() {
    let authority = Authority::new();
    let (nodes, client) = three(&authority).await;
    for _ in 0..100 {
        assert_eq!(client.get("k").await.unwrap().meta.node, 1);
    }
    assert_eq!(counts(&nodes, Opcode::Get), [100, 0, 0]);
    let spread = async {
        for n in 0.. {
            let read = match n % 3 {
                0 => client.get("k").stale(AGE).await,
                1 => client.get("k").read_your_writes().await,
                _ => client.get("k").session(client.session_token()).await,
            };
            assert_eq!(read.unwrap().value().unwrap(), "v");
            if counts(&nodes, Opcode::Get).iter().all(|&count| count > 10) {
                break;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), spread).await.unwrap();
}

#[tokio::test]
async fn without_follower_reads_the_leader_is_asked_for_as_long_as_it_answers() {
    let authority = Authority::new();
    let (nodes, client) = three_for(&authority, |builder| {
        builder.follower_reads(false).hedge(None).retry(RetryPolicy::default())
    })
    .await;
    for _ in 0..50 {
        assert_eq!(client.get("k").stale(AGE).await.unwrap().meta.node, 1);
        let read = client.multi_get(["k"]).read_your_writes().await;
        assert_eq!(read[0].as_ref().unwrap().value().unwrap(), "v");
    }
    assert_eq!(counts(&nodes, Opcode::Get), [50, 0, 0]);
    assert_eq!(counts(&nodes, Opcode::MultiGet), [50, 0, 0]);
    nodes[0].script(|_| Act::Refuse(Status::ShuttingDown, ReplyOptions::default()));
    let instead = client.get("k").stale(AGE).await.unwrap();
    assert_ne!(instead.meta.node, 1);
}

#[tokio::test]
async fn relaxed_reads_stay_in_the_zone_of_the_client_while_somebody_answers_there() {
    let authority = Authority::new();
    let (nodes, client) = three_for(&authority, |builder| {
        builder.zone("c").hedge(None).retry(RetryPolicy::default())
    })
    .await;
    // The first reads may go elsewhere: there is no connection to the zone yet.
    let mut in_a_row = 0;
    let stays = async {
        while in_a_row < 50 {
            let node = client.get("k").stale(AGE).await.unwrap().meta.node;
            in_a_row = if node == 3 { in_a_row + 1 } else { 0 };
        }
    };
    tokio::time::timeout(Duration::from_secs(20), stays).await.unwrap();
    nodes[2].script(|_| Act::Refuse(Status::ShuttingDown, ReplyOptions::default()));
    assert_ne!(client.get("k").stale(AGE).await.unwrap().meta.node, 3);
}

/// Reads linearizably with `get` or `multi_get`, and returns the node that has served.
async fn serving(client: &Client, opcode: Opcode) -> u64 {
    let reply = match opcode {
        Opcode::Get => client.get("k").await,
        _ => client.multi_get(["k"]).await.remove(0),
    };
    reply.unwrap().meta.node
}

/// Three nodes, and a client without a single retry whose linearizable reads go to the third.
async fn three_with_zone(authority: &Authority, opcode: Opcode) -> (Vec<FakeNode>, Client) {
    let (nodes, client) = three_for(authority, |builder| builder.zone("c")).await;
    wait_until_served_by(3, &client, opcode).await;
    (nodes, client)
}

async fn wait_until_served_by(node: u64, client: &Client, opcode: Opcode) {
    let reading = async {
        while serving(client, opcode).await != node {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), reading).await.unwrap();
}

#[tokio::test]
async fn a_linearizable_read_that_the_zone_does_not_serve_goes_to_the_leader_at_no_cost() {
    let moved = Moved {
        epoch: 1,
        term: 1,
        leader: 1,
        core: 0,
    };
    let acts: [fn(Moved) -> Act; 4] = [
        Act::Move,
        |_| Act::Refuse(Status::NoQuorum, ReplyOptions::default()),
        |_| Act::Never,
        |_| Act::Close,
    ];
    for opcode in [Opcode::Get, Opcode::MultiGet] {
        for act in acts {
            let authority = Authority::new();
            let (nodes, client) = three_with_zone(&authority, opcode).await;
            nodes[2].script(move |_| act(moved));
            assert_ne!(serving(&client, opcode).await, 3);
            assert_eq!(client.metrics().retries, 0);
        }
    }
}

#[tokio::test]
async fn a_follower_in_the_zone_that_fails_is_left_alone_for_a_while() {
    for opcode in [Opcode::Get, Opcode::MultiGet] {
        let authority = Authority::new();
        let (nodes, client) = three_with_zone(&authority, opcode).await;
        nodes[2].script(|_| Act::Refuse(Status::NoQuorum, ReplyOptions::default()));
        let before = nodes[2].count(opcode);
        for _ in 0..100 {
            assert_eq!(serving(&client, opcode).await, 1);
        }
        let asked = nodes[2].count(opcode) - before;
        assert!(asked < 10, "{asked}");
        nodes[2].script(|_| Act::Serve);
        wait_until_served_by(3, &client, opcode).await;
    }
}

#[tokio::test]
async fn linearizable_reads_leave_a_slow_follower_in_the_zone() {
    let authority = Authority::new();
    let (nodes, client) = three_with_zone(&authority, Opcode::Get).await;
    nodes[2].script(|_| Act::Delay(Duration::from_millis(150)));
    wait_until_served_by(1, &client, Opcode::Get).await;
    nodes[2].script(|_| Act::Serve);
    wait_until_served_by(3, &client, Opcode::Get).await;
}

#[tokio::test]
async fn a_slow_replica_is_asked_seldom() {
    let authority = Authority::new();
    let (nodes, client) = three(&authority).await;
    nodes[2].script(|_| Act::Delay(Duration::from_millis(200)));
    for _ in 0..200 {
        client.get("k").stale(AGE).await.unwrap();
    }
    let counts = counts(&nodes, Opcode::Get);
    assert!(counts[2] < 20 && counts[0] > 20 && counts[1] > 20, "{counts:?}");
}

#[tokio::test]
async fn what_a_replica_cannot_tell_is_asked_of_the_leader_at_no_cost() {
    let authority = Authority::new();
    let (nodes, client) = three(&authority).await;
    let moved = Moved {
        epoch: 1,
        term: 1,
        leader: 1,
        core: 0,
    };
    nodes[1].script(|_| Act::Refuse(Status::TooStale, ReplyOptions::default()));
    nodes[2].script(move |_| Act::Move(moved));
    let maps = counts(&nodes, Opcode::Map);
    for _ in 0..100 {
        assert_eq!(client.get("k").stale(AGE).await.unwrap().meta.node, 1);
    }
    let asked = counts(&nodes, Opcode::Get);
    assert!(asked[0] == 100 && asked[1] > 0 && asked[2] > 0, "{asked:?}");
    assert_eq!(counts(&nodes, Opcode::Map), maps, "there is nothing to learn from that");
    let metrics = client.metrics();
    assert_eq!((metrics.redirects as usize, metrics.retries), (asked[1] + asked[2], 0));
    // Whoever leads is as fresh as can be, so what it refuses is refused.
    nodes[0].script(|_| Act::Refuse(Status::TooStale, ReplyOptions::default()));
    let error = client.get("k").stale(AGE).await.unwrap_err();
    assert_eq!((error.code(), error.state()), ("too_stale", State::NotSent));
}

#[tokio::test]
async fn batches_of_relaxed_reads_are_spread_and_fall_back_too() {
    let authority = Authority::new();
    let (nodes, client) = three(&authority).await;
    let keys: Vec<Vec<u8>> = (0..4).map(key_of_shard).collect();
    for key in &keys {
        client.put(key, "v").await.unwrap();
    }
    for node in &nodes[1..] {
        node.refuse_key(keys[3].clone(), Status::TooStale);
    }
    for consistency in [Consistency::Stale(AGE), Consistency::ReadYourWrites] {
        for _ in 0..20 {
            for read in client.multi_get(&keys).consistency(consistency.clone()).await {
                assert!(read.unwrap().is_found());
            }
        }
    }
    let counts = counts(&nodes, Opcode::MultiGet);
    assert!(counts.iter().all(|&count| count > 0), "{counts:?}");
}

#[tokio::test]
async fn a_replica_without_a_connection_is_passed_over_and_no_read_fails_for_it() {
    let authority = Authority::new();
    let (nodes, _) = three(&authority).await;
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let dead = silent.local_addr().unwrap();
    nodes[0].set_map(map_of(
        1,
        &[(1, nodes[0].addr, 1), (2, nodes[1].addr, 1), (3, dead, 1)],
        1,
        1,
    ));
    nodes[1].stop();
    // Longer than the test takes: a read that waits for one of them shows.
    let patient = authority.builder(&[&nodes[0]]).connect_timeout(Duration::from_mins(1));
    let client = patient.connect().await.unwrap();
    let begin = Instant::now();
    for _ in 0..200 {
        assert_eq!(client.get("k").stale(AGE).await.unwrap().meta.node, 1);
    }
    assert!(
        begin.elapsed() < Duration::from_secs(30),
        "no read waits for a connection"
    );
    let impatient = authority
        .builder(&[&nodes[0]])
        .connect_timeout(Duration::from_millis(200));
    let client = connect_in_time(impatient).await;
    let error = loop {
        client.get("k").stale(AGE).await.unwrap();
        match client.ping_node(3).await.unwrap_err() {
            error if error.code() == "node_down" => break error,
            error => assert_eq!(error.code(), "no_answer", "{error}"),
        }
    };
    assert_eq!(error.state(), State::NotSent);
    let reported = error.to_string();
    assert!(
        reported.contains("node 3")
            && reported.contains(&dead.to_string())
            && reported.contains("has not answered for"),
        "{reported}"
    );
}

#[tokio::test]
async fn a_replica_that_keeps_silent_is_left_alone_until_a_probe_finds_it_well() {
    let authority = Authority::new();
    let (nodes, client) = three(&authority).await;
    nodes[2].script(|_| Act::Never);
    let read = || client.get("k").stale(AGE).send();
    while nodes[2].count(Opcode::Get) < 3 {
        let in_a_hurry = client.get("k").stale(AGE).timeout(Duration::from_millis(300));
        drop(in_a_hurry.await);
    }
    let asked = nodes[2].count(Opcode::Get);
    let seen = client.metrics().nodes[2].clone();
    assert_eq!((seen.node, seen.breaker, seen.failures), (3, BreakerState::Open, 3));
    assert!(seen.silent_for.unwrap() > Duration::ZERO && seen.requests >= 3 && seen.outstanding == 0);
    for _ in 0..200 {
        read().await.unwrap();
    }
    assert_eq!(nodes[2].count(Opcode::Get), asked, "nobody has to wait for it");
    nodes[2].script(|_| Act::Serve);
    let found_well = async {
        while nodes[2].count(Opcode::Get) == asked {
            read().await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), found_well).await.unwrap();
    assert!(nodes[2].count(Opcode::Ping) > 0);
    let seen = client.metrics().nodes[2].clone();
    assert_eq!(
        (seen.breaker, seen.failures, seen.silent_for),
        (BreakerState::Closed, 0, None)
    );
    assert!(seen.latency.is_some());
}

#[tokio::test]
async fn with_no_replica_left_relaxed_reads_fail_at_once_and_linearizable_requests_go_on() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    node.script(|_| Act::Never);
    for _ in 0..3 {
        let lost = client.put("k", "v").timeout(Duration::from_millis(260)).await;
        assert_eq!(lost.unwrap_err().state(), State::InDoubt);
    }
    let error = client.get("k").stale(AGE).await.unwrap_err();
    assert_eq!(error.code(), "node_down");
    assert!(matches!(
        client.multi_get(["k"]).stale(AGE).await[0],
        Err(Error::NotSent(_))
    ));
    let asked = node.count(Opcode::Get);
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.get("k").await }
    });
    until("it was sent all the same", || node.count(Opcode::Get) > asked).await;
    node.script(|_| Act::Serve);
    // Its answer is as good as that of a probe.
    client.put("k", "v").await.unwrap();
    client.get("k").stale(AGE).await.unwrap();
    waiting.abort();
}

#[tokio::test]
async fn a_linearizable_read_that_its_leader_does_not_answer_is_asked_of_a_follower() {
    let authority = Authority::new();
    let (nodes, _) = three(&authority).await;
    let client = authority.builder(&[&nodes[0]]).connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    nodes[0].script(|_| Act::Never);
    // A new map names the silent leader again before a follower is connected.
    nodes[0].delay(Opcode::Map, Duration::from_millis(50));
    for follower in &nodes[1..] {
        follower.delay(Opcode::Hello, Duration::from_millis(200));
    }
    let one = client.get("k").send();
    let several = client.multi_get(["k", "l"]).send();
    let (one, several) = tokio::join!(one, several);
    assert_ne!(one.unwrap().meta.node, 1);
    assert_ne!(several[0].as_ref().unwrap().meta.node, 1);
    assert_eq!((nodes[0].count(Opcode::Get), nodes[0].count(Opcode::MultiGet)), (1, 1));
    // A write is the leader's alone: what became of it is unknown, and it is not sent again.
    let written = client.put("k", "w").timeout(Duration::from_millis(1500)).await;
    assert_eq!(written.unwrap_err().state(), State::InDoubt);
    assert_eq!(counts(&nodes, Opcode::Put), [3, 0, 0]);
}

#[tokio::test]
async fn without_budget_or_another_replica_a_slow_read_is_waited_for() {
    let authority = Authority::new();
    let (nodes, without_budget) = three(&authority).await;
    let alone = FakeNode::start(&authority, 1, 1);
    let single = authority.builder(&[&alone]).connect().await.unwrap();
    for node in [&nodes[0], &alone] {
        node.script(|_| Act::Delay(Duration::from_millis(1300)));
    }
    let (first, second) = tokio::join!(without_budget.get("k").send(), single.get("k").send());
    assert_eq!((first.unwrap().meta.node, second.unwrap().meta.node), (1, 1));
    assert_eq!(
        (counts(&nodes, Opcode::Get), alone.count(Opcode::Get)),
        (vec![1, 0, 0], 1)
    );
}
