//! The entries that reserve keys while their values load: their writes, their renewal and their removal.
//!
//! # Invariants
//! - No placeholder is written twice. A write that is in doubt is not repeated, and no loader relies on its placeholder.
//! - A renewal or a removal is conditional on the placeholder's bytes. So it can be repeated, and needs no session.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use generation_proto::txn::{Action, Expiry, Relation, Step, Test};
use tokio::time::{Instant, sleep, sleep_until};

use super::availability::is_full;
use super::conditional::{Progress, send_together};
use super::store::Store;
use super::stored;
use crate::core::error::{Error, InDoubt, Rejected};
use crate::core::transaction::{Condition, Op};
use crate::front::locks::lease::is_transient;
use crate::front::operations::multi::Item;
use crate::front::operations::transaction::execute_alone;
use crate::front::requests::options::ttl_ms;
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

/// Writes the placeholders of absent keys by `MultiPut`, which can neither pin nor compare a version. `None`: it needs a request of its
/// own.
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
        let steps = placeholders.iter().map(|it| it.step(Action::Delete)).collect();
        let progress = send_together(&owned, steps, owned.timeout).await;
        let mut removals = Vec::new();
        for (placeholder, progress) in placeholders.iter().zip(progress) {
            if let Progress::Alone(timeout) = progress {
                removals.push(placeholder.remove(&owned, timeout));
            }
        }
        join_all(removals).await;
    }));
}

/// Renews placeholders that no load has taken charge of yet, because it waits for other keys or for a caller. It never returns.
pub(super) async fn renew_all<T>(store: &Store, placeholders: &[Placeholder]) -> T {
    loop {
        sleep(store.renewal_interval()).await;
        let all: Vec<&Placeholder> = placeholders.iter().collect();
        // One that is not found may be still on its way.
        Box::pin(renew_once(store, &all)).await;
    }
}

/// Renews the placeholders of a load at intervals, together if they are due together. `gone` gets the position of each that is gone. It
/// returns when none is left to renew.
pub(super) async fn keep_all(store: &Store, placeholders: &[&Placeholder], gone: impl Fn(usize)) {
    let mut renew_at: Vec<Option<Instant>> = placeholders.iter().map(|it| Some(it.renew_at)).collect();
    loop {
        let Some(next) = renew_at.iter().flatten().copied().min() else {
            return;
        };
        sleep_until(next).await;
        let sent = Instant::now();
        let is_due = |place: &usize| renew_at[*place].is_some_and(|at| at <= sent);
        let places: Vec<usize> = (0..placeholders.len()).filter(is_due).collect();
        let due: Vec<&Placeholder> = places.iter().map(|place| placeholders[*place]).collect();
        let results = Box::pin(renew_once(store, &due)).await;
        let retry_at = Instant::now() + RETRY_DELAY.max(store.lease / 100);
        for (place, result) in places.into_iter().zip(results) {
            renew_at[place] = match result {
                Ok(()) => Some(sent + store.renewal_interval()),
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {
                    gone(place);
                    None
                }
                Err(error) => is_transient(&error).then_some(retry_at),
            };
        }
    }
}

/// Gives each placeholder a new lease, and a pin if there is room for that.
async fn renew_once(store: &Store, placeholders: &[&Placeholder]) -> Vec<Result<(), Error>> {
    let timeout = RENEWAL_TIMEOUT.min(store.renewal_interval());
    let expiry = Expiry::After(ttl_ms(store.lease));
    let mut steps = Vec::with_capacity(placeholders.len());
    for placeholder in placeholders {
        let value = placeholder.value();
        let pin = true;
        steps.push(placeholder.step(Action::Put { value, expiry, pin }));
    }
    let progress = send_together(store, steps, timeout).await;
    let mut renewals = Vec::with_capacity(placeholders.len());
    for (placeholder, progress) in placeholders.iter().zip(progress) {
        renewals.push(placeholder.finish_renewal(store, progress, timeout));
    }
    join_all(renewals).await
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

    /// A step on its key that applies only while the key holds it.
    fn step<'a>(&'a self, action: Action<'a>) -> Step<'a> {
        Step::new(&self.key, action).when(Test::Value(Relation::Equal, &self.value))
    }

    /// Sends its renewal alone if it has to, and without the pin if there is no room for that.
    async fn finish_renewal(&self, store: &Store, progress: Progress, timeout: Duration) -> Result<(), Error> {
        let pinned = match progress {
            Progress::Ended(result) => result.map(drop),
            Progress::Alone(left) => self.renew(store, Op::put(&self.key, &self.value).pinned(), left).await,
        };
        match pinned {
            Err(error) if is_full(&error) => self.renew(store, Op::touch(&self.key), timeout).await,
            renewed => renewed,
        }
    }

    async fn renew(&self, store: &Store, op: Op, timeout: Duration) -> Result<(), Error> {
        let renewal = op.ttl(store.lease).only_if(Condition::value(&self.value));
        // Boxed, because most renewals of a batch do not get here.
        let renewed = Box::pin(execute_alone(&store.plain, &renewal, Some(timeout))).await;
        renewed.map(drop)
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

    async fn remove(&self, store: &Store, timeout: Duration) {
        let delete = Op::delete(&self.key).only_if(Condition::value(&self.value));
        let send = |client, timeout| execute_alone(client, &delete, Some(timeout));
        drop(store.repeatable(timeout, send).await);
    }
}
