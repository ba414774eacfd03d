//! Taking a snapshot on request, and installing one from the leader.

use std::io;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft_rt::AsyncRuntime as _;

use super::Replica;
use super::snapshot_receiver::Action;
use crate::machine::Arrival;
use crate::runtime::Runtime;
use crate::snapshot::{Expected, Incoming, SnapshotFile};
use crate::types::{LogId, Vote};
use crate::wire::{Chunks, ChunksReply};

/// Interval at which a snapshot is triggered again: openraft ignores the trigger while it finishes the previous one.
const TRIGGER_RETRY: Duration = Duration::from_millis(50);

/// Why no snapshot was taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Writing failed. The replica retries by itself.
    #[error("cannot write the snapshot (retrying): {0}")]
    NotWritten(String),
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// Where the chunks of the leader's snapshot go.
pub(super) enum Destination {
    File(Box<Incoming>),
    /// A cache loads them at once, so that it never holds a shard twice.
    Memory(Box<Arrival>),
}

impl Destination {
    fn expected(&self) -> Expected {
        match self {
            Self::File(incoming) => incoming.expected(),
            Self::Memory(arrival) => arrival.expected(),
        }
    }

    fn end(&self) -> u64 {
        match self {
            Self::File(incoming) => incoming.end(),
            Self::Memory(arrival) => arrival.end(),
        }
    }
}

impl Replica {
    /// Triggers a snapshot, unless one is being taken.
    pub async fn snapshot(&self) {
        if !self.0.machine.is_building() || self.0.machine.is_precopying() {
            // It fails only if the replica has stopped, which `has_ended` reports.
            let _ = self.0.raft.trigger().snapshot().await;
        }
    }

    /// Takes a snapshot with every entry that this replica has applied. Returns its last index once it is durable.
    pub async fn take_snapshot(&self) -> Result<u64, SnapshotError> {
        let applied = self.machine().applied().map_or(0, |applied| applied.index);
        loop {
            let index = self.join_snapshot().await?;
            if index >= applied {
                return Ok(index);
            }
        }
    }

    /// Takes a snapshot, or waits for the one in progress, which lacks the entries since its start.
    async fn join_snapshot(&self) -> Result<u64, SnapshotError> {
        let machine = self.machine();
        let newest = machine.snapshot_index();
        if let (Some(index), false) = (
            newest,
            machine.is_building() || machine.needs_snapshot() || machine.is_unsaved(),
        ) && machine.applied().is_some_and(|applied| applied.index == index)
        {
            return Ok(index);
        }
        let mut next = machine.next_snapshot();
        loop {
            if !machine.is_building() {
                let asked = self.0.raft.trigger().snapshot().await;
                asked.map_err(|_| SnapshotError::Stopped)?;
            }
            match Runtime::timeout(TRIGGER_RETRY, &mut next).await {
                Ok(Ok(taken)) => return taken.map_err(SnapshotError::NotWritten),
                Ok(Err(_)) => return Err(SnapshotError::Stopped),
                Err(_) if self.has_ended() => return Err(SnapshotError::Stopped),
                Err(_) => {}
            }
        }
    }

    /// Writes chunks of the leader's snapshot. `None`: they cannot be used. While the complete file is being installed, the reply asks
    /// for the offset of its end.
    pub(super) async fn receive_snapshot(&self, chunks: Chunks) -> Option<ChunksReply> {
        let config = &self.0.config.machine;
        let receiver = &self.0.snapshot_receiver;
        let opened = match receiver.accept(&chunks) {
            Action::Append(incoming) => Ok(incoming),
            Action::Begin if self.is_in_cache() => Ok(Destination::Memory(Box::new(Arrival::new(self.machine())))),
            Action::Begin => {
                let begun = Incoming::begin(self.0.machine.disk(), config.cluster, config.shard, chunks.snapshot);
                begun.await.map(Box::new).map(Destination::File)
            }
            Action::ReportInstalled => {
                // A reply without a later vote counts as following this leader, so it must show the current vote.
                let later = self.0.log.vote().filter(|promised| *promised > chunks.vote);
                let vote = later.or_else(|| self.follows(chunks.vote).then_some(chunks.vote));
                return vote.map(ChunksReply::Installed);
            }
            Action::Reply(reply) => return reply,
        };
        let written = async {
            let mut incoming = opened?;
            match &mut incoming {
                Destination::File(incoming) => incoming.take(chunks.offset, &chunks.bytes).await?,
                Destination::Memory(arrival) => self.load_chunks(arrival, &chunks).await?,
            }
            Ok(incoming)
        };
        let incoming = match written.await {
            Ok(incoming) => incoming,
            Err(error) => {
                receiver.failed();
                self.log_unusable(&error);
                return None;
            }
        };
        let id = chunks.snapshot;
        if let Expected::Offset(offset) = incoming.expected() {
            receiver.written(id, incoming);
            return Some(ChunksReply::GoOn(offset));
        }
        let end = incoming.end();
        receiver.complete(id, end);
        let replica = self.clone();
        drop(Runtime::spawn(async move {
            match replica.install(incoming, chunks.vote).await {
                Some(vote) => replica.0.snapshot_receiver.answered(id, chunks.vote, vote),
                None => replica.0.snapshot_receiver.failed(),
            }
        }));
        Some(ChunksReply::GoOn(end))
    }

    /// Gives a complete snapshot to openraft, and returns the vote that it answers with.
    async fn install(&self, incoming: Destination, vote: Vote) -> Option<Vote> {
        let finish = async {
            let file = match incoming {
                Destination::File(incoming) => incoming.finish().await?,
                Destination::Memory(arrival) => arrival.finish()?,
            };
            let index = file.index().unwrap_or(0);
            Ok((file, index))
        };
        self.machine().note_member(self.0.config.id);
        let file = match self.machine().receive(finish).await {
            Ok(file) => file,
            Err(error) => {
                self.log_unusable(&error);
                return None;
            }
        };
        let vote = self.install_file(file, vote).await;
        self.end_arrival();
        vote
    }

    async fn install_file(&self, file: SnapshotFile, vote: Vote) -> Option<Vote> {
        if self.is_contradicted(vote, file.meta.last_log_id) {
            return None;
        }
        if !self.0.vacancy.is_vacant() && self.commits_own_log(vote, file.meta.last_log_id).await? {
            return Some(vote);
        }
        let snapshot = openraft::storage::Snapshot {
            meta: file.meta.clone(),
            snapshot: file,
        };
        let installed = self.0.raft.install_full_snapshot(vote, snapshot).await.ok()?;
        Some(installed.vote)
    }

    /// Whether this replica's log has the entry that a snapshot ends with. It is then committed, and the snapshot need not be loaded.
    async fn commits_own_log(&self, vote: Vote, last: Option<LogId>) -> Option<bool> {
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: last,
        };
        let response = self.0.raft.append_entries(request).await.ok()?;
        Some(response.is_ok())
    }

    fn log_unusable(&self, error: &io::Error) {
        tracing::warn!(shard = self.0.config.machine.shard, %error, "cannot receive a snapshot from the leader");
    }
}
