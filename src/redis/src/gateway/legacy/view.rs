//! A private copy of the keys that one procedure declares. Its steps run here as a shard would run them.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use generation_proto::txn::{
    Action, Compare, ExpireIf, Expiry, Outcome, Relation, Step, StepResult, Test, Txn, TxnReply,
};

use crate::number::parse_i64;
use crate::plan::Context;
use crate::procedure::{Draft, stopped};
use crate::value::shown;

/// Bytes of values that one script or block may read and build.
const PROCEDURE_BYTES: usize = 128 << 20;

/// What has to be committed for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    None,
    Expiry,
    Value,
}

#[derive(Debug, Clone)]
struct Record {
    /// The version that was read; 0: absent.
    version: u64,
    value: Option<Bytes>,
    /// 0: never.
    expires_at_ms: u64,
    /// The expiry as it is committed. A relative one stays relative, so that only the leader's clock counts.
    expiry: Expiry,
    is_pinned: bool,
    change: Change,
}

/// The keys that a script has read, with its changes to them.
#[derive(Debug)]
pub(super) struct View {
    records: BTreeMap<Bytes, Record>,
    pub(super) context: Context,
    /// What the procedure has used of [`PROCEDURE_BYTES`].
    spent_bytes: usize,
    /// The reply to the last transaction.
    reply: BytesMut,
}

impl Draft for View {
    fn execute(&mut self, _: u8, txn: Txn<'_>) -> Result<&[u8], String> {
        let mut keys = txn.then().flat_map(|step| step.keys());
        if let Some(key) = keys.find(|key| !self.records.contains_key(*key)) {
            let key = shown(key);
            return Err(stopped(&format_args!(
                "it may use '{key}', which is not among its KEYS, once every node runs this release"
            )));
        }
        let done: Vec<_> = txn.then().map(|step| self.step(&step)).collect();
        if self.spent_bytes > PROCEDURE_BYTES {
            return Err(stopped(&format_args!(
                "it read and built more than {} MiB of values",
                PROCEDURE_BYTES >> 20
            )));
        }
        let results = done.iter().map(|(result, value)| StepResult {
            value: value.as_deref(),
            ..*result
        });
        let reply = TxnReply {
            succeeded: true,
            results: results.collect(),
            ..TxnReply::default()
        };
        self.reply.clear();
        reply.encode(&mut self.reply);
        Ok(&self.reply)
    }

    fn list(&mut self, _: crate::procedure::Listing<'_>, _: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String> {
        Err("ERR a script may list keys once every node runs this release: finish the upgrade first".to_owned())
    }

    /// The grants are not known here. They are checked when the changes are committed.
    fn permits(&self, _: u8, _: Txn<'_>) -> bool {
        true
    }

    fn covers(&self, _: u8) -> Result<bool, String> {
        Err("ERR a script may SELECT once every node runs this release: finish the upgrade first".to_owned())
    }

    fn admit_flush(&mut self, _database: u8) -> Result<(), String> {
        Err(crate::procedure::NEEDS_UPGRADE.to_owned())
    }

    fn keep(&mut self) -> Result<(), String> {
        Ok(())
    }

    /// A view serves one unit, so nothing reads it afterwards.
    fn discard(&mut self) {
        self.records.clear();
    }

    fn is_full(&self) -> bool {
        true
    }
}

impl View {
    pub(super) fn new(context: Context) -> Self {
        Self {
            records: BTreeMap::new(),
            context,
            spent_bytes: 0,
            reply: BytesMut::new(),
        }
    }

    /// Adds a key, with the result of reading it.
    pub(super) fn insert(&mut self, key: &[u8], read: &StepResult<'_>) {
        let record = Record {
            version: read.version,
            value: read.value.map(Bytes::copy_from_slice),
            expires_at_ms: read.expires_at_ms,
            expiry: Expiry::Keep,
            is_pinned: read.pinned,
            change: Change::None,
        };
        self.records.insert(Bytes::copy_from_slice(key), record);
    }

    /// The conditions under which the changes may be committed.
    pub(super) fn compares(&self) -> Vec<Compare<'_>> {
        let records = self.records.iter();
        records
            .map(|(key, record)| Compare {
                key,
                test: Test::Version(Relation::Equal, record.version),
            })
            .collect()
    }

    pub(super) fn changes(&self) -> Vec<Step<'_>> {
        let changed = self.records.iter().filter(|(_, record)| record.change != Change::None);
        changed.map(|(key, record)| Step::new(key, record.action())).collect()
    }

    fn record(&mut self, key: &[u8]) -> &mut Record {
        self.records
            .get_mut(key)
            .expect("invariant: a procedure's keys are read before it runs")
    }

    /// Executes a step as a shard would. Returns its result, and the earlier value if it is asked for.
    fn step(&mut self, step: &Step<'_>) -> (StepResult<'static>, Option<Bytes>) {
        let before = self.record(step.key).value.clone();
        let holds = match step.condition {
            Test::Always => true,
            Test::Absent => before.is_none(),
            Test::Present => before.is_some(),
            Test::Value(Relation::Equal, value) => before.as_deref() == Some(value),
            Test::Value(..) | Test::Version(..) => unreachable!("invariant: no command has such a condition"),
        };
        let applied = if holds {
            self.apply(step.key, step.action, before.as_deref())
        } else {
            Err(Outcome::ConditionFailed)
        };
        let record = self.record(step.key);
        let result = StepResult {
            outcome: applied.err().unwrap_or_default(),
            // A version matters only before the first write, and later only whether it is 0.
            version: record.value.as_ref().map_or(0, |_| record.version.max(1)),
            number: applied.unwrap_or(0),
            expires_at_ms: record.expires_at_ms,
            ..StepResult::default()
        };
        let returned = before.filter(|_| step.returns_value);
        self.spent_bytes += returned.as_ref().map_or(0, Bytes::len);
        (result, returned)
    }

    /// Returns the counter or the length, or why nothing was done.
    fn apply(&mut self, key: &[u8], action: Action<'_>, before: Option<&[u8]>) -> Result<i64, Outcome> {
        let (now_ms, old) = (self.context.unix_ms, before.unwrap_or_default());
        match action {
            Action::Put { value, expiry, .. } => {
                self.write(key, value.to_vec());
                let record = self.record(key);
                record.is_pinned &= expiry == Expiry::Keep;
                record.expire(expiry, now_ms);
            }
            Action::Incr { delta, .. } => {
                let counter = before.map_or(Some(0), parse_i64).ok_or(Outcome::NotANumber)?;
                let sum = counter.checked_add(delta).ok_or(Outcome::Overflow)?;
                self.write(key, sum.to_string().into());
                return Ok(sum);
            }
            Action::Append { value } => return self.splice(key, old, old.len(), value),
            Action::SetRange { offset, value } => return self.splice(key, old, offset as usize, value),
            _ if before.is_none() => return Err(Outcome::NotFound),
            Action::Get => return Ok((old.len() as u64).cast_signed()),
            Action::Delete => self.record(key).delete(),
            Action::Expire { expiry, only } => {
                let record = self.record(key);
                let (current, new) = (record.expires_at_ms, record.time_of(expiry, now_ms));
                let holds = match only {
                    ExpireIf::Always => true,
                    ExpireIf::Unset => current == 0,
                    ExpireIf::Set => current != 0,
                    ExpireIf::Later => current != 0 && new > current,
                    ExpireIf::Earlier => current == 0 || new < current,
                    ExpireIf::SetAndEarlier => new < current,
                };
                if !holds {
                    return Err(Outcome::ConditionFailed);
                }
                record.expire(expiry, now_ms);
            }
            Action::Rename { to, if_absent: true } if self.record(to).value.is_some() => {
                return Err(Outcome::ConditionFailed);
            }
            Action::Rename { to, .. } if to == key => {}
            Action::Rename { to, .. } => {
                let source = self.record(key).clone();
                self.record(key).delete();
                let expiry = match (source.expiry, source.expires_at_ms) {
                    (Expiry::Keep, 0) => Expiry::Never,
                    (Expiry::Keep, at_ms) => Expiry::At(at_ms),
                    (expiry, _) => expiry,
                };
                let target = self.record(to);
                *target = Record {
                    version: target.version,
                    expiry,
                    change: Change::Value,
                    ..source
                };
            }
        }
        Ok(0)
    }

    fn splice(&mut self, key: &[u8], old: &[u8], offset: usize, part: &[u8]) -> Result<i64, Outcome> {
        let (end, len) = (offset + part.len(), old.len().max(offset + part.len()));
        if len > self.context.limits.max_value_len {
            return Err(Outcome::ValueTooLarge);
        }
        let mut value = old.to_vec();
        value.resize(len, 0);
        value[offset..end].copy_from_slice(part);
        self.write(key, value);
        Ok((len as u64).cast_signed())
    }

    /// Replaces a value, and keeps the expiry.
    fn write(&mut self, key: &[u8], value: Vec<u8>) {
        self.spent_bytes += value.len();
        let record = self.record(key);
        (record.value, record.change) = (Some(value.into()), Change::Value);
    }
}

impl Record {
    fn time_of(&self, expiry: Expiry, now_ms: u64) -> u64 {
        match expiry {
            Expiry::Never => 0,
            Expiry::Keep => self.expires_at_ms,
            Expiry::After(ms) => now_ms.saturating_add(ms),
            Expiry::At(ms) => ms,
        }
    }

    fn expire(&mut self, expiry: Expiry, now_ms: u64) {
        match expiry {
            Expiry::Keep => {}
            Expiry::At(ms) if ms <= now_ms => self.delete(),
            _ => {
                (self.expires_at_ms, self.expiry) = (self.time_of(expiry, now_ms), expiry);
                self.is_pinned &= expiry != Expiry::Never;
                self.change = self.change.max(Change::Expiry);
            }
        }
    }

    fn delete(&mut self) {
        (self.value, self.expires_at_ms, self.expiry, self.change) = (None, 0, Expiry::Never, Change::Value);
        self.is_pinned = false;
    }

    fn action(&self) -> Action<'_> {
        let expiry = self.expiry;
        match (&self.value, self.change) {
            (None, _) => Action::Delete,
            (Some(_), Change::Expiry) => Action::Expire {
                expiry,
                only: ExpireIf::Always,
            },
            (Some(value), _) => Action::Put {
                value,
                expiry,
                pin: self.is_pinned && expiry != Expiry::Keep,
            },
        }
    }
}
