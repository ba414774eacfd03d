//! Nodes that the client reaches at other addresses than the map's or from some ports only, and nodes that are cut off from the others.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use generation_proto::Opcode;
use generation_proto::map::NodeState;

use crate::fake::{Authority, FakeNode, key_of_shard, map_of};

fn three(authority: &Authority) -> Vec<FakeNode> {
    let first = FakeNode::start(authority, 1, 2);
    let others = [2, 3].map(|id| FakeNode::start_beside(authority, id, 2, &first));
    [first].into_iter().chain(others).collect()
}

/// Gives the nodes a map in which node 2 leads, with the addresses of sockets that answer nothing.
fn hide(nodes: &[FakeNode]) -> [UdpSocket; 3] {
    let silent = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let places: Vec<_> = (1..)
        .zip(&silent)
        .map(|(id, socket)| (id, socket.local_addr().unwrap(), 2))
        .collect();
    for node in nodes {
        node.set_map(map_of(1, &places, 2, 1));
    }
    silent
}

#[tokio::test]
async fn one_published_port_is_enough_and_shows_as_a_detour() {
    let authority = Authority::new();
    let nodes = three(&authority);
    let _silent = hide(&nodes);
    let client = authority
        .builder(&[&nodes[2]])
        .timeout(Duration::from_secs(20))
        .connect()
        .await
        .unwrap();
    client.ping().await.unwrap();
    for key in [0, 1].map(key_of_shard) {
        client.put(&key, "v").await.unwrap();
        assert!(client.get(&key).read_your_writes().await.unwrap().is_found());
        client.map().await.unwrap();
    }
    let detours = client.detours();
    assert!(detours.forwarded > 0 && detours.bypassed.contains(&2), "{detours:?}");
    assert_eq!(detours.through_seeds, [(3, nodes[2].addr)].into());
}

#[tokio::test]
async fn requests_with_short_timeouts_come_to_bypass_a_leader_too() {
    let authority = Authority::new();
    let nodes = three(&authority);
    let _silent = hide(&nodes);
    let builder = authority.builder(&[&nodes[0]]).connect_timeout(Duration::from_mins(1));
    let client = builder.connect().await.unwrap();
    for _ in 0..20 {
        client.map().await.unwrap();
        let _ = client.put("k", "v").timeout(Duration::from_millis(200)).await;
    }
    assert!(client.detours().bypassed.contains(&2));
}

#[tokio::test]
async fn with_a_published_port_for_each_node_each_is_reached() {
    let authority = Authority::new();
    let nodes = three(&authority);
    let _silent = hide(&nodes);
    let client = authority.builder(&Vec::from_iter(&nodes)).connect().await.unwrap();
    for (id, node) in (1..).zip(&nodes) {
        client.ping_node(id).await.unwrap();
        assert_eq!(client.detours().through_seeds[&id], node.addr);
    }
}

#[tokio::test]
async fn the_map_of_a_seed_that_is_cut_off_is_passed_over() {
    let authority = Authority::new();
    let nodes = three(&authority);
    let places: Vec<_> = (1..).zip(&nodes).map(|(id, node)| (id, node.addr, 2)).collect();
    for (node, leader) in nodes.iter().zip([1, 2, 2]) {
        let mut map = map_of(1, &places, leader, leader);
        for other in map.nodes.iter_mut().filter(|other| (other.id == 1) != (leader == 1)) {
            other.state = NodeState::Down;
        }
        node.set_map(map);
    }
    let client = authority.builder(&[&nodes[0]]).connect().await.unwrap();
    assert_eq!(client.map().await.unwrap().nodes[0].state, NodeState::Down);
    assert_eq!(client.put("k", "v").await.unwrap().meta.node, 2);
    assert_eq!(nodes[0].count(Opcode::Put), 0);
}

/// Relays datagrams between a node and a client, except those from the first port that the client uses.
async fn drop_first_flow(socket: tokio::net::UdpSocket, node: SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let mut dead = None;
    let mut client = node;
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        if from == node {
            socket.send_to(&buffer[..len], client).await.unwrap();
        } else if *dead.get_or_insert(from) != from {
            client = from;
            socket.send_to(&buffer[..len], node).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_source_port_that_gets_no_answer_is_left() {
    let authority = Authority::new();
    let nodes = three(&authority);
    let firewall = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let places = [(1, nodes[0].addr, 1), (2, firewall.local_addr().unwrap(), 1)];
    for node in &nodes {
        node.set_map(map_of(1, &places, 1, 1));
    }
    tokio::spawn(drop_first_flow(firewall, nodes[1].addr));
    let client = authority
        .builder(&[&nodes[0]])
        .timeout(Duration::from_secs(20))
        .connect()
        .await
        .unwrap();
    client.ping_node(2).await.unwrap();
}

#[tokio::test]
async fn the_error_says_why_the_http_port_of_a_silent_seed_is_no_way_in() {
    use tokio::io::AsyncWriteExt as _;

    let (listener, _silent) = loop {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(silent) = UdpSocket::bind(listener.local_addr().unwrap()) {
            break (listener, silent);
        }
    };
    let builder = Authority::new().builder(&[]);
    let connecting = builder.seed(listener.local_addr().unwrap().to_string()).connect();
    // What the plaintext listener of a node before 0.8.0 answers to TLS.
    let answering = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        stream
    };
    let (refused, _stream) = tokio::join!(connecting, answering);
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("the node is older than 0.8.0"), "{refused}");
}
