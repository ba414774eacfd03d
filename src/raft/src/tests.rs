//! One replica alone: snapshots, restarts, failures.

mod division;
mod guards;
mod promises;
mod records;
mod replay;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream;
use generation_engine::Command;
use generation_engine::batch::BatchWriter;
use generation_env::types::config::{Durability, Timing};
use generation_peers::Kind;
use openraft::network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _};
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftStateMachine as _;
use openraft_rt::AsyncRuntime as _;

use super::journal::Journal;
use super::machine::StateMachine;
use super::network::Network;
use super::replica::{Beginning, Ended, Outcome, ReadError, Replica, ReplicaConfig, ReplicaError, SnapshotError};
use super::runtime::{Runtime, yield_now};
use super::shards::{Shards, ShardsConfig};
use super::snapshot::{Outgoing, load};
use super::testing::replicas::{JOURNAL, NOBODY, Others, leads, put, replica_config, start, start_with};
use super::testing::{Bench, MemoryDisk};
use super::transport::{CallError, Carrier, Transport};
use super::types::{Commands, Entry, LeaderId, LogId, Payload, Place, Types, Vote};
use super::wire::{self, AppendReply, Campaign, Chunks, ChunksReply};

/// Proposes a command as an entry, and waits until that is applied.
async fn write(replica: &Replica, now_ms: u64, command: Command<'_>) {
    let mut batch = BatchWriter::new();
    batch.push(&command.into()).unwrap();
    let outcome = Rc::new(RefCell::new(None));
    let seen = Rc::clone(&outcome);
    replica.propose(batch.finish(now_ms).into(), move |outcome| {
        seen.replace(Some(outcome));
    });
    while outcome.borrow().is_none() {
        Runtime::sleep(Duration::from_millis(1)).await;
    }
    assert!(matches!(outcome.take(), Some(Outcome::Applied { .. })));
}

#[test]
fn a_restart_goes_on_from_snapshot_and_journal() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    let mut before = None;
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        replica.snapshot().await;
        while replica.machine().snapshot_index().is_none() {
            Runtime::sleep(Duration::from_millis(5)).await;
        }
        write(&replica, 2_000, put(b"b", b"2", 0)).await;
        // The commit mark goes with the next frame.
        write(&replica, 2_000, put(b"c", b"3", 0)).await;
        Runtime::sleep(Duration::from_secs(1)).await;
        before = Some(replica.status());
        journal.stop();
    });
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let values = replica.machine().with(|machine| {
            let shard = machine.shard();
            [b"a", b"b", b"c"].map(|key| shard.peek(key).map(|entry| entry.value.to_vec()))
        });
        assert_eq!(values, [Some(b"1".to_vec()), Some(b"2".to_vec()), Some(b"3".to_vec())]);
        // It leads in a new term, never in the old one.
        assert!(replica.status().term > before.unwrap().term);
        journal.stop();
    });
    let snapshots = disk.paths().iter().filter(|path| path.contains("snapshots/")).count();
    assert_eq!(snapshots, 1);
}

#[test]
fn a_flipped_bit_in_a_snapshot_is_refused() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        replica.snapshot().await;
        while replica.machine().snapshot_index().is_none() {
            Runtime::sleep(Duration::from_millis(5)).await;
        }
        journal.stop();
        replica.stop().await;
    });
    let path = disk
        .paths()
        .into_iter()
        .find(|path| path.contains("snapshots/"))
        .unwrap();
    disk.file(&path).borrow_mut()[4096 + 60] ^= 1;
    bench.run(async {
        let journal = Journal::open(bench.ambient(), disk.handle(), JOURNAL).await.unwrap();
        let config = replica_config(&[1]);
        let started = Replica::start(
            bench.ambient(),
            &journal,
            disk.handle(),
            Transport::over(NOBODY),
            config,
        )
        .await;
        let error = started.unwrap_err().to_string();
        assert!(error.contains("checksum"), "{error}");
        journal.stop();
    });
}

fn snapshots(disk: &MemoryDisk) -> Vec<String> {
    let mut paths = disk.paths();
    paths.retain(|path| path.contains("snapshots/"));
    paths
}

#[test]
fn whoever_asks_for_a_snapshot_shares_the_one_that_is_taken() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        let index = replica.last_index();
        let asked = futures_util::future::join_all((0..3).map(|_| replica.take_snapshot()));
        assert_eq!(asked.await, [Ok(index), Ok(index), Ok(index)]);
        let first = snapshots(&disk);
        assert_eq!(first.len(), 1);
        assert!(first[0].ends_with(".snapshot"), "it is complete: {first:?}");
        // Nothing has changed, so it is as good as another.
        assert_eq!(replica.take_snapshot().await, Ok(index));
        assert_eq!(snapshots(&disk), first);
        write(&replica, 1_000, put(b"a", b"2", 0)).await;
        assert_eq!(replica.take_snapshot().await, Ok(index + 1));
        assert_ne!(snapshots(&disk), first);
        replica.stop().await;
        assert_eq!(replica.take_snapshot().await, Ok(index + 1), "it is there all the same");
        journal.stop();
    });
}

#[test]
fn a_snapshot_that_began_before_a_write_does_not_answer_a_later_request() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        let mut overlaps = 0;
        for delay_us in (0..2_000).step_by(100) {
            let index = replica.last_index() + 1;
            let is_applied = || {
                replica
                    .machine()
                    .applied()
                    .is_some_and(|applied| applied.index >= index)
            };
            let request = async {
                Runtime::sleep(Duration::from_micros(delay_us)).await;
                replica.snapshot().await;
                let mut began_early = false;
                while !is_applied() {
                    began_early |= replica.machine().is_building();
                    Runtime::sleep(Duration::from_micros(10)).await;
                }
                overlaps += u32::from(began_early && replica.machine().is_building());
                assert_eq!(replica.take_snapshot().await, Ok(index));
            };
            futures_util::future::join(write(&replica, 1_000, put(b"a", b"1", 0)), request).await;
            write(&replica, 1_000, put(b"b", b"1", 0)).await;
        }
        assert!(overlaps > 0);
        replica.stop().await;
        journal.stop();
    });
}

#[test]
fn whoever_asks_for_a_snapshot_learns_that_it_cannot_be_written() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        disk.fail_at(Some("snapshots/"));
        let refused = replica.take_snapshot().await;
        assert!(matches!(refused, Err(SnapshotError::NotWritten(_))), "{refused:?}");
        disk.fail_at(None);
        assert_eq!(replica.take_snapshot().await, Ok(replica.last_index()));
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        replica.stop().await;
        assert_eq!(replica.take_snapshot().await, Err(SnapshotError::Stopped));
        journal.stop();
    });
}

/// The state is what it was, so another snapshot of it is as good.
#[test]
fn a_snapshot_that_was_found_damaged_is_not_sent_and_taken_again() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        for round in 0..3 {
            let index = replica.take_snapshot().await.unwrap();
            let path = snapshots(&disk).pop().unwrap();
            let current = replica.raft().get_snapshot().await.unwrap().unwrap().snapshot;
            let whole = Outgoing::open(&current)
                .await
                .unwrap()
                .read(0, usize::MAX)
                .await
                .unwrap();
            assert_eq!(whole, disk.file(&path).borrow()[..], "what is sound is sent as it is");
            // Read from the middle on, it is checked from the beginning.
            let mut outgoing = Outgoing::open(&current).await.unwrap();
            let rest = outgoing.read(8_192, usize::MAX).await.unwrap();
            assert_eq!(rest, whole[8_192..]);
            assert_eq!(outgoing.read(4_096, 1).await.unwrap(), whole[4_096..8_192]);
            assert!(current.is_sound() && !replica.machine().needs_snapshot());
            match round {
                0 => disk.file(&path).borrow_mut()[4_096 + 60] ^= 1,
                1 => disk.file(&path).borrow_mut().truncate(whole.len() - 4_096),
                _ => disk.lose(&path),
            }
            let read = async { Outgoing::open(&current).await?.read(8_192, usize::MAX).await };
            read.await.unwrap_err();
            assert!(replica.machine().needs_snapshot());
            assert_eq!(replica.take_snapshot().await, Ok(index), "nothing has changed");
            assert!(!replica.machine().needs_snapshot());
            assert_eq!(replica.machine().damaged_snapshots(), round + 1);
            let another = snapshots(&disk);
            assert_eq!(another.len(), 1, "{another:?}");
            assert_ne!(another[0], path);
        }
        // One whose place a newer one has taken is gone, and not damaged.
        let old = replica.raft().get_snapshot().await.unwrap().unwrap().snapshot;
        write(&replica, 1_000, put(b"a", b"2", 0)).await;
        replica.take_snapshot().await.unwrap();
        assert!(Outgoing::open(&old).await.is_err());
        assert_eq!(replica.machine().damaged_snapshots(), 3);
        assert!(!replica.machine().needs_snapshot());
        journal.stop();
    });
}

#[test]
fn a_replica_whose_storage_has_failed_leads_no_more_and_says_why() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        assert_eq!((replica.has_ended(), replica.ended()), (false, None));
        let outcome = Rc::new(RefCell::new(None));
        let seen = Rc::clone(&outcome);
        // Past the proposer, which would refuse it.
        let huge = vec![0; JOURNAL.segment_bytes as usize];
        replica.propose(huge.into(), move |outcome| drop(seen.replace(Some(outcome))));
        while outcome.borrow().is_none() || !replica.has_ended() {
            Runtime::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(*outcome.borrow(), Some(Outcome::InDoubt));
        let ended = replica.ended();
        assert!(
            matches!(&ended, Some(Ended::Storage(what)) if what.contains("does not fit")),
            "{ended:?}"
        );
        assert!(!replica.leads() && replica.leader().is_none() && replica.alone().is_none());
        assert_eq!(replica.transfer_target(|_| true), None);
        assert_eq!(replica.linearize().await, Err(ReadError::NotLeader(None)));
        journal.stop();
    });
}

/// Its vote is lost with its journal: under the same id it could vote twice in a term.
#[test]
fn a_replica_that_lost_its_journal_does_not_start() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let journal = Journal::open(bench.ambient(), disk.handle(), JOURNAL).await.unwrap();
        let config = ReplicaConfig {
            beginning: Beginning::Resume,
            ..replica_config(&[1])
        };
        let started = Replica::start(
            bench.ambient(),
            &journal,
            disk.handle(),
            Transport::over(NOBODY),
            config,
        )
        .await;
        assert!(
            matches!(started, Err(ReplicaError::Lost { shard: 0, id: 1 })),
            "{started:?}"
        );
        journal.stop();
    });
}

/// An entry of a log that somebody else leads.
fn entry(index: u64, payload: Payload) -> Entry {
    let leader = LeaderId { term: 1, node_id: 2 };
    Entry {
        log_id: LogId::new(leader, index),
        payload,
    }
}

/// As long as a log entry may be without being long.
fn long_commands(key: u64) -> Payload {
    let mut batch = BatchWriter::new();
    let value = vec![0; 100 << 10];
    batch.push(&put(&key.to_le_bytes(), &value, 0).into()).unwrap();
    Payload::Normal(Commands(batch.finish(1_000).into()))
}

#[test]
fn others_have_their_turn_while_a_long_log_is_applied() {
    const ENTRIES: u64 = 20;
    let bench = Bench::new();
    bench.run(async {
        let config = replica_config(&[1]).machine;
        let machine = StateMachine::open(bench.ambient(), MemoryDisk::default().handle(), config);
        let mut machine = machine.await.unwrap();
        let turns = Rc::new(Cell::new(0));
        let counted = Rc::clone(&turns);
        drop(Runtime::spawn(async move {
            loop {
                counted.set(counted.get() + 1);
                yield_now().await;
            }
        }));
        let entries = (1..=ENTRIES).map(|index| Ok((entry(index, long_commands(index)), None)));
        machine.apply(stream::iter(entries)).await.unwrap();
        assert_eq!(machine.applied().map(|applied| applied.index), Some(ENTRIES));
        assert!(turns.get() >= ENTRIES - 1, "{} turns", turns.get());
    });
}

#[test]
fn a_replica_that_catches_up_leaves_most_of_its_core_to_others() {
    let bench = Bench::new();
    let took = |votes: bool| {
        bench.run(async {
            let disk = MemoryDisk::on(&bench);
            let mut config = replica_config(&[1]);
            config.beginning = Beginning::Join;
            config.machine.shard_config.max_records = None;
            let (journal, replica) = start_with(&bench, &disk, config).await;
            let voters = if votes { vec![[1, 2].into()] } else { vec![[2].into()] };
            let places: BTreeMap<u64, Place> = [1, 2].map(|node| (node, Place { node })).into();
            let membership = Payload::Membership(crate::types::Membership::new(voters, places).unwrap());
            let append = async |index: u64, payload| {
                let before = (index > 0).then(|| entry(index - 1, Payload::Blank).log_id);
                let request = AppendEntriesRequest {
                    vote: Vote::new_committed(1, 2),
                    prev_log_id: before,
                    entries: vec![entry(index, payload)],
                    leader_commit: before,
                };
                let began = super::runtime::Ambient::now(&bench);
                let reply = replica.handle(Kind::Append.code(), wire::request(1, &request)).await;
                let reply: Option<AppendReply> = wire::read_reply(reply).unwrap();
                assert!(matches!(reply, Some(AppendReply::Accepted)), "{reply:?}");
                super::runtime::Ambient::now(&bench) - began
            };
            append(0, membership).await;
            let mut took = Duration::ZERO;
            for index in 1..3 {
                took += append(index, long_commands(index)).await;
            }
            journal.stop();
            took
        })
    };
    let voting = took(true);
    let catching_up = took(false);
    assert!(catching_up > 3 * voting, "{catching_up:?}, {voting:?} with a vote");
}

/// A follower that takes a millisecond for each part of a snapshot, and has it whole at so many bytes.
#[derive(Clone)]
struct Taking(u64);

#[async_trait(?Send)]
impl Carrier for Taking {
    async fn call(self: Rc<Self>, _: u64, _: u16, _: u8, mut payload: Bytes, _: Instant) -> Result<Bytes, CallError> {
        Runtime::sleep(Duration::from_millis(1)).await;
        wire::addressee(&mut payload).unwrap();
        let chunks: Chunks = wire::read(payload).unwrap();
        let reply = match chunks.offset + chunks.bytes.len() as u64 {
            next if next < self.0 => ChunksReply::GoOn(next),
            _ => ChunksReply::Installed(chunks.vote),
        };
        Ok(wire::reply(Some(&reply)))
    }

    fn notify(self: Rc<Self>, _: u64, _: u16, _: u8, _: Bytes) {}

    fn is_alive(&self, _: u64) -> bool {
        true
    }
}

#[test]
fn a_snapshot_is_sent_and_loaded_with_rests_unless_the_journal_waits() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    let now = || super::runtime::Ambient::now(&bench);
    bench.run(async {
        let (journal, replica) = start(&bench, &disk, &[1]).await;
        leads(&replica).await;
        write(&replica, 1_000, put(b"a", b"1", 0)).await;
        replica.take_snapshot().await.unwrap();
        let took = async |hurries: bool| {
            let snapshot = replica.raft().get_snapshot().await.unwrap().unwrap();
            let follower = Taking(disk.file(&snapshot.snapshot.path).borrow().len() as u64);
            let mut network = Network::new(Transport::over(follower), 0, 1, Rc::default(), Rc::new(move || hurries));
            let mut target = network.new_client(2, &Place { node: 2 }).await;
            let began = now();
            load(&replica.config().machine, &snapshot.snapshot, false, &|| hurries)
                .await
                .unwrap();
            let loaded = now();
            let vote = Vote::new_committed(1, 1);
            let option = RPCOption::new(Duration::from_secs(1));
            target
                .full_snapshot(vote, snapshot, std::future::pending(), option)
                .await
                .unwrap();
            [loaded - began, now() - loaded]
        };
        let hurried = took(true).await;
        let rested = took(false).await;
        for (hurried, rested) in hurried.into_iter().zip(rested) {
            assert!(rested * 2 > hurried * 3, "{rested:?}, {hurried:?} in a hurry");
        }
        journal.stop();
    });
}

#[test]
fn a_deferred_snapshot_waits_unless_the_journal_is_short_of_room() {
    for fills_the_journal in [false, true] {
        let bench = Bench::new();
        bench.run(async {
            let config = ShardsConfig {
                journal: JOURNAL,
                durability: Durability::Sync,
                snapshot_bytes: 1,
                progress: generation_env::types::progress::StartProgress::default(),
            };
            let shards = Shards::open(
                bench.ambient(),
                MemoryDisk::on(&bench).handle(),
                Transport::over(NOBODY),
                config,
            )
            .await
            .unwrap();
            shards.defer_snapshots(true);
            let replica = shards.start(replica_config(&[1])).await.unwrap();
            leads(&replica).await;
            for _ in 0..if fills_the_journal { 60 } else { 3 } {
                write(&replica, 1_000, put(b"a", &[0; 10_000], 0)).await;
            }
            Runtime::sleep(Duration::from_secs(2)).await;
            assert_eq!(replica.machine().snapshot_index().is_some(), fills_the_journal);
            shards.defer_snapshots(false);
            Runtime::sleep(Duration::from_secs(2)).await;
            assert!(replica.machine().snapshot_index().is_some());
            shards.stop().await;
        });
    }
}
