//! Leadership transfer, and the draining of a replica that moves to another core.
//!
//! ```text
//! idle ─▶ announced to Redis clients ─▶ draining: proposals are held ─▶ notified: the target campaigns ─▶ idle
//! ```
//!
//! # Invariants
//! - The target is notified once, and only after all proposals have completed, so that a transfer leaves none in doubt.

use std::time::{Duration, Instant};

use generation_raft::runtime::Runtime;
use generation_raft::types::ReplicaId;
use openraft_rt::AsyncRuntime as _;

use super::{Group, Replica};
use crate::cluster::leadership::Ticket;

/// Timeout of a leadership transfer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How long a move waits for the Redis clients to be prepared. An earlier hold of their writes may have to end first.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Progress polling interval of a leadership transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reasons for which a group holds its proposals back until it has drained.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    announced: Option<Announced>,
    attempt: Option<Attempt>,
    /// The replica is moving to another core.
    is_relocating: bool,
}

/// A move that waits for its [notice](crate::cluster::notices) to be cleared. Proposals go on meanwhile.
#[derive(Debug)]
struct Announced {
    until: Instant,
    /// `None` if the replica is to change cores.
    target: Option<(ReplicaId, Ticket)>,
}

/// A leadership transfer in progress.
#[derive(Debug)]
struct Attempt {
    target: ReplicaId,
    until: Instant,
    is_notified: bool,
    /// Released when the transfer ends. `None` if leadership moves only because the replica changes cores.
    _ticket: Option<Ticket>,
}

/// What a transfer in progress needs next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    Notify(ReplicaId),
    End,
}

impl Transfer {
    pub(super) const fn holds_proposals(&self) -> bool {
        self.attempt.is_some() || self.is_relocating
    }

    fn begin(&mut self, now: Instant, target: ReplicaId, ticket: Option<Ticket>) {
        self.attempt = Some(Attempt {
            target,
            until: now + TIMEOUT,
            is_notified: false,
            _ticket: ticket,
        });
    }

    fn end(&mut self, is_relocating: bool) {
        *self = Self {
            announced: None,
            attempt: None,
            is_relocating,
        };
    }

    /// `proposed` is the number of entries in flight.
    fn step(&mut self, proposed: usize, leads: impl FnOnce() -> bool) -> Step {
        match &mut self.attempt {
            Some(attempt) if !attempt.is_notified && proposed == 0 => {
                attempt.is_notified = true;
                Step::Notify(attempt.target)
            }
            Some(Attempt { is_notified: true, .. }) if !leads() => Step::End,
            _ => Step::Wait,
        }
    }
}

impl Group {
    /// Transfers leadership if another node should have it. Call it periodically.
    pub(crate) fn tick_leadership(&mut self, now: Instant) {
        let Some(replica) = self.replica() else {
            self.transfer.announced = None;
            if !self.is_idle() {
                // The replica has gone, and requests still wait for it.
                self.mark_ready();
            }
            return;
        };
        self.redirector.observe(&replica);
        if let Some(attempt) = &self.transfer.attempt {
            if attempt.until <= now || !replica.leads() {
                self.end_transfer(&replica);
            }
        } else if let Some(announced) = &self.transfer.announced {
            let notices = self.context.leadership.notices();
            if announced.until <= now || !notices.is_pending(self.shard) || !replica.leads() {
                notices.clear(self.shard);
                let target = self.transfer.announced.take().and_then(|announced| announced.target);
                self.begin_move(now, &replica, target);
            }
        } else if self.context.relocator.is_leaving(self.shard) {
            self.plan_move(now, &replica, None);
        } else if self.transfer.is_relocating {
            self.end_transfer(&replica);
        } else if let Some(target) = self.context.leadership.transfer_target(self.shard, &replica, now) {
            self.plan_move(now, &replica, Some(target));
        }
        self.advance_transfer(&replica);
    }

    /// Notifies the transfer target once all proposals have completed, and ends the transfer when leadership has moved.
    pub(crate) fn advance_transfer(&mut self, replica: &Replica) {
        match self.transfer.step(self.proposer.on_their_way(), || replica.leads()) {
            Step::Wait => {}
            Step::End => self.end_transfer(replica),
            Step::Notify(target) => {
                let replica = replica.clone();
                let wake = self.wake();
                self.context.shards.spawn(async move {
                    if replica.hand_over(target).await.is_ok() {
                        for _ in 0..TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
                            if !replica.leads() {
                                break;
                            }
                            Runtime::sleep(POLL_INTERVAL).await;
                        }
                    }
                    wake();
                });
            }
        }
    }

    /// Begins a move to a target, or without one to another core, unless it has to be announced first.
    fn plan_move(&mut self, now: Instant, replica: &Replica, target: Option<(ReplicaId, Ticket)>) {
        let changes_leader = !self.transfer.is_relocating && replica.leads() && replica.alone().is_none();
        if changes_leader && self.context.leadership.announce_move(self.shard) {
            let until = now + NOTICE_TIMEOUT;
            self.transfer.announced = Some(Announced { until, target });
        } else {
            self.begin_move(now, replica, target);
        }
    }

    fn begin_move(&mut self, now: Instant, replica: &Replica, target: Option<(ReplicaId, Ticket)>) {
        match target {
            Some((target, ticket)) if replica.leads() => self.begin_transfer(now, target, Some(ticket)),
            None if self.context.relocator.is_leaving(self.shard) => self.prepare_relocation(now, replica),
            _ => {}
        }
    }

    fn begin_transfer(&mut self, now: Instant, transfer_target: ReplicaId, ticket: Option<Ticket>) {
        tracing::info!(shard = self.shard, transfer_target, "transferring leadership");
        self.context.quiescer.asked(self.shard, now);
        self.proposer.hold(true);
        self.transfer.begin(now, transfer_target, ticket);
    }

    fn end_transfer(&mut self, replica: &Replica) {
        self.transfer.end(self.context.relocator.is_leaving(self.shard));
        self.mark_ready();
        self.update_hold();
        if self.transfer.is_relocating && !replica.leads() {
            // Without delay: the next leader may be changing cores too, and hand the shard back.
            self.report_drained();
        }
    }

    /// Prepares the replica to move to another core: transfers leadership if possible, and lets pending proposals complete.
    fn prepare_relocation(&mut self, now: Instant, replica: &Replica) {
        self.transfer.is_relocating = true;
        self.proposer.hold(true);
        if replica.leads() && replica.alone().is_none() {
            if let Some(target) = self.context.shards.transfer_target(replica) {
                self.begin_transfer(now, target, None);
            }
        } else {
            self.report_drained();
        }
    }

    /// Reports that the replica may be stopped, if nothing is pending.
    fn report_drained(&self) {
        if self.proposer.on_their_way() == 0 {
            self.context.relocator.is_quiet(self.shard);
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn the_target_is_notified_once_after_proposals_have_drained() {
        let mut transfer = Transfer::default();
        assert_eq!(transfer.step(0, || false), Step::Wait);
        assert!(!transfer.holds_proposals());
        transfer.begin(test_origin(), 9, None);
        assert!(transfer.holds_proposals());
        assert_eq!(transfer.step(1, || true), Step::Wait);
        assert_eq!(transfer.step(0, || true), Step::Notify(9));
        assert_eq!(transfer.step(0, || true), Step::Wait);
        assert_eq!(transfer.step(0, || false), Step::End);
    }

    #[test]
    fn proposals_stay_held_after_a_transfer_only_for_a_relocation() {
        for is_relocating in [false, true] {
            let mut transfer = Transfer::default();
            transfer.begin(test_origin(), 9, None);
            transfer.end(is_relocating);
            assert_eq!(transfer.holds_proposals(), is_relocating);
            assert_eq!(transfer.step(0, || true), Step::Wait);
        }
    }
}
