//! What a start reads and holds, and the snapshots that keep it cheap.

use std::rc::Rc;
use std::time::Duration;

use generation_engine::batch::{BatchWriter, Configuration, Operation};
use generation_engine::{Command, Condition};
use generation_env::types::config::Durability;
use generation_env::types::memory::{Claims, Holding};
use generation_env::types::progress::{StartProgress, Work};
use openraft::storage::{RaftLogStorageExt as _, RaftStateMachine as _};
use openraft_rt::AsyncRuntime as _;

use super::write;
use crate::journal::JournalConfig;
use crate::machine::StateMachine;
use crate::machine::memory::CoreClaims;
use crate::replica::{Beginning, Replica, ReplicaConfig};
use crate::runtime::Runtime;
use crate::shards::{Shards, ShardsConfig};
use crate::testing::replicas::{JOURNAL, NOBODY, leads, put, replica_config};
use crate::testing::{Bench, MemoryDisk};
use crate::transport::Transport;
use crate::types::{Commands, Entry, LogId, Payload};

const VALUE: &[u8] = &[7; 10_000];

/// No snapshot is due by the length of a log.
async fn open(bench: &Bench, disk: &MemoryDisk) -> Shards {
    let config = ShardsConfig {
        journal: JournalConfig {
            segment_bytes: 1 << 20,
            segments: 64,
            ..JOURNAL
        },
        durability: Durability::Sync,
        snapshot_bytes: 32 << 20,
        progress: StartProgress::default(),
    };
    let opened = Shards::open(bench.ambient(), disk.handle(), Transport::over(NOBODY), config);
    opened.await.unwrap()
}

fn config(shard: u32, beginning: Beginning) -> ReplicaConfig {
    let mut config = replica_config(&[1]);
    (config.machine.shard, config.beginning) = (shard, beginning);
    config.machine.shard_config.max_records = None;
    config.machine.shard_config.budget_bytes = 16 << 20;
    config
}

async fn leader(shards: &Shards, shard: u32, beginning: Beginning) -> Replica {
    let replica = shards.start(config(shard, beginning)).await.unwrap();
    leads(&replica).await;
    replica
}

async fn fill(replica: &Replica, keys: u32) {
    for key in 0..keys {
        write(replica, 1_000, put(&key.to_le_bytes(), VALUE, 0)).await;
    }
}

async fn drain(replica: &Replica, keys: u32) {
    for key in 0..keys {
        let key = &key.to_le_bytes();
        let condition = Condition::None;
        write(replica, 1_000, Command::Delete { key, condition }).await;
    }
}

/// Stops when the commit marks are on the disk.
async fn stop(shards: &Shards) {
    Runtime::sleep(Duration::from_secs(1)).await;
    shards.stop().await;
}

#[test]
fn a_start_reads_the_logs_of_all_shards_in_one_pass_and_keeps_none() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let shards = open(&bench, &disk).await;
        let mut replicas = Vec::new();
        for shard in 0..4 {
            replicas.push(leader(&shards, shard, Beginning::Form).await);
        }
        // They share their frames.
        futures_util::future::join_all(replicas.iter().map(|replica| fill(replica, 100))).await;
        let hashes = replicas.iter().map(|replica| replica.machine().sample().unwrap().hash);
        let hashes: Vec<u128> = hashes.collect();
        let written = shards.journal().written_bytes();
        stop(&shards).await;

        disk.take_reads();
        let shards = open(&bench, &disk).await;
        shards.journal().trim_memory();
        assert_eq!(shards.journal().memory_bytes(), 0);
        let (_, longest) = disk.take_reads();
        assert!(longest <= JOURNAL.replay_bytes, "{longest}");

        shards
            .replay((0..4).map(|shard| config(shard, Beginning::Resume).machine))
            .await;
        for (shard, hash) in (0..).zip(hashes) {
            let replica = leader(&shards, shard, Beginning::Resume).await;
            assert_eq!(replica.machine().sample().unwrap().hash, hash);
        }
        let (read, longest) = disk.take_reads();
        assert!(read <= written + written / 16, "{read} of {written} bytes");
        assert!(longest <= JOURNAL.replay_bytes, "{longest}");
        for work in [Work::Journal, Work::Replay] {
            let (done, all) = shards.0.progress.of(work);
            assert!(done == all && all > 390, "{work:?}: {done} of {all}");
        }
        shards.stop().await;
    });
}

#[test]
fn a_snapshot_is_loaded_only_when_the_shard_that_had_its_memory_before_is_replayed() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let shards = open(&bench, &disk).await;
        let cache = leader(&shards, 0, Beginning::Form).await;
        let queue = leader(&shards, 1, Beginning::Form).await;
        fill(&queue, 100).await;
        drain(&queue, 100).await;
        let queue_entries = queue.machine().entries();
        fill(&cache, 100).await;
        cache.take_snapshot().await.unwrap();
        fill(&cache, 3).await;
        stop(&shards).await;

        let shards = open(&bench, &disk).await;
        let progress = &shards.0.progress;
        let replay = shards.replay((0..2).map(|shard| config(shard, Beginning::Resume).machine));
        let replayed_before_the_load = async {
            while progress.of(Work::Snapshots).0 == 0 {
                Runtime::sleep(Duration::from_micros(10)).await;
            }
            progress.of(Work::Replay).0
        };
        let ((), replayed) = futures_util::future::join(replay, replayed_before_the_load).await;
        assert_eq!(replayed, queue_entries);
        let (loaded, all) = progress.of(Work::Snapshots);
        assert_eq!(loaded, all);
        shards.stop().await;
    });
}

#[test]
fn a_replay_and_its_snapshot_wait_for_the_memory_that_an_earlier_core_holds() {
    for has_snapshot in [false, true] {
        let bench = Bench::new();
        let disk = MemoryDisk::on(&bench);
        bench.run(async {
            let shards = open(&bench, &disk).await;
            let replica = leader(&shards, 0, Beginning::Form).await;
            fill(&replica, 100).await;
            if has_snapshot {
                replica.take_snapshot().await.unwrap();
                fill(&replica, 3).await;
            }
            stop(&shards).await;

            let shards = open(&bench, &disk).await;
            let claims = Claims::default();
            claims.set_budget(16 << 20);
            shards.share_budget(&claims);
            let earlier = claims.claim(Holding {
                bytes: 32 << 20,
                time_ms: 1,
            });
            let progress = &shards.0.progress;
            let other_core = async {
                Runtime::sleep(Duration::from_secs(2)).await;
                assert!(progress.of(Work::Replay).0 < 40 && progress.of(Work::Snapshots).0 == 0);
                drop(earlier);
            };
            futures_util::future::join(shards.replay([config(0, Beginning::Resume).machine]), other_core).await;
            assert_eq!(claims.total_bytes(), replica.machine().sizes().data_bytes);
            shards.stop().await;
        });
    }
}

#[test]
fn a_follower_waits_for_a_starting_core_and_an_earlier_replica_and_is_freed_later_than_it_is_dropped() {
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let claims = Claims::default();
        claims.set_budget(16 << 20);
        let core = Rc::new(CoreClaims::new(claims.clone()));
        let shards = open(&bench, &disk).await;
        let first = leader(&shards, 0, Beginning::Form).await.machine().applied().unwrap();
        let machine = StateMachine::open(bench.ambient(), disk.handle(), config(1, Beginning::Resume).machine);
        let machine = machine.await.unwrap();
        machine.claim_from(&core);
        let starting = CoreClaims::new(claims.clone());
        core.end_start();
        let entries = futures_util::stream::iter((1..=100).map(|key| Ok((entry_after(first, key), None))));
        let other_replica = async {
            Runtime::sleep(Duration::from_secs(10)).await;
            assert!(machine.entries() < 40);
            let earlier = claims.claim(Holding {
                bytes: 32 << 20,
                time_ms: 1,
            });
            starting.end_start();
            Runtime::sleep(Duration::from_secs(2)).await;
            assert!(machine.entries() < 40);
            drop(earlier);
        };
        futures_util::future::join(machine.clone().apply(entries), other_replica)
            .await
            .0
            .unwrap();
        assert_eq!(machine.entries(), 100);

        drop(machine);
        assert!(claims.total_bytes() > 1_000_000);
        core.take_dropped().unwrap().await;
        assert_eq!(claims.total_bytes(), 0);
        shards.stop().await;
    });
}

/// The entry that writes a key, as many places after `last` as the key says.
fn entry_after(last: LogId, key: u32) -> Entry {
    let mut batch = BatchWriter::new();
    batch.push(&put(&key.to_le_bytes(), VALUE, 0).into()).unwrap();
    Entry {
        log_id: LogId::new(last.leader_id, last.index + u64::from(key)),
        payload: Payload::Normal(Commands(batch.finish(1_000).into())),
    }
}

/// Leaves a log whose last `count` entries are not marked as committed.
async fn leave_uncommitted(shards: &Shards, count: u32) {
    let replica = leader(shards, 0, Beginning::Form).await;
    fill(&replica, 1).await;
    let last = replica.machine().applied().unwrap();
    shards.take(0).unwrap().stop().await;
    let entries = (1..=count).map(|key| entry_after(last, key));
    shards.journal().shard(0, 1).blocking_append(entries).await.unwrap();
}

#[test]
fn entries_that_are_committed_at_once_after_a_start_are_read_as_they_are_applied() {
    const COUNT: u32 = 300;
    let bench = Bench::new();
    let disk = MemoryDisk::on(&bench);
    bench.run(async {
        let shards = open(&bench, &disk).await;
        leave_uncommitted(&shards, COUNT).await;
        stop(&shards).await;

        let shards = open(&bench, &disk).await;
        disk.take_reads();
        shards.replay([config(0, Beginning::Resume).machine]).await;
        let replica = shards.start(config(0, Beginning::Resume)).await.unwrap();
        let records = || replica.machine().with(|machine| machine.shard().stats().records);
        let mut read = 0;
        let mut most_ahead = 0;
        while records() <= COUNT.into() {
            read += disk.take_reads().0;
            most_ahead = most_ahead.max(read.saturating_sub(records() * VALUE.len() as u64));
            Runtime::sleep(Duration::from_micros(10)).await;
        }
        assert!(most_ahead < 1 << 20, "{most_ahead} bytes were read and not applied");
        shards.stop().await;
    });
}

#[test]
fn a_log_moves_to_another_core_in_pieces() {
    const COUNT: u32 = 1_000;
    let bench = Bench::new();
    let disks = [MemoryDisk::on(&bench), MemoryDisk::on(&bench)];
    bench.run(async {
        let source = open(&bench, &disks[0]).await;
        let destination = open(&bench, &disks[1]).await;
        leave_uncommitted(&source, COUNT).await;
        destination.expect_copy(0).await.unwrap();
        let mut after = None;
        let mut pieces = 0;
        while pieces == 0 || after.is_some() {
            assert!(destination.held().await.unwrap().copies.is_empty());
            let piece = source.copy_log(0, after).await.unwrap();
            (after, pieces) = (piece.rest(), pieces + 1);
            destination.take_log(0, piece).await.unwrap();
            assert!(destination.journal().in_memory(0).1 <= JOURNAL.kept_bytes);
        }
        assert_eq!(pieces, 3);
        destination.keep_copy(0).await.unwrap();
        source.stop().await;
        stop(&destination).await;

        let destination = open(&bench, &disks[1]).await;
        let replica = leader(&destination, 0, Beginning::Resume).await;
        fill(&replica, 1).await;
        let records = replica.machine().with(|machine| machine.shard().stats().records);
        assert_eq!(records, u64::from(COUNT) + 1);
        destination.stop().await;
    });
}

#[test]
fn a_snapshot_is_due_when_a_short_log_would_take_long_to_replay() {
    let bench = Bench::new();
    bench.run(async {
        let shards = open(&bench, &MemoryDisk::on(&bench)).await;
        let replica = leader(&shards, 0, Beginning::Form).await;
        let has_snapshot_after = async |writes| {
            for _ in 0..writes {
                replica.machine().writing(|_, _| bench.pass(Duration::from_millis(10)));
                write(&replica, 1_000, put(b"bits", b"1", 0)).await;
            }
            Runtime::sleep(Duration::from_secs(1)).await;
            replica.machine().snapshot_index()
        };
        assert_eq!(has_snapshot_after(400).await, None);
        let first = has_snapshot_after(200).await;
        assert!(first.is_some());
        assert_eq!(has_snapshot_after(200).await, first);
        shards.stop().await;
    });
}

#[test]
fn a_snapshot_is_due_when_a_replay_would_take_memory_that_the_shard_has_given_up() {
    let bench = Bench::new();
    bench.run(async {
        let shards = open(&bench, &MemoryDisk::on(&bench)).await;
        let replica = leader(&shards, 0, Beginning::Form).await;
        fill(&replica, 300).await;
        drain(&replica, 300).await;
        Runtime::sleep(Duration::from_secs(1)).await;
        assert_eq!(replica.machine().snapshot_index(), None);

        let cut = Configuration {
            budget_bytes: 1 << 20,
            ..replica.machine().with(|machine| machine.head().configuration)
        };
        let mut batch = BatchWriter::new();
        batch.push(&Operation::Configure(cut)).unwrap();
        replica.propose(batch.finish(1_000).into(), drop);
        Runtime::sleep(Duration::from_secs(2)).await;
        assert_eq!(replica.machine().snapshot_index(), Some(replica.last_index()));
        fill(&replica, 1).await;
        Runtime::sleep(Duration::from_secs(2)).await;
        assert_eq!(shards.snapshot_counts(), (1, 0));
        shards.stop().await;
    });
}
