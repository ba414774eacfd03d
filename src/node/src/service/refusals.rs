//! The replies to requests that were not executed.

use std::time::Duration;

use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::diagnostics::NODE_REMOVED;
use generation_proto::outage::Outage;
use generation_proto::overload::OVERLOADED;
use generation_proto::{Opcode, ReplyMeta, ReplyOptions, Status};

use super::replies::Replies;
use crate::shard::group::Refused;

/// How long a client waits before it retries a shard without a leader.
const LEADERLESS_RETRY: Duration = Duration::from_millis(50);

/// The same during a leadership transfer.
const TRANSFER_RETRY: Duration = Duration::from_millis(2);

/// How long a client waits for the log to free memory.
const MEMORY_RETRY: Duration = Duration::from_millis(50);

/// How long a client waits for an overloaded shard.
const OVERLOAD_RETRY: Duration = Duration::from_millis(20);

/// How long a client waits for its shard to borrow budget.
const INCREASE_RETRY: Duration = Duration::from_millis(20);

/// How long a client waits for idempotency keys to expire.
const OVER_LIMIT_RETRY: Duration = Duration::from_secs(10);

const SPLITTING: &str = "the shard is being split";

pub(super) const MISPLACED: &str = "the placement of the database is changing";

/// Why writes are refused while reads go on.
pub(super) const DISK_FULL: &str =
    "the journal is full and no snapshot can be written to free space: the disk is full or failing";

/// Why a procedure, or a write that has met one, has to be sent again.
pub(super) const OUTDATED: &str = "the shard changed while a script or block ran";
const _: () = assert!(
    matches!(OUTDATED.as_bytes(), b"the shard changed while a script or block ran"),
    "the forwarders of released nodes compare this text"
);

impl Replies {
    /// Answers for a shard that cannot take the request.
    pub(super) fn not_executed(&mut self, shard: u16, origin: Origin, refused: Refused) {
        let (status, message) = match refused {
            Refused::Leaderless | Refused::NoQuorum | Refused::Failed(_) if self.is_removed() => {
                (Status::NoQuorum, NODE_REMOVED)
            }
            Refused::Moved(moved) => {
                let message = if moved.leader == 0 {
                    "this node's replica of the shard has stopped: another node is the leader, or will be soon"
                } else {
                    "another node leads the shard"
                };
                let options = ReplyOptions {
                    moved: Some(moved),
                    ..ReplyOptions::message(message)
                };
                return self.refuse_with(origin, shard, Status::Moved, options);
            }
            Refused::Leaderless => {
                return self.retry_after(shard, origin, LEADERLESS_RETRY, "the shard is electing its leader");
            }
            Refused::Transferring => {
                return self.retry_after(shard, origin, TRANSFER_RETRY, "the shard is changing its leader");
            }
            Refused::Splitting => return self.retry_after(shard, origin, TRANSFER_RETRY, SPLITTING),
            Refused::Throttled(wait) => {
                let message = "writes fill the journal faster than snapshots free it, or than a replica catches up: retry, or give the journal more disk space (`journal.size`)";
                return self.retry_after(shard, origin, wait, message);
            }
            Refused::Evicting => {
                let message = "the node is evicting entries to stay within `memory.limit`: retry";
                return self.retry_after(shard, origin, MEMORY_RETRY, message);
            }
            Refused::Memory => {
                let message = "writes arrive faster than the log is replicated and snapshotted: retry, or give it more memory (`limits.log`)";
                return self.retry_after(shard, origin, MEMORY_RETRY, message);
            }
            Refused::Busy => return self.busy(origin),
            Refused::Overloaded => {
                self.count_shed();
                return self.retry_after(shard, origin, OVERLOAD_RETRY, OVERLOADED);
            }
            Refused::TooStale => return self.too_stale(shard, origin, None),
            Refused::NoQuorum => (
                Status::NoQuorum,
                "the shard has no quorum: a majority of its replicas is unreachable",
            ),
            Refused::Failed(outage) => return self.report_outage(shard, origin, outage),
            Refused::ReadOnly => (Status::ReadOnly, DISK_FULL),
        };
        self.fail(shard, origin, status, message);
    }

    #[cold]
    fn report_outage(&mut self, shard: u16, origin: Origin, outage: Outage) {
        let is_delete = matches!(origin, Origin::Channel { opcode, .. } if opcode == Opcode::Delete.code());
        if is_delete && active(Mutant::DeleteBeforeVerdict) {
            return self.fail(shard, origin, Status::NotFound, "");
        }
        let meta = ReplyMeta {
            shard,
            consistency: outage.code(),
            ..self.meta(Status::NoQuorum)
        };
        self.reply(origin, &meta, &ReplyOptions::message(outage.message()), &[]);
    }

    /// Answers with an error about a shard.
    pub(super) fn fail(&mut self, shard: u16, origin: Origin, status: Status, message: &str) {
        self.refuse_with(origin, shard, status, ReplyOptions::message(message));
    }

    /// Refuses a read of a value that no reply holds.
    #[cold]
    pub(super) fn too_long(&mut self, shard: u16, origin: Origin, len_bytes: usize) {
        let message =
            format!("the value has {len_bytes} bytes, more than one reply holds: read it with a Redis client");
        self.fail(shard, origin, Status::ValueTooLarge, &message);
    }

    pub(super) fn in_doubt(&mut self, shard: u16, origin: Origin) {
        let message = "the write was proposed, but its outcome is unknown";
        self.fail(shard, origin, Status::InDoubt, message);
    }

    pub(super) fn late(&mut self, origin: Origin) {
        let message = "the deadline passed before the request was executed";
        self.refuse(origin, Status::DeadlineExceeded, message);
    }

    pub(super) fn busy(&mut self, origin: Origin) {
        let message = "too many requests are queued for the core that owns the shard";
        self.refuse(origin, Status::Busy, message);
    }

    /// Refuses a write that is outside its session's window.
    #[cold]
    pub(super) fn window_full(&mut self, origin: Origin, window: u64) {
        let message = format!("the session has {window} unacknowledged writes; wait for their replies");
        self.refuse(origin, Status::Busy, &message);
    }

    /// Refuses a procedure whose shard has changed since it ran.
    pub(super) fn outdated(&mut self, origin: Origin) {
        self.refuse(origin, Status::Busy, OUTDATED);
    }

    /// Refuses a request that has waited too long for a procedure, or behind too many others.
    pub(super) fn behind_procedure(&mut self, origin: Origin) {
        self.refuse(origin, Status::Busy, "a long script is running on the shard");
    }

    /// Refuses a procedure that has met the lock of a move between shards.
    pub(super) fn behind_move(&mut self, origin: Origin) {
        self.refuse(origin, Status::Busy, "a key is being moved to another shard");
    }

    /// Refuses another core's request for a shard that this core does not own. Passing it on could make it circle.
    pub(super) fn moving(&mut self, origin: Origin) {
        self.refuse(origin, Status::Busy, "the shard is moving to another core of the node");
    }

    /// Refuses a request on whose database's placement this node and the shard, or another node, do not agree yet.
    pub(super) fn misplaced(&mut self, origin: Origin) {
        self.refuse(origin, Status::Busy, MISPLACED);
    }

    /// Refuses a write whose shard has yet to get the budget for it.
    pub(super) fn awaiting_memory(&mut self, shard: u16, origin: Origin) {
        self.retry_after(
            shard,
            origin,
            INCREASE_RETRY,
            "the shard is waiting for memory from other shards",
        );
    }

    /// Refuses a new idempotency key, or a write under one.
    pub(super) fn keys_full(&mut self, shard: u16, origin: Origin) {
        let message = "this identity has used up its room for idempotency keys in the shard: retry later, raise \
                       `sessions.idempotency_memory`, or lower `sessions.idle_timeout`";
        self.retry_after(shard, origin, OVER_LIMIT_RETRY, message);
    }

    /// `age` bounds how old this replica's state is.
    pub(super) fn too_stale(&mut self, shard: u16, origin: Origin, age: Option<Duration>) {
        let options = ReplyOptions {
            age_ms: age.map(|age| u32::try_from(age.as_millis()).unwrap_or(u32::MAX)),
            ..ReplyOptions::message("this replica is staler than the read allows")
        };
        self.refuse_with(origin, shard, Status::TooStale, options);
    }

    /// Answers `Busy`, with the time to wait.
    pub(super) fn retry_after(&mut self, shard: u16, origin: Origin, wait: Duration, message: &str) {
        let options = ReplyOptions {
            retry_after_ms: Some(wait.as_millis() as u32),
            ..ReplyOptions::message(message)
        };
        self.refuse_with(origin, shard, Status::Busy, options);
    }
}

/// Whether the refusal of a read is a failure miss: that of a `Get`, or of a key of a `MultiGet`.
pub(super) fn is_failure_miss(origin: Origin, refused: Refused) -> bool {
    let is_plain = match origin {
        Origin::Channel { opcode, .. } | Origin::Mesh { opcode, .. } => opcode == Opcode::Get.code(),
        Origin::Gather { .. } | Origin::MeshGather { .. } => true,
    };
    is_plain && matches!(refused, Refused::Failed(outage) if outage.is_miss)
}
