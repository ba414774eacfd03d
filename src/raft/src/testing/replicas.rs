//! One replica on a disk in memory, whose peers are absent or scripted.

use std::rc::Rc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use generation_engine::journal::identity::Identity;
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Condition, Policy, ShardConfig};
use generation_env::types::config::Timing;
use openraft_rt::AsyncRuntime as _;

use super::{Bench, MemoryDisk};
use crate::journal::{Journal, JournalConfig};
use crate::machine::MachineConfig;
use crate::replica::{Beginning, Replica, ReplicaConfig};
use crate::runtime::Runtime;
use crate::transport::{CallError, Carrier, Transport};
use crate::types::Place;

/// A script's answer to a call, by node, kind and payload, and the time that it takes. `None`: the node cannot be reached.
type Script = dyn Fn(u64, u8, Bytes) -> Option<(Duration, Bytes)>;

/// The other nodes.
#[derive(Clone)]
pub struct Others(Option<Rc<Script>>);

/// Nobody else is there.
pub const NOBODY: Others = Others(None);

impl Others {
    pub fn answering(script: impl Fn(u64, u8, Bytes) -> Option<(Duration, Bytes)> + 'static) -> Self {
        Self(Some(Rc::new(script)))
    }
}

#[async_trait(?Send)]
impl Carrier for Others {
    async fn call(self: Rc<Self>, node: u64, _: u16, kind: u8, payload: Bytes, _: Instant) -> Result<Bytes, CallError> {
        let answer = self.0.as_ref().and_then(|script| script(node, kind, payload));
        let (takes, reply) = answer.ok_or(CallError::Unreachable(node))?;
        Runtime::sleep(takes).await;
        Ok(reply)
    }

    fn notify(self: Rc<Self>, _: u64, _: u16, _: u8, _: Bytes) {}

    fn is_alive(&self, _: u64) -> bool {
        self.0.is_some()
    }
}

pub const JOURNAL: JournalConfig = JournalConfig {
    identity: Identity {
        cluster: 1,
        journal: 0,
        node: 1,
        core: 0,
        cores: 1,
        shards: 1,
    },
    segment_bytes: 256 << 10,
    segments: 4,
    kept_bytes: 64 << 10,
    replay_bytes: 64 << 10,
};

pub fn replica_config(members: &[u64]) -> ReplicaConfig {
    ReplicaConfig {
        id: 1,
        machine: MachineConfig {
            cluster: 1,
            shard: 0,
            epoch: 1,
            shard_config: ShardConfig {
                budget_bytes: 1 << 20,
                max_records: Some(3),
                policy: Policy::Lru,
                ..ShardConfig::default()
            },
            sessions: SessionLimits::default(),
            next_replica_id: 2,
        },
        members: members.iter().map(|&id| (id, Place { node: id })).collect(),
        beginning: Beginning::Form,
        timing: Timing::default(),
    }
}

pub async fn start(bench: &Bench, disk: &MemoryDisk, members: &[u64]) -> (Journal, Replica) {
    start_with(bench, disk, replica_config(members)).await
}

/// A replica alone, of a shard that holds whatever comes.
pub async fn start_roomy(bench: &Bench, disk: &MemoryDisk) -> (Journal, Replica) {
    let mut config = replica_config(&[1]);
    config.machine.shard_config.max_records = None;
    start_with(bench, disk, config).await
}

pub async fn start_with(bench: &Bench, disk: &MemoryDisk, config: ReplicaConfig) -> (Journal, Replica) {
    let journal = Journal::open(bench.ambient(), disk.handle(), JOURNAL).await.unwrap();
    let replica = Replica::start(
        bench.ambient(),
        &journal,
        disk.handle(),
        Transport::over(NOBODY),
        config,
    )
    .await
    .unwrap();
    (journal, replica)
}

pub async fn leads(replica: &Replica) {
    while replica.alone().is_none() {
        Runtime::sleep(Duration::from_millis(10)).await;
    }
}

pub fn put<'a>(key: &'a [u8], value: &'a [u8], expires_at_ms: u64) -> Command<'a> {
    Command::Put {
        key,
        value,
        expires_at_ms,
        condition: Condition::None,
    }
}
