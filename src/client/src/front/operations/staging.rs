//! Atomic writes of what a transaction cannot carry: collections and long strings.
//!
//! The value is written to a *staging key* in the slot of the real one. One transaction then checks the conditions and renames it, so the
//! write is atomic at any size. A staging key is deleted when its write fails or is cancelled, and expires if its process dies.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_proto::slot::slot_of;
use generation_proto::txn::{Expiry, Relation};
use tokio::runtime::Handle;

use super::transaction::{Transact, execute_alone};
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{Meta, WriteReply};
use crate::core::transaction::{Condition, Op, OpResult, Transaction};
use crate::front::handle::Client;

/// The time to live of a staging key.
const STAGING_TTL: Duration = Duration::from_mins(15);

/// Bytes of the real key with which the staging key begins, so that grants for a prefix cover both.
const PREFIX_BYTES: usize = 1024;

/// One staged write.
pub(super) struct Staging {
    /// Exactly-once, so that the write survives a failover.
    pub(crate) client: Client,
    pub(crate) key: Vec<u8>,
    pub(super) expires_at: SystemTime,
    target: Vec<u8>,
    is_removed: bool,
}

impl Staging {
    /// Chooses a staging key for `target`. `now_ms` is the cluster's clock.
    pub(crate) fn new(client: &Client, target: &[u8], now_ms: u64) -> Self {
        Self {
            client: client.exactly_once(),
            key: staging_key(target, client.inner.random()),
            expires_at: UNIX_EPOCH + Duration::from_millis(now_ms) + STAGING_TTL,
            target: target.to_vec(),
            is_removed: false,
        }
    }

    /// Moves the staged value to its key, if the conditions hold there.
    pub(super) async fn commit(
        mut self,
        conditions: &[Condition],
        expiry: Option<Expiry>,
        timeout: Option<Duration>,
    ) -> Result<WriteReply, Error> {
        let mut touch = Op::touch(&self.target);
        touch.expiry = expiry;
        let transaction = comparing(&self.target, conditions)
            .when(&self.key, Condition::Present)
            .then(Op::renaming(&self.key, &self.target))
            .then(touch)
            .otherwise(Op::delete(&self.key))
            .otherwise(describe(&self.target));
        let reply = Transact::new(&self.client, &transaction)
            .timeout(self.client.inner.allowed(timeout))
            .await?;
        self.is_removed = true;
        let staged = &reply.results[0];
        let target = &reply.results[1];
        if !staged.found {
            // It was evicted or deleted.
            return Err(NotSent::Conflict { attempts: 1 }.into());
        }
        if !reply.succeeded {
            return Err(Rejected::ConditionFailed {
                current: target.version,
            }
            .into());
        }
        Ok(WriteReply {
            found: true,
            counter: 0,
            expires_at_ms: target.expires_at_ms,
            meta: Meta {
                version: target.version,
                ..reply.meta
            },
        })
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_removed, Handle::try_current()) {
            let client = self.client.clone();
            let delete = Op::delete(&self.key);
            let deletion = async move { drop(execute_alone(&client, &delete, None).await) };
            runtime.spawn(self.client.inner.cleanups.track(deletion));
        }
    }
}

/// Checks the conditions before anything is uploaded. Returns the key's version, expiry and pin, and the clock of its leader.
pub(crate) async fn check(
    client: &Client,
    key: &[u8],
    conditions: &[Condition],
    timeout: Option<Duration>,
) -> Result<(OpResult, u64), Error> {
    let transaction = comparing(key, conditions).then(describe(key)).otherwise(describe(key));
    let mut reply = Transact::new(&client.exactly_once(), &transaction)
        .timeout(client.inner.allowed(timeout))
        .await
        .map_err(Error::without_effect)?;
    let entry = reply.results.swap_remove(0);
    if !reply.succeeded {
        return Err(Rejected::ConditionFailed { current: entry.version }.into());
    }
    Ok((entry, reply.meta.server_time_ms))
}

fn comparing(key: &[u8], conditions: &[Condition]) -> Transaction {
    let add = |transaction: Transaction, condition: &Condition| transaction.when(key, condition.clone());
    conditions.iter().fold(Transaction::new(), add)
}

/// An operation that is always skipped. Its result describes a key of any type and length, which that of a get does not.
fn describe(key: &[u8]) -> Op {
    Op::touch(key).only_if(Condition::Version(Relation::Less, 0))
}

/// A key that begins like `key`, has its slot, and is unique by `id`.
fn staging_key(key: &[u8], id: u64) -> Vec<u8> {
    companion_key(key, &format!(":staging:{id:016x}:"))
}

/// A key that begins like `key`, goes on with `label`, and has the slot of `key`. Clients that share a lock must derive the same one.
pub(crate) fn companion_key(key: &[u8], label: &str) -> Vec<u8> {
    let slot = slot_of(key);
    let start = &key[..key.len().min(PREFIX_BYTES)];
    let name = [start, label.as_bytes()].concat();
    // The key as a tag fits, unless it has stray braces or was cut.
    let mut candidate = [&name[..], b"{", start, b"}"].concat();
    let mut number = 0_u64;
    while slot_of(&candidate) != slot {
        candidate = [&name, number.to_string().as_bytes()].concat();
        number += 1;
    }
    candidate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staging_key_has_the_slot_and_the_prefix_of_its_key() {
        for key in ["plain", "a{tag}b", "{}{x}", "a{b", "a}b", &"k".repeat(65_535)].map(str::as_bytes) {
            let staged = staging_key(key, 1);
            assert_eq!(slot_of(&staged), slot_of(key));
            assert!(staged.starts_with(&key[..key.len().min(PREFIX_BYTES)]) && staged.len() < 3 * PREFIX_BYTES);
            assert_ne!(staged, staging_key(key, 2));
        }
    }
}
