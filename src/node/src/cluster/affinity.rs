//! Leader affinity: finds the node through which nearly all of a shard's requests arrive, so that the shard is led there.
//!
//! A client is *sticky* if it stays with its node whichever node leads: an HTTP client, or a client of the Redis port
//! that has not asked for a replica.
//!
//! ```text
//! each replica: its node's sticky requests ─▶ a rate every SAMPLE ─▶ follower: report ─┐
//! leader: operations that it executes, and those that each node has forwarded ─────────┴─▶ shares ─▶ preferred leader
//! ```
//!
//! # Invariants
//! - Another node *attracts* a shard only with three quarters of its requests, at [`MIN_ATTRACTING_RATE`], without a break for [`STEADY`].
//!   Those requests must also have been enough to [repay](PRICE) a move, which reads that the node serves itself do slowly.
//!   A leader *retains* it with three fifths, averaged over [`HISTORY`] samples. A shard that has just been attracted is therefore retained.
//! - A node whose clients only read attracts no shard that the leader's own clients write. They have chosen a replica,
//!   and would leave it.
//! - Only a node that reports attracts a shard. One with the setting off would hand it straight back.
//! - Requests of clients that follow the leader count towards the total and for no node, so they attract and retain nothing.
//! - A shard without sticky or forwarded requests has no state here, and costs no message.
//!
//! Not here: which nodes are eligible, the backoff and the transfer ([`super::leadership`]), and which requests are sticky
//! (`service::sticky`).
//!
//! # Peer message
//! [`Kind::Affinity`](generation_peers::Kind::Affinity), one-way, from a follower to the shard's leader.
//! Further bytes are ignored.
//! ```text
//! u64 sticky requests a second, little-endian
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

/// Time between two samples.
const SAMPLE: Duration = Duration::from_millis(500);

/// For how long a report counts. It outlasts the gap to the next one, and is too short to attract a shard by itself.
const REPORT_VALID: Duration = Duration::from_millis(900);

/// For how long a node must have had its share, counted from the report of the first sample.
const STEADY: Duration = Duration::from_millis(1_500);

const _: () = assert!(SAMPLE.as_millis() < REPORT_VALID.as_millis() && REPORT_VALID.as_millis() < STEADY.as_millis());

/// For how long a new leader keeps a shard that another node is about to attract, which saves a transfer to a third node.
const NEW_LEADER: Duration = STEADY.saturating_mul(2);

/// For how long a write of the leader's own clients keeps nodes that only read from attracting its shard.
const WRITTEN: Duration = Duration::from_secs(10);

/// Samples over which a leader's own share is averaged.
const HISTORY: usize = 20;

/// Requests a second that attract a shard, and that retain it. Below them a transfer delays more requests than the saved hop is worth.
const MIN_ATTRACTING_RATE: u64 = 20;
const MIN_RETAINING_RATE: u64 = 5;

/// What a leader on its node saves a forwarded request, which may hold a whole pipeline, counted in what it saves a read.
/// That takes one round trip at a follower too.
const FORWARDED_GAIN: u64 = 48;

/// The gain that a node's requests must have added up to before a shard is moved for them.
const PRICE: u64 = 10 * FORWARDED_GAIN;

/// A node's sticky requests and all requests of a shard, in requests a second.
#[derive(Debug, Clone, Copy)]
struct Share {
    sticky: u64,
    total: u64,
}

impl Share {
    const fn attracts(self) -> bool {
        self.sticky >= MIN_ATTRACTING_RATE && 4 * self.sticky >= 3 * self.total
    }

    const fn retains(self) -> bool {
        self.sticky >= MIN_RETAINING_RATE && 5 * self.sticky >= 3 * self.total
    }
}

/// What this node's replica of a shard does.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    /// `operations` is a running count of those that the replica has executed, and `last_index` the end of its log.
    Leader {
        term: u64,
        operations: u64,
        last_index: u64,
    },
    /// `report_to` is the leader's node, if it is known and this node could take over.
    Follower { report_to: Option<u64> },
}

/// A count of requests, and their rate in the last sample.
#[derive(Debug, Clone, Copy, Default)]
struct Rate {
    count: u64,
    per_second: u64,
}

impl Rate {
    fn sample(&mut self, elapsed: Duration) {
        self.per_second = std::mem::take(&mut self.count) * 1_000 / (elapsed.as_millis() as u64).max(1);
    }

    const fn is_idle(self) -> bool {
        self.count == 0 && self.per_second == 0
    }
}

/// The requests that arrive through another node.
#[derive(Debug, Default)]
struct Remote {
    /// Those that it has sent here. Reads that it serves itself are missing.
    forwarded: Rate,
    /// The rate in its last report, and when that arrived.
    report: Option<(u64, Instant)>,
}

impl Remote {
    fn reported(&self) -> u64 {
        self.report.map_or(0, |(per_second, _)| per_second)
    }

    /// Its requests a second. The two nodes sample at different times, so with bursts even the forwarded part can exceed the report.
    fn per_second(&self) -> u64 {
        self.reported().max(self.forwarded.per_second)
    }

    /// What leading the shard would have saved its requests in a sample of this length.
    fn gain(&self, elapsed: Duration) -> u64 {
        let per_second = self.per_second() + (FORWARDED_GAIN - 1) * self.forwarded.per_second;
        per_second.saturating_mul(elapsed.as_millis() as u64) / 1_000
    }
}

/// The node whose share attracts a shard.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    node: u64,
    since: Instant,
    /// The sum of its [gains](Remote::gain) since then.
    gain: u64,
}

/// What only a leader measures, for one term.
#[derive(Debug)]
struct Leading {
    term: u64,
    since: Instant,
    /// The replica's count of operations at the last tick.
    operations: u64,
    executed: Rate,
    /// The end of the log at the last two samples, or 0. A request may be counted one sample after its write.
    last_indexes: [u64; 2],
    /// The last sample in which the log grew while this node had sticky requests.
    written_at: Option<Instant>,
    /// This node's share in the latest samples.
    history: VecDeque<Share>,
    candidate: Option<Candidate>,
}

impl Leading {
    fn retains(&self) -> bool {
        let mean = |of: fn(&Share) -> u64| self.history.iter().map(of).sum::<u64>() / self.history.len() as u64;
        let sticky = mean(|share| share.sticky);
        let total = mean(|share| share.total);
        Share { sticky, total }.retains()
    }
}

/// The requests of one shard.
#[derive(Debug, Default)]
struct Traffic {
    /// Those of this node's sticky clients.
    own: Rate,
    remotes: BTreeMap<u64, Remote>,
    leading: Option<Leading>,
}

impl Traffic {
    /// Advances the shard. `sampled` is the length of the sample that ends now, if one does. Returns a report to send: node and rate.
    fn tick(&mut self, now: Instant, sampled: Option<Duration>, role: Role) -> Option<(u64, u64)> {
        let was_active = self.own.per_second > 0;
        if let Some(elapsed) = sampled {
            self.own.sample(elapsed);
        }
        self.remotes.retain(|_, remote| {
            if let Some(elapsed) = sampled {
                remote.forwarded.sample(elapsed);
            }
            remote.report.take_if(|(_, at)| *at + REPORT_VALID <= now);
            remote.report.is_some() || !remote.forwarded.is_idle()
        });
        match role {
            Role::Leader {
                term,
                operations,
                last_index,
            } => {
                self.lead(now, sampled, term, operations, last_index);
                None
            }
            Role::Follower { report_to } => {
                self.leading = None;
                let is_due = sampled.is_some() && (was_active || self.own.per_second > 0);
                report_to.filter(|_| is_due).map(|node| (node, self.own.per_second))
            }
        }
    }

    fn lead(&mut self, now: Instant, sampled: Option<Duration>, term: u64, operations: u64, last_index: u64) {
        let own = self.own.per_second;
        self.leading.take_if(|leading| leading.term != term);
        let leading = self.leading.get_or_insert_with(|| Leading {
            term,
            since: now,
            operations,
            executed: Rate::default(),
            last_indexes: [0; 2],
            written_at: None,
            // The other nodes have not reported yet. If they have clients too, the next samples outweigh this one.
            history: [Share {
                sticky: own,
                total: own,
            }]
            .into(),
            candidate: None,
        });
        leading.executed.count += operations.saturating_sub(std::mem::replace(&mut leading.operations, operations));
        if let Some(elapsed) = sampled {
            leading.executed.sample(elapsed);
            let [earlier, later] = leading.last_indexes;
            leading.last_indexes = [later, last_index];
            if earlier < last_index && own > 0 {
                leading.written_at = Some(now);
            }
        }
        let remotes = || self.remotes.values();
        let forwarded: u64 = remotes().map(|remote| remote.forwarded.per_second).sum();
        let local = leading.executed.per_second.saturating_sub(forwarded).max(own);
        let total = local + remotes().map(Remote::per_second).sum::<u64>();
        if sampled.is_some() {
            if leading.history.len() == HISTORY {
                leading.history.pop_front();
            }
            leading.history.push_back(Share { sticky: own, total });
        }
        let is_written = leading.written_at.is_some_and(|at| now < at + WRITTEN);
        let attracting = self.remotes.iter().find(|(_, remote)| {
            let sticky = remote.per_second();
            remote.reported() > 0 && !(is_written && remote.forwarded.is_idle()) && Share { sticky, total }.attracts()
        });
        leading.candidate = attracting.map(|(&node, remote)| {
            let unchanged = leading.candidate.filter(|candidate| candidate.node == node);
            let (since, gain) = unchanged.map_or((now, 0), |candidate| (candidate.since, candidate.gain));
            let gain = gain.saturating_add(sampled.map_or(0, |elapsed| remote.gain(elapsed)));
            Candidate { node, since, gain }
        });
    }

    fn is_idle(&self) -> bool {
        let has_history = |leading: &Leading| leading.history.iter().any(|share| share.sticky > 0);
        self.own.is_idle() && self.remotes.is_empty() && !self.leading.as_ref().is_some_and(has_history)
    }
}

#[derive(Debug)]
struct State {
    sampled_at: Instant,
    shards: BTreeMap<u16, Traffic>,
}

/// The leader affinity of one core's shards.
#[derive(Debug)]
pub(crate) struct Affinity {
    node: u64,
    /// `None` if the setting is off.
    state: Option<RefCell<State>>,
}

impl Affinity {
    pub(crate) fn new(node: u64, is_enabled: bool, now: Instant) -> Self {
        let state = State {
            sampled_at: now,
            shards: BTreeMap::new(),
        };
        Self {
            node,
            state: is_enabled.then(|| RefCell::new(state)),
        }
    }

    /// Counts requests of this node's sticky clients.
    pub(crate) fn count_own(&self, shard: u16, requests: u32) {
        self.update(shard, |traffic| traffic.own.count += u64::from(requests));
    }

    /// Counts requests that another node has forwarded.
    pub(crate) fn count_forwarded(&self, shard: u16, from: u64, requests: usize) {
        self.update(shard, |traffic| {
            traffic.remotes.entry(from).or_default().forwarded.count += requests as u64;
        });
    }

    /// Takes in a follower's report. A malformed one is ignored.
    pub(crate) fn receive(&self, shard: u16, from: u64, payload: &[u8], now: Instant) {
        let Some(rate) = payload.first_chunk() else { return };
        // The bound keeps the sums of rates from overflowing.
        let report = (u64::from_le_bytes(*rate).min(u32::MAX.into()), now);
        self.update(shard, |traffic| {
            traffic.remotes.entry(from).or_default().report = Some(report);
        });
    }

    /// Takes the samples that are due, and has `send` deliver reports, by node and shard. `role_of` is `None` for a shard without a replica
    /// on this core. Call it periodically.
    pub(crate) fn tick(
        &self,
        now: Instant,
        role_of: impl Fn(u16) -> Option<Role>,
        mut send: impl FnMut(u64, u16, Bytes),
    ) {
        let Some(state) = &self.state else { return };
        let state = &mut *state.borrow_mut();
        let sampled = Some(now.saturating_duration_since(state.sampled_at)).filter(|elapsed| *elapsed >= SAMPLE);
        if sampled.is_some() {
            state.sampled_at = now;
        }
        state.shards.retain(|&shard, traffic| {
            let Some(role) = role_of(shard) else { return false };
            if let Some((leader, per_second)) = traffic.tick(now, sampled, role) {
                send(leader, shard, Bytes::copy_from_slice(&per_second.to_le_bytes()));
            }
            !traffic.is_idle()
        });
    }

    /// The eligible node that should lead a shard of this leader because of its clients, if any.
    pub(crate) fn preferred_leader(&self, shard: u16, now: Instant, is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
        let state = self.state.as_ref()?.borrow();
        let leading = state.shards.get(&shard)?.leading.as_ref()?;
        let candidate = leading.candidate.filter(|candidate| is_eligible(candidate.node));
        if let Some(candidate) =
            candidate.filter(|candidate| candidate.since + STEADY <= now && candidate.gain >= PRICE)
        {
            return Some(candidate.node);
        }
        let waits = candidate.is_some() && now < leading.since + NEW_LEADER;
        ((waits || leading.retains()) && is_eligible(self.node)).then_some(self.node)
    }

    /// Whether this node leads a shard, and its own clients send enough of the requests to keep it here.
    pub(crate) fn retains(&self, shard: u16) -> bool {
        self.state.as_ref().is_some_and(|state| {
            let state = state.borrow();
            let leading = state.shards.get(&shard).and_then(|traffic| traffic.leading.as_ref());
            leading.is_some_and(Leading::retains)
        })
    }

    fn update(&self, shard: u16, change: impl FnOnce(&mut Traffic)) {
        if let Some(state) = &self.state {
            change(state.borrow_mut().shards.entry(shard).or_default());
        }
    }
}

#[cfg(test)]
mod tests;
