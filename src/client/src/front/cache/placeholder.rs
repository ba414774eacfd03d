//! The entries that reserve keys while their values load: their writes, their renewal and their removal.
//!
//! # Invariants
//! - No placeholder is written twice. A write that is in doubt is not repeated, and no loader relies on its placeholder.
//! - A renewal or a removal is conditional on the placeholder's bytes. So it can be repeated, and needs no session.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::availability::is_full;
use super::store::Store;
use super::stored;
use crate::core::error::{Error, InDoubt, Rejected};
use crate::core::transaction::{Condition, Op};
use crate::front::locks::lease::is_transient;
use crate::front::operations::multi::Item;
use crate::front::operations::transaction::execute_alone;
use crate::front::state::outages::Access;

/// The longest that a renewal waits for its reply before it is sent again.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest delay after a renewal that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// The result of a placeholder's write. `None`: the key has changed, or may have.
pub(super) type Written = Result<Option<Placeholder>, Error>;

/// A placeholder in one key.
#[derive(Clone)]
pub(super) struct Placeholder {
    key: Arc<[u8]>,
    value: Arc<[u8]>,
    /// The version that it is written over; 0 for an absent key.
    replaces: u64,
    /// When its first renewal is due.
    renew_at: Instant,
}

/// How a write ended, and whether it has asked for a pin.
type Attempt = (Result<(), Error>, bool);

/// New placeholders for keys with these versions. They have the same bytes.
pub(super) fn create(store: &Store, keys: Vec<(Arc<[u8]>, u64)>) -> Result<Vec<Placeholder>, Error> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let mut token = [0; 16];
    store.client.inner.connections.fill_random(&mut token)?;
    let value: Arc<[u8]> = stored::placeholder(u128::from_le_bytes(token)).into();
    let renew_at = Instant::now() + store.renewal_interval();
    let placeholder = |(key, replaces)| Placeholder {
        key,
        value: Arc::clone(&value),
        replaces,
        renew_at,
    };
    Ok(keys.into_iter().map(placeholder).collect())
}

/// Writes each placeholder if its key still has the version that it replaces. Only tasks call it, because a cancelled call would leave
/// placeholders that nobody removes.
pub(super) async fn write_all(store: &Arc<Store>, placeholders: &[Placeholder]) -> Vec<Written> {
    let mut attempts = write_absent(store, placeholders).await;
    let mut writes = Vec::new();
    for (placeholder, attempt) in placeholders.iter().zip(&attempts) {
        if attempt.is_none() {
            writes.push(placeholder.write(store));
        }
    }
    let mut single = join_all(writes).await.into_iter().map(|result| (result, true));
    let mut in_doubt = Vec::new();
    let mut written = Vec::with_capacity(placeholders.len());
    for (placeholder, attempt) in placeholders.iter().zip(&mut attempts) {
        let attempt = attempt.take().or_else(|| single.next());
        let (result, has_asked_for_pin) = attempt.expect("invariant: each is written in one of the two ways");
        let mut placeholder = placeholder.clone();
        if !has_asked_for_pin {
            placeholder.renew_at = Instant::now();
        }
        written.push(match result {
            Ok(()) => Ok(Some(placeholder)),
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) => Ok(None),
            Err(Error::InDoubt(doubt)) => {
                in_doubt.push(placeholder);
                // After a failover there is time for another placeholder.
                let is_late = matches!(doubt, InDoubt::Timeout { .. });
                if is_late { Err(doubt.into()) } else { Ok(None) }
            }
            Err(error) => Err(error),
        });
    }
    remove_all(store, in_doubt);
    written
}

/// Writes the placeholders of absent keys by multi-key requests, which can neither pin nor compare a version. `None`: it needs a request
/// of its own.
async fn write_absent(store: &Store, placeholders: &[Placeholder]) -> Vec<Option<Attempt>> {
    let mut attempts = vec![None; placeholders.len()];
    let is_absent = |place: &usize| placeholders[*place].replaces == 0;
    let places: Vec<usize> = (0..placeholders.len()).filter(is_absent).collect();
    if !store.may_batch(places.len()) {
        return attempts;
    }
    let mut items = Vec::with_capacity(places.len());
    for place in &places {
        let Placeholder { key, value, .. } = &placeholders[*place];
        items.push(Item::new(Arc::clone(key), Arc::clone(value)).ttl(store.lease));
    }
    let results = store.plain.multi_put(items).if_absent().timeout(store.timeout).await;
    for (place, result) in places.into_iter().zip(results) {
        match &result {
            // A node refuses the whole request for one such key.
            Err(Error::Rejected(Rejected::KeyTooLarge { .. })) => continue,
            Err(error) => store.note_failure(&placeholders[place].key, Access::Write, error),
            Ok(_) => {}
        }
        attempts[place] = Some((result.map(drop), false));
    }
    attempts
}

/// Removes placeholders in a task. One that cannot be removed expires.
pub(super) fn remove_all(store: &Arc<Store>, placeholders: Vec<Placeholder>) {
    if placeholders.is_empty() {
        return;
    }
    let owned = Arc::clone(store);
    tokio::spawn(store.client.inner.cleanups.track(async move {
        let mut removals = Vec::new();
        for placeholder in &placeholders {
            removals.push(placeholder.remove(&owned));
        }
        join_all(removals).await;
    }));
}

/// Renews placeholders that no load has taken charge of yet, because it waits for other keys or for a caller. It never returns.
pub(super) async fn renew_all<T>(store: &Store, placeholders: &[Placeholder]) -> T {
    loop {
        sleep(store.renewal_interval()).await;
        let mut renewals = Vec::new();
        for placeholder in placeholders {
            renewals.push(placeholder.renew(store));
        }
        // One that is not found may be still on its way.
        join_all(renewals).await;
    }
}

impl Placeholder {
    pub(super) fn value(&self) -> &[u8] {
        &self.value
    }

    async fn write(&self, store: &Store) -> Result<(), Error> {
        let put = || {
            let put = store.plain.put(&self.key, &self.value).if_version(self.replaces);
            put.ttl(store.lease).timeout(store.timeout)
        };
        let write = async {
            match put().pinned().await {
                // Without a pin it may be evicted, which costs only another load.
                Err(error) if is_full(&error) => put().await,
                written => written,
            }
        };
        store.guarded(&self.key, Access::Write, write).await.map(drop)
    }

    /// Renews it at intervals, and returns when it is gone.
    pub(super) async fn keep(&self, store: &Store) {
        let mut renew_at = self.renew_at;
        loop {
            sleep_until(renew_at).await;
            let sent = Instant::now();
            renew_at = match self.renew(store).await {
                Ok(()) => sent + store.renewal_interval(),
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => return,
                Err(error) if is_transient(&error) => Instant::now() + RETRY_DELAY.max(store.lease / 100),
                Err(_) => pending().await,
            };
        }
    }

    /// Gives it a new lease, and a pin if there is room for that.
    async fn renew(&self, store: &Store) -> Result<(), Error> {
        let timeout = Some(RENEWAL_TIMEOUT.min(store.renewal_interval()));
        let renewal = |op: Op| op.ttl(store.lease).only_if(Condition::value(&self.value));
        let pinned = renewal(Op::put(&self.key, &self.value).pinned());
        match execute_alone(&store.plain, &pinned, timeout).await {
            Err(error) if is_full(&error) => execute_alone(&store.plain, &renewal(Op::touch(&self.key)), timeout).await,
            renewed => renewed,
        }
        .map(drop)
    }

    /// Watches its key, and returns when that holds something else.
    pub(super) async fn replaced(&self, store: &Store) {
        let mut hints = store.subscribe(&self.key);
        loop {
            hints.next().await;
            if let Ok(reply) = store.read_latest(&self.key).await
                && reply.value().is_none_or(|value| **value != *self.value)
            {
                return;
            }
        }
    }

    async fn remove(&self, store: &Store) {
        let delete = Op::delete(&self.key).only_if(Condition::value(&self.value));
        let send = |client, timeout| execute_alone(client, &delete, Some(timeout));
        drop(store.repeatable(send).await);
    }
}
