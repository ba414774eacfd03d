//! Every slot has one owner, also while shards are split.
//!
//! - No two shards [have](Event::Owners) the same slot, and in the end every slot has a shard.
//! - A shard that has given up a slot executes no write of it, reports no change of it, and lists none of its keys.
//!
//! A history without a split has no such events, and nothing is checked.

use std::borrow::Cow;
use std::collections::BTreeMap;

use generation_engine::slots::{SLOTS, slot_of};

use super::Report;
use crate::history::{Event, History, Op, Operation, Outcome, Owned, Reply, database_of};

/// How much later than a change of owner its event may be, in nanoseconds.
const LAG: u64 = 50_000_000;
/// The shard of a reply that names none, if a split leaves open which it was.
pub(super) const UNKNOWN_SHARD: u16 = u16::MAX;

/// Who has had which slots, in order of time.
pub(super) struct Owners<'h> {
    changes: Vec<(u64, &'h [Owned])>,
    is_unsharded: bool,
}

impl<'h> Owners<'h> {
    pub(super) fn of(history: &'h History) -> Self {
        let changes = history.events.iter().filter_map(|event| match event {
            Event::Owners { at, shards } => Some((*at, &shards[..])),
            _ => None,
        });
        Self {
            changes: changes.collect(),
            is_unsharded: history.header.unsharded,
        }
    }

    /// Whether the history says who has a key.
    pub(super) fn knows(&self, key: &str) -> bool {
        !self.changes.is_empty() && !self.is_unsharded && database_of(key).0 == 0
    }

    /// The shard that certainly had a key during the whole of an operation.
    pub(super) fn during(&self, key: &str, operation: &Operation) -> Option<u16> {
        let first = self
            .changes
            .partition_point(|(at, _)| *at <= operation.called)
            .saturating_sub(1);
        let later = self.changes[first + 1..]
            .iter()
            .take_while(|(at, _)| *at <= operation.answered().saturating_add(LAG));
        let owner = |(_, shards): &(u64, &[Owned])| Some(shards.iter().find(|owned| has(owned, key))?.shard);
        owner(&self.changes[first]).filter(|shard| later.map(owner).all(|other| other == Some(*shard)))
    }

    /// The shard that executed a write. A child answers the retry of one from its parent's session, with the parent's version.
    pub(super) fn writer(&self, key: &str, reply: &Reply) -> u16 {
        let all = self.changes.iter().flat_map(|(_, shards)| *shards);
        let had_key = all.filter(|owned| self.knows(key) && owned.shard <= reply.shard && has(owned, key));
        let began_before = |owned: &&Owned| owned.born <= reply.version >> 16;
        let is_inherited = had_key
            .clone()
            .any(|owned| owned.shard == reply.shard && !began_before(&owned));
        let earlier = had_key.filter(began_before).map(|owned| owned.shard).max();
        earlier.filter(|_| is_inherited).unwrap_or(reply.shard)
    }

    /// When a shard was first seen without a key, and its index then.
    fn loss(&self, shard: u16, key: &str) -> Option<(u64, u64)> {
        let mut changes = self.changes.iter().filter(|_| self.knows(key));
        changes.find_map(|(at, shards)| {
            let owned = shards.iter().find(|owned| owned.shard == shard && !has(owned, key))?;
            Some((*at, owned.index))
        })
    }

    /// The index at which the shard that took a key from this one began.
    fn succession(&self, shard: u16, key: &str) -> Option<u64> {
        let mut all = self.changes.iter().flat_map(|(_, shards)| *shards);
        Some(all.find(|owned| owned.shard > shard && has(owned, key))?.born)
    }
}

fn has(owned: &Owned, key: &str) -> bool {
    (owned.first..owned.end).contains(&slot_of(key.as_bytes()))
}

/// The history in the terms of the other checks, which follow each key in one log.
///
/// A Redis reply names no shard, so it gets the owner of the time. A parent's index goes on while it is sealed, and says nothing about the
/// keys that it gives away once it has reached the index at which the child begins.
pub(super) fn attribute(history: &History) -> Cow<'_, History> {
    let owners = Owners::of(history);
    if owners.changes.is_empty() {
        return Cow::Borrowed(history);
    }
    let operations: BTreeMap<u64, Operation> = history
        .operations()
        .into_iter()
        .map(|operation| (operation.id, operation))
        .collect();
    let mut attributed = history.clone();
    for event in &mut attributed.events {
        let Event::Return {
            id,
            outcome: Outcome::Done(reply),
            ..
        } = event
        else {
            continue;
        };
        let operation = &operations[id];
        let Some(key) = key_of(&operation.op).filter(|key| owners.knows(key)) else {
            continue;
        };
        if reply.unversioned {
            reply.shard = owners.during(key, operation).unwrap_or(UNKNOWN_SHARD);
        } else if let Some(born) = owners.succession(reply.shard, key).filter(|born| reply.index >= *born) {
            reply.index = if matches!(operation.op, Op::Txn(_)) {
                born - 1
            } else {
                0
            };
        }
    }
    Cow::Owned(attributed)
}

fn key_of(op: &Op) -> Option<&str> {
    match op {
        Op::Txn(txn) => txn.then.first().map(|step| step.key.as_str()),
        op => op.key(),
    }
}

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let owners = Owners::of(history);
    for (at, shards) in &owners.changes {
        report.judged();
        let mut shards = shards.to_vec();
        shards.sort_by_key(|owned| owned.first);
        for pair in shards.windows(2).filter(|pair| pair[0].end > pair[1].first) {
            let slot = pair[1].first;
            let one = pair[0].shard;
            let other = pair[1].shard;
            report.violation(format!("at {at} ns: shards {one} and {other} both have slot {slot}"));
        }
    }
    let Some((_, last)) = owners.changes.last() else { return };
    let owned: u32 = last.iter().map(|owned| u32::from(owned.end - owned.first)).sum();
    if owned < SLOTS.into() {
        report.violation(format!("in the end only {owned} slots have a shard: {last:?}"));
    }

    let is_late =
        |shard, key: &str, version: u64| owners.loss(shard, key).is_some_and(|(_, index)| version >> 16 > index);
    for operation in history.operations() {
        let (id, Some(reply)) = (operation.id, operation.reply()) else {
            continue;
        };
        report.judged();
        let is_written = operation.op.is_write() && reply.status == "ok";
        let written = key_of(&operation.op).filter(|key| is_written && is_late(reply.shard, key, reply.version));
        let mut listed = reply.keys.iter().map(String::as_str);
        let listed = listed.find(|key| {
            owners
                .loss(reply.shard, key)
                .is_some_and(|(at, _)| at < operation.called)
        });
        if let Some(key) = written.or(listed) {
            report.violation(format!(
                "operation {id}: shard {} has served `{key}`, which is not its own",
                reply.shard
            ));
        }
    }
    for event in &history.events {
        if let Event::Told {
            watcher,
            shard,
            version,
            what,
            ..
        } = event
            && let Some(key) = what.key().filter(|key| is_late(*shard, key, *version))
        {
            report.violation(format!(
                "watcher {watcher}: shard {shard} has reported a change of `{key}`, which is not its own"
            ));
        }
    }
}
