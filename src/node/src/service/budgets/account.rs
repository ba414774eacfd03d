//! One shard's waiting writes, and the rules by which a write waits for an increase, is executed without one, or is refused.

use std::time::{Duration, Instant};

use generation_engine::Claim;
use generation_placement::budget::Terms;
use generation_proto::Status;

use crate::service::batcher::Batch;
use crate::service::inbox::Moment;
use crate::service::replies::Replies;
use crate::service::waiting::{self, Demand, Held, Increase, Waiting};
use crate::shard::allotment::Utilization;
use crate::shard::local::Member;

/// How long writes wait for an increase before they are executed without it.
pub(super) const WAIT: Duration = Duration::from_secs(3);

/// For how long no write waits after an increase has failed to arrive.
const BACKOFF: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Account {
    /// `None` until the coordinator has been heard. Followers keep them too, for when they lead.
    terms: Option<Terms>,
    /// An increase has failed to arrive, and no terms have since.
    is_increase_late: bool,
    pub(super) waiting: Waiting,
    backoff_until: Option<Instant>,
    /// The end of the lease of a restore that needs all of the budget, and the claim of its loads.
    pub(super) fill: Option<(Instant, Claim)>,
}

impl Account {
    pub(super) fn load_claim(&self, now: Instant) -> Option<Claim> {
        self.fill.filter(|(until, _)| now < *until).map(|(_, claim)| claim)
    }

    pub(super) fn set_terms(&mut self, terms: Terms) {
        self.terms = Some(terms);
        self.is_increase_late = false;
    }

    /// Whether the shard's nodes have unused budget, by the coordinator's last word.
    pub(super) fn is_increase_promised(&self) -> bool {
        self.is_increase_late || self.terms.is_some_and(|terms| terms.can_borrow)
    }

    /// Whether new writes must wait, for an increase or behind others.
    pub(super) fn must_wait(
        &self,
        member: &mut Member,
        utilization: Utilization,
        demand: Demand,
        now: Instant,
    ) -> bool {
        self.waiting.front().is_some() || self.awaits_increase(member, utilization, demand, now)
    }

    /// Waits for a long unit's increase. A required one counts as a single write of all that the shard could otherwise evict.
    pub(super) fn borrow(&mut self, member: &mut Member, increase: Increase, now: Instant) {
        let (bytes, largest_bytes) = match increase {
            Increase::Unused(bytes) => (bytes, 0),
            Increase::Required {
                budget_bytes,
                spare_bytes,
            } => {
                let Some(left_bytes) = self.terms().limit_bytes.checked_sub(budget_bytes) else {
                    return;
                };
                let wanted_bytes = budget_bytes + spare_bytes.min(left_bytes / 2);
                let fixed_bytes = evictable(member).1;
                // Beside protected entries, the coordinator makes room for the waiting bytes instead of the largest write.
                let held_bytes = member.with(|shard| shard.protected().map_or(shard.used_bytes(), |_| fixed_bytes));
                (
                    wanted_bytes.saturating_sub(held_bytes.unwrap_or(0)),
                    wanted_bytes.saturating_sub(fixed_bytes),
                )
            }
        };
        self.waiting.ask(now, Demand { bytes, largest_bytes });
    }

    /// Refuses the writes of a batch that cannot fit, and copies the rest if they must wait. Returns whether any do.
    pub(super) fn hold(
        &mut self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        (now, has_space): (Instant, bool),
    ) -> bool {
        batch.merge_writes();
        self.refuse_oversized(shard, member, batch, replies, (now, true));
        let surcharge = surcharge(member);
        let demand = waiting::demand(batch, surcharge);
        if !member
            .utilization()
            .is_some_and(|utilization| self.must_wait(member, utilization, demand, now))
        {
            self.refuse_oversized(shard, member, batch, replies, (now, false));
            return false;
        }
        if has_space {
            self.waiting
                .push((shard, surcharge), now, &mut batch.operations, replies);
        }
        for (origin, _) in batch.operations.drain(..) {
            replies.awaiting_memory(shard, origin.token);
        }
        self.waiting.front().is_some()
    }

    /// Refuses the entries that are larger than any budget that the shard can get. Unless they `may_wait`, those that are larger than
    /// its present budget are answered `Busy`, where others would be evicted to make room for them.
    pub(super) fn refuse_oversized(
        &self,
        shard: u16,
        member: &mut Member,
        batch: &mut Batch<'_>,
        replies: &mut Replies,
        (now, may_wait): (Instant, bool),
    ) {
        let Some(Utilization { budget_bytes, .. }) = member.utilization().filter(|_| self.load_claim(now).is_none())
        else {
            return;
        };
        let limit_bytes = self.terms().limit_bytes.max(budget_bytes);
        let (can_evict, fixed_bytes) = evictable(member);
        batch.operations.retain(|(origin, operation)| {
            let cost = operation.max_cost();
            if cost > limit_bytes {
                let message = format!(
                    "the write is too large for the memory budget: it takes {cost} bytes, and a shard can get at most {limit_bytes}; \
                     store a smaller value, or raise `memory.budget`"
                );
                replies.fail(shard, origin.token, Status::ValueTooLarge, &message);
                return false;
            }
            let is_early = !may_wait && can_evict && cost > budget_bytes && cost + fixed_bytes <= limit_bytes;
            if is_early {
                replies.awaiting_memory(shard, origin.token);
            }
            !is_early
        });
    }

    /// Takes the oldest waiting writes, if they fit or have no increase to wait for.
    pub(super) fn release(&mut self, member: &mut Member, moment: Moment) -> Option<Held> {
        let (since, demand) = self.waiting.front().map(|(since, held)| (*since, held.demand))?;
        let now = moment.now;
        if since + WAIT <= now {
            self.backoff_until = Some(now + BACKOFF);
            // Without a coordinator, every pause would be followed by another wait.
            let terms = self.terms();
            self.is_increase_late |= terms.can_borrow;
            self.terms = Some(Terms {
                can_borrow: false,
                ..terms
            });
        }
        if !moment.stopping
            && member
                .utilization()
                .is_some_and(|utilization| self.awaits_increase(member, utilization, demand, now))
        {
            return None;
        }
        self.waiting.pop()
    }

    /// Until the coordinator is heard, an increase is assumed to be possible.
    fn terms(&self) -> Terms {
        self.terms.unwrap_or(Terms {
            can_borrow: true,
            limit_bytes: u64::MAX,
        })
    }

    fn awaits_increase(&self, member: &mut Member, utilization: Utilization, demand: Demand, now: Instant) -> bool {
        if utilization.used_bytes + demand.bytes <= utilization.budget_bytes
            || demand.bytes == 0
            || self.backoff_until.is_some_and(|until| now < until)
        {
            return false;
        }
        let terms = self.terms();
        if demand.largest_bytes > terms.limit_bytes.max(utilization.budget_bytes) {
            return false;
        }
        // The coordinator does not offer the last of a budget, but gives it to writes that wait.
        if terms.can_borrow || self.load_claim(now).is_some() {
            return true;
        }
        // Under pressure only what the shard cannot make room for by itself waits for the others to evict.
        let (can_evict, fixed_bytes) = evictable(member);
        // Entries of a `no-evict` database cannot make room for each other.
        let unapplied = member.with(|shard| {
            shard
                .protected()
                .map(|_| utilization.used_bytes.saturating_sub(shard.used_bytes()))
        });
        let least_bytes = fixed_bytes
            + unapplied
                .flatten()
                .map_or(demand.largest_bytes, |bytes| bytes + demand.bytes);
        let is_oversized = least_bytes > utilization.budget_bytes && least_bytes <= terms.limit_bytes;
        (can_evict && is_oversized) || (utilization.is_rising && self.waiting.front().is_some())
    }
}

/// The most that a shard charges for a new entry beyond its cost.
#[inline]
pub(super) fn surcharge(member: &mut Member) -> u64 {
    member.with(|shard| shard.max_surcharge()).unwrap_or(0)
}

/// Under `no-evict`, answers `Busy` to the writes that exceed the shard's budget. Those that add nothing, such as overwrites, stay.
pub(super) fn defer_excess(shard: u16, member: &mut Member, batch: &mut Batch<'_>, replies: &mut Replies) {
    let Some(utilization) = member.utilization() else {
        return;
    };
    let mut free_bytes = utilization.budget_bytes.saturating_sub(utilization.used_bytes);
    member.with(|state| {
        if state.evicts() || waiting::demand(batch, state.max_surcharge()).bytes <= free_bytes {
            return;
        }
        batch.merge_writes();
        batch.operations.retain(|(origin, operation)| {
            let (bytes, _) = match (operation.scoped_command(), operation.atomic()) {
                // The shard counts a write that exceeds its whole budget as adding nothing.
                _ if operation.max_cost() > utilization.budget_bytes => (operation.max_cost(), 0),
                (Some((database, command)), _) => state.in_database(database, |state| state.needs(command)),
                (_, Some(_)) => (state.need_of(operation).bytes, 0),
                (None, None) => (0, 0),
            };
            let fits = bytes <= free_bytes;
            if fits {
                free_bytes -= bytes;
            } else {
                replies.awaiting_memory(shard, origin.token);
            }
            fits
        });
    });
}

/// Whether a shard evicts, and the bytes that it cannot evict then.
fn evictable(member: &mut Member) -> (bool, u64) {
    member
        .with(|shard| (shard.evicts(), shard.fixed().0))
        .unwrap_or_default()
}
