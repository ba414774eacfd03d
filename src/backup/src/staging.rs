//! Writes a collection of several parts so that it appears whole, at once.
//!
//! The parts go to a *staging key* in the slot of the real one, and a transaction renames it. Until then the real key keeps what it holds.
//! The staging key's name follows from the real one, so another attempt overwrites it, and it expires if there is none.

use std::cell::Cell;
use std::io::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_client::{Client, CollectionItem, CollectionKind, Condition, Error, Op, Rejected, Transaction};
use generation_proto::slot::slot_of;

/// For how long a staging key outlives its latest part.
const LEASE_MS: u64 = 15 * 60_000;

/// How long after the clock was read a part or the renaming is taken to arrive.
const EXPIRY_SLACK_MS: u64 = 1_000;

/// Bytes of the real key with which the staging key begins, so that grants for a prefix cover both.
const PREFIX_BYTES: usize = 1024;

/// One collection that is being written.
#[derive(Debug)]
pub struct Staging {
    client: Client,
    key: Vec<u8>,
    temporary_key: Vec<u8>,
    kind: CollectionKind,
    timeout: Duration,
    written: Cell<u64>,
    /// When the last of the written items expires; `u64::MAX` unless all are fields that do. The key goes with them.
    lasts_until_ms: Cell<u64>,
    /// The cluster's clock at the latest part.
    now_ms: Cell<u64>,
}

impl Staging {
    /// Begins a collection in `client`'s database. The client must be [exactly-once](Client::exactly_once), so that a delayed copy of a part
    /// cannot undo those after it.
    pub fn new(client: Client, key: &[u8], kind: CollectionKind, timeout: Duration) -> Self {
        Self {
            client,
            key: key.to_vec(),
            temporary_key: staging_key(key),
            kind,
            timeout,
            written: Cell::new(0),
            lasts_until_ms: Cell::new(0),
            now_ms: Cell::new(0),
        }
    }

    /// Writes the next part. `now_ms` is the cluster's clock. After an error the same part may be written again.
    pub async fn add(&self, items: &[CollectionItem], now_ms: u64) -> Result<(), Error> {
        let load = || {
            let request = self.client.load_collection(&self.temporary_key, self.kind, items);
            let request = request.after(self.written.get()).expires_at(time(now_ms + LEASE_MS));
            request.timeout(self.timeout)
        };
        self.now_ms.set(now_ms);
        match load().await {
            Err(Error::Rejected(Rejected::InvalidArgument(_))) if self.may_have_expired() => {
                self.written.set(0);
                load().await?
            }
            result => result?,
        };
        self.written.update(|count| count + items.len() as u64);
        let expiries = items.iter().map(|item| item.expires_at_ms.unwrap_or(u64::MAX));
        self.lasts_until_ms.update(|at_ms| expiries.fold(at_ms, u64::max));
        Ok(())
    }

    /// Whether the staging key may be gone because all its fields have expired.
    fn may_have_expired(&self) -> bool {
        self.written.get() > 0 && self.lasts_until_ms.get() <= self.now_ms.get() + EXPIRY_SLACK_MS
    }

    /// Gives the collection its key and its expiry. With `if_absent`, a key that is present stays, and the error is [`Rejected::Present`].
    /// Returns `false` if the staging key is gone: it was evicted or deleted, or an earlier call has taken effect.
    pub async fn publish(&self, expires_at_ms: Option<u64>, if_absent: bool) -> Result<bool, Error> {
        let mut touch = Op::touch(&self.key);
        if let Some(at_ms) = expires_at_ms {
            touch = touch.expires_at(time(at_ms));
        }
        let mut transaction = Transaction::new()
            .when(&self.temporary_key, Condition::Present)
            .then(Op::rename(&self.temporary_key, &self.key))
            .then(touch)
            .otherwise(Op::delete(&self.temporary_key));
        if if_absent {
            transaction = transaction.when(&self.key, Condition::Absent);
        }
        let reply = self.client.transaction(&transaction).timeout(self.timeout).await?;
        if !reply.succeeded && reply.results.iter().any(|deletion| deletion.found) {
            return Err(Rejected::Present.into());
        }
        if !reply.succeeded && self.may_have_expired() {
            // The collection that replaces the key is empty.
            if !if_absent {
                self.client.delete(&self.key).await?;
            }
            return Ok(true);
        }
        Ok(reply.succeeded)
    }

    /// Deletes the parts after a failure. If that fails too, they expire.
    pub async fn abandon(&self) {
        if let Err(error) = self.client.delete(&self.temporary_key).await {
            tracing::debug!(%error, "cannot delete a staging key");
        }
    }
}

fn time(unix_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms)
}

/// The start of `key`, and the first suffix that puts it into the same slot.
fn staging_key(key: &[u8]) -> Vec<u8> {
    let slot = slot_of(key);
    let start = &key[..key.len().min(PREFIX_BYTES)];
    // Keys with one tag may differ only beyond their start.
    let mut name = [start, format!(":staging:{:08x}:", crc32c::crc32c(key)).as_bytes()].concat();
    let len = name.len();
    for number in 0_u64.. {
        name.truncate(len);
        write!(name, "{number}").expect("invariant: a vector takes every write");
        if slot_of(&name) == slot {
            break;
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staging_key_is_in_the_slot_of_its_key_whatever_braces_that_has() {
        let late_tag = format!("{}{{tag}}", "x".repeat(PREFIX_BYTES - 2));
        for key in ["queue", "{tag}:queue", "a{}b{c}", "open{", "}", &late_tag] {
            let staged = staging_key(key.as_bytes());
            assert_eq!(slot_of(&staged), slot_of(key.as_bytes()), "{key}");
            assert!(staged.starts_with(&key.as_bytes()[..key.len().min(PREFIX_BYTES)]) && staged != key.as_bytes());
        }
    }
}
