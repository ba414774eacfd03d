//! Leaders that nodes tell of without being asked, and leaders that die while requests are under way to them.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use generation_client::{Client, State};
use generation_proto::Opcode;
use generation_proto::options::Moved;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::fake::{Act, Authority, FakeNode, key_of_shard, map_of};
use crate::until;

/// What freezes a node: it says when it stands, and goes on when the other end is gone.
type Freeze = (mpsc::Sender<()>, mpsc::Receiver<()>);

/// A node on a thread of its own that can be stopped, so that nothing at all is heard of it.
struct Apart {
    node: Option<FakeNode>,
    orders: UnboundedSender<Freeze>,
}

impl Apart {
    fn start(authority: &Arc<Authority>) -> Self {
        let (orders, mut ordered) = unbounded_channel::<Freeze>();
        let (sender, receiver) = mpsc::channel();
        let authority = Arc::clone(authority);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                sender.send(FakeNode::start(&authority, 1, 1)).unwrap();
                while let Some((stands, thaw)) = ordered.recv().await {
                    stands.send(()).unwrap();
                    // Ends when the other end is dropped.
                    let _ = thaw.recv();
                }
            });
        });
        let node = Some(receiver.recv().unwrap());
        Self { node, orders }
    }

    fn node(&self) -> &FakeNode {
        self.node.as_ref().unwrap()
    }

    /// Stops it for as long as the result is kept.
    fn freeze(&self) -> mpsc::Sender<()> {
        let (stands, standing) = mpsc::channel();
        let (thaw, thawed) = mpsc::channel();
        self.orders.send((stands, thawed)).unwrap();
        standing.recv().unwrap();
        thaw
    }
}

/// Node 1, which leads everything and can be frozen, node 2 with the same entries, and a client that is connected to `connected` of them.
async fn two(connected: usize) -> (Apart, FakeNode, Client) {
    let authority = Arc::new(Authority::new());
    let first = Apart::start(&authority);
    let second = FakeNode::start_beside(&authority, 2, 1, first.node());
    let nodes = [(1, first.node().addr, 1), (2, second.addr, 1)];
    for node in [first.node(), &second] {
        node.set_map(map_of(5, &nodes, 1, 5));
    }
    let client = authority.builder(&[first.node()]).connect().await.unwrap();
    client.ping_node(1).await.unwrap();
    if connected > 1 {
        client.ping_node(2).await.unwrap();
        until("node 2 is listened to", || second.listeners() == 1).await;
    }
    (first, second, client)
}

#[tokio::test]
async fn the_first_request_after_a_leader_has_moved_goes_to_the_new_one() {
    let (first, second, client) = two(2).await;
    let key = key_of_shard(3);
    client.put(&key, "before").await.unwrap();
    assert_eq!(client.metrics().announced, 0);
    second.lead(&[3], 6).await;
    until("it is heard", || client.metrics().announced == 1).await;
    assert_eq!(client.put(&key, "after").await.unwrap().meta.node, 2);
    assert_eq!(client.put(key_of_shard(0), "elsewhere").await.unwrap().meta.node, 1);
    // An older term is no news, and neither is the same again.
    second.lead(&[3], 6).await;
    second.lead(&[0, 1, 3], 5).await;
    second.lead(&[1], 6).await;
    until("what came behind it is heard", || client.metrics().announced == 2).await;
    assert_eq!(client.put(key_of_shard(0), "elsewhere").await.unwrap().meta.node, 1);
    let metrics = client.metrics();
    assert_eq!((metrics.redirects, metrics.retries), (0, 0));
    assert_eq!((first.node().count(Opcode::Put), second.count(Opcode::Put)), (3, 1));
}

#[tokio::test]
async fn a_request_under_way_to_a_leader_that_died_is_settled_when_there_is_another() {
    let (first, second, client) = two(2).await;
    let key = key_of_shard(0);
    client.put(&key, "0").await.unwrap();
    let once = client.exactly_once();
    once.incr(&key, 1).await.unwrap();
    let _frozen = first.freeze();
    // Far longer than the test takes: none of these may wait for its time to be over.
    let timeout = Duration::from_mins(10);
    let write = tokio::spawn({
        let client = client.clone();
        let key = key.clone();
        async move { client.incr(&key, 100).timeout(timeout).await }
    });
    let numbered = tokio::spawn({
        let key = key.clone();
        async move { once.incr(&key, 10).timeout(timeout).await }
    });
    let large = tokio::spawn({
        let client = client.clone();
        async move { client.put(key_of_shard(0), vec![7; 200_000]).timeout(timeout).await }
    });
    until("they are under way", || client.in_flight() >= 3).await;
    // With time to spare, so that silence is noticed before and after the news.
    second.lead(&[0], 6).await;
    let error = write.await.unwrap().unwrap_err();
    assert_eq!(error.state(), State::InDoubt, "{error}");
    assert!(error.to_string().contains("the shard has a new leader"), "{error}");
    assert_eq!(large.await.unwrap().unwrap_err().state(), State::InDoubt);
    // Within a session it is repeated, under the same number, at the new leader.
    assert_eq!(numbered.await.unwrap().unwrap().counter, 11);
    assert_eq!(second.count(Opcode::Incr), 1);
    let read = client.get(&key).timeout(timeout).await.unwrap();
    assert_eq!((read.meta.node, &read.value().unwrap()[..]), (2, &b"11"[..]));
}

#[tokio::test]
async fn what_was_not_sent_to_a_silent_leader_goes_to_its_successor() {
    let (first, second, client) = two(2).await;
    let key = key_of_shard(0);
    let timeout = Duration::from_mins(10);
    let _frozen = first.freeze();
    let put = |key: Vec<u8>| {
        let client = client.clone();
        tokio::spawn(async move { client.put(key, "v").timeout(timeout).await })
    };
    // The first write finds out that nothing is heard.
    let lost = put(key.clone());
    until("it is under way", || client.in_flight() >= 1).await;
    until("the node is known to be silent", || client.metrics().nodes[0].silent).await;
    let waiting: Vec<_> = (0..10).map(|_| put(key.clone())).collect();
    tokio::task::yield_now().await;
    second.lead(&[0], 6).await;
    for write in waiting {
        assert_eq!(write.await.unwrap().unwrap().meta.node, 2);
    }
    assert_eq!(lost.await.unwrap().unwrap_err().state(), State::InDoubt);
    assert_eq!(second.count(Opcode::Put), 10);
}

#[tokio::test]
async fn a_new_client_does_not_wait_for_its_handshake_with_a_leader_that_was_replaced() {
    let authority = Arc::new(Authority::new());
    let first = Apart::start(&authority);
    let second = FakeNode::start_beside(&authority, 2, 1, first.node());
    second.set_map(map_of(5, &[(1, first.node().addr, 1), (2, second.addr, 1)], 1, 5));
    let _frozen = first.freeze();
    let timeout = Duration::from_mins(10);
    let builder = authority.builder(&[&second]).connect_timeout(timeout);
    let client = builder.connect().await.unwrap();
    until("node 2 is listened to", || second.listeners() == 1).await;
    let write = tokio::spawn(async move { client.put(key_of_shard(0), "v").timeout(timeout).await });
    tokio::task::yield_now().await;
    second.lead(&[0], 6).await;
    until("the write is answered", || write.is_finished()).await;
    assert_eq!(write.await.unwrap().unwrap().meta.node, 2);
}

#[tokio::test]
async fn a_silent_leader_that_is_heard_again_gets_what_waited_for_it() {
    let (first, second, client) = two(2).await;
    let frozen = first.freeze();
    let put = |value: &'static str| {
        let client = client.clone();
        tokio::spawn(async move {
            let put = client.put(key_of_shard(0), value);
            put.timeout(Duration::from_mins(10)).await
        })
    };
    let early = put("early");
    until("the node is known to be silent", || client.metrics().nodes[0].silent).await;
    let late = put("late");
    tokio::task::yield_now().await;
    drop(frozen);
    for write in [early, late] {
        assert_eq!(write.await.unwrap().unwrap().meta.node, 1);
    }
    assert_eq!((first.node().count(Opcode::Put), second.count(Opcode::Put)), (2, 0));
}

#[tokio::test]
async fn a_client_that_hears_nothing_of_its_only_node_connects_to_another() {
    let (first, second, client) = two(1).await;
    assert_eq!(second.connections(), 0);
    let _frozen = first.freeze();
    let write = tokio::spawn({
        let client = client.clone();
        async move {
            let put = client.put(key_of_shard(0), "v");
            put.timeout(Duration::from_mins(10)).await
        }
    });
    until("node 2 is listened to", || second.listeners() >= 1).await;
    second.lead(&[0], 6).await;
    assert_eq!(write.await.unwrap().unwrap_err().state(), State::InDoubt);
}

#[tokio::test]
async fn a_live_leader_that_was_replaced_may_still_answer() {
    let (first, second, client) = two(2).await;
    first.node().script(|seen| match seen.opcode {
        Opcode::Put => Act::Delay(Duration::from_millis(400)),
        _ => Act::Serve,
    });
    let write = tokio::spawn({
        let client = client.clone();
        async move { client.put(key_of_shard(0), "v").await }
    });
    until("it is under way", || first.node().count(Opcode::Put) == 1).await;
    second.lead(&[0], 6).await;
    // It acknowledges what it receives, so it is no silent one.
    assert_eq!(write.await.unwrap().unwrap().meta.node, 1);
}

/// Has a node answer `Moved` to reads and writes, unless it is asked to forward them.
fn follow_node_1(node: &FakeNode) {
    node.script(|seen| {
        if seen.key.is_empty() || seen.asks_to_forward {
            return Act::Serve;
        }
        Act::Move(Moved {
            epoch: 1,
            term: 5,
            leader: 1,
            core: 0,
        })
    });
}

#[tokio::test]
async fn another_node_forwards_while_the_leader_is_out_of_reach() {
    let (first, second, client) = two(2).await;
    follow_node_1(&second);
    let key = key_of_shard(0);
    let timeout = Duration::from_mins(1);
    let frozen = first.freeze();
    let sent = tokio::spawn({
        let client = client.clone();
        async move { client.incr(key_of_shard(1), 1).timeout(Duration::from_mins(10)).await }
    });
    until("the node is known to be silent", || client.metrics().nodes[0].silent).await;
    assert_eq!(client.put(&key, "v").timeout(timeout).await.unwrap().meta.node, 2);
    assert_eq!(client.get(&key).timeout(timeout).await.unwrap().meta.node, 2);
    assert_eq!(
        second.count(Opcode::Incr),
        0,
        "what was sent to the leader is not sent again"
    );
    drop(frozen);
    assert_eq!(sent.await.unwrap().unwrap().counter, 1);
    assert_eq!(client.put(&key, "v").timeout(timeout).await.unwrap().meta.node, 1);
}
