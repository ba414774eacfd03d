//! What the logs of a run have removed by themselves, for its history: read out of journals that have kept everything, and applied once more.
//!
//! Clients cannot know why an entry is missing, and a watcher may miss that it was removed. The log says it, and its journal is on the disk.

use std::collections::BTreeMap;

use generation_engine::batch::Batch;
use generation_engine::journal::{EntryKind, Record};
use generation_engine::machine::Machine;
use generation_engine::{Change, ChangeKind, Version};
use generation_raft::machine::MachineConfig;

use crate::history::{Cause, Event};
use crate::sim::{Replicas, Sim};
use crate::storage::journal;

/// The log of a shard, by index: its commands, if the entry has any.
type Log = BTreeMap<u64, Option<Vec<u8>>>;

/// An entry while there is one.
#[derive(Debug, Default)]
struct Alive {
    /// Every version that it has had: which of them clients know of is not known here.
    versions: Vec<u64>,
    expires_at_ms: u64,
}

/// Everything that was removed, and the states that the logs lead to, as if one more node had applied them.
///
/// # Panics
/// When a journal has not kept everything.
pub(crate) fn events(sim: &Sim) -> Vec<Event> {
    // Of each shard the replica that is furthest.
    let mut furthest: BTreeMap<u16, (u64, usize, MachineConfig)> = BTreeMap::new();
    for node in 0..sim.nodes() {
        for (shard, replica) in sim.replicas(node).iter().flat_map(Replicas::replicas) {
            let applied = replica.machine().applied().map_or(0, |log_id| log_id.index);
            if furthest.get(&shard).is_none_or(|(before, ..)| *before < applied) {
                furthest.insert(shard, (applied, node, replica.machine().config().clone()));
            }
        }
    }
    let mut replay = Replay {
        at: sim.elapsed().as_nanos() as u64,
        node: sim.nodes() as u32,
        shard: 0,
        epoch: 0,
        events: Vec::new(),
    };
    for (shard, (applied, node, config)) in furthest {
        let mut log = log_of(sim, node, shard);
        // What is behind may yet be truncated.
        log.split_off(&(applied + 1));
        assert_eq!(
            log.len() as u64,
            applied + 1,
            "shard {shard}: the journal has kept everything"
        );
        (replay.shard, replay.epoch) = (shard, config.epoch);
        replay.run(&config, &log);
    }
    replay.events
}

/// The log of a shard as it is on a node's disk.
fn log_of(sim: &Sim, node: usize, shard: u16) -> Log {
    let disk = sim.disk_image(node);
    let mut log = Log::new();
    for core in 0..sim.cores(node) {
        let read = journal::read(&disk.0, &format!("core-{core}/journal"), |record| match *record {
            _ if record.shard() != u32::from(shard) => {}
            Record::Entry {
                log_id, kind, payload, ..
            } => {
                log.insert(log_id.index, (kind == EntryKind::Commands).then(|| payload.to_vec()));
            }
            Record::Truncate { after, .. } => {
                log.split_off(&after.map_or(0, |after| after.index + 1));
            }
            Record::Create { .. } | Record::Retire { .. } => log.clear(),
            _ => {}
        });
        read.expect("invariant: the disk of a node that runs is sound");
    }
    log
}

struct Replay {
    at: u64,
    node: u32,
    shard: u16,
    epoch: u32,
    events: Vec<Event>,
}

impl Replay {
    fn run(&mut self, config: &MachineConfig, log: &Log) {
        let mut machine = Machine::new(config.shard_config, config.sessions, config.next_replica_id);
        let mut alive: BTreeMap<Vec<u8>, Alive> = BTreeMap::new();
        for (&index, commands) in log {
            if let Some(commands) = commands {
                let batch = Batch::parse(commands).expect("invariant: a replica has applied it");
                let now_ms = machine.shard().shard_time_ms().max(batch.time_ms());
                let is_over = |entry: &Alive| entry.expires_at_ms != 0 && entry.expires_at_ms <= now_ms;
                for (_, entry) in alive.extract_if(.., |_, entry| is_over(entry)) {
                    self.gone(&entry, Version::new(index, 0), Cause::Expired);
                }
                let reported = |change: Change<'_>| match change.kind {
                    // The history has the keys of database 0 only.
                    _ if change.database != 0 => {}
                    ChangeKind::Put | ChangeKind::Create | ChangeKind::Edit => {
                        let entry = alive.entry(change.key.to_vec()).or_default();
                        entry.versions.push(change.version.get());
                        entry.expires_at_ms = change.expires_at_ms;
                    }
                    ChangeKind::Evict => {
                        if let Some(entry) = alive.remove(change.key) {
                            self.gone(&entry, change.version, Cause::Evicted);
                        }
                    }
                    // That its time was over has been noted when it was.
                    ChangeKind::Delete | ChangeKind::Expire => {
                        alive.remove(change.key);
                    }
                    ChangeKind::Flush => alive.clear(),
                };
                machine.apply_notifying(index, &batch, |_, _| (), reported);
            } else {
                machine.skip(index);
            }
            self.events.push(Event::State {
                at: self.at,
                node: self.node,
                shard: self.shard,
                epoch: self.epoch,
                index,
                hash: format!("{:032x}", machine.state_hash()),
            });
        }
    }

    fn gone(&mut self, entry: &Alive, by: Version, cause: Cause) {
        let gone = entry.versions.iter().map(|&version| Event::Gone {
            at: self.at,
            shard: self.shard,
            epoch: self.epoch,
            by: by.get(),
            version,
            cause,
        });
        self.events.extend(gone);
    }
}
