//! Brings a shard's replicated configuration, databases' rules and clock offset in line with what the cluster has agreed on.
//!
//! A leader never imposes its own configuration file: a shard keeps its configuration until the cluster has decided on another.

use std::time::{Duration, Instant};

use generation_engine::batch::Operation;
use generation_engine::{Policy, Rule};
use generation_env::types::time::{Reading, ShardTime};
use generation_env::types::view::View;

use super::redirect::Refused;
use super::{Group, Replica, Token};
use crate::shard::proposer::{Answer, Write};

/// The least time between an adjustment that openraft has refused and the next. It refuses at once, for as long as a transfer of the
/// leadership lasts, so without a pause the core would do nothing else.
const REFUSED_PAUSE: Duration = Duration::from_millis(2);

impl Group {
    /// The shard's time.
    pub(crate) fn time(&mut self, reading: &Reading) -> ShardTime {
        let head = self
            .replica()
            .map(|replica| replica.machine().with(|machine| machine.head()));
        let (applied_ms, offset_ms) = head.map_or((0, 0), |head| (head.time_ms, head.clock_offset_ms));
        let time = self.clock.read(reading, applied_ms, offset_ms);
        self.proposer.set_wall_clock(reading.wall_ms);
        if !reading.is_compared() && self.needs_other_clocks(reading) {
            return self.clock.wait(applied_ms);
        }
        time
    }

    /// Whether the shard has to wait until this node has compared its clock. A replica that follows and reaches no majority does not: it
    /// serves only weak reads, and changes nothing.
    #[cold]
    fn needs_other_clocks(&self, reading: &Reading) -> bool {
        self.replica().is_some_and(|replica| match replica.voters() {
            ..=1 => !reading.is_alone(),
            _ => replica.leads() || !self.is_cut_off(&replica),
        })
    }

    /// The refusal of a request while the shard's time [waits](generation_env::types::time::ShardClock::is_waiting).
    #[cold]
    pub(super) fn refusal_without_time(&self, replica: &Replica) -> Refused {
        if self.is_cut_off(replica) {
            Refused::NoQuorum
        } else {
            // The other clocks are a round trip away.
            Refused::Transferring
        }
    }

    /// Whether the shard's first write has to wait, because it would fix a configuration that only this node's file vouches for.
    pub(super) fn awaits_settings(&self, replica: &Replica) -> bool {
        replica.machine().with(|machine| machine.shard().shard_time_ms() == 0)
            && (!self.context.agreement.get().is_informed || self.may_be_written(replica))
    }

    /// The operation that must precede this leader's next writes, if any. It is returned once, until [`Group::adjusted`].
    pub(crate) fn adjustment(&mut self, replica: &Replica, reading: &Reading) -> Option<Write<'static, Token>> {
        let operation = self.next_adjustment(replica, reading)?;
        self.adjusting = Some((replica.config().id, replica.term()));
        Some(Write {
            token: Token::Configured,
            operation,
        })
    }

    /// An adjustment was applied, or lost.
    pub(crate) fn adjusted(&mut self, answer: &Answer, now: Instant) {
        self.adjusting = None;
        self.adjusts_from = (!matches!(answer, Answer::Applied { .. })).then(|| now + REFUSED_PAUSE);
        // The next step of a change of the budget does not wait for a tick.
        if self.adjusts_from.is_none() && self.allotment.current().is_active() {
            self.context.ready.wake();
        }
    }

    /// Whether an adjustment was refused a moment ago. The next would be refused as quickly, so it must wait.
    pub(crate) fn has_refused_adjustment(&self, now: Instant) -> bool {
        self.adjusts_from.is_some_and(|from| now < from)
    }

    /// Proposes an adjustment without waiting for a write. Call it periodically, after [`Group::time`].
    pub(crate) fn adjust(&mut self, now: Instant, reading: &Reading) {
        let has_data = |replica: &Replica| replica.machine().with(|machine| machine.shard().shard_time_ms() > 0);
        if self.has_refused_adjustment(now) {
            return;
        }
        let Some(replica) = self.leading() else { return };
        let is_wanted = self.allotment.current().is_active() || self.next_rule(&replica).is_some();
        if !has_data(&replica) && (!is_wanted || self.awaits_settings(&replica)) {
            return;
        }
        if self.next_adjustment(&replica, reading).is_some() && self.may_propose(now).is_ok() {
            let mut writes = Vec::from_iter(self.adjustment(&replica, reading));
            let now_ms = self.clock.last().now_ms;
            self.proposer.propose(&replica, now, now_ms, &mut writes, &self.wake);
        }
    }

    /// Whether this replica leads, and has not applied all that earlier leaders logged.
    pub(crate) fn has_unapplied_term(&self) -> bool {
        self.replica().is_some_and(|replica| {
            let applied = replica.machine().applied();
            replica.leads() && applied.is_none_or(|applied| applied.leader_id.term != replica.term())
        })
    }

    fn next_rule(&self, replica: &Replica) -> Option<(u8, Rule)> {
        let databases = &self.context.agreement.databases;
        replica
            .machine()
            .with(|machine| databases.next_rule(self.shard, machine.shard()))
    }

    fn next_adjustment(&mut self, replica: &Replica, reading: &Reading) -> Option<Operation<'static>> {
        let agreed = self.context.agreement.get();
        let head = replica.machine().with(|machine| machine.head());
        // A configuration that is logged behind the division would give the parent the child's part of the budget again.
        let is_parent = |view: &View| {
            view.splits
                .unpublished
                .as_ref()
                .is_some_and(|split| split.parent == self.shard)
        };
        if head.time_ms > 0 && self.context.views.with(is_parent) {
            return None;
        }
        let mut wanted = agreed.decided.applied_to(head.configuration);
        if let Some(slots) = replica.ownership().slots {
            let founding = self.context.agreement.founding_shards();
            let applied = head.configuration.max_records;
            wanted.max_records = agreed.decided.max_records_after_split(founding, slots, applied);
        }
        wanted.budget_bytes = self.next_budget(replica);
        let applied = head.configuration;
        let evicts = applied.policy != Policy::NoEvict;
        // A long unit makes its own room, and may have received only a part of its increase so far.
        let is_held = replica.machine().with(|machine| machine.shard().is_held());
        let is_overfull = !is_held
            && replica
                .machine()
                .with(|machine| machine.shard().evicts() && machine.shard().exceeds_lowered_limit());
        let is_raised = wanted.budget_bytes > applied.budget_bytes
            || wanted.max_records.unwrap_or(u64::MAX) > applied.max_records.unwrap_or(u64::MAX);
        // Victims are chosen by the applied configuration, which lags behind the decision to stop evicting or to undo a lower limit.
        self.proposer
            .suspend_eviction((evicts && wanted.policy == Policy::NoEvict) || (is_overfull && is_raised));
        let term = replica.term();
        if self.adjusting == Some((replica.config().id, term)) {
            return None;
        }
        if head.time_ms == 0 {
            // Until the first write each replica has the configuration of its own node's file.
            let mut first = agreed.effective.applied_to(head.configuration);
            first.budget_bytes = wanted.budget_bytes;
            return Some(Operation::Configure(first));
        }
        if replica.machine().applied()?.leader_id.term != term {
            // An earlier leader's adjustment may not be applied yet.
            return None;
        }
        if wanted.policy != head.configuration.policy {
            return Some(Operation::Reconfigure(wanted));
        }
        // A rule that is in force comes again only for its evictions, which a new configuration carries as well.
        let is_due = |(number, rule): &(u8, Rule)| {
            let applied = replica
                .machine()
                .with(|machine| machine.shard().rules()[usize::from(*number)]);
            applied.database != rule.database || (wanted == head.configuration && (!is_held || applied != *rule))
        };
        let rule = self.next_rule(replica).filter(is_due);
        if let Some((number, rule)) = rule {
            return Some(Operation::SetDatabase(number, rule));
        }
        // A shard above a lowered limit does not wait for writes: each proposal carries some of the evictions.
        if wanted != head.configuration || is_overfull {
            return Some(Operation::Configure(wanted));
        }
        let offset_ms = self.clock.offset_to_log(reading, head.clock_offset_ms)?;
        Some(Operation::SetClockOffset(offset_ms))
    }
}
