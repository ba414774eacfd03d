//! Redis clients of databases with settings of their own, beside a run's other clients. Each keeps its own record of what was
//! acknowledged, and judges the replies by it.
//!
//! | database | settings | its client | property |
//! |---|---|---|---|
//! | 2 | `no-evict`, a quota | writes new keys, and reads all of them in the end | `retention`, `quota` |
//! | 3 | `evict`, a quota | writes several times the quota | `quota` |
//! | 4 | none | writes several times the budget | |
//! | 5 | `no-evict`; its placement changes | writes a key, reads it twice, and deletes it | `placement` |
//! | 6 | `no-evict`, session reads | writes a key, and reads it through another core of the same node | `session_reads` |

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use generation_engine::databases::{Databases, Retention, Setting};

use crate::check::Violation;
use crate::dice::Dice;
use crate::resp::{Resp, RespConnection};
use crate::sim::{Replicas, Sim};

const KEPT: u8 = 2;
const BOUNDED: u8 = 3;
const FLOODED: u8 = 4;
pub(crate) const MOVED: u8 = 5;
const RELAXED: u8 = 6;

/// Each shard's part of a quota: the least that can be set.
pub(crate) const SHARD_QUOTA_BYTES: u64 = 64 << 10;

/// How long a command may take, with its connection.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How often the replicas are compared with their quotas.
const LOOK: Duration = Duration::from_millis(25);

/// How often a key is asked for in the end before the run fails.
const AUDIT_ATTEMPTS: u32 = 200;

/// The settings that the clients expect, in a cluster of so many shards.
pub(crate) fn settings(shards: u16) -> [(u8, Setting); 7] {
    let quota = Setting::Quota(SHARD_QUOTA_BYTES * u64::from(shards));
    let kept = Setting::Retention(Retention::NoEvict);
    [
        (KEPT, kept),
        (KEPT, quota),
        (BOUNDED, Setting::Retention(Retention::Evict)),
        (BOUNDED, quota),
        (MOVED, kept),
        (RELAXED, kept),
        (RELAXED, Setting::SessionReads(true)),
    ]
}

/// One command.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    Set {
        key: String,
        value: String,
    },
    /// The key must have this value. `place` is the node and core, unless any will do.
    Get {
        key: String,
        value: String,
        place: Option<(usize, u16)>,
    },
    Delete {
        key: String,
    },
}

#[derive(Debug)]
struct Asked {
    step: Step,
    connection: RespConnection,
    place: (usize, u16),
    replies: Vec<Resp>,
    until: Instant,
}

/// The client of one database. Every command has a connection of its own.
#[derive(Debug)]
struct Tenant {
    database: u8,
    /// Whether every shard has its settings.
    has_begun: bool,
    steps: VecDeque<Step>,
    asked: Option<Asked>,
    idle_until: Instant,
    serial: u64,
    /// The reads of the audit.
    owed: Vec<Step>,
    failures: u32,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Tenants {
    client: usize,
    /// The nodes, the cores of each, and the shards.
    shape: (usize, u16, u16),
    all: Vec<Tenant>,
    is_auditing: bool,
    next_look: Instant,
    dice: Dice,
    pub(crate) judged: BTreeMap<&'static str, u64>,
    pub(crate) violations: Vec<Violation>,
}

impl Tenants {
    pub(crate) fn new(sim: &mut Sim, shape: (usize, u16, u16), seed: u64) -> Self {
        let now = sim.now();
        let tenant = |database| Tenant {
            database,
            has_begun: false,
            steps: VecDeque::new(),
            asked: None,
            idle_until: now,
            serial: 0,
            owed: Vec::new(),
            failures: 0,
        };
        Self {
            client: sim.client(generation_quic::Limits::default()),
            shape,
            all: (KEPT..=RELAXED).map(tenant).collect(),
            is_auditing: false,
            next_look: now,
            dice: Dice::new(seed),
            judged: BTreeMap::new(),
            violations: Vec::new(),
        }
    }

    /// From now on the clients only read what they are owed.
    pub(crate) fn audit(&mut self) {
        self.is_auditing = true;
        for tenant in &mut self.all {
            tenant.steps.extend(tenant.owed.drain(..));
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        let is_idle = |tenant: &Tenant| tenant.steps.is_empty() && tenant.asked.is_none();
        self.is_auditing && self.all.iter().all(is_idle)
    }

    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        if sim.now() >= self.next_look {
            self.next_look = sim.now() + LOOK;
            self.look(sim);
        }
        let mut tenants = std::mem::take(&mut self.all);
        for tenant in tenants.iter_mut().filter(|tenant| tenant.has_begun) {
            self.receive(sim, tenant);
            if tenant.asked.is_none() && sim.now() >= tenant.idle_until {
                self.send(sim, tenant);
            }
        }
        self.all = tenants;
    }

    /// Compares the replicas with their quotas, and lets the clients begin whose settings every shard has committed.
    fn look(&mut self, sim: &Sim) {
        let (nodes, _, shards) = self.shape;
        let mut applied: Vec<(u16, Databases)> = Vec::new();
        for node in 0..nodes {
            for (number, replica) in sim.replicas(node).iter().flat_map(Replicas::replicas) {
                let (rules, used) = replica.machine().with(|machine| {
                    let shard = machine.shard();
                    (
                        *shard.rules(),
                        [KEPT, BOUNDED].map(|database| shard.database_stats(database).used_bytes),
                    )
                });
                applied.push((number, rules.map(|rule| rule.database)));
                let limits = [SHARD_QUOTA_BYTES, SHARD_QUOTA_BYTES * 102 / 100];
                for ((database, used), limit) in [KEPT, BOUNDED].into_iter().zip(used).zip(limits) {
                    if used > SHARD_QUOTA_BYTES / 2 {
                        let what = || {
                            format!(
                                "node {node} holds {used} bytes of database {database} in shard {number}, over {limit}"
                            )
                        };
                        self.judge("quota", used <= limit, what);
                    }
                }
            }
        }
        for tenant in self.all.iter_mut().filter(|tenant| !tenant.has_begun) {
            let is_set = |databases: &Databases| {
                let has = databases[usize::from(tenant.database)].settings();
                settings(shards)
                    .iter()
                    .all(|(of, setting)| *of != tenant.database || has.contains(setting))
            };
            tenant.has_begun = (0..shards).all(|shard| applied.iter().any(|(of, rules)| *of == shard && is_set(rules)));
        }
    }

    fn judge(&mut self, property: &'static str, holds: bool, what: impl FnOnce() -> String) {
        *self.judged.entry(property).or_default() += 1;
        if !holds && self.violations.is_empty() {
            self.violations.push(Violation { property, what: what() });
        }
    }

    fn send(&mut self, sim: &mut Sim, tenant: &mut Tenant) {
        let step = tenant.steps.pop_front().or_else(|| {
            tenant.serial += 1;
            let len = if tenant.database < MOVED {
                2_000 + self.dice.below(6_000)
            } else {
                0
            };
            (!self.is_auditing).then(|| Step::Set {
                key: format!("key-{}", tenant.serial),
                value: format!("{}{}", tenant.serial, "x".repeat(len as usize)),
            })
        });
        let Some(step) = step else { return };
        let (nodes, cores, _) = self.shape;
        let any = (
            self.dice.below(nodes as u64) as usize,
            self.dice.below(cores.into()) as u16,
        );
        let (words, place) = match &step {
            Step::Set { key, value } => (vec!["SET", key, value], any),
            Step::Get { key, place, .. } => (vec!["GET", key], place.unwrap_or(any)),
            Step::Delete { key } => (vec!["DEL", key], any),
        };
        let connection = RespConnection::open(sim, self.client, place.0, place.1);
        connection.send(sim, &["SELECT", &tenant.database.to_string()]);
        connection.send(sim, &words);
        let until = sim.now() + TIMEOUT;
        sim.wake_at(until);
        tenant.asked = Some(Asked {
            step,
            connection,
            place,
            replies: Vec::new(),
            until,
        });
    }

    fn receive(&mut self, sim: &mut Sim, tenant: &mut Tenant) {
        let Some(asked) = &mut tenant.asked else { return };
        while let Some(reply) = asked.connection.reply(sim) {
            asked.replies.push(reply);
        }
        let is_over = asked.replies.len() == 3 || asked.connection.is_closed(sim) || sim.now() >= asked.until;
        let Some(mut asked) = tenant.asked.take_if(|_| is_over) else {
            return;
        };
        asked.connection.close(sim, false);
        let is_answered =
            asked.replies.len() == 3 && !asked.replies.iter().any(|reply| matches!(reply, Resp::Error(_)));
        let reply = asked.replies.pop().filter(|_| is_answered);
        let pause_ms = match (&reply, &asked.step, tenant.database) {
            (Some(_), Step::Set { .. }, RELAXED) | (Some(_), Step::Get { .. }, KEPT) => 0,
            (_, _, MOVED | KEPT) => self.dice.below(200),
            _ => self.dice.below(60),
        };
        tenant.idle_until = sim.now() + Duration::from_millis(pause_ms);
        sim.wake_at(tenant.idle_until);
        self.answered(tenant, asked.step, asked.place, reply.as_ref());
    }

    /// Judges a reply, and decides what follows it.
    fn answered(&mut self, tenant: &mut Tenant, step: Step, (node, core): (usize, u16), reply: Option<&Resp>) {
        let database = tenant.database;
        let property = match database {
            MOVED => "placement",
            RELAXED => "session_reads",
            _ => "retention",
        };
        tenant.failures = if reply.is_none() && self.is_auditing {
            tenant.failures + 1
        } else {
            0
        };
        match (step, reply) {
            (Step::Set { key, value }, Some(_)) if database != BOUNDED && database != FLOODED => {
                let place = (database == RELAXED).then_some((node, (core + 1) % self.shape.1));
                let get = Step::Get {
                    key: key.clone(),
                    value,
                    place,
                };
                match database {
                    KEPT if !self.is_auditing => tenant.owed.push(get),
                    MOVED => tenant.steps.extend([get.clone(), get, Step::Delete { key }]),
                    _ => tenant.steps.push_back(get),
                }
            }
            (Step::Set { key, .. }, None) if database == MOVED => tenant.steps.push_back(Step::Delete { key }),
            (Step::Get { key, value, .. }, Some(reply)) => {
                let what =
                    || format!("{key} of database {database} was acknowledged, and node {node} does not return it");
                self.judge(property, *reply == Resp::BulkString(value.into_bytes()), what);
            }
            (_, None) if tenant.failures > AUDIT_ATTEMPTS => {
                self.judge("recovery", false, || format!("no node answers in database {database}"));
                tenant.steps.clear();
            }
            (step @ (Step::Get { place: None, .. } | Step::Delete { .. }), None) => tenant.steps.push_front(step),
            _ => {}
        }
    }
}
