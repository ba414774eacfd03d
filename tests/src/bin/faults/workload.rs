//! Clients at work: each asks for one thing at a time, and everything it asks for and is told goes into the history, as do the nodes'
//! answers to whoever looks after them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use generation_client::{Client, Error, Meta, NodeStats, State, WriteReply};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect};
use generation_sim::Dice;
use generation_sim::history::{Event, Freshness, Op, Outcome, Reply};

use crate::moments::Moments;

/// Clients; every second one writes in sessions, so that what is in doubt is repeated and executed once.
const CLIENTS: u32 = 8;
/// Keys that are read, written and deleted.
const KEYS: u64 = 12;
/// Counters that are only ever added to.
const COUNTERS: u64 = 3;
/// Keys whose entries have a time to live.
const BRIEF: u64 = 4;
/// Bytes of a value beyond its name.
const PADDING: u64 = 2_000;
/// Greatest pause between two operations of a client.
const PAUSE_MS: u64 = 40;
/// The bound of reads that may be stale.
const STALE: Duration = Duration::from_millis(500);
/// How long an operation may take.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks at a node, and how long one may take.
const LOOK: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(1);
/// After which time without a write every replica is where the others are.
const CALM: Duration = Duration::from_secs(1);
/// Entries of a page of a scan: few, so that scans have pages.
const PAGE: u32 = 3;

/// What clients are to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Phase {
    /// Connect. No fault may begin yet, because a client that reaches no node at its start gives up.
    Connect,
    /// Read and write. Clients enter it by themselves.
    Work,
    /// Read everything once more, and stop.
    Audit,
    /// Look once more at the nodes, and stop. Clients enter it by themselves.
    Over,
}

/// What clients and whoever directs them share.
#[derive(Debug)]
pub(crate) struct Direction {
    pub(crate) moments: Moments,
    /// A [`Phase`].
    phase: AtomicU8,
    /// How often each node was started.
    pub(crate) starts: Vec<Arc<AtomicU32>>,
    pub(crate) shards: u16,
}

impl Direction {
    pub(crate) fn new(starts: Vec<Arc<AtomicU32>>, shards: u16) -> Self {
        Self {
            moments: Moments::new(),
            phase: AtomicU8::new(Phase::Connect as u8),
            starts,
            shards,
        }
    }

    /// From now on clients do this.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::SeqCst);
    }

    pub(crate) fn is(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::SeqCst) == phase as u8
    }
}

/// What is known of a node's clock: when it was asked for, and what it said, in milliseconds since the Unix epoch.
type Told = (u64, u64);

/// What clients share among themselves.
#[derive(Debug, Default)]
struct Notes {
    events: Vec<Event>,
    next_id: u64,
    /// The shard of each key.
    shards: BTreeMap<String, u16>,
    clocks: BTreeMap<u64, Told>,
}

/// Works until it is over; what has happened, in no particular order.
pub(crate) fn run(config: &Path, direction: &Direction, seed: u64) -> Result<Vec<Event>, LoadError> {
    let notes = Rc::new(RefCell::new(Notes::default()));
    block_on(async {
        let mut dice = Dice::new(seed);
        let mut agents = Vec::new();
        for number in 0..CLIENTS {
            let client = connect(config, TIMEOUT).await?;
            let client = if number % 2 == 0 { client } else { client.exactly_once() };
            agents.push(Agent {
                number,
                client,
                direction,
                notes: Rc::clone(&notes),
                versions: BTreeMap::new(),
                dice: Dice::new(dice.roll()),
            });
        }
        let onlooker = connect(config, ANSWER).await?;
        direction.enter(Phase::Work);
        let work = async {
            futures_util::future::join_all(agents.into_iter().map(Agent::work)).await;
            tokio::time::sleep(CALM).await;
            direction.enter(Phase::Over);
        };
        let looks = (1..).zip(&direction.starts);
        let looks = looks.map(|(node, starts)| look_after(&onlooker, node, starts, direction, &notes));
        futures_util::future::join(work, futures_util::future::join_all(looks)).await;
        onlooker.close().await;
        Ok(())
    })?;
    let events = std::mem::take(&mut notes.borrow_mut().events);
    Ok(events)
}

/// One client.
struct Agent<'a> {
    number: u32,
    client: Client,
    direction: &'a Direction,
    notes: Rc<RefCell<Notes>>,
    /// Versions it has seen, for conditions.
    versions: BTreeMap<String, u64>,
    dice: Dice,
}

impl Agent<'_> {
    async fn work(mut self) {
        while self.direction.is(Phase::Work) {
            let op = self.choose();
            self.perform(op).await;
            tokio::time::sleep(Duration::from_millis(self.dice.below(PAUSE_MS))).await;
        }
        let keys = (0..KEYS).map(key).chain((0..COUNTERS).map(counter));
        let reads = keys.map(|key| Op::Get {
            key,
            freshness: Freshness::Linearizable,
        });
        let scans = (0..self.direction.shards).map(|shard| Op::Scan { shard });
        let all: Vec<Op> = reads.chain(scans).collect();
        for op in all.into_iter().skip(self.number as usize).step_by(CLIENTS as usize) {
            self.perform(op).await;
        }
        self.client.close().await;
    }

    /// An operation by chance.
    fn choose(&mut self) -> Op {
        let dice = &mut self.dice;
        match dice.below(100) {
            0..2 => {
                let shard = dice.below(u64::from(self.direction.shards)) as u16;
                return Op::Scan { shard };
            }
            2..15 => {
                let key = counter(dice.below(COUNTERS));
                let delta = 1 + dice.below(1000).cast_signed();
                return Op::Incr { key, delta };
            }
            15..20 => {
                let key = counter(dice.below(COUNTERS));
                let freshness = Freshness::Linearizable;
                return Op::Get { key, freshness };
            }
            20..35 => {
                let key = format!("brief-{}", dice.below(BRIEF));
                return if dice.chance(300) {
                    self.put(key, None, true)
                } else {
                    let freshness = Freshness::Linearizable;
                    Op::Get { key, freshness }
                };
            }
            _ => {}
        }
        let key = key(dice.below(KEYS));
        let seen = self.versions.get(&key).copied().filter(|version| *version != 0);
        match dice.below(10) {
            0..4 => Op::Get {
                key,
                freshness: match dice.below(4) {
                    0 => Freshness::Session,
                    1 => Freshness::Stale(STALE.as_millis() as u64),
                    _ => Freshness::Linearizable,
                },
            },
            4..8 => {
                let condition = match dice.below(4) {
                    0 => Some(0),
                    1 => seen,
                    _ => None,
                };
                self.put(key, condition, false)
            }
            8 => Op::Touch { key, ttl_ms: None },
            _ => Op::Delete {
                key,
                if_version: seen.filter(|_| dice.chance(500)),
            },
        }
    }

    fn put(&mut self, key: String, if_version: Option<u64>, is_brief: bool) -> Op {
        // The number is this operation's own, so no other writes the same.
        let name = self.notes.borrow().next_id;
        let padding = "x".repeat(self.dice.below(PADDING) as usize);
        Op::Put {
            key,
            value: format!("{name}-{padding}"),
            if_version,
            ttl_ms: is_brief.then(|| 1 + self.dice.below(3000)),
        }
    }

    /// Does it, and notes what came of it.
    async fn perform(&mut self, op: Op) {
        let (id, clocks) = {
            let mut notes = self.notes.borrow_mut();
            notes.next_id += 1;
            (notes.next_id - 1, notes.clocks.clone())
        };
        let called = self.direction.moments.now();
        let result = self.ask(&op).await;
        let returned = self.direction.moments.now();
        let mut notes = self.notes.borrow_mut();
        let outcome = match result {
            Ok((mut reply, meta)) => {
                if let Some(key) = op.key() {
                    notes.shards.insert(key.to_owned(), reply.shard);
                    self.versions.insert(key.to_owned(), reply.version);
                    // Only its shard's log knows when an entry with a time to live has gone.
                    if key.starts_with("brief") && reply.status == "not_found" {
                        return;
                    }
                }
                let clock = clocks.get(&meta.node);
                let clock = clock.filter(|(asked, _)| self.direction.moments.are_clocks_steady_since(*asked));
                reply.clock_ms = clock
                    .map(|(_, clock_ms)| *clock_ms)
                    .filter(|_| reply.expires_at_ms.is_some());
                if meta.node != 0 {
                    notes.clocks.insert(meta.node, (called, meta.server_time_ms));
                }
                Outcome::Done(reply)
            }
            Err(error) => {
                let shard = op.key().and_then(|key| notes.shards.get(key)).copied();
                let outcome = outcome(&error, shard);
                if let (Some(key), Outcome::Done(reply)) = (op.key(), &outcome) {
                    self.versions.insert(key.to_owned(), reply.version);
                }
                outcome
            }
        };
        notes.events.push(Event::Call {
            at: called,
            id,
            client: self.number,
            op,
        });
        notes.events.push(Event::Return {
            at: returned,
            id,
            outcome,
        });
    }

    async fn ask(&self, op: &Op) -> Result<(Reply, Meta), Error> {
        let client = &self.client;
        let written = |result: Result<WriteReply, Error>| {
            let answer = result?;
            let status = if answer.found { "ok" } else { "not_found" };
            Ok((reply(status, &answer.meta), answer.meta))
        };
        match op {
            Op::Get { key, freshness } => {
                let get = client.get(key);
                let answer = match freshness {
                    Freshness::Linearizable => get.linearizable(),
                    Freshness::Session => get.read_your_writes(),
                    Freshness::Stale(max_age_ms) => get.stale(Duration::from_millis(*max_age_ms)),
                }
                .await?;
                let entry = answer.entry.as_ref();
                let mut reply = reply(if entry.is_some() { "ok" } else { "not_found" }, &answer.meta);
                reply.value = entry.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
                reply.expires_at_ms = entry.and_then(|entry| entry.expires_at_ms);
                Ok((reply, answer.meta))
            }
            Op::Put {
                key,
                value,
                if_version,
                ttl_ms,
            } => {
                let mut put = client.put(key, value);
                if let Some(version) = if_version {
                    put = put.if_version(*version);
                }
                if let Some(ttl_ms) = ttl_ms {
                    put = put.ttl(Duration::from_millis(*ttl_ms));
                }
                written(put.await)
            }
            Op::Delete { key, if_version } => {
                let mut delete = client.delete(key);
                if let Some(version) = if_version {
                    delete = delete.if_version(*version);
                }
                written(delete.await)
            }
            Op::Touch { key, ttl_ms } => {
                let mut touch = client.touch(key);
                if let Some(ttl_ms) = ttl_ms {
                    touch = touch.ttl(Duration::from_millis(*ttl_ms));
                }
                written(touch.await)
            }
            Op::Incr { key, delta } => {
                let answer = client.incr(key, *delta).await?;
                let mut reply = reply("ok", &answer.meta);
                reply.value = Some(answer.counter.to_string());
                Ok((reply, answer.meta))
            }
            Op::Txn(_) => unreachable!("invariant: this workload chooses no transactions"),
            Op::Scan { shard } => {
                let mut entries = client.keys().shard(*shard).page_size(PAGE).stream();
                let mut keys = Vec::new();
                while let Some(entry) = entries.next().await {
                    keys.push(String::from_utf8_lossy(&entry?.key).into_owned());
                }
                let meta = Meta {
                    shard: *shard,
                    ..Meta::default()
                };
                let mut reply = reply("ok", &meta);
                reply.keys = keys;
                Ok((reply, meta))
            }
        }
    }
}

fn key(number: u64) -> String {
    format!("key-{number}")
}

fn counter(number: u64) -> String {
    format!("counter-{number}")
}

/// What every answer says.
fn reply(status: &str, meta: &Meta) -> Reply {
    Reply {
        status: status.to_owned(),
        version: meta.version,
        shard: meta.shard,
        epoch: meta.shard_epoch,
        index: meta.index,
        age_ms: meta.age_ms.map(u64::from),
        ..Reply::default()
    }
}

/// What an error says of the operation. `shard` is that of its key, where it is known.
fn outcome(error: &Error, shard: Option<u16>) -> Outcome {
    let code = error.code().to_owned();
    match (error.current_version(), shard) {
        (Some(version), Some(shard)) => Outcome::Done(Reply {
            status: code,
            version,
            shard,
            ..Reply::default()
        }),
        _ if error.state() == State::InDoubt => Outcome::InDoubt { code },
        _ => Outcome::Refused { code },
    }
}

/// Notes what a node says of its replicas, again and again.
async fn look_after(client: &Client, node: u64, starts: &AtomicU32, direction: &Direction, notes: &RefCell<Notes>) {
    loop {
        let is_last = direction.is(Phase::Over);
        let at = direction.moments.now();
        let start = starts.load(Ordering::SeqCst);
        // What a node said before its end is not to be taken for what it says after its next start.
        if let Ok(stats) = client.stats_of(node).await
            && starts.load(Ordering::SeqCst) == start
        {
            let states = (0..direction.shards).filter_map(|shard| state(&stats, at, node as u32, start, shard));
            notes.borrow_mut().events.extend(states.flatten());
        }
        if is_last {
            return;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// What a node's counters say of its replica of a shard. They do not tell epochs, which do not change where no shard begins anew.
fn state(stats: &NodeStats, at: u64, node: u32, start: u32, shard: u16) -> Option<[Event; 3]> {
    let counter = |name: &str| stats.get(&format!("shard.{shard}.{name}"));
    let index = counter("index")?;
    let epoch = 0;
    let hash = u128::from(counter("state_hash_high")?) << 64 | u128::from(counter("state_hash_low")?);
    Some([
        Event::State {
            at,
            node,
            shard,
            epoch,
            index,
            hash: format!("{hash:032x}"),
        },
        Event::Replica {
            at,
            node,
            start,
            shard,
            epoch,
            replica: counter("replica")?,
            core: counter("core")?.try_into().ok()?,
            term: counter("term")?,
            leads: counter("leads")? != 0,
            // At least that.
            committed: index,
            applied: index,
            time_ms: None,
            snapshot: None,
        },
        Event::Memory {
            at,
            node,
            shard,
            used: counter("used_bytes")?,
            budget: counter("budget_bytes")?,
        },
    ])
}

#[cfg(test)]
mod tests {
    use generation_client::{InDoubt, NotSent, Rejected};

    use super::*;

    #[test]
    fn an_error_says_whether_the_operation_may_have_been_executed() {
        let after = Duration::from_secs(1);
        let refused = |code: &str| Outcome::Refused { code: code.to_owned() };
        assert_eq!(outcome(&NotSent::Timeout { after }.into(), Some(1)), refused("timeout"));
        assert_eq!(
            outcome(&Rejected::SessionExpired.into(), Some(1)),
            refused("session_expired")
        );
        let doubt = Outcome::InDoubt {
            code: "timeout".to_owned(),
        };
        assert_eq!(outcome(&InDoubt::Timeout { after }.into(), Some(1)), doubt);
        let failed = Rejected::ConditionFailed { current: 7 }.into();
        let Outcome::Done(reply) = outcome(&failed, Some(3)) else {
            panic!("a condition that does not hold is an answer")
        };
        assert_eq!(
            (reply.status.as_str(), reply.version, reply.shard),
            ("condition_failed", 7, 3)
        );
        assert_eq!(outcome(&failed, None), refused("condition_failed"));
    }

    #[test]
    fn a_nodes_counters_say_what_its_replica_has_applied() {
        let names = [
            "index",
            "state_hash_high",
            "state_hash_low",
            "replica",
            "term",
            "leads",
            "used_bytes",
            "budget_bytes",
            "core",
        ];
        let stats = (1..).zip(names).map(|(value, name)| (format!("shard.2.{name}"), value));
        let stats = NodeStats {
            stats: stats.collect(),
            ..NodeStats::default()
        };
        let [
            Event::State { index, hash, .. },
            Event::Replica {
                replica: 4,
                term: 5,
                leads: true,
                ..
            },
            Event::Memory { .. },
        ] = state(&stats, 9, 1, 1, 2).unwrap()
        else {
            panic!("its state, its place in the group, its memory")
        };
        assert_eq!((index, hash.as_str()), (1, "00000000000000020000000000000003"));
        assert_eq!(state(&stats, 9, 1, 1, 3), None);
    }
}
