//! Quiescing: stops and restarts the timers of idle replicas, and makes a follower campaign when its leader's node dies. It applies the
//! protocol of [`generation_peers::quiesce`] to the groups of one core.
//!
//! # Invariants
//! - A follower that wakes does not campaign for the maximum election timeout, as if it had just heard from its leader, which it has asked
//!   to resume.
//! - When a leader's node is known to be dead, one follower campaigns as soon as the others may vote for it, and the others wait for their
//!   timeouts.
//! - When a leader's node is confirmed to be down, its followers end their leases and do not wait for their timeouts: the first in line campaigns
//!   at once, and the others shortly after, because the first may lack entries.
//! - A node that may not lead campaigns only after [`RELUCTANCE`] election timeouts without a leader. It may be the only one with all
//!   entries, so that no other can be elected.
//! - A core that was stalled grants no pre-vote until it has had time to hear from its leaders. Otherwise a stall of a machine that several
//!   nodes share would depose healthy leaders, and leave their writes in doubt.
//! - A quiesced replica that is asked for a pre-vote first gives a leader on a live node the time to resume. Otherwise one follower that
//!   is mistaken about that node would depose the leader.
//! - The only replica of a cache's shard has no heartbeats to send and no election to fear, so its timers stay stopped under requests too.
//! - When a replica ends on a live node, or its core is stuck, the others are woken, because nothing else would make them hold an election.
//!
//! Not here: liveness, the protocol itself, and the course of a campaign ([`Replica::campaign`]).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_env::types::by_shard::ByShard;
use generation_env::types::ids::PeerId;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::quiesce::{Action, Follower, Local, Quiescence, first_candidate};
use generation_peers::{Kind, Liveness, Peers};
use generation_proto::peer::{Quiesce, QuiesceVerb};
use generation_raft::replica::Replica;
use generation_raft::runtime::{CoreInstant, Runtime};
use generation_raft::shards::Shards;
use generation_raft::transport::Transport;
use openraft_rt::{AsyncRuntime as _, Instant as _};

/// Idle time after which a leader proposes to quiesce.
const IDLE: Duration = Duration::from_secs(1);

/// Timeout of that proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum election timeouts for which a node that may not lead defers to the others.
const RELUCTANCE: u32 = 3;

/// In how many calls of [`Quiescer::tick`] the others are notified that a replica has ended, because messages may be lost.
const LAST_WORDS: u8 = 10;

struct Still {
    quiescence: Quiescence,
    /// Notifications sent since the replica ended.
    last_words: u8,
    last_asked: Instant,
    /// When it was last seen quiesced.
    stood: Instant,
    /// Until when it refuses pre-votes, if one has woken it or it has woken as the leader.
    awaits_leader_until: Option<Instant>,
    /// Counts wake-ups, so that a task of an earlier one can tell that it is obsolete.
    starts: Rc<Cell<u64>>,
}

/// The quiescing state of one core's replicas.
pub(crate) struct Quiescer {
    node: u64,
    shards: Shards,
    transport: Transport,
    peers: Peers,
    /// The maximum election timeout.
    election_max: Duration,
    /// Whether this node may campaign.
    may_lead: Rc<Cell<bool>>,
    /// The value of that flag that the replicas last received.
    last_sent_may_lead: Cell<bool>,
    /// When this core was last seen to run, and until when it recovers from a stall.
    ran: Cell<Option<Instant>>,
    recovers_until: Cell<Option<Instant>>,
    /// By shard.
    stills: RefCell<ByShard<u16, Still>>,
}

impl Quiescer {
    pub(crate) fn new(
        node: u64,
        shards: Shards,
        transport: Transport,
        peers: Peers,
        election_max: Duration,
        may_lead: Rc<Cell<bool>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            node,
            shards,
            transport,
            peers,
            election_max,
            may_lead,
            last_sent_may_lead: Cell::new(true),
            ran: Cell::new(None),
            recovers_until: Cell::new(None),
            stills: RefCell::default(),
        })
    }

    /// Records a request for a shard.
    pub(crate) fn asked(&self, shard: u16, now: Instant) {
        self.with(shard, now, |still| still.last_asked = now);
        self.active(shard, now);
    }

    /// Records Raft traffic of a shard.
    pub(crate) fn active(&self, shard: u16, now: Instant) {
        let mut actions = Vec::new();
        self.with(shard, now, |still| {
            still.quiescence.on_activity(&mut |action| actions.push(action));
        });
        self.act(shard, actions);
    }

    /// Handles another replica's quiescing message.
    pub(crate) fn message(&self, from: PeerId, shard: u16, payload: &[u8], now: Instant) {
        let Some(message) = Quiesce::decode(payload) else {
            return;
        };
        let Some(local) = self.local(shard, now) else { return };
        let mut actions = Vec::new();
        self.with(shard, now, |still| {
            let act = &mut |action| actions.push(action);
            still.quiescence.on_message(now, from.node, message, &local, act);
        });
        self.act(shard, actions);
    }

    /// Handles a change in a node's liveness.
    pub(crate) fn liveness(&self, node: u64, change: Liveness, now: Instant) {
        self.shards.dormancy().disturb();
        for (shard, replica) in self.shards.replicas() {
            let members = replica.members();
            let leader = replica.leader().map(|leader| leader.place.node);
            if leader != Some(node) && members.all.values().all(|place| place.node != node) {
                continue;
            }
            let order: Vec<u64> = members
                .voters
                .iter()
                .filter_map(|id| Some(members.all.get(id)?.node))
                .filter(|&node| node == self.node || self.transport.is_alive(node))
                .collect();
            let mut actions = Vec::new();
            self.with(shard, now, |still| {
                let was_still = still.quiescence.is_still();
                if leader == Some(node) {
                    still.awaits_leader_until = None;
                }
                let act = &mut |action| actions.push(action);
                still.quiescence.on_liveness(node, change, &order, act);
                if !was_still
                    && leader == Some(node)
                    && change != Liveness::Up
                    && first_candidate(shard, node, &order) == Some(self.node)
                {
                    act(Action::Campaign);
                }
            });
            if leader == Some(node) && change == Liveness::Up {
                // If the node was suspected wrongly, its leader is still quiesced, and this replica is not.
                self.wake_elsewhere(shard, std::iter::once(node), replica.term());
            }
            if leader == Some(node) && change == Liveness::Down && self.peers.has_exited(node) {
                let ending = replica.clone();
                self.shards.spawn(async move { ending.end_lease().await });
                if first_candidate(shard, node, &order) != Some(self.node) {
                    self.campaign(&replica, false);
                }
            }
            self.act(shard, actions);
        }
    }

    /// Proposes to quiesce idle shards. Call it periodically.
    pub(crate) fn tick(&self, now: Instant) {
        self.note_running(now);
        let may_lead = self.may_lead.get();
        let changed = self.last_sent_may_lead.replace(may_lead) != may_lead;
        for (shard, replica) in self.shards.replicas() {
            if changed || !may_lead {
                // It may be the only replica with all acknowledged entries.
                let silence = replica.silence().min(self.awake_for(shard, now));
                let is_needed = silence > self.election_max * RELUCTANCE && !active(Mutant::SkewedNeverCampaigns);
                replica.allow_elections(may_lead || is_needed);
            }
            if replica.has_ended() {
                replica.rest().set_quiesced(false);
                self.speak_for(shard, &replica, now);
                continue;
            }
            if replica.is_in_cache() && !replica.rest().is_quiesced() {
                run_timers_if_needed(&replica);
            }
            if replica.rest().is_dormant() || !replica.leads() {
                continue;
            }
            let mut is_idle = false;
            self.with(shard, now, |still| {
                is_idle = !still.quiescence.is_still() && now.saturating_duration_since(still.last_asked) >= IDLE;
            });
            if !is_idle {
                continue;
            }
            let Some(local) = self.local(shard, now) else { continue };
            let followers = self.followers(&replica);
            let mut actions = Vec::new();
            self.with(shard, now, |still| {
                let act = &mut |action| actions.push(action);
                still.quiescence.on_idle(now, &local, &followers, act);
            });
            self.act(shard, actions);
        }
    }

    /// Whether the pre-vote of a candidate on `node` is refused, because this core cannot yet tell that the shard's leader is silent.
    pub(crate) fn refuses_pre_vote(&self, node: u64, shard: u16, now: Instant) -> bool {
        self.is_recovering(now) || self.awaits_leader(node, shard, now)
    }

    /// Whether a replica was quiesced until a moment ago, under a leader on a live node. It wakes that leader.
    fn awaits_leader(&self, candidate: u64, shard: u16, now: Instant) -> bool {
        let leader = self.shards.replica(shard).and_then(|replica| replica.leader());
        let is_live = |node| node != candidate && (node == self.node || self.transport.is_alive(node));
        if !leader.is_some_and(|leader| is_live(leader.place.node)) {
            return false;
        }
        let mut until = None;
        self.with(shard, now, |still| {
            if still.quiescence.is_still() {
                still.awaits_leader_until = Some(now + self.election_max);
            }
            until = still.awaits_leader_until.filter(|until| now < *until);
        });
        if until.is_some() {
            self.active(shard, now);
        }
        until.is_some()
    }

    /// Whether this core has just come out of a stall, so that the silence of its leaders says nothing about them.
    fn is_recovering(&self, now: Instant) -> bool {
        self.note_running(now);
        self.recovers_until.get().is_some_and(|until| now < until)
    }

    /// Detects a stall that covers most of a leader's lease, which is the maximum election timeout.
    fn note_running(&self, now: Instant) {
        let ran = self.ran.replace(Some(now));
        if ran.is_some_and(|ran| now.saturating_duration_since(ran) > self.election_max * 2 / 3) {
            self.recovers_until.set(Some(now + self.election_max / 2));
        }
    }

    /// Wakes the other replicas on behalf of one that has ended.
    fn speak_for(&self, shard: u16, replica: &Replica, now: Instant) {
        let mut notified = 0;
        self.with(shard, now, |still| {
            notified = still.last_words;
            still.last_words = notified.saturating_add(1);
        });
        if notified >= LAST_WORDS {
            return;
        }
        let members = replica.members();
        self.wake_elsewhere(shard, members.all.values().map(|place| place.node), replica.term());
    }

    /// Wakes a shard's replicas on those of `nodes` that are not this one. The shard may belong to another core.
    pub(crate) fn wake_elsewhere(&self, shard: u16, nodes: impl Iterator<Item = u64>, term: u64) {
        let verb = QuiesceVerb::Wake;
        for node in nodes.filter(|node| *node != self.node) {
            self.send(node, shard, Quiesce { verb, term, index: 0 });
        }
    }

    fn send(&self, node: u64, shard: u16, message: Quiesce) {
        if let Some(to) = self.transport.at(node, shard) {
            let payload = Bytes::copy_from_slice(&message.to_bytes());
            // If the message is lost, the replica stays awake or a heartbeat wakes it.
            let _ = self.peers.send(to, shard, Kind::Quiesce.code(), payload);
        }
    }

    /// Time since a shard's replica was last seen quiesced. Call it periodically.
    fn awake_for(&self, shard: u16, now: Instant) -> Duration {
        let mut awake = Duration::ZERO;
        self.with(shard, now, |still| {
            if still.quiescence.is_still() {
                still.stood = now;
            }
            awake = now.saturating_duration_since(still.stood);
        });
        awake
    }

    /// Whether a shard's replica is quiesced.
    pub(crate) fn is_still(&self, shard: u16) -> bool {
        let stills = self.stills.borrow();
        let still = stills.get(shard);
        still.is_some_and(|still| still.quiescence.is_still())
    }

    fn with(&self, shard: u16, now: Instant, work: impl FnOnce(&mut Still)) {
        let mut stills = self.stills.borrow_mut();
        if let Some(still) = stills.get_mut(shard) {
            return work(still);
        }
        let still = Still {
            quiescence: Quiescence::new(shard, self.node, PROPOSAL_TIMEOUT),
            last_words: 0,
            last_asked: now,
            stood: now,
            awaits_leader_until: None,
            starts: Rc::default(),
        };
        work(stills.insert(shard, still));
    }

    fn local(&self, shard: u16, now: Instant) -> Option<Local> {
        let replica = self.shards.replica(shard)?;
        let last_index = replica.last_index();
        let applied = replica.machine().applied().map_or(0, |applied| applied.index);
        let mut asked = now;
        self.with(shard, now, |still| asked = still.last_asked);
        Some(Local {
            term: replica.term(),
            leader: replica.leader().map(|leader| leader.place.node),
            last_index,
            idle: applied == last_index
                && now.saturating_duration_since(asked) >= IDLE
                && !replica.machine().is_building()
                && replica.votes()
                && !replica.members().changing,
        })
    }

    fn followers(&self, replica: &Replica) -> Vec<Follower> {
        let members = replica.members();
        let matched = replica.matched();
        let others = members.all.iter().filter(|(_, place)| place.node != self.node);
        others
            .map(|(id, place)| Follower {
                node: place.node,
                votes: members.voters.contains(id),
                alive: self.transport.is_alive(place.node),
                matched: matched.get(id).copied().unwrap_or(0),
            })
            .collect()
    }

    fn act(&self, shard: u16, actions: Vec<Action>) {
        let Some(replica) = self.shards.replica(shard) else {
            return;
        };
        for action in actions {
            match action {
                Action::Send(node, message) => self.send(node, shard, message),
                Action::StopClock => {
                    replica.raft().runtime_config().tick(false);
                    replica.rest().set_quiesced(true);
                    replica.allow_elections(false);
                }
                Action::StartClock => self.start_clock(shard, &replica),
                Action::Campaign => self.campaign(&replica, true),
            }
        }
    }

    fn start_clock(&self, shard: u16, replica: &Replica) {
        replica.rest().set_quiesced(false);
        let mut stills = self.stills.borrow_mut();
        let Some(still) = stills.get_mut(shard) else { return };
        let starts = Rc::clone(&still.starts);
        starts.set(starts.get() + 1);
        let this = starts.get();
        if replica.leads() {
            // It may have been elected while its elections were disabled, after the task that would enable them became obsolete.
            replica.allow_elections(self.may_lead.get());
            // Its own lease has lapsed too, until its next heartbeat is answered.
            still.awaits_leader_until = Some(CoreInstant::now().get() + self.election_max);
        } else {
            replica.allow_elections(false);
            let replica = replica.clone();
            let wait = self.election_max;
            let may_lead = Rc::clone(&self.may_lead);
            self.shards.spawn(async move {
                Runtime::sleep(wait).await;
                if starts.get() == this && may_lead.get() {
                    replica.allow_elections(true);
                }
            });
        }
        run_timers_if_needed(replica);
    }

    fn campaign(&self, replica: &Replica, is_first_candidate: bool) {
        if !self.may_lead.get() || replica.is_deferred() {
            return;
        }
        let replica = replica.clone();
        self.shards
            .spawn(async move { replica.campaign(is_first_candidate).await });
    }
}

/// Starts openraft's timers for a replica that is not quiesced, or stops them while it is alone in a cache.
fn run_timers_if_needed(replica: &Replica) {
    let are_needed = !replica.is_only_copy_in_cache() || replica.alone().is_none();
    let switches = replica.raft().runtime_config();
    // Setting it wakes openraft.
    if switches.is_tick_enabled() != are_needed {
        switches.tick(are_needed);
    }
}
