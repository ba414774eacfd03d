//! Watching keys: every change once and in order, whoever tells it; and what is kept by it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryStreamExt;
use generation_client::{Change, ChangeKind, Client, Consistency, Error, Rejected, WatchEvent, WatchStream};
use generation_proto::slot::slot_of;
use generation_proto::{Opcode, ReplyOptions, Status};

use crate::fake::{Act, Authority, FakeNode, key_of_shard, map_of};
use crate::until;

async fn next(stream: &mut WatchStream) -> WatchEvent {
    stream
        .try_next()
        .await
        .unwrap()
        .expect("a watch does not end by itself")
}

async fn change(stream: &mut WatchStream) -> Change {
    match next(stream).await {
        WatchEvent::Change(change) => change,
        other => panic!("{other:?}"),
    }
}

/// Two nodes with the same entries; the first leads.
async fn two(authority: &Authority) -> (FakeNode, FakeNode, Client) {
    let first = FakeNode::start(authority, 1, 2);
    let second = FakeNode::start_beside(authority, 2, 2, &first);
    let nodes = [(1, first.addr, 2), (2, second.addr, 2)];
    for node in [&first, &second] {
        node.set_map(map_of(5, &nodes, 1, 5));
    }
    let client = authority.builder(&[&first]).connect().await.unwrap();
    (first, second, client)
}

#[tokio::test]
async fn every_change_of_the_keys_is_told_and_no_other() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 2);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    client.put("user:0", "before").await.unwrap();
    let mut users = client.watch("user:").start().await.unwrap();
    let mut one = client.watch_key("user:1").keys_only().start().await.unwrap();
    // One request for each core of the node, whatever the number of shards; and one for the key's.
    assert_eq!(node.count(Opcode::Watch), 3);
    let put = client.put("user:1", "Ada").await.unwrap();
    let expected = Change {
        kind: ChangeKind::Put,
        key: "user:1".into(),
        value: "Ada".into(),
        version: put.version(),
        expires_at_ms: None,
        shard: put.meta.shard,
    };
    assert_eq!(change(&mut users).await, expected);
    client.put("job:1", "x").await.unwrap();
    client.put("user:10", "Bob").await.unwrap();
    let deleted = client.delete("user:1").await.unwrap();
    assert_eq!(&change(&mut users).await.key[..], b"user:10");
    assert_eq!(change(&mut users).await.kind, ChangeKind::Delete);
    let first = change(&mut one).await;
    assert_eq!(
        (first.version, first.value.len()),
        (put.version(), 0),
        "without its value"
    );
    assert_eq!(change(&mut one).await.version, deleted.version());
}

#[tokio::test]
async fn a_watch_that_breaks_goes_on_at_another_node_where_it_was() {
    let authority = Authority::new();
    let (first, second, client) = two(&authority).await;
    let mut watch = client.watch("").start().await.unwrap();
    let writer = authority.builder(&[&second]).connect().await.unwrap().exactly_once();
    let mut expected = Vec::new();
    for round in 0..6 {
        for shard in 0..4 {
            let written = writer.put(key_of_shard(shard), format!("{round}")).await.unwrap();
            expected.push((shard, written.version()));
        }
        match round {
            1 | 4 => first.drop_connections(),
            2 => {
                // Some of its shards are led elsewhere, and those alone move.
                second.lead(&[1, 3], 6).await;
            }
            _ => {}
        }
    }
    second.lead(&[0, 2], 7).await;
    until("nobody writes to the first", || writer.metrics().announced == 4).await;
    first.stop();
    for shard in 0..4 {
        let written = writer.put(key_of_shard(shard), "last").await.unwrap();
        expected.push((shard, written.version()));
    }
    let mut reported: BTreeMap<u16, Vec<u64>> = BTreeMap::new();
    for _ in 0..expected.len() {
        let change = change(&mut watch).await;
        reported.entry(change.shard).or_default().push(change.version);
    }
    let mut of_shard: BTreeMap<u16, Vec<u64>> = BTreeMap::new();
    for (shard, version) in expected {
        of_shard.entry(shard).or_default().push(version);
    }
    assert_eq!(reported, of_shard);
}

/// What a client sees that is cut off from a leader which is well for all others.
#[tokio::test]
async fn a_watch_without_events_resumes_while_nobody_reads_it() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let mut watch = client.watch_key("idle").start().await.unwrap();
    for _ in 0..4 {
        let before = node.count(Opcode::Watch);
        node.drop_connections();
        until("it has subscribed again", || node.count(Opcode::Watch) > before).await;
        client.get("idle").await.unwrap();
    }
    let written = client.put("idle", "changed").await.unwrap();
    assert_eq!(change(&mut watch).await.version, written.version());
}

#[tokio::test]
async fn a_follower_tells_where_the_leader_does_not_answer_but_still_leads() {
    let authority = Authority::new();
    let (first, second, client) = two(&authority).await;
    let mut watch = client.watch("").start().await.unwrap();
    let nodes = [(1, first.addr, 2), (2, second.addr, 2)];
    second.set_map(map_of(5, &nodes, 2, 5));
    let writer = authority.builder(&[&second]).connect().await.unwrap();
    second.set_map(map_of(5, &nodes, 1, 5));
    first.stop();
    let mut written = Vec::new();
    for shard in 0..4 {
        let write = writer.put(key_of_shard(shard), "v").await.unwrap();
        written.push((shard, write.version()));
    }
    let mut reported = Vec::new();
    for _ in 0..4 {
        let change = change(&mut watch).await;
        reported.push((change.shard, change.version));
    }
    reported.sort_unstable();
    assert_eq!(reported, written);
}

#[tokio::test]
async fn a_token_goes_on_where_its_watch_was_left() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let mut watch = client.watch("").start().await.unwrap();
    for value in ["1", "2", "3"] {
        client.put("k", value).await.unwrap();
    }
    assert_eq!(&change(&mut watch).await.value[..], b"1");
    let token = watch.token().to_string();
    drop(watch);
    let mut rest = client.watch("").resume(token.parse().unwrap()).start().await.unwrap();
    assert_eq!(&change(&mut rest).await.value[..], b"2");
    assert_eq!(&change(&mut rest).await.value[..], b"3");
}

#[tokio::test]
async fn what_is_missing_is_said_and_listed() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let key = key_of_shard(2);
    client.put(&key, "first").await.unwrap();
    let mut plain = client.watch("").start().await.unwrap();
    let mut whole = client.watch("").with_entries().start().await.unwrap();
    // Until something was heard since the last event of each shard, its token is that of before.
    let mut shown = BTreeMap::new();
    let mut listed = 0;
    let mut take = async |stream: &mut WatchStream, until: usize| {
        listed = 0;
        let mut compacted = 0;
        while listed < until {
            match next(stream).await {
                WatchEvent::Change(change) if change.kind == ChangeKind::Put => {
                    shown.insert(change.key, change.value);
                }
                WatchEvent::Change(change) => _ = shown.remove(&change.key),
                WatchEvent::Compacted { shard } => {
                    compacted += 1;
                    shown.retain(|key, _| key != &key_of_shard(shard));
                }
                WatchEvent::Listed { .. } => listed += 1,
            }
        }
        (compacted, shown.clone())
    };
    let (compacted, there) = take(&mut whole, 4).await;
    assert_eq!((compacted, there.len()), (0, 1));
    client.delete(&key).await.unwrap();
    client.put(key_of_shard(0), "second").await.unwrap();
    node.forget_changes();
    let (compacted, there) = take(&mut whole, 4).await;
    assert_eq!(compacted, 4);
    assert_eq!(there.into_values().collect::<Vec<_>>(), ["second"]);
    let mut missing = 0;
    while missing < 4 {
        missing += usize::from(matches!(next(&mut plain).await, WatchEvent::Compacted { .. }));
    }
}

/// Applies events to `shown` until these shards are listed. No event may report a gap, or take a key back to an older version.
async fn mirror(stream: &mut WatchStream, mut unlisted: Vec<u16>, shown: &mut BTreeMap<Vec<u8>, Change>) {
    while !unlisted.is_empty() {
        match tokio::time::timeout(Duration::from_secs(20), next(stream))
            .await
            .unwrap()
        {
            WatchEvent::Change(change) => {
                let version = change.version;
                let before = shown.insert(change.key.to_vec(), change);
                assert!(before.is_none_or(|before| before.version <= version));
            }
            WatchEvent::Listed { shard } => unlisted.retain(|other| *other != shard),
            gap @ WatchEvent::Compacted { .. } => panic!("{gap:?}"),
        }
    }
}

#[tokio::test]
async fn a_split_during_a_listing_or_before_a_resumption_is_no_gap() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let map = client.known_map();
    let last = map.ranges[0].last;
    let keys = (0..).map(|number| format!("key{number}"));
    // More than a page, all of the first shard.
    let keys: Vec<String> = keys.filter(|key| slot_of(key.as_bytes()) <= last).take(1_200).collect();
    client.multi_put(keys.iter().map(|key| (key, "old"))).await;
    let mut earlier = client.watch("").with_entries().start().await.unwrap();
    let mut resumed = BTreeMap::new();
    mirror(&mut earlier, vec![0, 1, 2, 3], &mut resumed).await;
    let token = earlier.token().clone();
    drop(earlier);

    // The first pages are read before the split, and arrive after the changes that follow it.
    let pages = node.count(Opcode::Entries) + 4;
    node.script(move |seen| match seen.opcode {
        Opcode::Entries if seen.nth < pages => Act::Delay(Duration::from_millis(700)),
        _ => Act::Serve,
    });
    let mut watch = client.watch("").with_entries().start().await.unwrap();
    until("the first pages", || node.count(Opcode::Entries) == pages).await;
    node.split();
    let moved = keys.iter().filter(|key| slot_of(key.as_bytes()) > last / 2);
    let [rewritten, deleted] = [0, 1].map(|skipped| moved.clone().skip(skipped).step_by(100).collect::<Vec<_>>());
    for (rewritten, deleted) in rewritten.iter().zip(&deleted) {
        client.put(rewritten, "new").await.unwrap();
        client.delete(deleted).await.unwrap();
    }
    let mut shown = BTreeMap::new();
    mirror(&mut watch, vec![0, 1, 2, 3, 4], &mut shown).await;
    let mut watch = client.watch("").with_entries().resume(token).start().await.unwrap();
    mirror(&mut watch, vec![4], &mut resumed).await;
    for shown in [shown, resumed] {
        for key in &keys {
            let change = &shown[key.as_bytes()];
            assert_eq!(change.kind == ChangeKind::Delete, deleted.contains(&key), "{key}");
            assert_eq!(change.value == "new", rewritten.contains(&key), "{key}");
        }
    }
}

#[tokio::test]
async fn a_watch_ends_when_it_is_refused_or_nobody_is_there() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    node.script(|_| Act::Refuse(Status::UnknownOperation, ReplyOptions::default()));
    let refused = client.watch("").start().await.unwrap_err();
    assert!(matches!(refused, Error::Rejected(_)), "{refused}");
    node.script(|_| Act::Serve);
    let timeout = Duration::from_millis(200);
    let mut watch = client.watch("").patience(timeout).start().await.unwrap();
    node.stop();
    let error = watch.try_next().await.unwrap_err();
    assert!(matches!(error, Error::NotSent(_)), "{error}");
    assert_eq!(watch.try_next().await.unwrap(), None);
    let long = client.watch(vec![b'k'; 1 << 16]).start().await.unwrap_err();
    assert!(matches!(long, Error::Rejected(Rejected::InvalidArgument(_))), "{long}");
}

/// However often it is asked, and however much happens to the others.
#[tokio::test]
async fn a_watch_ends_when_nobody_has_one_of_its_shards() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let timeout = Duration::from_millis(300);
    let mut watch = client.watch("").patience(timeout).start().await.unwrap();
    node.lose(1);
    let busy = async {
        loop {
            client.put(key_of_shard(0), "v").await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let over = async {
        loop {
            if let Err(error) = watch.try_next().await {
                return error;
            }
        }
    };
    let error = tokio::select! {
        error = over => error,
        _ = busy => unreachable!("it goes on for ever"),
    };
    assert!(matches!(error, Error::NotSent(_)), "{error}");
}

#[tokio::test]
async fn what_is_read_often_is_kept_until_it_changes() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let builder = authority.builder(&[&node]).near_cache("near:", 10_000);
    let client = builder.connect().await.unwrap();
    let other = authority.builder(&[&node]).connect().await.unwrap();
    let read = async |key: &str| client.get(key).stale(Duration::from_mins(1)).await.unwrap();
    other.put("near:1", "one").await.unwrap();
    other.put("far:1", "one").await.unwrap();
    while !read("near:1").await.meta.is_near {}
    let asked = node.count(Opcode::Get);
    for _ in 0..10 {
        let near = read("near:1").await;
        assert_eq!(
            (&near.value().unwrap()[..], near.meta.consistency()),
            (&b"one"[..], "stale")
        );
        assert!(near.meta.age_ms.unwrap() < 60_000);
    }
    // Others of the same thread get to run meanwhile.
    let other_task = tokio::spawn(async {});
    for _ in 0..1_000 {
        read("near:1").await;
    }
    assert!(other_task.is_finished(), "whoever reads in a loop holds everybody up");
    assert_eq!(node.count(Opcode::Get), asked, "nobody was asked");
    assert!(!read("far:1").await.meta.is_near);
    assert!(!client.get("near:1").await.unwrap().meta.is_near, "linearizable");
    other.put("near:1", "two").await.unwrap();
    let mut last = read("near:1").await;
    while last.value().unwrap() != "two" {
        last = read("near:1").await;
    }
    // Its own writes are seen at once.
    client.put("near:1", "three").await.unwrap();
    let own = client
        .get("near:1")
        .consistency(Consistency::ReadYourWrites)
        .await
        .unwrap();
    assert_eq!(own.value().unwrap(), "three");
    until("a change was noticed", || {
        client.metrics().near.unwrap().invalidations > 0
    })
    .await;
    assert!(client.metrics().near.unwrap().hits >= 10);
    // Without a watch nothing is answered here.
    node.script(|seen| match seen.opcode {
        Opcode::Watch => Act::Refuse(Status::Busy, ReplyOptions::default()),
        _ => Act::Serve,
    });
    node.drop_connections();
    while read("near:1").await.meta.is_near {}
    for _ in 0..10 {
        assert!(!read("near:1").await.meta.is_near);
    }
}
