//! The coordinator's account of what each shard may hold, and the orders that move it towards the allocation.
//!
//! A shard counts with its reported ceiling, or with the highest order that its leader has not acknowledged. Cuts are ordered at once. A
//! raise is ordered only as far as every node of the shard has room by that count, so it follows the commit of the cuts that pay for it.
//!
//! That count is safe under two conditions. A report must come from a leader that has applied all earlier leaders' entries and accepts no
//! other coordinator's orders, which [`ShardBudget`](super::ShardBudget) ensures. A round's orders must be sent only if no later coordinator
//! existed when the round was planned, which [`Coordinator`](super::Coordinator) ensures.

use std::collections::BTreeMap;

use generation_engine::settings::SHARD_BYTES;
use generation_mutants::mutants::{Mutant, active};

use super::Usage;
use super::allocation::{Allocation, Demand, Tiers};
use super::graph::{Graph, Topology};

/// The age at which a report no longer counts, except for its ceiling.
pub const REPORT_TIMEOUT_MS: u64 = 3_000;

/// How long an order may be unacknowledged before the shard gets another.
const RETRY_MS: u64 = 500;

/// How long room is kept for a replica after it was last asked for.
const RESERVED_MS: u64 = 2_000;

/// How long a shard that has never reported holds up new replicas. It has no leader, and the others must still be repaired.
const UNKNOWN_MS: u64 = 10_000;

/// Smaller fractions of a budget, as a divisor, are not worth a log entry or a wait.
const NEGLIGIBLE: u64 = 64;

/// Nonces that are closer than this were drawn by one core.
const NEAR_NONCES: u64 = 1 << 31;

/// A term of leadership in a Raft group. A later one compares as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term {
    /// The group's epoch, which rises when the group is recreated.
    pub epoch: u32,
    /// The Raft term.
    pub number: u64,
}

/// One leader of a shard, or one coordinator.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tenure {
    /// Its term.
    pub term: Term,
    /// Distinguishes the leaders of one term: a sole voter keeps its term when it restarts or changes cores.
    pub nonce: u64,
}

impl Tenure {
    /// Whether it is known to have ended before `other` began. One core draws rising nonces, and those of another core or process are
    /// far from them. So within a term, a nonce that is a little lower is an earlier one of the same core.
    fn precedes(self, other: Self) -> bool {
        let is_drawn_earlier = (1..NEAR_NONCES).contains(&other.nonce.wrapping_sub(self.nonce));
        self.term < other.term || (self.term == other.term && is_drawn_earlier)
    }
}

/// What a shard's leader tells the coordinator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The shard.
    pub shard: u16,
    /// Its leader.
    pub tenure: Tenure,
    /// The number of the last order that this leader accepted. It accepts only higher ones.
    pub acknowledged: u64,
    /// The nodes of its voters and learners.
    pub members: Vec<u64>,
    /// Its memory.
    pub usage: Usage,
}

/// A new budget for a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Order {
    /// The shard.
    pub shard: u16,
    /// The only leader that may carry it out.
    pub tenure: Tenure,
    /// Increases with each round of one ledger.
    pub number: u64,
    /// The budget.
    pub budget_bytes: u64,
    /// If not, the leader cuts no further than to what the shard holds by then.
    pub may_evict: bool,
}

/// What a shard can borrow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    /// Whether its nodes have unused budget, so that a write that does not fit should wait for it.
    pub can_borrow: bool,
    /// The largest budget that it can get, if the others give up all they can.
    pub limit_bytes: u64,
}

/// The result of planning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Round {
    /// Each with the node that reported the shard.
    pub orders: Vec<(u64, Order)>,
    /// By shard; `None` while another shard on its nodes has never reported.
    pub terms: Vec<Option<Terms>>,
}

#[derive(Debug)]
struct Account {
    node: u64,
    report: Report,
    heard_ms: u64,
    /// Until it is acknowledged.
    ordered: Option<Ordered>,
    /// A child of the shard has been published since the report was heard.
    may_predate_split: bool,
}

/// The last order to a shard.
#[derive(Debug, Clone, Copy)]
struct Ordered {
    order: Order,
    at_ms: u64,
    /// The highest budget of all unacknowledged orders.
    highest_bytes: u64,
}

impl Account {
    fn ceiling(&self) -> u64 {
        let ordered = self.ordered.map_or(0, |ordered| ordered.highest_bytes);
        self.report.usage.ceiling_bytes.max(ordered)
    }

    /// Its usage once an eviction that was ordered has begun. Otherwise shards that answer sooner would evict for the same shortage.
    fn expected(&self) -> Usage {
        let usage = self.report.usage;
        match self.ordered {
            Some(Ordered { order, .. }) if order.may_evict => Usage {
                budget_bytes: usage.budget_bytes.min(order.budget_bytes),
                ..usage
            },
            _ => usage,
        }
    }
}

/// Room for a replica that the placement does not show yet.
#[derive(Debug)]
struct Reservation {
    until_ms: u64,
    is_granted: bool,
}

/// See the module. Times are milliseconds since the ledger was made.
#[derive(Debug, Default)]
pub struct Ledger {
    accounts: BTreeMap<u16, Account>,
    /// By shard and node.
    reservations: BTreeMap<(u16, u64), Reservation>,
    rounds: u64,
    /// The calls of [`Ledger::admit`].
    admissions: u64,
    /// That of the last round.
    shard_count: usize,
}

/// A round that is being planned. Vectors are by shard.
#[derive(Debug)]
pub struct Draft {
    graph: Graph,
    demands: Vec<Demand>,
    tiers: Vec<Tiers>,
    /// Whether the shard may have any budget, because it has not reported yet or not since its split began.
    is_unknown: Vec<bool>,
    allocation: Allocation,
    /// The ledger's count at the beginning.
    admissions: u64,
    now_ms: u64,
}

impl Draft {
    /// Takes a bounded step. Returns `false` if none was left.
    pub fn advance(&mut self) -> bool {
        self.allocation.advance(&self.graph, &self.tiers)
    }
}

impl Ledger {
    /// Takes in a report of `node`, unless a newer one is known. Returns whether the next round should not wait.
    pub fn hear(&mut self, node: u64, report: Report, now_ms: u64) -> bool {
        let mut is_urgent = report.usage.waiting_bytes > 0;
        let mut ordered = None;
        if let Some(known) = self.accounts.get(&report.shard) {
            let old = known.report.tenure;
            let new = report.tenure;
            if new.precedes(old) || (new == old && report.acknowledged < known.report.acknowledged) {
                return false;
            }
            ordered = known
                .ordered
                .filter(|ordered| new == old && report.acknowledged < ordered.order.number);
            is_urgent |= ordered.is_none() && report.usage.ceiling_bytes < known.ceiling();
        } else {
            is_urgent = true;
        }
        let account = Account {
            node,
            report,
            heard_ms: now_ms,
            ordered,
            may_predate_split: false,
        };
        self.accounts.insert(account.report.shard, account);
        is_urgent
    }

    /// A shard's last reported usage.
    pub fn usage(&self, shard: u16) -> Option<Usage> {
        self.accounts.get(&shard).map(|account| account.report.usage)
    }

    /// The sum of the budgets of the first `shards` shards, once all have reported.
    pub fn total_bytes(&self, shards: u16) -> Option<u64> {
        (0..shards).try_fold(0_u64, |sum, shard| {
            Some(sum.saturating_add(self.usage(shard)?.budget_bytes))
        })
    }

    /// Whether `node` has room for a replica of `shard`. If not, the next rounds make room, for as long as this is asked again.
    ///
    /// A shard gets one new replica at a time, so this withdraws its request for another node, which would evict for nothing.
    pub fn admit(&mut self, topology: &Topology, shard: u16, node: u64, now_ms: u64) -> bool {
        self.admissions += 1;
        self.reservations
            .retain(|(other, _), reservation| *other != shard || reservation.is_granted);
        let mut load = 0_u64;
        for (other, targets) in (0..).zip(&topology.shards) {
            let account = self.accounts.get(&other);
            let reservation = self.reservations.get(&(other, node));
            let is_there = other == shard
                || targets.contains(&node)
                || account.is_some_and(|account| account.report.members.contains(&node))
                || reservation.is_some_and(|reservation| reservation.is_granted);
            if is_there {
                load = load.saturating_add(account.map_or(0, Account::ceiling));
            }
        }
        let has_parent = |parent: u16| {
            topology
                .shards
                .get(usize::from(parent))
                .is_some_and(|nodes| nodes.contains(&node))
        };
        let is_known = !topology.splitting.is_some_and(has_parent);
        let fits = is_known && topology.nodes.get(&node).is_some_and(|capacity| load <= *capacity);
        let reservation = Reservation {
            until_ms: now_ms + RESERVED_MS,
            is_granted: fits && !self.is_early(topology, now_ms),
        };
        let is_granted = reservation.is_granted;
        self.reservations.insert((shard, node), reservation);
        is_granted
    }

    /// Plans the next orders at once, and counts them as given.
    pub fn round(&mut self, topology: &Topology, now_ms: u64) -> Round {
        let draft = self.begin(topology, now_ms);
        self.finish(draft, topology)
    }

    /// Begins a round that is planned in steps. No report may be heard until it is [finished](Self::finish).
    pub fn begin(&mut self, topology: &Topology, now_ms: u64) -> Draft {
        self.rounds += 1;
        self.reservations.retain(|_, reservation| reservation.until_ms > now_ms);
        // The budget of a lost shard is lost with it. On its new nodes, others would evict to make room for that.
        self.accounts.retain(|shard, account| {
            let start = topology.starting.get(shard);
            start.is_none_or(|start| start.epoch <= account.report.tenure.term.epoch)
        });
        self.note_splits(topology);
        let accounts = self.accounts(topology);
        let graph = self.graph(topology, &accounts);
        let is_split = |shard: usize| topology.splitting == Some(shard as u16) && !active(Mutant::ChildUnreserved);
        // Such a report counts the child's entries a second time, and the node would evict for them.
        let ceiling = |shard: usize| accounts[shard].map_or(0, Account::ceiling);
        let is_outdated = |shard: usize| {
            accounts[shard].is_some_and(|account| account.may_predate_split)
                && graph.any(shard, |node| graph.load(node, ceiling) > graph.capacities[node])
        };
        let demand = |(shard, account): (usize, Option<&Account>)| match account {
            _ if is_outdated(shard) => Demand::Frozen(0),
            Some(account)
                if now_ms < account.heard_ms + REPORT_TIMEOUT_MS
                    && !graph.holders[shard].is_empty()
                    && !is_split(shard) =>
            {
                Demand::Reported(account.expected())
            }
            _ => {
                let starting = topology.starting.get(&(shard as u16)).map(|start| start.budget_bytes);
                Demand::Frozen(account.map(Account::ceiling).max(starting).unwrap_or(0))
            }
        };
        let demands: Vec<Demand> = accounts.iter().copied().enumerate().map(demand).collect();
        let tier = |(shard, demand): (usize, &Demand)| Tiers::new(*demand, graph.even_share(shard));
        let tiers: Vec<Tiers> = demands.iter().enumerate().map(tier).collect();
        let is_early = self.is_early(topology, now_ms);
        let is_unknown = |shard: usize| is_early || accounts[shard].is_none() || is_split(shard) || is_outdated(shard);
        Draft {
            is_unknown: (0..accounts.len()).map(is_unknown).collect(),
            allocation: Allocation::new(&tiers),
            graph,
            demands,
            tiers,
            admissions: self.admissions,
            now_ms,
        }
    }

    /// Takes the remaining steps of a round for the same topology, and counts its orders as given.
    pub fn finish(&mut self, mut draft: Draft, topology: &Topology) -> Round {
        while draft.advance() {}
        let accounts = self.accounts(topology);
        let now_ms = draft.now_ms;
        // No raise may take the room that a replica has been given meanwhile.
        let graph = if draft.admissions == self.admissions {
            draft.graph
        } else {
            self.graph(topology, &accounts)
        };
        let is_unsure = |held: &Vec<usize>| held.iter().any(|&shard| draft.is_unknown[shard]);
        let plan = Plan {
            goals: draft.allocation.budgets,
            is_unsure: graph.held.iter().map(is_unsure).collect(),
            graph,
            accounts,
            demands: draft.demands,
            tiers: draft.tiers,
        };
        let round = Round {
            orders: plan.orders(self.rounds, now_ms),
            terms: plan.terms(),
        };
        for (_, order) in &round.orders {
            if let Some(account) = self.accounts.get_mut(&order.shard) {
                let earlier = account.ordered.map_or(0, |ordered| ordered.highest_bytes);
                account.ordered = Some(Ordered {
                    order: *order,
                    at_ms: now_ms,
                    highest_bytes: earlier.max(order.budget_bytes),
                });
            }
        }
        round
    }

    /// Marks the parents of the shards that have been published since the last round.
    fn note_splits(&mut self, topology: &Topology) {
        let known = std::mem::replace(&mut self.shard_count, topology.shards.len());
        let new = topology.shards.len().saturating_sub(known);
        for parent in topology.parents.iter().rev().take(new) {
            if let Some(account) = self.accounts.get_mut(parent) {
                account.may_predate_split = true;
            }
        }
    }

    /// By shard.
    fn accounts(&self, topology: &Topology) -> Vec<Option<&Account>> {
        let mut accounts = vec![None; topology.shards.len()];
        for (shard, account) in &self.accounts {
            if let Some(place) = accounts.get_mut(usize::from(*shard)) {
                *place = Some(account);
            }
        }
        accounts
    }

    /// Whether a shard is still waited for that has not reported. Any node may hold its budget: one that it is leaving, which only its
    /// report names.
    fn is_early(&self, topology: &Topology, now_ms: u64) -> bool {
        let mut shards = (0..).take(topology.shards.len());
        now_ms < UNKNOWN_MS && shards.any(|shard| !self.accounts.contains_key(&shard))
    }

    /// The placement, with the replicas that are leaving and those that room is kept for.
    fn graph(&self, topology: &Topology, accounts: &[Option<&Account>]) -> Graph {
        Graph::with_more(topology, |shard| {
            let members = accounts[shard].map_or(&[][..], |account| &account.report.members);
            let reserved = self.reservations.range((shard as u16, 0)..=(shard as u16, u64::MAX));
            members.iter().copied().chain(reserved.map(|((_, node), _)| *node))
        })
    }
}

/// The inputs of one round. Vectors are by shard.
struct Plan<'a> {
    graph: Graph,
    accounts: Vec<Option<&'a Account>>,
    demands: Vec<Demand>,
    tiers: Vec<Tiers>,
    goals: Vec<u64>,
    /// By node: whether one of its shards has never reported or is being split, and so may have any budget.
    is_unsure: Vec<bool>,
}

impl Plan<'_> {
    fn usage(&self, shard: usize) -> Option<Usage> {
        match self.demands[shard] {
            Demand::Reported(usage) => Some(usage),
            Demand::Frozen(_) => None,
        }
    }

    fn is_waiting(&self, shard: usize) -> bool {
        self.usage(shard).is_some_and(|usage| {
            usage.waiting_bytes > 0 && usage.needed_bytes().min(self.goals[shard]) > usage.budget_bytes
        })
    }

    fn orders(&self, number: u64, now_ms: u64) -> Vec<(u64, Order)> {
        let graph = &self.graph;
        let ceiling = |shard: usize| match self.demands[shard] {
            Demand::Reported(_) => self.accounts[shard].map_or(0, Account::ceiling),
            Demand::Frozen(bytes) => bytes,
        };
        let budget = |shard: usize| {
            self.usage(shard)
                .map_or_else(|| ceiling(shard), |usage| usage.budget_bytes)
        };
        // Where writes wait or the node is overcommitted, even small cuts count.
        let is_tight = |(node, held): (usize, &Vec<usize>)| {
            graph.load(node, budget) > graph.capacities[node] || held.iter().any(|&shard| self.is_waiting(shard))
        };
        let is_tight: Vec<bool> = graph.held.iter().enumerate().map(is_tight).collect();
        let is_exceeded = |(node, capacity): (usize, &u64)| graph.load(node, ceiling) > *capacity;
        let is_exceeded: Vec<bool> = graph.capacities.iter().enumerate().map(is_exceeded).collect();
        let mut free = graph.free(ceiling);
        let mut shards: Vec<usize> = (0..self.goals.len()).collect();
        shards.sort_by_key(|&shard| !self.is_waiting(shard));
        let mut orders = Vec::new();
        for shard in shards {
            let (Some(account), Some(usage)) = (self.accounts[shard], self.usage(shard)) else {
                continue;
            };
            if account.ordered.is_some_and(|ordered| now_ms < ordered.at_ms + RETRY_MS) {
                continue;
            }
            let room = graph.least(shard, |node| if self.is_unsure[node] { 0 } else { free[node] });
            let mut budget_bytes = self.goals[shard].min(ceiling(shard).saturating_add(room));
            // A raise would be its first log entry, and a new cluster would no longer count as empty.
            let stays_empty = usage.is_unwritten && usage.needed_bytes() == 0;
            // Its ceiling may be that of an overtaken report, and the room below it lent already.
            if stays_empty || graph.any(shard, |node| is_exceeded[node]) {
                budget_bytes = budget_bytes.min(usage.budget_bytes);
            }
            let is_needed = if budget_bytes < usage.budget_bytes {
                graph.any(shard, |node| is_tight[node])
            } else {
                self.is_waiting(shard) && budget_bytes > usage.budget_bytes
            };
            let is_large = budget_bytes.abs_diff(usage.budget_bytes) > usage.budget_bytes / NEGLIGIBLE;
            // An order that may be lost counts until another replaces it.
            if !is_needed && !is_large && account.ordered.is_none() {
                continue;
            }
            for &node in &graph.holders[shard] {
                free[node] -= budget_bytes.saturating_sub(ceiling(shard));
            }
            let order = Order {
                shard: account.report.shard,
                tenure: account.report.tenure,
                number,
                budget_bytes,
                may_evict: budget_bytes < usage.used_bytes,
            };
            orders.push((account.node, order));
        }
        orders
    }

    fn terms(&self) -> Vec<Option<Terms>> {
        let graph = &self.graph;
        // Under `no-evict` a write is refused for the entries in its way, not for its size.
        let kept = |shard: usize| match self.usage(shard) {
            Some(usage) if usage.can_evict => self.tiers[shard].floor,
            _ => graph.even_share(shard) / super::MIN_SHARE,
        };
        let unused = graph.free(|shard| self.tiers[shard].occupied);
        let unclaimed = graph.free(|shard| self.tiers[shard].claimed.max(self.tiers[shard].occupied));
        let above_floors = graph.free(kept);
        let terms = |shard: usize| {
            let has_spare = |free: &[u64]| !graph.any(shard, |node| free[node] <= graph.capacities[node] / NEGLIGIBLE);
            let can_borrow = match self.usage(shard) {
                Some(usage) if usage.waiting_bytes > 0 && usage.needed_bytes() > usage.budget_bytes => {
                    // Once the nodes fill up, waiting for a little more would only slow writes that can evict instead.
                    let fraction = if usage.can_evict { 8 } else { NEGLIGIBLE };
                    let worthwhile = usage.budget_bytes.saturating_add(usage.budget_bytes / fraction + 1);
                    has_spare(&unused) && self.goals[shard] >= usage.needed_bytes().min(worthwhile)
                }
                _ => has_spare(&unclaimed),
            };
            let limit_bytes = graph
                .least(shard, |node| above_floors[node])
                .saturating_add(kept(shard));
            Terms {
                can_borrow,
                limit_bytes: limit_bytes.min(*SHARD_BYTES.end()),
            }
        };
        let is_sure = |shard: usize| !graph.holders[shard].is_empty() && !graph.any(shard, |node| self.is_unsure[node]);
        (0..self.goals.len())
            .map(|shard| is_sure(shard).then(|| terms(shard)))
            .collect()
    }
}
