//! When a log entry or a `ReadIndex` round passed its stages. Time is taken for each entry or round, never for each request.

use std::ops::Range;
use std::time::Instant;

use generation_engine::Command;
use generation_engine::atomic::Request;
use generation_engine::batch::Operation;
use generation_proto::Opcode;
use generation_proto::diagnostics::Key;

/// A request, with its Redis command if only it knows that, its database and its key.
pub(crate) type Described = (Opcode, Option<&'static str>, u8, Key);

/// The ends of consecutive stages. A stage that was never completed lasts until the failure, and those after it are empty.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeline {
    /// When the first request began to wait.
    pub(crate) since: Instant,
    /// When the entry was proposed, or the round began.
    pub(crate) started: Instant,
    /// When the entry was durable here.
    pub(crate) durable: Instant,
    /// When the entry was committed, or the round confirmed.
    pub(crate) decided: Instant,
    pub(crate) applied: Instant,
}

/// A log entry whose requests have been answered.
#[derive(Debug)]
pub(crate) struct Landed {
    /// Its answers among those of one [`drain`](super::proposer::Proposer::drain).
    pub(crate) answers: Range<usize>,
    /// Its first request, with the database and the key.
    pub(crate) first: Option<Described>,
    pub(crate) since: Instant,
    pub(crate) proposed: Option<Instant>,
    /// Its index, and when applying it began and ended.
    pub(crate) applied: Option<(u64, Instant, Instant)>,
}

impl Landed {
    /// `durable` is when the journal had the entry, if it does. A majority may have committed it before that, without this node.
    pub(crate) fn timeline(&self, durable: Option<Instant>, now: Instant) -> Timeline {
        let started = self.proposed.unwrap_or(now);
        let (decided, applied) = self.applied.map_or((now, now), |(_, began, ended)| (began, ended));
        let durable = match durable {
            Some(durable) => durable.min(decided).max(started),
            None if self.applied.is_some() => started,
            None => now,
        };
        Timeline {
            since: self.since,
            started,
            durable,
            decided,
            applied,
        }
    }
}

/// The request that an operation of a log entry stands for, if any.
pub(crate) fn describe(operation: &Operation<'_>) -> Option<Described> {
    let mut database = operation.database();
    let (opcode, key): (_, &[u8]) = match operation {
        Operation::Command { command, .. } => match command {
            Command::Put { key, .. } => (Opcode::Put, key),
            Command::Delete { key, .. } => (Opcode::Delete, key),
            Command::Incr { key, .. } => (Opcode::Incr, key),
            Command::Touch { key, .. } => (Opcode::Touch, key),
            Command::Register { key, .. } => (Opcode::Register, key),
            Command::Renew { key, .. } => (Opcode::Renew, key),
            // A read waits for it.
            Command::Expire { .. } => (Opcode::Get, &[]),
            Command::Evict { .. } => return None,
        },
        Operation::Atomic(atomic) => match atomic.request {
            Request::Txn(txn) => (Opcode::Txn, txn.program.keys().next().unwrap_or_default()),
            Request::Effects(effects) => {
                let key;
                (database, key) = effects.first_key().unwrap_or_default();
                (Opcode::Job, key)
            }
            Request::DeletePrefix(step) => (Opcode::DeletePrefix, step.prefix),
        },
        Operation::OpenSession { .. } | Operation::ClaimKey(_) => (Opcode::OpenSession, &[]),
        Operation::CloseSession { .. } => (Opcode::CloseSession, &[]),
        Operation::ExpireSession { .. }
        | Operation::ExpireKeys
        | Operation::Grace { .. }
        | Operation::Configure(_)
        | Operation::AllocateReplicaId
        | Operation::Reconfigure(_)
        | Operation::SetClockOffset(_)
        | Operation::SetDatabase(..)
        | Operation::Split(_)
        | Operation::RaiseIndex(_) => return None,
    };
    Some((opcode, None, database, Key::new(key)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use generation_raft::testing::Bench;

    use super::*;

    #[test]
    fn the_time_of_a_failed_entry_goes_to_the_stage_that_did_not_end() {
        let origin = Bench::new().ambient().now();
        let at = |ms| origin + Duration::from_millis(ms);
        let ends = |proposed: Option<u64>, durable: Option<u64>, is_applied: bool| {
            let landed = Landed {
                answers: 0..1,
                first: None,
                since: origin,
                proposed: proposed.map(at),
                applied: is_applied.then(|| (1, at(6), at(7))),
            };
            let line = landed.timeline(durable.map(at), at(9));
            [line.started, line.durable, line.decided, line.applied].map(|end| (end - origin).as_millis())
        };
        assert_eq!(ends(Some(1), Some(4), true), [1, 4, 6, 7]);
        assert_eq!(ends(Some(1), None, true), [1, 1, 6, 7], "the followers were faster");
        assert_eq!(ends(Some(1), Some(4), false), [1, 4, 9, 9], "no quorum");
        assert_eq!(ends(Some(1), None, false), [1, 9, 9, 9], "the disk has stalled");
        assert_eq!(ends(None, None, false), [9, 9, 9, 9], "never proposed");
    }
}
