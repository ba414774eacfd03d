//! Watching keys at a node: all shards at once, slow readers, and what is remembered for them.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::*;
use bytes::BytesMut;
use generation_env::types::config::{Durability, Membership, NodeLimits, Replication, Timing};
use generation_proto::prefix::DeletePrefix;
use generation_proto::{Notice, NoticeKind, Operation, Place, PlaceList, RequestOptions, Status, Watch};
use generation_sim::history::{Event, Told as What};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{Host, Kill, NodeSetup, Sim, Weather};

/// A notice that outlives its reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Told {
    pub(crate) kind: NoticeKind,
    pub(crate) place: Place,
    pub(crate) key: Vec<u8>,
    value: Vec<u8>,
    /// In a mark: the end of the shard's slots, if it was split.
    pub(crate) end_slot: u64,
}

/// A watch of keys that begin with `prefix`, on a stream of its own.
pub(crate) struct Watching {
    lane: Lane,
    id: u64,
}

impl Watching {
    pub(crate) fn begin(sim: &mut Sim, lane: Lane, prefix: &[u8], places: impl IntoIterator<Item = Place>) -> Self {
        let lane = sibling(sim, lane);
        let mut buffer = BytesMut::new();
        let watch = Watch {
            prefix,
            is_key: false,
            values: true,
            places: PlaceList::build(places, &mut buffer),
        };
        let id = send(sim, lane, Operation::Watch(watch), RequestOptions::default());
        Self { lane, id }
    }

    /// What has arrived, and the status of the last reply.
    pub(crate) fn take(&self, sim: &mut Sim) -> (Vec<Told>, Option<Status>) {
        let mut reported = Vec::new();
        let mut last = None;
        for reply in sim.clients[self.lane.client].reported(self.lane.key, self.id) {
            last = Some(status(&reply));
            for notice in Notice::decode_all(&reply.body) {
                let notice = notice.unwrap();
                reported.push(Told {
                    kind: notice.kind,
                    place: Place {
                        shard: notice.shard,
                        epoch: notice.epoch,
                        after: notice.version,
                    },
                    key: notice.key.to_vec(),
                    value: notice.value.to_vec(),
                    end_slot: notice.expires_at_ms,
                });
            }
        }
        (reported, last)
    }

    /// Waits until what was told, all of it, is enough.
    pub(crate) fn until(&self, sim: &mut Sim, is_enough: impl Fn(&[Told]) -> bool) -> Vec<Told> {
        let mut reported = Vec::new();
        sim.until(|sim| {
            reported.extend(self.take(sim).0);
            is_enough(&reported).then(|| std::mem::take(&mut reported))
        })
    }
}

pub(crate) fn place(shard: u16) -> Place {
    Place {
        shard,
        epoch: 0,
        after: 0,
    }
}

fn changes(reported: &[Told]) -> Vec<(NoticeKind, &[u8], &[u8])> {
    let changes = reported.iter().filter(|reported| reported.kind.is_change());
    changes
        .map(|reported| (reported.kind, &reported.key[..], &reported.value[..]))
        .collect()
}

#[test]
fn one_request_watches_as_many_shards_as_there_can_be_on_every_core() {
    let setup = NodeSetup {
        cores: 2,
        shards: 4096,
        ..NodeSetup::default()
    };
    let (mut sim, lane) = one_node(1, &setup);
    let watching = Watching::begin(&mut sim, lane, b"key-", (0..4096).map(place));
    let reported = watching.until(&mut sim, |reported| reported.len() >= 4096);
    let shards: std::collections::BTreeSet<u16> = reported.iter().map(|reported| reported.place.shard).collect();
    assert_eq!((reported.len(), shards.len()), (4096, 4096), "each is told of once");
    assert!(reported.iter().all(|reported| reported.kind == NoticeKind::Mark));
    let keys: Vec<String> = (0..100).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        put(&mut sim, lane, key.as_bytes(), b"value");
        put(&mut sim, lane, format!("other-{key}").as_bytes(), b"value");
    }
    let reported = watching.until(&mut sim, |reported| changes(reported).len() >= keys.len());
    let mut found: Vec<&[u8]> = changes(&reported).iter().map(|(_, key, _)| *key).collect();
    found.sort_unstable();
    let mut wanted: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
    wanted.sort_unstable();
    assert_eq!(found, wanted);
    assert_eq!(stat(&mut sim, lane, "node.watchers"), 2, "one a core");
    // With its stream everything ends that was kept for it.
    sim.clients[lane.client].finish(watching.lane.key, watching.lane.stream);
    sim.run_for(Duration::from_secs(1));
    assert_eq!(stat(&mut sim, lane, "node.watchers"), 0);
}

#[test]
fn every_kind_of_change_is_told_in_the_order_of_versions() {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        shard: generation_engine::ShardConfig {
            max_records: Some(2),
            ..Default::default()
        },
        ..NodeSetup::default()
    };
    let (mut sim, lane) = one_node(2, &setup);
    put(&mut sim, lane, b"a", b"before");
    let watching = Watching::begin(&mut sim, lane, b"", [place(0)]);
    watching.until(&mut sim, |reported| !reported.is_empty());
    put(&mut sim, lane, b"b", b"1");
    call(&mut sim, lane, Operation::Incr { key: b"b", delta: 6 });
    // The oldest makes room.
    put(&mut sim, lane, b"c", b"x");
    call(&mut sim, lane, Operation::Delete { key: b"c" });
    call(&mut sim, lane, Operation::Delete { key: b"c" });
    let ttl_ms = Some(500);
    let options = RequestOptions {
        ttl_ms,
        ..RequestOptions::default()
    };
    call_with(&mut sim, lane, Operation::Touch { key: b"b" }, options);
    let reported = watching.until(&mut sim, |reported| changes(reported).len() >= 7);
    let expected: [(NoticeKind, &[u8], &[u8]); 7] = [
        (NoticeKind::Put, b"b", b"1"),
        (NoticeKind::Put, b"b", b"7"),
        (NoticeKind::Evict, b"a", b""),
        (NoticeKind::Put, b"c", b"x"),
        (NoticeKind::Delete, b"c", b""),
        (NoticeKind::Put, b"b", b"7"),
        (NoticeKind::Expire, b"b", b""),
    ];
    assert_eq!(changes(&reported), expected);
    assert!(reported.is_sorted_by_key(|reported| reported.place.after));
    // Whoever goes on in the middle is told the rest, and whoever was in another life of the shard, that it is missing.
    let third = reported
        .iter()
        .filter(|reported| reported.kind.is_change())
        .nth(2)
        .unwrap()
        .place;
    let again = Watching::begin(&mut sim, lane, b"", [third]);
    let rest = again.until(&mut sim, |reported| changes(reported).len() >= 4);
    assert_eq!(changes(&rest), expected[3..]);
    let other = Place {
        epoch: third.epoch + 1,
        ..third
    };
    let lost = Watching::begin(&mut sim, lane, b"", [other]);
    let reported = lost.until(&mut sim, |reported| !reported.is_empty());
    assert_eq!(reported[0].kind, NoticeKind::Compacted);
}

#[test]
fn who_does_not_read_is_told_what_is_missing_and_slows_nobody() {
    let limit = 64 << 10;
    let setup = NodeSetup {
        cores: 1,
        shards: 2,
        node_limits: NodeLimits {
            watch_history_bytes: limit,
            watch_linger: Duration::from_secs(2),
            watched_shards: 10,
            ..NodeLimits::default()
        },
        ..NodeSetup::default()
    };
    let (mut sim, lane) = one_node(3, &setup);
    let limits = generation_quic::Limits {
        stream_receive_window_bytes: 4096,
        ..generation_quic::Limits::default()
    };
    let client = sim.client(limits);
    let deaf = crate::common::lane(&mut sim, client, 0);
    let watching = Watching::begin(&mut sim, deaf, b"", (0..2).map(place));
    watching.until(&mut sim, |reported| reported.len() == 2);
    sim.clients[client].set_reading(watching.lane.key, watching.lane.stream, false);
    for number in 0..300 {
        put(&mut sim, lane, format!("key-{}", number % 10).as_bytes(), &[b'x'; 1000]);
    }
    let kept = stat(&mut sim, lane, "node.watch_history_bytes");
    assert!(kept > 0 && kept <= limit as u64, "{kept} bytes");
    sim.clients[client].set_reading(watching.lane.key, watching.lane.stream, true);
    let reported = watching.until(&mut sim, |reported| {
        reported
            .iter()
            .filter(|reported| reported.kind == NoticeKind::Compacted)
            .count()
            == 2
    });
    for shard in 0..2 {
        let of_shard = reported.iter().filter(|reported| reported.place.shard == shard);
        assert!(of_shard.is_sorted_by_key(|reported| reported.place.after));
    }
    put(&mut sim, lane, b"key-1", b"last");
    watching.until(&mut sim, |reported| {
        changes(reported).iter().any(|(_, _, value)| *value == b"last")
    });
    // As many as one identity may watch, and no more.
    let more: Vec<Watching> = (0..4)
        .map(|_| Watching::begin(&mut sim, lane, b"", (0..2).map(place)))
        .collect();
    sim.run_for(Duration::from_millis(500));
    let statuses: Vec<_> = more.iter().map(|watching| watching.take(&mut sim).1).collect();
    assert_eq!(
        statuses,
        [Some(Status::Ok), Some(Status::Ok), Some(Status::Ok), Some(Status::Busy)]
    );
    let nobody = Watching::begin(&mut sim, lane, b"", [place(9)]);
    sim.run_for(Duration::from_millis(100));
    assert_eq!(nobody.take(&mut sim).1, Some(Status::InvalidArgument));
    // Nothing is remembered once nobody has watched for a while.
    let now = sim.now();
    sim.clients[client].close(now, deaf.key);
    for watching in more {
        sim.clients[lane.client].finish(watching.lane.key, watching.lane.stream);
    }
    sim.run_for(Duration::from_secs(4));
    assert_eq!(stat(&mut sim, lane, "node.watch_history_bytes"), 0);
    put(&mut sim, lane, b"key-1", b"unseen");
    assert_eq!(stat(&mut sim, lane, "node.watch_history_bytes"), 0);
}

#[test]
fn another_replica_goes_on_where_the_first_has_died() {
    let setup = NodeSetup {
        cores: 1,
        shards: 4,
        nodes: 3,
        replication: Some(Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 1 << 20,
            segments: 5,
            snapshot_bytes: 1 << 20,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    };
    let mut sim = Sim::new(4, Weather::default());
    for _ in 0..3 {
        sim.node(&setup);
    }
    let client = sim.client(generation_quic::Limits::default());
    let lanes: Vec<Lane> = (0..3).map(|node| lane_of(&mut sim, client, node)).collect();
    // Whoever leads the shard takes it.
    let write = |sim: &mut Sim, number: u32, nodes: usize| {
        let key = format!("key-{number}").into_bytes();
        for attempt in 0.. {
            let put = Operation::Put { key: &key, value: b"v" };
            if status(&call(sim, lanes[attempt % nodes], put)) == Status::Ok {
                return;
            }
            sim.run_for(Duration::from_millis(20));
        }
    };
    write(&mut sim, 0, 3);
    // The third dies, whether it leads or not.
    let first = Watching::begin(&mut sim, lanes[2], b"", (0..4).map(place));
    let mut reported = first.until(&mut sim, |reported| reported.len() == 4);
    // The others have heard of it by then.
    sim.run_for(Duration::from_secs(5));
    for number in 1..20 {
        write(&mut sim, number, 3);
    }
    reported.extend(first.until(&mut sim, |reported| changes(reported).len() >= 10));
    sim.kill(2, Kill::Process);
    for number in 20..40 {
        write(&mut sim, number, 2);
    }
    let mut places: BTreeMap<u16, Place> = (0..4).map(|shard| (shard, place(shard))).collect();
    places.extend(reported.iter().map(|reported| (reported.place.shard, reported.place)));
    let second = Watching::begin(&mut sim, lanes[0], b"", places.into_values());
    let left = 39 - changes(&reported).len();
    let rest = second.until(&mut sim, |reported| changes(reported).len() >= left);
    assert!(
        rest.iter().all(|reported| reported.kind != NoticeKind::Compacted),
        "{rest:?}"
    );
    let mut keys: Vec<&[u8]> = changes(&reported)
        .iter()
        .chain(&changes(&rest))
        .map(|(_, key, _)| *key)
        .collect();
    keys.sort_unstable();
    keys.dedup();
    assert_eq!(keys.len(), 39, "each once, whoever told it");
}

/// Three nodes with one shard, a watch on the last of them, and the position at which it has begun.
fn watched_cluster() -> (Cluster, Watching, Place) {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(1 << 20, 5, 1 << 20)),
        ..NodeSetup::default()
    };
    let mut cluster = Cluster::new(1, setup);
    cluster.fill("early-", 1);
    cluster.sim.run_for(Duration::from_millis(200));
    let lane = cluster.lane(2);
    let watching = Watching::begin(&mut cluster.sim, lane, b"", [place(0)]);
    let start = watching.until(&mut cluster.sim, |reported| !reported.is_empty())[0].place;
    cluster.sim.run_for(Duration::from_millis(500));
    (cluster, watching, start)
}

/// The kinds of the notices that a new watch gets within three seconds, marks apart.
fn resume(cluster: &mut Cluster, node: usize, from: Place) -> Vec<NoticeKind> {
    let lane = cluster.lane(node);
    let watching = Watching::begin(&mut cluster.sim, lane, b"", [from]);
    cluster.sim.run_for(Duration::from_secs(3));
    let kinds = watching
        .take(&mut cluster.sim)
        .0
        .into_iter()
        .map(|reported| reported.kind);
    kinds.filter(|kind| *kind != NoticeKind::Mark).collect()
}

#[test]
fn a_restarted_replica_fetches_what_a_watcher_has_missed() {
    guards_against(Mutant::HistoryUnfetched, || {
        let (mut cluster, _, start) = watched_cluster();
        cluster.kill(2);
        assert_eq!(cluster.fill("missed-", 30), 30);
        cluster.sim.start(2);
        cluster.pass(2);
        assert_eq!(resume(&mut cluster, 2, start), [NoticeKind::Put; 30]);
        // No replica has what was written before the first watch.
        let ancient = Place { after: 1, ..start };
        assert_eq!(resume(&mut cluster, 2, ancient), [NoticeKind::Compacted]);
    });
}

#[test]
fn a_flush_is_told_key_by_key_or_as_a_whole_and_only_in_its_database() {
    let (mut cluster, watching, _) = watched_cluster();
    let keys: Vec<_> = (0..3_000).map(|number| format!("key-{number}")).collect();
    let mut kinds = Vec::new();
    for (database, count) in [(0, 2), (1, keys.len()), (0, keys.len())] {
        let options = RequestOptions {
            database,
            ..RequestOptions::default()
        };
        let leader = cluster.leader();
        let lane = cluster.lane(leader);
        for keys in keys[..count].chunks(100) {
            let put = |key: &String| {
                send(
                    &mut cluster.sim,
                    lane,
                    Operation::Put {
                        key: key.as_bytes(),
                        value: b"v",
                    },
                    options,
                )
            };
            keys.iter().map(put).for_each(drop);
            cluster.sim.run_for(Duration::from_millis(50));
        }
        watching.take(&mut cluster.sim);
        let all = Operation::DeletePrefix(DeletePrefix {
            shard: 0,
            dry_run: false,
            limit: 1,
            cursor: 0,
            prefix: b"",
        });
        assert_eq!(status(&call_with(&mut cluster.sim, lane, all, options)), Status::Ok);
        cluster.sim.run_for(Duration::from_millis(50));
        let reported = watching
            .take(&mut cluster.sim)
            .0
            .into_iter()
            .map(|reported| reported.kind);
        kinds.push(reported.filter(|kind| *kind != NoticeKind::Mark).collect::<Vec<_>>());
    }
    assert_eq!(
        kinds,
        [vec![NoticeKind::Delete; 3], vec![], vec![NoticeKind::Compacted]]
    );
}

#[test]
fn an_isolated_replica_sends_its_watchers_away() {
    guards_against(Mutant::IsolatedWatchKept, || {
        let (mut cluster, watching, start) = watched_cluster();
        cluster.sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
        cluster.sim.run_for(Duration::from_secs(2));
        let last = watching.take(&mut cluster.sim).0.pop();
        assert_eq!(last.map(|reported| reported.kind), Some(NoticeKind::Gone));
        assert_eq!(resume(&mut cluster, 2, place(0)), [NoticeKind::Gone]);
        cluster.fill("missed-", 1);
        cluster.sim.heal();
        cluster.pass(3);
        assert_eq!(resume(&mut cluster, 2, start), [NoticeKind::Put]);
    });
}

#[test]
fn watchers_miss_nothing_unsaid_whatever_goes_wrong() {
    let scenario = Scenario::of_name("cluster-watched").unwrap();
    let mut changes = 0;
    let mut missing = 0;
    // In the second a read that waited for an expiry said that a key was gone as of an entry of the log that had written it anew.
    for seed in 1..=4 {
        let run = run(scenario, seed, &Omission::default());
        let line = replay_line(scenario, seed, &Omission::default());
        assert_eq!(run.violations, [], "{line}");
        for event in &run.history.events {
            match event {
                Event::Told {
                    what: What::Compacted, ..
                } => missing += 1,
                Event::Told { what, .. } => changes += usize::from(what.key().is_some()),
                _ => {}
            }
        }
    }
    assert!(
        changes > 500 && missing > 0,
        "{changes} changes were told, {missing} times some were missing"
    );
}

#[test]
fn a_watch_shows_no_write_that_the_next_read_at_the_leader_lacks() {
    guards_against(Mutant::WatchAheadOfCommit, || {
        let (mut cluster, nodes) = crate::in_place::cluster_with(|_| ());
        let lane = cluster.lane(nodes[0]);
        let sim = &mut cluster.sim;
        let watching = Watching::begin(sim, lane, b"", [place(0)]);
        watching.until(sim, |reported| !reported.is_empty());
        for node in nodes {
            sim.set_disk_weather(node, |disk| disk.sync = Duration::from_millis(80));
        }
        let key = b"{a}";
        let value = b"new";
        send(sim, lane, Operation::Put { key, value }, RequestOptions::default());
        watching.until(sim, |reported| reported.iter().any(|change| change.value == value));
        assert_eq!(get(sim, lane, key).unwrap(), value);
    });
}
