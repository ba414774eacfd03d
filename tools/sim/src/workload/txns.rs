//! The transactions of one client: transfers between bank accounts, or writes under a lock.

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_proto::{Limits, Operation, txn as wire};

use crate::dice::Dice;
use crate::history::txn::{Action, Compare, Step, StepResult, Txn, TxnReply};
use crate::history::{Outcome, Reply};

const BANKS: u64 = 2;
const ACCOUNTS: u64 = 4;
const LOCKS: u64 = 2;

/// The lowest balance. Accounts start absent, which counts as 0.
const OVERDRAFT: i64 = -100;

/// Which transactions clients run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transactions {
    /// Transfers between accounts, and audits of all accounts of a bank.
    Bank,
    /// Locks are acquired, their tokens written under them, and released.
    Locks,
}

/// What a client remembers from one transaction to the next.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// The version and balance last read of each account.
    accounts: BTreeMap<String, (u64, i64)>,
    /// The lock that it may hold.
    held: Option<Held>,
}

#[derive(Debug)]
struct Held {
    key: String,
    owner: String,
    /// `None` while the acquisition is in doubt.
    token: Option<u64>,
}

impl Memory {
    /// A random transaction. `id` is unique in the history.
    pub(super) fn choose(&self, kind: Transactions, dice: &mut Dice, id: u64) -> Txn {
        match kind {
            Transactions::Bank => self.bank(dice),
            Transactions::Locks => self.lock(dice, id),
        }
    }

    /// Learns from a transaction that has ended.
    pub(super) fn note(&mut self, txn: &Txn, outcome: &Outcome) {
        let reply = match outcome {
            Outcome::Done(reply) => reply.txn.as_ref(),
            _ => None,
        };
        for (step, result) in reply.into_iter().flat_map(|reply| txn.executed(reply)) {
            if let (Action::Get, Some(balance)) = (&step.action, result.number()) {
                self.accounts.insert(step.key.clone(), (result.version, balance));
            }
        }
        let first = reply.and_then(|reply| reply.results.first());
        let token = first.filter(|result| result.wrote()).map(|result| result.version);
        match &txn.then[0].action {
            Action::Acquire { owner, .. } if token.is_some() || matches!(outcome, Outcome::InDoubt { .. }) => {
                let key = txn.then[0].key.clone();
                let owner = owner.clone();
                self.held = Some(Held { key, owner, token });
            }
            Action::Release { .. } if reply.is_some() => self.held = None,
            _ => {}
        }
    }

    fn bank(&self, dice: &mut Dice) -> Txn {
        let (bank, from, to, amount) = transfer(dice);
        let known = |key| self.accounts.get(key).copied().unwrap_or_default();
        // The credit comes first, so that a debit that aborts has something to undo.
        let parts = [(&to, amount), (&from, -amount)];
        match dice.below(3) {
            0 => Txn {
                then: parts
                    .map(|(key, delta)| step(key, Action::Incr { delta, min: OVERDRAFT }))
                    .into(),
                ..Txn::default()
            },
            1 if known(&from).1 - amount >= OVERDRAFT => Txn {
                compares: parts.map(|(key, _)| compare(key, known(key).0)).into(),
                then: parts.map(|(key, delta)| put(key, known(key).1 + delta)).into(),
                otherwise: parts.map(|(key, _)| step(key, Action::Get)).into(),
            },
            _ => audit(bank),
        }
    }

    fn lock(&self, dice: &mut Dice, id: u64) -> Txn {
        let only = |key: &str, action| Txn {
            then: vec![step(key, action)],
            ..Txn::default()
        };
        match &self.held {
            None => {
                let owner = format!("owner-{id}");
                let ttl_ms = 200 + dice.below(3_000);
                only(
                    &format!("{{lock-{}}}", dice.below(LOCKS)),
                    Action::Acquire { owner, ttl_ms },
                )
            }
            Some(Held {
                key,
                token: Some(token),
                ..
            }) if dice.chance(600) => Txn {
                compares: vec![compare(key, *token)],
                then: vec![
                    step(key, Action::Get),
                    put(&format!("{key}:fence"), token.cast_signed()),
                ],
                otherwise: vec![step(key, Action::Get)],
            },
            Some(Held { key, owner, .. }) => only(key, Action::Release { owner: owner.clone() }),
        }
    }
}

/// A transfer without a bound on the balances, or an audit.
pub(super) fn unconditional(dice: &mut Dice) -> Txn {
    let (bank, from, to, amount) = transfer(dice);
    if dice.chance(300) {
        return audit(bank);
    }
    let steps = [(&from, -amount), (&to, amount)].map(|(key, delta)| step(key, Action::Incr { delta, min: i64::MIN }));
    Txn {
        then: steps.into(),
        ..Txn::default()
    }
}

/// A random bank, two of its accounts, and an amount.
fn transfer(dice: &mut Dice) -> (u64, String, String, i64) {
    let bank = dice.below(BANKS);
    let first = dice.below(ACCOUNTS);
    let from = account(bank, first);
    let to = account(bank, (first + 1 + dice.below(ACCOUNTS - 1)) % ACCOUNTS);
    (bank, from, to, 1 + dice.below(80).cast_signed())
}

/// Reads of everything that the transactions of a kind write.
pub(super) fn audits(kind: Transactions) -> Vec<Txn> {
    let of_lock = |number| Txn {
        then: ["", ":fence"]
            .map(|suffix| step(&format!("{{lock-{number}}}{suffix}"), Action::Get))
            .into(),
        ..Txn::default()
    };
    match kind {
        Transactions::Bank => (0..BANKS).map(audit).collect(),
        Transactions::Locks => (0..LOCKS).map(of_lock).collect(),
    }
}

/// A transaction on the wire. Every step returns the previous value.
pub(super) fn operation<'a>(txn: &Txn, buffer: &'a mut BytesMut) -> Operation<'a> {
    let compares = txn.compares.iter().map(|compare| wire::Compare {
        key: compare.key.as_bytes(),
        test: wire::Test::Version(wire::Relation::Equal, compare.version),
    });
    let program = wire::Program {
        continue_on_error: false,
        compares: &compares.collect::<Vec<_>>(),
        then: &txn.then.iter().map(wire_step).collect::<Vec<_>>(),
        otherwise: &txn.otherwise.iter().map(wire_step).collect::<Vec<_>>(),
    };
    let built = program.build(&Limits::default(), buffer);
    built
        .expect("invariant: the workload's transactions are valid")
        .operation()
}

/// Completes the reply to a transaction from its body.
pub(super) fn read_reply(txn: &Txn, body: &[u8], reply: &mut Reply) {
    let decoded = wire::TxnReply::decode(body).expect("a node's results can be read");
    if let Some(abort) = decoded.abort {
        let has_no_room = abort.reason == wire::Outcome::OutOfMemory;
        reply.status = String::from(if has_no_room { "out_of_memory" } else { "aborted" });
        return;
    }
    if reply.version == 0 && txn.written_keys().next().is_some() {
        "unchanged".clone_into(&mut reply.status);
    }
    let results = decoded.results.iter().map(|result| StepResult {
        previous: result.previous_version,
        value: result.value.map(|value| String::from_utf8_lossy(value).into_owned()),
        version: result.version,
    });
    reply.txn = Some(Box::new(TxnReply {
        succeeded: decoded.succeeded,
        results: results.collect(),
    }));
}

fn wire_step(step: &Step) -> wire::Step<'_> {
    let key = step.key.as_bytes();
    let step = match &step.action {
        Action::Get => wire::Step::get(key),
        Action::Put { value } => wire::Step::put(key, value.as_bytes()),
        &Action::Incr { delta, min } => {
            let max = i64::MAX;
            let expiry = wire::Expiry::Never;
            wire::Step::new(
                key,
                wire::Action::Incr {
                    delta,
                    min,
                    max,
                    expiry,
                },
            )
        }
        Action::Acquire { owner, ttl_ms } => {
            let value = owner.as_bytes();
            let expiry = wire::Expiry::After(*ttl_ms);
            let pin = true;
            wire::Step::new(key, wire::Action::Put { value, expiry, pin }).when(wire::Test::Absent)
        }
        Action::Release { owner } => {
            wire::Step::new(key, wire::Action::Delete).when(wire::Test::Value(wire::Relation::Equal, owner.as_bytes()))
        }
    };
    step.returning_value()
}

fn audit(bank: u64) -> Txn {
    Txn {
        then: (0..ACCOUNTS)
            .map(|number| step(&account(bank, number), Action::Get))
            .collect(),
        ..Txn::default()
    }
}

fn account(bank: u64, number: u64) -> String {
    format!("{{bank-{bank}}}:{number}")
}

fn step(key: &str, action: Action) -> Step {
    let key = key.to_owned();
    Step { key, action }
}

fn put(key: &str, number: i64) -> Step {
    let value = number.to_string();
    step(key, Action::Put { value })
}

fn compare(key: &str, version: u64) -> Compare {
    let key = key.to_owned();
    Compare { key, version }
}
