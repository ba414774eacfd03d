//! Finds the versions that the replies of Redis commands lack, so that the other checks can judge these commands too.
//!
//! Watch events and native replies name a key's value together with its version. A value that a key has had only once therefore gives
//! the version of the command that wrote it, and of those that read it. A delete has the version of the only removal that a watcher was
//! told of while it can have been executed.
//!
//! A reply whose version is not found stays `unversioned`. The checks that rest on versions treat such a write as one in doubt, and
//! ignore such a read.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use super::owners::UNKNOWN_SHARD;
use super::spans::{Span, spans};
use crate::history::{Event, History, Op, Operation, Outcome, Reply, Resets, Told, is_in_default_database};

/// The history, with every version filled in that can be found.
pub(super) fn complete(history: &History) -> Cow<'_, History> {
    let operations = history.operations();
    let is_unversioned = |operation: &&Operation| operation.reply().is_some_and(|reply| reply.unversioned);
    if !operations.iter().any(|operation| is_unversioned(&operation)) {
        return Cow::Borrowed(history);
    }
    let mut completed = history.clone();
    let changes = Changes::of(history, &operations);
    let by_value = operations.iter().filter(is_unversioned).filter_map(|operation| {
        let reply = operation
            .reply()
            .filter(|reply| reply.status == "ok" && reply.shard != UNKNOWN_SHARD)?;
        let key = operation.op.key()?;
        let value = value_of(&operation.op, reply)?;
        let era = changes.era(reply);
        let versions = changes.with_value(key, value).filter(|(of, _)| *of == era);
        Some((operation.id, only(versions)?.1))
    });
    fill(&mut completed, &by_value.collect());
    // The versions found so far narrow the windows of deletes.
    let (operations, (spans, _)) = (completed.operations(), spans(history));
    let deletes = operations.iter().filter(is_unversioned);
    let deletes = deletes.filter(|operation| matches!(operation.op, Op::Delete { .. }));
    let by_window = deletes.filter_map(|delete| {
        let (_, versions) = candidates(delete, &operations, &spans, &changes.resets)?;
        Some((delete.id, only(versions.into_iter())?))
    });
    fill(&mut completed, &by_window.collect());
    Cow::Owned(completed)
}

/// For an acknowledged write without a version: a watcher that was told all changes among which the write must be, and the versions
/// of those that fit it.
pub(super) fn candidates(
    write: &Operation,
    operations: &[Operation],
    spans: &BTreeMap<u16, Vec<Span<'_>>>,
    resets: &Resets,
) -> Option<(u32, Vec<u64>)> {
    let reply = write.reply().filter(|reply| reply.status == "ok")?;
    let key = write.op.key().filter(|key| is_in_default_database(key))?;
    let era = resets.era(reply.shard, reply.epoch);
    let versioned = operations
        .iter()
        .filter(|other| other.op.is_write())
        .filter_map(|other| {
            let of_other = other.reply().filter(|of| of.status == "ok" && !of.unversioned)?;
            let is_comparable = of_other.shard == reply.shard && resets.era(of_other.shard, of_other.epoch) == era;
            is_comparable.then_some((other, of_other.version))
        });
    let versioned: Vec<_> = versioned.collect();
    let earlier = versioned.iter().filter(|(other, _)| other.answered() < write.called);
    let after = earlier.map(|(_, version)| *version).max()?;
    let later = versioned.iter().filter(|(other, _)| other.called > write.answered());
    let before = later.map(|(_, version)| *version).min()?;
    let mut spans = spans.get(&reply.shard)?.iter();
    let span = spans.find(|span| span.era == era && span.from <= after && before <= span.to)?;
    let fitting = span.changes.iter().filter(|(version, reported)| {
        (after + 1..before).contains(version)
            && reported.key() == Some(key)
            && told_value(reported) == value_of(&write.op, reply)
            && !versioned.iter().any(|(_, taken)| taken == version)
    });
    Some((span.watcher, fitting.map(|(version, _)| *version).collect()))
}

/// The operations of each request, with its connection, in the order in which they were sent on that connection.
pub(super) fn requests<'h>(history: &History, operations: &'h [Operation]) -> Vec<(u32, Vec<&'h Operation>)> {
    let by_id: HashMap<u64, &Operation> = operations.iter().map(|operation| (operation.id, operation)).collect();
    let requests = history.events.iter().filter_map(|event| match event {
        Event::Request {
            connection, operations, ..
        } => Some((
            *connection,
            operations.iter().filter_map(|id| by_id.get(id).copied()).collect(),
        )),
        _ => None,
    });
    requests.collect()
}

/// A place in the order of a shard's changes: the era, and the version.
pub(super) type Stamp = (u32, u64);

/// The changes of keys that any watcher or reply has shown with their versions.
pub(super) struct Changes<'h> {
    resets: Resets,
    /// By key: the value that each change left; `None` for a removal.
    by_key: BTreeMap<&'h str, BTreeMap<Stamp, Option<&'h str>>>,
    /// By shard: the key of each change.
    pub(super) by_shard: BTreeMap<u16, BTreeMap<Stamp, &'h str>>,
}

impl<'h> Changes<'h> {
    pub(super) fn of(history: &'h History, operations: &'h [Operation]) -> Self {
        let mut changes = Self {
            resets: history.resets(),
            by_key: BTreeMap::new(),
            by_shard: BTreeMap::new(),
        };
        for event in &history.events {
            if let Event::Told {
                shard,
                epoch,
                version,
                what,
                ..
            } = event
                && let Some(key) = what.key()
            {
                changes.add(*shard, *epoch, *version, key, told_value(what));
            }
        }
        for operation in operations {
            if let (Some(key), Some(reply)) = (operation.op.key(), operation.reply())
                && reply.status == "ok"
                && !reply.unversioned
                && !matches!(operation.op, Op::Touch { .. })
            {
                let value = value_of(&operation.op, reply);
                changes.add(reply.shard, reply.epoch, reply.version, key, value);
            }
        }
        changes
    }

    pub(super) fn era(&self, reply: &Reply) -> u32 {
        self.resets.era(reply.shard, reply.epoch)
    }

    /// The changes that gave a key this value.
    pub(super) fn with_value(&self, key: &str, value: &str) -> impl Iterator<Item = Stamp> {
        let changes = self.by_key.get(key).into_iter().flatten();
        changes.filter_map(move |(stamp, left)| (*left == Some(value)).then_some(*stamp))
    }

    /// The first change of a key after `stamp`, in its era.
    pub(super) fn next(&self, key: &str, (era, version): Stamp) -> Option<Stamp> {
        let mut later = self.by_key.get(key)?.range((era, version + 1)..(era + 1, 0));
        later.next().map(|(stamp, _)| *stamp)
    }

    /// The version that an operation wrote or read, if that is known. A put in doubt is known by its value.
    pub(super) fn stamp(&self, operation: &Operation) -> Option<Stamp> {
        match (&operation.op, operation.reply()) {
            (_, Some(reply)) => (reply.status == "ok" && !reply.unversioned).then(|| (self.era(reply), reply.version)),
            (Op::Put { key, value, .. }, None) => only(self.with_value(key, value)),
            _ => None,
        }
    }

    fn add(&mut self, shard: u16, epoch: u32, version: u64, key: &'h str, value: Option<&'h str>) {
        let stamp = (self.resets.era(shard, epoch), version);
        self.by_key.entry(key).or_default().insert(stamp, value);
        self.by_shard.entry(shard).or_default().insert(stamp, key);
    }
}

/// The value that a successful operation wrote or read.
fn value_of<'h>(op: &'h Op, reply: &'h Reply) -> Option<&'h str> {
    match op {
        Op::Put { value, .. } => Some(value),
        _ => reply.value.as_deref(),
    }
}

pub(super) fn told_value(reported: &Told) -> Option<&str> {
    match reported {
        Told::Put { value, .. } => Some(value),
        _ => None,
    }
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

fn fill(history: &mut History, versions: &HashMap<u64, u64>) {
    for event in &mut history.events {
        if let Event::Return {
            id,
            outcome: Outcome::Done(reply),
            ..
        } = event
            && let Some(&version) = versions.get(id)
        {
            (reply.version, reply.unversioned) = (version, false);
        }
    }
}
