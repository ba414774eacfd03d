//! A client whose members register, renew and die, beside a run's other clients. Their keys are in a database of their own.
//!
//! | property | violation |
//! |---|---|
//! | `registrations` | A renewal finds its entry gone or replaced, although its time to live has not passed since the last renewal or outage. |
//! | `departures` | The entry of a member that has died is still there, long after the last fault. |
//!
//! An outage is a gap in the committed time of the key's shard, which is sampled from the replicas. Samples can merge the gaps before
//! entries that commit together, so only a long gap counts, and the grace is expected with some tolerance. Clocks must be right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::Shard;
use generation_proto::registration::{Register, Renewal, RenewalList};
use generation_proto::reply::MultiResult;
use generation_proto::slot::slot_of;
use generation_proto::{Map, Operation, RequestOptions, SlotTable, Status};
use generation_quic::ConnectionKey;

use crate::check::Violation;
use crate::client::Response;
use crate::dice::Dice;
use crate::sim::{Replicas, Sim};
use crate::workload::{Endpoint, Way};

const DATABASE: u8 = 1;

/// How many members live at a time.
const MEMBERS: usize = 6;

/// The members' time to live, in milliseconds.
pub(crate) const TTL_MS: u64 = 3_000;

/// The shortest sampled gap that certainly contains an outage.
const OUTAGE_MS: u64 = TTL_MS * 3 / 4;

/// How much earlier than sampled an outage may have ended.
const TOLERANCE_MS: u64 = TTL_MS / 3;

const TURN: Duration = Duration::from_millis(25);
const MAP_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_millis(500);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(TTL_MS / 3);

/// How long the entries may stay after the last member has died.
const DEPARTURE: Duration = Duration::from_millis(4 * TTL_MS);

/// A member that lives.
#[derive(Debug)]
struct Member {
    /// The version of its entry; 0 until it has registered.
    version: u64,
    due: Instant,
    dies_at: Instant,
    /// The committed time of its shard, at the last sample.
    shard_ms: u64,
    /// The time before which its entry must not expire.
    least_expiry_ms: u64,
    /// Whether that time rests on a grace.
    has_grace: bool,
}

/// A registration of one member, or the renewals of the members of one shard.
#[derive(Debug)]
struct Request {
    connection: ConnectionKey,
    /// The node and the core.
    place: (usize, u16),
    id: u64,
    until: Instant,
    is_renewal: bool,
    /// The key of each member, with the time of its shard when the request was sent.
    members: Vec<(String, u64)>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Members {
    endpoint: Endpoint,
    founding: SlotTable,
    dice: Dice,
    living: BTreeMap<String, Member>,
    /// The keys of all members so far.
    keys: Vec<String>,
    requests: Vec<Request>,
    attempts: u32,
    next_turn: Instant,
    next_map: Instant,
    violations: BTreeMap<&'static str, String>,
    judged: BTreeMap<&'static str, u64>,
}

impl Members {
    pub(crate) fn new(sim: &mut Sim, (nodes, shards): (usize, u16), seed: u64) -> Self {
        let founding = SlotTable::new(&Map::even_ranges(shards), shards.into());
        Self {
            endpoint: Endpoint::of_workload(sim, nodes),
            founding: founding.expect("invariant: even ranges cover all slots"),
            dice: Dice::new(seed),
            living: BTreeMap::new(),
            keys: Vec::new(),
            requests: Vec::new(),
            attempts: 0,
            next_turn: sim.now(),
            next_map: sim.now(),
            violations: BTreeMap::new(),
            judged: BTreeMap::new(),
        }
    }

    /// Does what is due.
    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        let now = sim.now();
        if now < self.next_turn {
            return;
        }
        self.next_turn = now + TURN;
        sim.wake_at(self.next_turn);
        if self.next_map <= now {
            self.next_map = now + MAP_INTERVAL;
            self.endpoint.renew_map();
        }
        self.endpoint.tick_map(sim);
        self.endpoint.listen(sim);
        self.living.retain(|_, member| now < member.dies_at);
        while self.living.len() < MEMBERS {
            self.add_member(now);
        }
        self.sample(sim);
        for request in std::mem::take(&mut self.requests) {
            match sim.clients[self.endpoint.client].response(request.connection, request.id) {
                Some(response) => self.answered(sim, &request, &response),
                None if now < request.until => self.requests.push(request),
                None => {
                    self.endpoint.give_up(sim, request.place.0, request.place.1);
                    self.abandon(&request);
                }
            }
        }
        self.send(sim);
    }

    /// Lets all members die, and waits for their entries to go.
    pub(crate) fn finish(&mut self, sim: &mut Sim) {
        let deadline = sim.now() + DEPARTURE;
        let mut evictions = 0;
        self.each_owner(sim, &self.keys, |_, shard, _| {
            evictions = shard.stats().evictions.max(evictions);
        });
        self.judged.insert("evictions", evictions);
        let left = loop {
            let mut left = BTreeSet::new();
            self.each_owner(sim, &self.keys, |key, shard, leads| {
                if leads && shard.in_database(DATABASE, |shard| shard.peek(key.as_bytes()).is_some()) {
                    left.insert(key.to_owned());
                }
            });
            if left.is_empty() || sim.now() >= deadline {
                break left;
            }
            sim.run_for(RENEWAL_INTERVAL / 4);
        };
        self.check("departures", left.is_empty(), || {
            format!("{left:?} are still registered {DEPARTURE:?} after their members died")
        });
    }

    /// The violations of a run that has ended, and the number of observations of each property.
    pub(crate) fn judge(self) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
        let violations = self.violations.into_iter();
        let violations = violations.map(|(property, what)| Violation { property, what });
        (violations.collect(), self.judged)
    }

    fn check(&mut self, property: &'static str, holds: bool, what: impl FnOnce() -> String) {
        *self.judged.entry(property).or_default() += 1;
        if !holds {
            self.violations.entry(property).or_insert_with(what);
        }
    }

    fn add_member(&mut self, now: Instant) {
        let key = format!("member-{}", self.keys.len());
        let member = Member {
            version: 0,
            due: now,
            dies_at: now + Duration::from_millis(self.dice.below(20 * TTL_MS)),
            shard_ms: 0,
            least_expiry_ms: 0,
            has_grace: false,
        };
        self.living.insert(key.clone(), member);
        self.keys.push(key);
    }

    /// Visits each of the keys with each replica that has its slot, and whether that leads.
    fn each_owner(&self, sim: &Sim, keys: &[String], mut visit: impl FnMut(&str, &mut Shard, bool)) {
        let cores: Vec<Replicas> = (0..sim.nodes()).flat_map(|node| sim.replicas(node)).collect();
        for (number, replica) in cores.iter().flat_map(Replicas::replicas) {
            let leads = replica.leads();
            replica.machine().with(|machine| {
                let shard = machine.shard_mut();
                for key in keys {
                    let is_here = match shard.ownership().slots {
                        Some(_) => shard.owns(DATABASE, key.as_bytes()),
                        None => self.founding.shard_of(key.as_bytes()) == number,
                    };
                    if is_here {
                        visit(key, shard, leads);
                    }
                }
            });
        }
    }

    /// Reads the committed time of each member's shard, and expects a grace after a gap.
    fn sample(&mut self, sim: &Sim) {
        let keys: Vec<String> = self.living.keys().cloned().collect();
        let mut times: BTreeMap<String, u64> = BTreeMap::new();
        self.each_owner(sim, &keys, |key, shard, _| {
            let time_ms = times.entry(key.to_owned()).or_default();
            *time_ms = shard.committed_time_ms().max(*time_ms);
        });
        for (key, member) in &mut self.living {
            let time_ms = times.get(key).map_or(0, |time_ms| *time_ms).max(member.shard_ms);
            let was_alive = member.least_expiry_ms > member.shard_ms + TOLERANCE_MS;
            if was_alive && time_ms - member.shard_ms > OUTAGE_MS {
                member.least_expiry_ms = member.least_expiry_ms.max(time_ms + TTL_MS - TOLERANCE_MS);
                member.has_grace = true;
            }
            member.shard_ms = time_ms;
        }
    }

    fn send(&mut self, sim: &mut Sim) {
        let Some(routes) = &self.endpoint.routes else { return };
        let now = sim.now();
        let is_asked = |key: &String| self.requests.iter().flat_map(|it| &it.members).any(|it| it.0 == *key);
        // By shard, and by key for registrations.
        let mut due: BTreeMap<(u16, Option<String>), Vec<_>> = BTreeMap::new();
        for (key, member) in self
            .living
            .iter()
            .filter(|(key, member)| member.due <= now && !is_asked(key))
        {
            let shard = routes.shard_of_slot(slot_of(key.as_bytes()));
            let request = (shard, (member.version == 0).then(|| key.clone()));
            due.entry(request).or_default().push((key.clone(), member.shard_ms));
        }
        self.attempts += 1;
        for ((shard, registered), members) in due {
            let Some(target) = self.endpoint.target(now, shard, self.attempts) else {
                continue;
            };
            let place = ((target.node - 1) as usize, target.core);
            let Way::Open(connection, stream) = self.endpoint.way(sim, place.0, place.1) else {
                continue;
            };
            let ttl_ms = TTL_MS as u32;
            let mut buffer = BytesMut::new();
            let renewals = members.iter().map(|(key, _)| Renewal {
                key: key.as_bytes(),
                version: self.living[key].version,
                ttl_ms,
            });
            let value = &b"address"[..];
            let operation = match registered.as_ref().map(String::as_bytes) {
                Some(key) => Operation::Register(Register::Write { key, value, ttl_ms }),
                None => Operation::Renew(RenewalList::build(renewals, &mut buffer)),
            };
            let options = RequestOptions {
                database: DATABASE,
                ..RequestOptions::default()
            };
            self.requests.push(Request {
                connection,
                place,
                id: sim.clients[self.endpoint.client].send(connection, stream, operation, options),
                until: now + TIMEOUT,
                is_renewal: registered.is_none(),
                members,
            });
        }
    }

    /// Lets a member die whose registration is in doubt, because a late attempt would replace the entry of the next one.
    fn abandon(&mut self, request: &Request) {
        if !request.is_renewal {
            self.living.remove(&request.members[0].0);
        }
    }

    fn answered(&mut self, sim: &Sim, request: &Request, response: &Response) {
        let results: Vec<(u8, u64)> = match response.meta.status() {
            Some(Status::Ok) if request.is_renewal => {
                let results =
                    MultiResult::decode_all(&response.body).map(|it| it.expect("a node's results can be read"));
                results.map(|result| (result.status, result.version)).collect()
            }
            _ => vec![(response.meta.status, response.meta.version); request.members.len()],
        };
        for ((key, sent_ms), (status, version)) in request.members.iter().zip(results) {
            let Some(member) = self.living.get_mut(key) else {
                continue;
            };
            let has_grace = member.has_grace;
            match Status::from_code(status) {
                Some(Status::Ok) => {
                    let is_same = !request.is_renewal || version == member.version;
                    (member.version, member.has_grace) = (version, false);
                    member.least_expiry_ms = member.least_expiry_ms.max(sent_ms + TTL_MS);
                    member.due = sim.now() + RENEWAL_INTERVAL;
                    *self.judged.entry("graces").or_default() += u64::from(has_grace);
                    self.check("registrations", is_same, || {
                        format!("a renewal has changed the version of {key}")
                    });
                }
                Some(status @ (Status::NotFound | Status::ConditionFailed)) => {
                    let now_ms = (0..sim.nodes()).map(|node| sim.wall_clock(node).0).max();
                    let early_ms = member.least_expiry_ms.saturating_sub(now_ms.unwrap_or(0));
                    self.living.remove(key);
                    self.check("registrations", status == Status::NotFound && early_ms == 0, || {
                        format!(
                            "a renewal of {key} is answered {status} {early_ms} ms early; grace expected: {has_grace}"
                        )
                    });
                }
                Some(Status::InDoubt) => self.abandon(request),
                _ => member.due = sim.now() + 4 * TURN,
            }
        }
    }
}
