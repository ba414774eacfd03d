//! The pipelines of Redis clients, and the operations of the history that each command stands for.
//!
//! No two writes have the same value and no two increments the same delta, so a watch event names the command that caused it.

use super::loads::Loads;
use crate::dice::Dice;
use crate::history::txn::{Action, Txn};
use crate::history::{Op, in_database};
use crate::workload::agent::read;
use crate::workload::{SLOTS, Transactions, WorkloadSetup, txns};

/// The one script that clients run.
const SCRIPT: &str = include_str!("steps.lua");

/// Deltas start above those of native clients.
const FIRST_SERIAL: u64 = 1_000;

/// Turns of an empty loop that make a script long, and keep it within its limits.
const LONG_SPIN: u64 = 300_000;

/// What a reply means beyond the results of its operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Plain,
    Auth {
        node: usize,
    },
    Discover,
    Load,
    Watch,
    Exec,
    /// Each of its operations is a request of its own.
    KeyByKey,
    /// It answers an absent key with the empty string.
    Range,
}

/// Whether a command gets an error from a cluster that serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Never,
    /// It needs a script that is loaded, time, or a cluster whose leaders run scripts.
    Possible,
    /// It exceeds a limit.
    Certain,
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) words: Vec<String>,
    /// Its operations, each with the position of its first result in the flattened reply.
    pub(super) ops: Vec<(Op, usize)>,
    pub(super) role: Role,
    pub(super) failure: Failure,
}

impl Command {
    /// A command without operations.
    pub(super) fn bare(role: Role, words: &[&str]) -> Self {
        Self {
            words: words.iter().map(|&word| word.to_owned()).collect(),
            ops: Vec::new(),
            role,
            failure: Failure::Never,
        }
    }

    /// The command for an operation on one key.
    fn plain(op: Op) -> Self {
        let words = steps(&op).concat().into_iter().filter(|word| !word.is_empty());
        Self {
            words: words.collect(),
            ops: vec![(op, 0)],
            ..Self::bare(Role::Plain, &[])
        }
    }

    /// `MGET` or `MSET`, for operations that are all reads or all unconditional puts.
    fn multiple(ops: Vec<Op>) -> Self {
        let is_write = ops[0].is_write();
        let mut command = Self::bare(Role::Plain, &[if is_write { "MSET" } else { "MGET" }]);
        for (position, op) in ops.into_iter().enumerate() {
            let arguments = steps(&op).into_iter().flat_map(|[_, key, value]| [key, value]);
            command.words.extend(arguments.filter(|word| !word.is_empty()));
            command.ops.push((op, if is_write { 0 } else { position }));
        }
        command
    }

    /// A `GETRANGE` of a whole value, which is a query where `GET` is a plain request.
    fn range(key: &str) -> Self {
        Self {
            ops: vec![(read(key.to_owned()), 0)],
            ..Self::bare(Role::Range, &["GETRANGE", key, "0", "99999"])
        }
    }

    /// A script that executes `ops`. It adds to counters by reading and writing them.
    fn script(ops: Vec<Op>, declares_keys: bool) -> Self {
        let steps: Vec<_> = ops.iter().flat_map(steps).collect();
        let tag_len = steps[0][1].find('}').map_or(0, |end| end + 1);
        let keys: Vec<String> = if declares_keys {
            steps.iter().map(|[_, key, _]| key.clone()).collect()
        } else {
            (tag_len > 0)
                .then(|| steps[0][1][..tag_len].to_owned())
                .into_iter()
                .collect()
        };
        let mut command = Self::bare(Role::Plain, &["EVAL", SCRIPT, &keys.len().to_string()]);
        command.words.extend(keys);
        for [verb, key, argument] in steps {
            let verb = if verb == "INCRBY" { "add".to_owned() } else { verb };
            command.words.extend([verb, key[tag_len..].to_owned(), argument]);
        }
        // A transaction is alone in its script.
        command.ops = ops.into_iter().zip(0..).collect();
        command
    }

    /// Adds a step without a result before the last step of a script.
    fn interrupted(mut self, verb: &str, count: u64, failure: Failure) -> Self {
        let last = self.words.len() - 3;
        let step = [verb.to_owned(), String::new(), count.to_string()];
        self.words.splice(last..last, step);
        Self { failure, ..self }
    }

    pub(super) fn failing(self, failure: Failure) -> Self {
        Self { failure, ..self }
    }
}

/// `MULTI`, the commands, and `EXEC`, whose reply has their results.
fn block(commands: Vec<Command>, failure: Failure) -> Vec<Command> {
    let mut exec = Command::bare(Role::Exec, &["EXEC"]).failing(failure);
    let mut block = vec![Command::bare(Role::Plain, &["MULTI"])];
    let mut position = 0;
    for mut command in commands {
        let ops = std::mem::take(&mut command.ops);
        let results = ops.len().max(1);
        exec.ops.extend(ops.into_iter().map(|(op, at)| (op, position + at)));
        position += results;
        block.push(command.failing(failure));
    }
    block.push(exec);
    block
}

/// A block for a transaction.
fn transaction(txn: Txn) -> Vec<Command> {
    let op = Op::Txn(txn);
    let commands = steps(&op).into_iter().map(|step| Command {
        words: step.into_iter().filter(|word| !word.is_empty()).collect(),
        ..Command::bare(Role::Plain, &[])
    });
    let mut block = block(commands.collect(), Failure::Never);
    block.last_mut().expect("invariant: it ends with EXEC").ops = vec![(op, 0)];
    block
}

/// Runs a command on one key in database 1.
fn in_other_database(mut command: Command) -> Vec<Command> {
    for (op, _) in &mut command.ops {
        if let Op::Get { key, .. } | Op::Incr { key, .. } = op {
            *key = in_database(1, key);
        }
    }
    let select = |database| Command::bare(Role::Plain, &["SELECT", database]);
    vec![select("1"), command, select("0")]
}

/// The Redis commands of an operation: name, key, and an argument that may be empty.
fn steps(op: &Op) -> Vec<[String; 3]> {
    let step = |verb: &str, key: &str, argument: String| [verb.to_owned(), key.to_owned(), argument];
    match op {
        Op::Get { key, .. } => vec![step("GET", key, String::new())],
        Op::Put {
            key, value, if_version, ..
        } => vec![step(if_version.map_or("SET", |_| "SETNX"), key, value.clone())],
        Op::Delete { key, .. } => vec![step("DEL", key, String::new())],
        Op::Incr { key, delta } => vec![step("INCRBY", key, delta.to_string())],
        Op::Txn(txn) => {
            let steps = txn.then.iter().map(|of| match of.action {
                Action::Incr { delta, .. } => step("INCRBY", &of.key, delta.to_string()),
                _ => step("GET", &of.key, String::new()),
            });
            steps.collect()
        }
        Op::Touch { .. } | Op::Scan { .. } => unreachable!("invariant: Redis clients neither touch nor scan"),
    }
}

/// Writes the pipelines of all Redis clients.
#[derive(Debug)]
pub(in crate::workload) struct Author {
    dice: Dice,
    serial: u64,
    pub(super) loads: Loads,
}

impl Author {
    pub(in crate::workload) fn new(seed: u64) -> Self {
        Self {
            dice: Dice::new(seed),
            serial: FIRST_SERIAL,
            loads: Loads::default(),
        }
    }

    /// A random pipeline, mostly on one slot.
    pub(super) fn pipeline(&mut self, setup: &WorkloadSetup) -> Vec<Command> {
        let mut slot = self.dice.below(SLOTS);
        let mut pipeline = Vec::new();
        for _ in 0..=self.dice.below(3) {
            pipeline.extend(self.part(setup, slot));
            if self.dice.chance(200) {
                slot = self.dice.below(SLOTS);
            }
        }
        pipeline
    }

    /// Reads of everything that Redis clients write, and a block and a script that write.
    pub(super) fn audit(&mut self, setup: &WorkloadSetup) -> Vec<Command> {
        let counters = || (0..setup.counters).map(|number| Command::plain(read(setup.counter(number))));
        let keys = (0..setup.keys).map(|number| Command::plain(read(setup.key(number))));
        let mut pipeline: Vec<Command> = keys.chain(counters()).collect();
        pipeline.extend(counters().flat_map(in_other_database));
        pipeline.extend(txns::audits(Transactions::Bank).into_iter().flat_map(transaction));
        let commands = self.atomic(setup, 0).into_iter().map(Command::plain);
        pipeline.extend(block(commands.collect(), Failure::Never));
        pipeline.push(Command::script(self.atomic(setup, 0), false));
        pipeline
    }

    fn part(&mut self, setup: &WorkloadSetup, slot: u64) -> Vec<Command> {
        let plain = |ops: Vec<Op>| ops.into_iter().map(Command::plain).collect::<Vec<_>>();
        match self.dice.below(100) {
            0..10 => self.mixture(setup, slot),
            10..25 => {
                let key = self.key(setup, slot);
                let counter = self.counter(setup, slot);
                plain((0..=self.dice.below(6)).map(|_| self.op(&key, &counter)).collect())
            }
            25..30 => {
                let keys = (slot..setup.keys)
                    .step_by(SLOTS as usize)
                    .map(|number| setup.key(number));
                let writes = self.dice.chance(500);
                let ops = keys.map(|key| if writes { self.put(key, None) } else { read(key) });
                vec![Command::multiple(ops.collect())]
            }
            30..38 => block(plain(self.atomic(setup, slot)), Failure::Never),
            38..46 => {
                let counter = self.counter(setup, slot);
                let mut commands = vec![Command::bare(Role::Watch, &["WATCH", &counter])];
                commands.push(Command::plain(read(counter)));
                commands.extend(block(plain(self.atomic(setup, slot)), Failure::Never));
                commands
            }
            46..50 => {
                let counter = self.counter(setup, slot);
                let mut commands = in_other_database(Command::plain(self.incr(counter.clone())));
                commands.push(Command::plain(self.incr(counter)));
                if self.dice.chance(500) {
                    return block(commands, Failure::Possible);
                }
                commands
            }
            50..54 => {
                let mut ops = self.atomic(setup, slot);
                let first = Command::plain(ops.remove(0));
                block(vec![first, Command::script(ops, true)], Failure::Never)
            }
            54..60 => transaction(self.bank()),
            60..62 => {
                let copy = format!("{SCRIPT}-- {}", self.next_serial());
                vec![Command::bare(Role::Load, &["SCRIPT", "LOAD", &copy])]
            }
            _ => vec![self.script(setup, slot)],
        }
    }

    /// Reads of every form of request, also across slots, among more or fewer writes.
    fn mixture(&mut self, setup: &WorkloadSetup, slot: u64) -> Vec<Command> {
        let len = 2 + self.dice.below(10);
        let writes_per_mille = 250 * self.dice.below(3);
        let command = |_| {
            let key = self.key(setup, slot);
            let counter = self.counter(setup, slot);
            let is_write = self.dice.chance(writes_per_mille);
            match self.dice.below(4) {
                0 | 1 if is_write => Command::plain(self.put(key, None)),
                _ if is_write => Command::plain(self.incr(counter)),
                0 => Command::plain(read(key)),
                1 => Command::range(&counter),
                2 => Command::multiple(vec![read(key), read(counter)]),
                _ => Command {
                    role: Role::KeyByKey,
                    // The Redis Cluster port refuses it.
                    failure: if setup.redis.is_some_and(|redis| redis.discovers) {
                        Failure::Possible
                    } else {
                        Failure::Never
                    },
                    ..Command::multiple(vec![read(counter), read(self.key(setup, (slot + 1) % SLOTS))])
                },
            }
        };
        (0..len).map(command).collect()
    }

    fn script(&mut self, setup: &WorkloadSetup, slot: u64) -> Command {
        let ops = if self.dice.chance(300) {
            vec![Op::Txn(self.bank())]
        } else {
            self.atomic(setup, slot)
        };
        if setup.redis.is_some_and(|redis| redis.has_ballast) && self.dice.chance(600) {
            return Command::script(ops, true).interrupted("ballast", self.dice.below(100_000), Failure::Possible);
        }
        let kind = self.dice.below(200);
        if kind < 30 {
            return Command::script(ops, false).failing(Failure::Possible);
        }
        let mut script = Command::script(ops, true);
        match (kind, self.loads.last()) {
            (30..60, Some(hash)) => {
                script.words.splice(..2, ["EVALSHA".to_owned(), hash.to_owned()]);
                script.failing(Failure::Possible)
            }
            (60..68, _) => script.interrupted("spin", self.dice.below(LONG_SPIN), Failure::Possible),
            (68..78, _) => script.interrupted("allocate", 1 << 30, Failure::Certain),
            (78, _) => script.interrupted("spin", 1 << 30, Failure::Certain),
            _ => script,
        }
    }

    /// Two to five operations on one slot, which write no key twice.
    fn atomic(&mut self, setup: &WorkloadSetup, slot: u64) -> Vec<Op> {
        let len = 2 + self.dice.below(4) as usize;
        let mut ops: Vec<Op> = Vec::new();
        while ops.len() < len {
            let key = self.key(setup, slot);
            let counter = self.counter(setup, slot);
            let op = self.op(&key, &counter);
            if !op.is_write() || !ops.iter().any(|other| other.is_write() && other.key() == op.key()) {
                ops.push(op);
            }
        }
        ops
    }

    fn op(&mut self, key: &str, counter: &str) -> Op {
        let key = key.to_owned();
        let counter = counter.to_owned();
        match self.dice.below(100) {
            0..20 => read(key),
            20..50 => self.put(key, None),
            50..54 => self.put(key, Some(0)),
            54..60 => Op::Delete { key, if_version: None },
            60..70 => read(counter),
            _ => self.incr(counter),
        }
    }

    fn put(&mut self, key: String, if_version: Option<u64>) -> Op {
        Op::Put {
            key,
            value: format!("redis-{}", self.next_serial()),
            if_version,
            ttl_ms: None,
        }
    }

    fn incr(&mut self, key: String) -> Op {
        let delta = self.next_serial().cast_signed();
        Op::Incr { key, delta }
    }

    fn bank(&mut self) -> Txn {
        txns::unconditional(&mut self.dice)
    }

    fn key(&mut self, setup: &WorkloadSetup, slot: u64) -> String {
        setup.key(slot + SLOTS * self.dice.below(setup.keys / SLOTS))
    }

    fn counter(&mut self, setup: &WorkloadSetup, slot: u64) -> String {
        setup.counter(slot + SLOTS * self.dice.below(setup.counters / SLOTS))
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }
}
