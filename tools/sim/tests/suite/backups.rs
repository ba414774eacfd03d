//! What nodes do for backup and restore: images that are exact, and versions that stay raised.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::common::*;
use generation_engine::Version;
use generation_engine::snapshot_file::{Contents, Reader, chunk_len};
use generation_engine::split::Ownership;
use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_proto::backup::{Backup, Piece};
use generation_proto::{Consistency, Operation, RequestOptions, Status};
use generation_sim::{ClientIdentity, Host, Kill, NodeSetup, Response, Sim, Weather};

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// One shard on three nodes, or on one node without a disk.
fn cluster(seed: u64, nodes: usize) -> Sim {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: if nodes > 1 { nodes } else { 0 },
        replication: (nodes > 1).then(|| Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 4_096 * 64,
            segments: 8,
            snapshot_bytes: 4_096 * 64,
            timing: Timing::default(),
            membership: Membership::Fixed,
        }),
        ..NodeSetup::default()
    };
    let mut sim = Sim::new(seed, Weather::default());
    for _ in 0..nodes {
        sim.node(&setup);
    }
    sim.run_for(Duration::from_secs(5));
    sim
}

fn lane_as(sim: &mut Sim, node: usize, uri: &'static str) -> Lane {
    let client = sim.client_with(generation_quic::Limits::default(), ClientIdentity::Named(uri));
    lane_of(sim, client, node)
}

fn admin(sim: &mut Sim, node: usize) -> Lane {
    lane_as(sim, node, "generation://sim/admin/ops")
}

/// Asks one node after the other until one succeeds.
fn at_leader(sim: &mut Sim, lanes: &[Lane], operation: Operation<'_>) -> Response {
    for lane in lanes.iter().cycle().take(3_000) {
        let response = call(sim, *lane, operation);
        if status(&response) == Status::Ok {
            return response;
        }
        sim.run_for(Duration::from_millis(10));
    }
    panic!("{operation:?} never succeeds");
}

fn read(sim: &mut Sim, lane: Lane, (shard, image): (u16, u64), offset: usize) -> Response {
    let request = Backup::Read {
        shard,
        image,
        offset: offset as u64,
        len: 3_000,
    };
    call(sim, lane, Operation::Backup(request))
}

/// The piece at an offset, once it is ready.
fn piece(sim: &mut Sim, lane: Lane, image: (u16, u64), offset: usize) -> Vec<u8> {
    for _ in 0..10_000 {
        let response = read(sim, lane, image, offset);
        assert_eq!(status(&response), Status::Ok, "{response:?}");
        if let Some(bytes) = Piece::decode(&response.body).unwrap().bytes {
            return bytes.to_vec();
        }
        sim.run_for(Duration::from_millis(10));
    }
    panic!("the piece never becomes ready");
}

fn download(sim: &mut Sim, lane: Lane, image: u64, between: impl FnMut(&mut Sim)) -> Entries {
    image_of(sim, lane, (0, image), between).1
}

/// Reads a shard's image, each piece twice, and calls `between` after each.
pub(crate) fn image_of(
    sim: &mut Sim,
    lane: Lane,
    image: (u16, u64),
    mut between: impl FnMut(&mut Sim),
) -> (Ownership, Entries) {
    let mut ownership = Ownership::default();
    let mut bytes = Vec::new();
    loop {
        let next = piece(sim, lane, image, bytes.len());
        assert_eq!(piece(sim, lane, image, bytes.len()), next);
        if next.is_empty() {
            break;
        }
        bytes.extend(next);
        between(sim);
    }
    let mut reader = Reader::exact();
    let mut rest = &bytes[..];
    let mut entries = Entries::new();
    while !rest.is_empty() {
        let chunk = rest.split_off(..chunk_len(rest).unwrap()).unwrap();
        match reader.chunk(chunk).unwrap() {
            Contents::State(state) => ownership = state.0.ownership,
            Contents::Entries(found) => {
                for entry in found {
                    assert!(entries.insert(entry.key.to_vec(), entry.value.to_vec()).is_none());
                }
            }
            Contents::Long(_) => panic!("older releases cannot read an image with a long unit"),
            Contents::Frame | Contents::Sessions(_) | Contents::Keys(_) => {}
        }
    }
    assert!(reader.decoder().summary().is_some());
    (ownership, entries)
}

fn fill(sim: &mut Sim, lanes: &[Lane]) -> Entries {
    let entries: Entries = (0..400_u16)
        .map(|n| (format!("key-{n}").into(), n.to_le_bytes().repeat(100)))
        .collect();
    for (key, value) in &entries {
        at_leader(sim, lanes, Operation::Put { key, value });
    }
    entries
}

#[test]
fn an_image_is_exact_while_the_shard_changes() {
    for nodes in [1, 3] {
        let mut sim = cluster(1, nodes);
        let lanes: Vec<Lane> = (0..nodes).map(|node| admin(&mut sim, node)).collect();
        for lane in &lanes {
            let before = fill(&mut sim, &lanes);
            let mut keys = before.keys().step_by(7).cycle();
            let found = download(&mut sim, *lane, 1, |sim| {
                let key = keys.next().unwrap();
                at_leader(sim, &lanes, Operation::Put { key, value: b"later" });
                if nodes > 1 {
                    // It replaces the file that is being read.
                    call(sim, *lane, Operation::TakeSnapshot { shard: 0 });
                }
            });
            assert_eq!(found, before);
        }
    }
}

#[test]
fn an_abandoned_image_is_released_and_the_next_is_whole() {
    let mut sim = cluster(2, 1);
    let lane = admin(&mut sim, 0);
    let entries = fill(&mut sim, &[lane]);
    let first = piece(&mut sim, lane, (0, 1), 0);
    // It waits for the first, which nobody reads any more.
    assert_eq!(download(&mut sim, lane, 2, |_| ()), entries);
    let refused = read(&mut sim, lane, (0, 1), first.len());
    assert!(refused.message.unwrap().contains("is gone"));
}

#[test]
fn a_replica_that_is_cut_off_delivers_no_old_image() {
    let mut sim = cluster(3, 3);
    let lanes = [0, 1, 2].map(|node| admin(&mut sim, node));
    sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
    let key = &b"k"[..];
    let value = &b"v"[..];
    at_leader(&mut sim, &lanes[1..], Operation::Put { key, value });
    assert_eq!(
        Piece::decode(&read(&mut sim, lanes[0], (0, 1), 0).body).unwrap().bytes,
        None
    );
    sim.run_for(Duration::from_secs(10));
    assert_eq!(status(&read(&mut sim, lanes[0], (0, 1), 0)), Status::NoQuorum);
}

#[test]
fn clients_may_do_nothing_and_nodes_only_read() {
    let mut sim = cluster(4, 1);
    let raise = |known_index| Operation::Backup(Backup::RaiseVersions { shard: 0, known_index });
    let client = lane_as(&mut sim, 0, "generation://sim/client/web");
    assert_eq!(status(&read(&mut sim, client, (0, 1), 0)), Status::PermissionDenied);
    assert_eq!(status(&call(&mut sim, client, raise(0))), Status::PermissionDenied);
    let node = lane_as(&mut sim, 0, "generation://sim/node/1");
    assert_eq!(status(&read(&mut sim, node, (0, 1), 0)), Status::Ok);
    assert_eq!(status(&call(&mut sim, node, raise(0))), Status::PermissionDenied);
    let admin = admin(&mut sim, 0);
    assert_eq!(status(&call(&mut sim, admin, raise(u64::MAX))), Status::InvalidArgument);
    assert_eq!(status(&call(&mut sim, admin, raise(0))), Status::Ok);
}

#[test]
fn raised_versions_hold_for_tokens_snapshots_and_restarts() {
    let known_index = Version::MAX_INDEX / 2;
    let mut sim = cluster(5, 3);
    let lanes = [0, 1, 2].map(|node| admin(&mut sim, node));
    let key = &b"k"[..];
    let value = &b"v"[..];
    at_leader(&mut sim, &lanes, Operation::Put { key, value: b"old" });
    let behind = (0..3)
        .find(|node| stat(&mut sim, lanes[*node], "shard.0.leads") == 0)
        .unwrap();
    let others: Vec<usize> = (0..3).filter(|node| *node != behind).collect();
    sim.partition(&[Host::Node(behind)], &[Host::Node(others[0]), Host::Node(others[1])]);
    let reachable = [lanes[others[0]], lanes[others[1]]];
    let raise = Backup::RaiseVersions { shard: 0, known_index };
    at_leader(&mut sim, &reachable, Operation::Backup(raise));
    let written = at_leader(&mut sim, &reachable, Operation::Put { key, value }).meta;
    assert!(
        written.index > known_index && written.version >> 16 == written.index,
        "{written:?}"
    );

    // A replica that does not know the offset yet makes a token wait until it has the write.
    let options = RequestOptions {
        consistency: Consistency::Session {
            shard: 0,
            epoch: 1,
            index: written.index,
        },
        ..RequestOptions::default()
    };
    let early = call_with(&mut sim, lanes[behind], Operation::Get { key }, options);
    assert_eq!(status(&early), Status::TooStale);
    sim.heal();
    sim.run_for(Duration::from_secs(5));
    for lane in lanes {
        let read = call_with(&mut sim, lane, Operation::Get { key }, options);
        assert_eq!((read.meta.version, &read.body[..]), (written.version, value));
    }

    // One node starts from a snapshot, the others from their logs.
    assert_eq!(
        status(&call(&mut sim, lanes[0], Operation::TakeSnapshot { shard: 0 })),
        Status::Ok
    );
    for node in 0..3 {
        sim.kill(node, Kill::Process);
    }
    for node in 0..3 {
        sim.start(node);
    }
    sim.run_for(Duration::from_secs(5));
    let lanes = [0, 1, 2].map(|node| admin(&mut sim, node));
    let later = at_leader(&mut sim, &lanes, Operation::Put { key, value }).meta;
    assert!(
        later.version > written.version && later.index < written.index + 100,
        "{later:?}"
    );
    sim.run_for(Duration::from_secs(5));
    for counter in ["state_hash_low", "index", "log_index"] {
        let values = lanes.map(|lane| stat(&mut sim, lane, &format!("shard.0.{counter}")));
        assert_eq!(values, [values[0]; 3], "{counter}");
        assert!(counter == "state_hash_low" || values[0] < 100, "{counter}");
    }
}
