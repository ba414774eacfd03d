//! Changes records through the controller's log, by compare-and-swap.

use std::time::Duration;

use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::cluster::Step;
use generation_engine::machine::Reply;
use generation_engine::mutants::{Mutant, active};
use generation_engine::{Command, Condition, Outcome as Applied, Version};
use openraft_rt::{AsyncRuntime as _, Instant as _, Oneshot as _, OneshotSender as _};

use super::Controller;
use crate::env::disk::Disk;
use crate::raft::replica::{Outcome, Replica};
use crate::raft::runtime::{CoreInstant, LocalOneshot, Runtime};
use crate::types::view::CONTROLLER;

/// Timeout after which the write of a record is in doubt.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a record was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum WriteError {
    #[error("this node is not the controller leader")]
    NotLeader,
    #[error("the controller has no quorum; try again")]
    InDoubt,
    #[error("the record is too long")]
    TooLong,
}

impl<D: Disk> Controller<D> {
    /// Writes records in order, and stops at the first whose version is not the expected one. Returns how many were written.
    pub(super) async fn write_records(&self, changes: Vec<Step>) -> Result<usize, WriteError> {
        let Some(replica) = self.replica().filter(Replica::leads) else {
            return Err(WriteError::NotLeader);
        };
        self.quiescer.asked(CONTROLLER, CoreInstant::now().get());
        let mut done = 0;
        for step in changes {
            let mut batch = BatchWriter::new();
            let condition = match step.expected_version {
                _ if active(Mutant::RecordUncompared) => Condition::None,
                0 => Condition::IfAbsent,
                version => Condition::IfVersion(Version::from(version)),
            };
            let put = Command::Put {
                key: &step.key,
                value: &step.value,
                expires_at_ms: 0,
                condition,
            };
            batch.push(&Operation::from(put)).map_err(|_| WriteError::TooLong)?;
            let time_ms = replica.machine().with(|machine| machine.shard().shard_time_ms());
            let (sender, receiver) = LocalOneshot::channel();
            replica.propose(batch.finish(time_ms).into(), move |outcome| {
                // The caller may have timed out.
                let _ = sender.send(outcome);
            });
            match Runtime::timeout(WRITE_TIMEOUT, receiver).await {
                Ok(Ok(Outcome::Applied { replies, .. })) => match replies.replies.first() {
                    Some(Reply::Outcome(Applied::Applied { .. })) => done += 1,
                    _ => break,
                },
                Ok(Ok(Outcome::NotProposed(_))) if done == 0 => return Err(WriteError::NotLeader),
                Ok(Ok(Outcome::NotProposed(_) | Outcome::InDoubt) | Err(_)) | Err(_) => {
                    return Err(WriteError::InDoubt);
                }
            }
        }
        self.load_applied_records();
        Ok(done)
    }
}
