//! Gossip between simulated nodes: who hears what when, and what it costs, as chitchat does it, without a message being made.
//!
//! Once an interval a node says to three others which heartbeat and which version it knows of everybody. Each answers with the same of its
//! own and with what the first lacks, and gets what it lacks itself. So a fact reaches everybody within some rounds, and everybody's heartbeats
//! say who is alive. What is told of a node is kept once here, and what the others know of it is a number each; a thousand nodes gossip for
//! a few milliseconds a round.
//!
//! # What holds
//! - Nothing is heard before it has come over a chain of exchanges, and of a node that has started again nothing that was said before.
//! - The same seed is the same gossip.
//! - Intervals, fan-out, the failure detector and the lengths of messages are those of the library: a test runs both and compares
//!   (`tests/suite/gossip.rs`).
//!
//! Not here: how datagrams are sealed and cut, and how long they take: an exchange takes no time, where an interval is a thousand times
//! as long as a way.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use generation_env::types::gossip::{Change, Changes, Event, Fact, Gossip, Update, same_kind};

use crate::dice::Dice;

/// Nodes that a node gossips with in each round.
const FAN_OUT: usize = 3;

/// Mean intervals between heartbeats without one, after which a node is taken for dead.
const PHI: f64 = 8.0;

/// Heartbeats that the mean is taken of.
const SAMPLES: u32 = 200;

/// How many the first intervals are worth beside what was measured.
const PRIOR: u32 = 5;

/// Rounds between two looks for seeds that are not heard of.
const SEED_ROUNDS: u32 = 10;

/// How long a dead node is in every digest.
const MENTIONED: Duration = Duration::from_mins(1);

/// Longest message, in bytes.
const MESSAGE_BYTES: usize = 65_507;

/// Bytes of a message beside its digest and what it tells.
const HEADER_BYTES: usize = 4;

/// Bytes of a node in a digest, beside the digits of its id: generation, IPv4 address, heartbeat, two versions.
const MENTION_BYTES: usize = 41;

/// Bytes that introduce what is told of a node, beside the digits of its id.
const NODE_BYTES: usize = 34;

/// Bytes of a fact beside its key and its value.
const FACT_BYTES: usize = 14;

/// Bytes from which on what is told is compressed to a part.
const COMPRESSED_FROM: usize = 256;

/// One of how many bytes is left then.
const COMPRESSION: usize = 3;

/// What gossip is to be like.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GossipSetup {
    /// How often a node gossips.
    pub interval: Duration,
    /// The nodes that everybody looks for who hears of nobody, by number.
    pub seeds: Vec<usize>,
}

/// What a node has sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Gossiped {
    /// Messages.
    pub messages: u64,
    /// Their bytes, before they are sealed.
    pub bytes: u64,
}

/// Facts of a node that it has replaced itself, and that are still on their way to some.
const REPLACED: usize = 64;

/// Something a node has told.
#[derive(Debug)]
struct Told {
    version: u32,
    /// The version in which something else of its kind took its place.
    until: u32,
    bytes: usize,
    fact: Fact,
}

impl Told {
    /// Whether it is new to who knows the node's version `since` and hears of `version`.
    fn is_new(&self, since: u32, version: u32) -> bool {
        since < self.version && self.version <= version && version < self.until
    }
}

/// A node by itself.
#[derive(Debug, Default)]
struct Teller {
    /// Counts its starts; 0: it has never been there.
    start: u32,
    up: bool,
    rounds: u32,
    /// What it has told since it started, by version.
    reported: Vec<Told>,
    heard: Changes,
    sent: Gossiped,
}

/// What a node knows of another, or of itself.
#[derive(Debug, Clone, Copy, Default)]
struct Known {
    /// The start that is known.
    start: u32,
    heartbeat: u32,
    /// How much of what it has told. Goes on over its starts.
    version: u32,
    /// When the last heartbeat came, in milliseconds.
    at_ms: u32,
    /// How long the last intervals between heartbeats were in all, and how many they were.
    intervals_ms: f32,
    intervals: u32,
    alive: bool,
}

/// The gossip of a cluster. Nodes are numbered from 0; their ids are one more.
#[derive(Debug)]
pub struct GossipModel {
    setup: GossipSetup,
    dice: Dice,
    tellers: Vec<Teller>,
    /// By who knows, then by who is known.
    known: Vec<Vec<Known>>,
}

impl GossipModel {
    /// Nobody gossips yet.
    pub fn new(seed: u64, setup: GossipSetup) -> Self {
        Self {
            setup,
            dice: Dice::new(seed),
            tellers: Vec::new(),
            known: Vec::new(),
        }
    }

    /// A node starts, for the first time or again: it knows nothing and has told nothing.
    pub fn start(&mut self, node: usize) {
        let count = self.tellers.len().max(node + 1);
        self.tellers.resize_with(count, Teller::default);
        self.known.resize_with(count, Vec::new);
        for known in &mut self.known {
            known.resize(count, Known::default());
        }
        let own = self.known[node][node];
        self.known[node].fill(Known::default());
        let teller = &mut self.tellers[node];
        teller.start += 1;
        teller.up = true;
        teller.rounds = 0;
        teller.reported.clear();
        teller.heard = Changes::default();
        self.known[node][node] = Known {
            start: teller.start,
            heartbeat: 1,
            version: own.version,
            ..Known::default()
        };
    }

    /// A node is there no more.
    pub fn stop(&mut self, node: usize) {
        self.tellers[node].up = false;
    }

    /// A node tells something, in place of what it has told of the same kind.
    pub fn notify(&mut self, node: usize, fact: Fact) {
        let own = &mut self.known[node][node];
        own.version += 1;
        let reported = &mut self.tellers[node].reported;
        let before = reported
            .iter_mut()
            .find(|reported| reported.until == u32::MAX && same_kind(&reported.fact, &fact));
        if let Some(before) = before {
            before.until = own.version;
        }
        if reported.iter().filter(|reported| reported.until < u32::MAX).count() > REPLACED {
            let oldest = reported.iter().position(|reported| reported.until < u32::MAX);
            oldest.map(|oldest| reported.remove(oldest));
        }
        reported.push(Told {
            version: own.version,
            until: u32::MAX,
            bytes: FACT_BYTES + text_bytes(&fact),
            fact,
        });
    }

    /// Takes what a node has heard since it asked last.
    pub fn hear(&mut self, node: usize, events: &mut Vec<Event>) {
        self.tellers[node].heard.drain(events);
    }

    /// Whether a node knows everything that another has told so far.
    pub fn knows(&self, node: usize, of: usize) -> bool {
        let known = self.known[node][of];
        let own = self.known[of][of];
        (known.start, known.version) == (own.start, own.version)
    }

    /// Whether a node takes another to be alive.
    pub fn is_alive(&self, node: usize, other: usize) -> bool {
        self.known[node][other].alive
    }

    /// The version of the cluster's records that a node has said it knows, since it started.
    pub fn records(&self, node: usize) -> Option<u64> {
        let reported = self.tellers.get(node)?.reported.iter().rev();
        reported
            .filter(|reported| reported.until == u32::MAX)
            .find_map(|reported| match reported.fact {
                Fact::RecordsVersion(version) => Some(version),
                _ => None,
            })
    }

    /// The highest version that any node that is there has said it knows; 0 where none has.
    pub fn newest_records(&self) -> u64 {
        let up = (0..self.tellers.len()).filter(|node| self.tellers[*node].up);
        up.filter_map(|node| self.records(node)).max().unwrap_or(0)
    }

    /// What a node has sent so far, over all its starts.
    pub fn sent(&self, node: usize) -> Gossiped {
        self.tellers
            .get(node)
            .map_or_else(Gossiped::default, |teller| teller.sent)
    }

    /// When the first round of a node is, after its start.
    fn phase(&mut self) -> Duration {
        Duration::from_nanos(self.dice.below(self.setup.interval.as_nanos() as u64))
    }

    /// A node gossips, at `now` since the beginning. `passes` says whether a message comes from one node to another.
    pub fn round(&mut self, node: usize, now: Duration, mut passes: impl FnMut(usize, usize) -> bool) {
        let now_ms = now.as_millis() as u32;
        self.known[node][node].heartbeat += 1;
        for other in self.partners(node) {
            self.exchange(node, other, now_ms, &mut passes);
        }
        self.judge(node, now_ms);
    }

    /// With whom a node gossips now.
    fn partners(&mut self, node: usize) -> BTreeSet<usize> {
        let known = &self.known[node];
        let others = |which: &dyn Fn(&Known) -> bool| -> Vec<usize> {
            let all = known.iter().enumerate();
            all.filter(|(other, known)| *other != node && known.start > 0 && which(known))
                .map(|(other, _)| other)
                .collect()
        };
        let mut living = others(&|known| known.alive);
        let dead = others(&|known| !known.alive);
        let alive = living.len();
        if living.is_empty() {
            living.clone_from(&dead);
        }
        let mut partners = BTreeSet::new();
        for _ in 0..FAN_OUT.min(living.len()) {
            let place = self.dice.below(living.len() as u64) as usize;
            partners.insert(living.swap_remove(place));
        }
        if self.dice.below(1 + alive as u64) < dead.len() as u64 {
            partners.insert(dead[self.dice.below(dead.len() as u64) as usize]);
        }
        let teller = &mut self.tellers[node];
        teller.rounds += 1;
        if alive == 0 || teller.rounds.is_multiple_of(SEED_ROUNDS) {
            let missing = |seed: &&usize| **seed != node && !known.get(**seed).is_some_and(|known| known.alive);
            let seeds: Vec<usize> = self.setup.seeds.iter().filter(missing).copied().collect();
            if !seeds.is_empty() {
                partners.insert(seeds[teller.rounds as usize % seeds.len()]);
            }
        }
        partners
    }

    /// What `node` says to `other`, the answer, and the answer to that.
    fn exchange(&mut self, node: usize, other: usize, now_ms: u32, passes: &mut impl FnMut(usize, usize) -> bool) {
        let digest = self.digest_bytes(node, now_ms);
        self.count(node, HEADER_BYTES + digest);
        let is_there = self.tellers.get(other).is_some_and(|other| other.up);
        if !is_there || !passes(node, other) {
            return;
        }
        self.meet(other, node, now_ms);
        let answer = self.digest_bytes(other, now_ms);
        let room = MESSAGE_BYTES.saturating_sub(HEADER_BYTES + answer);
        let (delta, bytes) = self.delta(other, node, room);
        self.count(other, HEADER_BYTES + answer + bytes);
        if !passes(other, node) {
            return;
        }
        self.meet(node, other, now_ms);
        self.learn(node, delta);
        let (delta, bytes) = self.delta(node, other, MESSAGE_BYTES - HEADER_BYTES);
        self.count(node, HEADER_BYTES + bytes);
        if passes(node, other) {
            self.known[other][other].heartbeat += 1;
            self.learn(other, delta);
        }
    }

    fn count(&mut self, node: usize, bytes: usize) {
        let sent = &mut self.tellers[node].sent;
        sent.messages += 1;
        sent.bytes += bytes as u64;
    }

    /// Bytes of everything that a node mentions.
    fn digest_bytes(&self, node: usize, now_ms: u32) -> usize {
        let limit_ms = MENTIONED.as_millis() as u32;
        let mentioned = self.known[node].iter().enumerate().filter(|(other, known)| {
            known.start > 0 && (*other == node || known.alive || now_ms.saturating_sub(known.at_ms) < limit_ms)
        });
        2 + mentioned
            .map(|(other, _)| MENTION_BYTES + digits(other + 1))
            .sum::<usize>()
    }

    /// `node` reads in the digest of `from` whose hearts beat.
    fn meet(&mut self, node: usize, from: usize, now_ms: u32) {
        self.known[node][node].heartbeat += 1;
        let [own, theirs] = self
            .known
            .get_disjoint_mut([node, from])
            .expect("invariant: nobody gossips with itself");
        for (other, (own, theirs)) in own.iter_mut().zip(theirs.iter()).enumerate() {
            if other == node || theirs.start == 0 || (theirs.start, theirs.heartbeat) <= (own.start, own.heartbeat) {
                continue;
            }
            if own.start != theirs.start {
                // Whether this start lives is still to be heard.
                *own = Known {
                    start: theirs.start,
                    heartbeat: theirs.heartbeat,
                    version: own.version,
                    ..Known::default()
                };
                continue;
            }
            if own.at_ms > 0 {
                if own.intervals == SAMPLES {
                    own.intervals_ms -= own.intervals_ms / SAMPLES as f32;
                } else {
                    own.intervals += 1;
                }
                own.intervals_ms += (now_ms - own.at_ms) as f32;
            }
            (own.heartbeat, own.at_ms) = (theirs.heartbeat, now_ms.max(1));
        }
    }

    /// What `from` knows and `to` does not, of whom and up to which version, as much as fits; and how many bytes that takes.
    fn delta(&self, from: usize, to: usize, room: usize) -> (Vec<(usize, u32)>, usize) {
        let own = &self.known[from];
        let theirs = &self.known[to];
        let delta = own
            .iter()
            .zip(theirs)
            .enumerate()
            .filter(|(of, (own, theirs))| *of != to && own.start >= theirs.start && own.version > theirs.version);
        let mut lacking: Vec<(usize, u32, u32)> = delta
            .map(|(of, (own, theirs))| (of, theirs.version, own.version))
            .collect();
        // Who is not known at all comes first, then whoever has told most.
        lacking.sort_by_key(|(_, since, version)| (*since > 0, since.wrapping_sub(*version)));
        let mut bytes = 0;
        let mut reported = Vec::new();
        for (of, since, version) in lacking {
            let facts = self.tellers[of]
                .reported
                .iter()
                .filter(|reported| reported.is_new(since, version));
            let more = NODE_BYTES + digits(of + 1) + facts.map(|reported| reported.bytes).sum::<usize>();
            if packed(bytes + more) > room && !reported.is_empty() {
                break;
            }
            bytes += more;
            reported.push((of, version));
        }
        (reported, packed(bytes))
    }

    fn learn(&mut self, node: usize, delta: Vec<(usize, u32)>) {
        for (of, version) in delta {
            let since = std::mem::replace(&mut self.known[node][of].version, version);
            let [hearer, teller] = self
                .tellers
                .get_disjoint_mut([node, of])
                .expect("invariant: nobody is told of itself");
            for reported in teller
                .reported
                .iter()
                .filter(|reported| reported.is_new(since, version))
            {
                hearer.heard.record(Event {
                    node: 1 + of as u64,
                    generation: teller.start.into(),
                    change: Change::Announced(reported.fact.clone()),
                });
            }
        }
    }

    /// A node looks who is alive.
    fn judge(&mut self, node: usize, now_ms: u32) {
        let prior_ms = self.setup.interval.as_secs_f64() * 1e3 * f64::from(PRIOR);
        let heard = &mut self.tellers[node].heard;
        for (other, known) in self.known[node].iter_mut().enumerate() {
            if other == node || known.start == 0 {
                continue;
            }
            let mean_ms = (f64::from(known.intervals_ms) + prior_ms) / f64::from(known.intervals + PRIOR);
            let alive = known.intervals > 0 && f64::from(now_ms - known.at_ms) <= PHI * mean_ms;
            if !alive {
                (known.intervals, known.intervals_ms) = (0, 0.0);
            }
            if std::mem::replace(&mut known.alive, alive) != alive {
                heard.record(Event {
                    node: 1 + other as u64,
                    generation: known.start.into(),
                    change: Change::Liveness(alive),
                });
            }
        }
    }
}

/// Decimal digits of a node's id.
fn digits(id: usize) -> usize {
    1 + id.ilog10() as usize
}

/// Bytes of what is told, with the blocks it is put into.
fn packed(bytes: usize) -> usize {
    match bytes {
        0 => 1,
        bytes if bytes < COMPRESSED_FROM => bytes + 4,
        bytes => COMPRESSED_FROM + (bytes - COMPRESSED_FROM) / COMPRESSION + 4,
    }
}

/// Bytes of a fact as a node writes it: its key and its value.
fn text_bytes(fact: &Fact) -> usize {
    match fact {
        // A distance, an epoch and a term of one byte each, in base 64.
        Fact::Leaders { core, leads } => 1 + digits(1 + usize::from(*core)) + (1 + 3 * leads.len()).div_ceil(3) * 4,
        Fact::RecordsVersion(version) => 2 + version.checked_ilog10().unwrap_or(0) as usize,
        Fact::Load(_) => 12,
        Fact::Place(place) => 2 + place.addr.to_string().len() + place.zone.len(),
        Fact::Release(release) => 1 + release.len(),
    }
}

/// The gossip of a simulation, as its nodes share it. Clones are the same.
#[derive(Clone)]
pub(crate) struct Gossips(Arc<Mutex<GossipModel>>);

impl fmt::Debug for Gossips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gossips").finish_non_exhaustive()
    }
}

impl Gossips {
    pub(crate) fn new(seed: u64, setup: GossipSetup) -> Self {
        Self(Arc::new(Mutex::new(GossipModel::new(seed, setup))))
    }

    pub(crate) fn model(&self) -> MutexGuard<'_, GossipModel> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A node starts. What it is given to gossip with, and when its first round is, and how often there is one.
    pub(crate) fn join(&self, node: usize) -> (Arc<dyn Gossip>, Duration, Duration) {
        let mut model = self.model();
        model.start(node);
        let phase = model.phase();
        let interval = model.setup.interval;
        let start = model.tellers[node].start;
        let gossips = self.clone();
        (Arc::new(Member { gossips, node, start }), phase, interval)
    }
}

/// A start of a node, as it gossips.
struct Member {
    gossips: Gossips,
    node: usize,
    start: u32,
}

impl Gossip for Member {
    fn publish(&self, update: Update) {
        let mut model = self.gossips.model();
        if let Update::Announce(fact) = update
            && model.tellers[self.node].start == self.start
        {
            model.notify(self.node, fact);
        }
    }

    fn poll(&self, events: &mut Vec<Event>) {
        let mut model = self.gossips.model();
        if model.tellers[self.node].start == self.start {
            model.hear(self.node, events);
        }
    }
}
