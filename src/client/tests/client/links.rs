//! Transfers that outlast an attempt's time, and replicas that this client cannot use.

use std::time::Duration;

use generation_client::{Client, ConnectError, Error, NotSent};
use generation_proto::options::Moved;
use generation_proto::{Opcode, Status};

use crate::fake::{Act, Authority, FakeNode, map_of};

/// Three nodes with the same entries, and a client whose map names `leader`. Node 1 is the seed.
async fn three(authority: &Authority, leader: u64) -> (Vec<FakeNode>, Client) {
    let first = FakeNode::start(authority, 1, 1);
    let others = [2, 3].map(|id| FakeNode::start_beside(authority, id, 1, &first));
    let nodes: Vec<_> = [first].into_iter().chain(others).collect();
    let places: Vec<_> = (1..).zip(&nodes).map(|(id, node)| (id, node.addr, 1)).collect();
    for node in &nodes {
        node.set_map(map_of(1, &places, leader, 1));
    }
    let builder = authority.builder(&[&nodes[0]]).timeout(Duration::from_secs(20));
    let client = builder.connect().await.unwrap();
    (nodes, client)
}

fn count(nodes: &[FakeNode], opcode: Opcode) -> usize {
    nodes.iter().map(|node| node.count(opcode)).sum()
}

#[tokio::test]
async fn a_large_value_that_is_arriving_is_not_asked_for_again() {
    let (nodes, client) = three(&Authority::new(), 1).await;
    let value = vec![7; 500_000];
    client.put("k", &value).await.unwrap();
    for node in &nodes {
        node.script(|seen| match seen.opcode {
            Opcode::Get => Act::Trickle(Duration::from_millis(200)),
            _ => Act::Serve,
        });
    }
    let entry = client.get("k").await.unwrap();
    assert_eq!(entry.entry.unwrap().value, value);
    assert_eq!(count(&nodes, Opcode::Get), 1);
}

#[tokio::test]
async fn a_large_write_in_a_session_is_not_sent_again_to_the_same_leader() {
    let (nodes, client) = three(&Authority::new(), 1).await;
    nodes[0].script(|seen| match seen.opcode {
        Opcode::Put => Act::Delay(Duration::from_millis(1_500)),
        _ => Act::Serve,
    });
    client.exactly_once().put("k", &vec![7; 500_000]).await.unwrap();
    assert_eq!(count(&nodes, Opcode::Put), 1);
}

#[tokio::test]
async fn a_misconfigured_replica_fails_no_request_that_others_can_serve() {
    for request in 0..5 {
        // The map is out of date: the others serve.
        let (nodes, client) = three(&Authority::new(), 2).await;
        nodes[1].refuse_hello(Status::UnsupportedVersion);
        match request {
            0 => drop(client.get("k").await.unwrap()),
            1 => drop(client.put("k", "v").await.unwrap()),
            2 => drop(client.exactly_once().put("k", "v").await.unwrap()),
            3 => assert!(client.multi_get(["a", "b", "c", "d"]).await.iter().all(Result::is_ok)),
            _ => assert!(
                client
                    .multi_put([("a", "v"), ("b", "v")])
                    .await
                    .iter()
                    .all(Result::is_ok)
            ),
        }
    }
}

#[tokio::test]
async fn a_write_that_only_a_misconfigured_leader_can_serve_fails_with_the_reason() {
    let (nodes, client) = three(&Authority::new(), 2).await;
    nodes[1].refuse_hello(Status::UnsupportedVersion);
    for node in [&nodes[0], &nodes[2]] {
        node.script(|_| {
            Act::Move(Moved {
                epoch: 1,
                term: 1,
                leader: 2,
                core: 0,
            })
        });
    }
    let error = client.put("k", "v").await.unwrap_err();
    let Error::NotSent(NotSent::Connect(cause)) = &error else {
        panic!("{error}");
    };
    assert!(matches!(**cause, ConnectError::Version { .. }), "{error}");
    assert!(count(&nodes, Opcode::Put) < 20, "it went on until its deadline");
}
