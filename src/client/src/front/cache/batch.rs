//! The keys of one call that need more than a read. A single key is a batch of one.
//!
//! The async and the blocking cache alternate between [`Batch::next`] and a call of the loader.
//!
//! # Invariants
//! - A batch loads the keys that it has claimed before it waits for other loaders. So two batches never wait for each other.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use super::claim::{Candidate, Claim, Purpose};
use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::expiry::TtlOf;
use super::load::{self, Load, Outcome};
use super::miss::{Lookup, Miss};
use super::store::{Encoded, Store};
use super::waiting;
use crate::core::consistency::Consistency;
use crate::front::state::flights::{Event, Waiter};

/// How long a hit waits for the right to refresh its value.
const REFRESH_CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a batch that has taken over one key from another loader waits for further ones, to load them together.
const LINGER: Duration = Duration::from_millis(50);

/// A key's position in the call, and its miss.
type Pending = (usize, Box<Miss>);

/// A loader's values or its error. `None`: it has exceeded its time.
type Loaded<V, E> = Option<Result<Vec<V>, E>>;

/// The keys that have ended with errors, and the error of the call unless they all have old values.
struct Failures<E> {
    keys: Vec<Pending>,
    error: Option<LoadError<E>>,
}

impl<E> Failures<E> {
    const fn new() -> Self {
        Self {
            keys: Vec::new(),
            error: None,
        }
    }

    fn push(&mut self, mut pending: Pending, error: LoadError<E>) {
        pending.1.end_wait();
        self.keys.push(pending);
        if self.error.is_none() || !is_of_loader(&error) {
            self.error = Some(error);
        }
    }

    /// Whether the call fails whatever old values there are.
    fn is_final(&self) -> bool {
        self.error.as_ref().is_some_and(|error| !is_of_loader(error))
    }
}

const fn is_of_loader<E>(error: &LoadError<E>) -> bool {
    matches!(
        error,
        LoadError::Loader(_) | LoadError::Cache(CacheError::LoadTimeout(_))
    )
}

/// Waits for the next event of the key at `place`.
async fn next_event(place: usize, waiter: Waiter, since: std::time::Instant) -> (usize, Event, Waiter) {
    (place, waiter.next(since).await, waiter)
}

/// See the module.
pub(in crate::front) struct Batch<C: Codec> {
    store: Arc<Store>,
    codec: Arc<C>,
    ttl_of: Option<Arc<dyn TtlOf<C>>>,
    values: Vec<Option<C::Value>>,
    /// Keys that have a value, and should be refreshed.
    due: Vec<Pending>,
    waiting: Vec<Pending>,
    /// The keys of the next call of the loader, in the order of `loads`.
    claimed: Vec<Pending>,
    loads: Vec<Load>,
}

impl<C: Codec> Batch<C> {
    pub(super) fn new(store: Store, codec: Arc<C>, ttl_of: Option<Arc<dyn TtlOf<C>>>) -> Self {
        Self {
            store: Arc::new(store),
            codec,
            ttl_of,
            values: Vec::new(),
            due: Vec::new(),
            waiting: Vec::new(),
            claimed: Vec::new(),
            loads: Vec::new(),
        }
    }

    /// Adds the next key.
    pub(super) fn push(&mut self, lookup: Lookup<C::Value>) {
        let position = self.values.len();
        self.values.push(match lookup {
            Lookup::Hit(value) => Some(value),
            Lookup::Due(value, miss) => {
                self.due.push((position, miss));
                Some(value)
            }
            Lookup::Miss(miss) => {
                self.waiting.push((position, miss));
                None
            }
        });
    }

    /// Adds a key whose caller has its value already.
    pub(super) fn push_refresh(&mut self, miss: Box<Miss>) {
        self.due.push((self.values.len(), miss));
        self.values.push(None);
    }

    /// The positions of the keys to call the loader with. `None`: all keys have values.
    pub(in crate::front) async fn next<E: Send + Sync + 'static>(
        &mut self,
    ) -> Result<Option<Vec<usize>>, LoadError<E>> {
        if !self.due.is_empty() {
            self.claim_refreshes().await;
        }
        if !self.waiting.is_empty() {
            self.claim_misses().await?;
        }
        if self.loads.is_empty() && !self.waiting.is_empty() {
            Box::pin(self.wait()).await?;
        }
        if self.loads.is_empty() {
            return Ok(None);
        }
        self.store.counters.loads.increment();
        Ok(Some(self.claimed.iter().map(|(position, _)| *position).collect()))
    }

    /// Obtains the right to refresh values that are still served, unless other callers have it or the cluster is slow.
    async fn claim_refreshes(&mut self) {
        let mut keys = Vec::new();
        for mut pending in std::mem::take(&mut self.due) {
            if let Some(turn) = pending.1.try_turn() {
                keys.push((pending.1.candidate(turn), pending));
            }
        }
        drop(timeout(REFRESH_CLAIM_TIMEOUT, self.claim(keys, Purpose::Refresh)).await);
    }

    /// Obtains values or the right to load, for the keys that need no wait for another loader.
    async fn claim_misses<E: Send + Sync + 'static>(&mut self) -> Result<(), LoadError<E>> {
        let mut failures = Failures::new();
        let mut keys = Vec::new();
        for mut pending in std::mem::take(&mut self.waiting) {
            // The turn comes first, because its last holder has left its result before it gave that up.
            let turn = pending.1.try_turn();
            match (pending.1.try_accept(&self.store, &*self.codec), turn) {
                (Ok(Some(value)), _) => self.set_value(pending, value),
                (Ok(None), Some(turn)) => keys.push((pending.1.candidate(turn), pending)),
                (Ok(None), None) => self.waiting.push(pending),
                (Err(error), _) => failures.push(pending, error),
            }
        }
        if !failures.is_final() {
            for pending in self.claim(keys, Purpose::Miss).await {
                match pending.1.check_policy(&self.store) {
                    Ok(()) => self.waiting.push(pending),
                    Err(error) => failures.push(pending, error.into()),
                }
            }
        }
        self.recover(failures).await
    }

    /// Tries once to claim keys. Returns those that it has not got.
    async fn claim(&mut self, keys: Vec<(Candidate, Pending)>, purpose: Purpose) -> Vec<Pending> {
        let mut unclaimed = Vec::new();
        if keys.is_empty() {
            return unclaimed;
        }
        let (candidates, keys): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
        let (load, known) = Load::claim(&self.store, candidates, purpose).await;
        self.loads.extend(load);
        for (mut pending, known) in keys.into_iter().zip(known) {
            if let Some(known) = known {
                pending.1.learn(known);
                unclaimed.push(pending);
                continue;
            }
            if purpose == Purpose::Refresh {
                self.store.counters.refreshes.increment();
            }
            self.claimed.push(pending);
        }
        unclaimed
    }

    /// Waits until all keys have results, or some may be loaded.
    async fn wait<E: Send + Sync + 'static>(&mut self) -> Result<(), LoadError<E>> {
        let limit = self.store.load_timeout;
        let mut deadline = Instant::now() + limit;
        let mut failures = Failures::new();
        let mut keys = Vec::new();
        let mut waits = FuturesUnordered::new().ready_chunks(self.waiting.len());
        for pending in std::mem::take(&mut self.waiting) {
            let wait = next_event(keys.len(), pending.1.join(), pending.1.since());
            waits.get_ref().push(wait);
            keys.push(Some(pending));
        }
        while !failures.is_final()
            && !waits.get_ref().is_empty()
            && let Ok(Some(mut events)) = timeout_at(deadline, waits.next()).await
        {
            events.sort_unstable_by_key(|(place, ..)| *place);
            let mut candidates = Vec::new();
            let mut claims = Vec::new();
            for (place, event, waiter) in events {
                let pending = keys[place].take().expect("invariant: only a key that waits has events");
                keys[place] = self.handle(pending, event, (&mut candidates, &mut claims), &mut failures);
                if let Some((_, miss)) = &keys[place] {
                    waits.get_ref().push(next_event(place, waiter, miss.since()));
                }
            }
            if !candidates.is_empty() {
                tokio::spawn(waiting::serve(Arc::clone(&self.store), candidates));
            }
            if !claims.is_empty() {
                self.loads.push(Load::start(&self.store, claims));
                deadline = deadline.min(Instant::now() + LINGER);
            }
        }
        drop(waits);
        for pending in keys.into_iter().flatten() {
            if self.loads.is_empty() {
                failures.push(pending, CacheError::LoadTimeout(limit).into());
            } else {
                self.waiting.push(pending);
            }
        }
        self.recover(failures).await
    }

    /// Handles an event of a key that waits. Returns the key if it goes on waiting.
    fn handle<E: Send + Sync + 'static>(
        &mut self,
        mut pending: Pending,
        event: Event,
        (candidates, claims): (&mut Vec<Candidate>, &mut Vec<Claim>),
        failures: &mut Failures<E>,
    ) -> Option<Pending> {
        match event {
            Event::Published(as_of, result) => match pending.1.accept(&self.store, &*self.codec, as_of, result) {
                Ok(None) => return Some(pending),
                Ok(Some(value)) => self.set_value(pending, value),
                Err(error) => failures.push(pending, error),
            },
            Event::Turn(turn) => {
                candidates.push(pending.1.candidate(turn));
                return Some(pending);
            }
            Event::Offered(claim) => {
                let claim: Box<Claim> = claim.downcast().expect("invariant: only claims are offered");
                if let Err(error) = pending.1.check_offer(&self.store, &claim) {
                    failures.push(pending, error.into());
                } else {
                    claims.push(*claim);
                    self.claimed.push(pending);
                }
            }
        }
        None
    }

    fn set_value(&mut self, (position, mut miss): Pending, value: C::Value) {
        miss.end_wait();
        self.values[position] = Some(value);
    }

    /// Gives keys whose loader has failed their old values. It returns the error if one has none.
    async fn recover<E>(&mut self, failures: Failures<E>) -> Result<(), LoadError<E>> {
        let Failures { keys, error } = failures;
        let error = match error {
            None => return Ok(()),
            Some(error) if is_of_loader(&error) => error,
            Some(error) => return Err(error),
        };
        let mut old = Vec::new();
        let mut old_keys = Vec::new();
        for pending in &keys {
            if let Some(key) = pending.1.key_of_old_value() {
                old.push(pending);
                old_keys.push(key);
            }
        }
        // They are read again, because they may have been invalidated meanwhile.
        let replies = Box::pin(self.store.read_all(&old_keys, &Consistency::Linearizable)).await;
        let mut recovered = 0;
        for ((position, miss), reply) in old.into_iter().zip(replies) {
            if let Some(encoded) = reply.ok().and_then(|reply| miss.old_value(&self.store, &reply))
                && let Ok(value) = self.store.decode(&*self.codec, &encoded)
            {
                self.values[*position] = Some(value);
                recovered += 1;
            }
        }
        if recovered == keys.len() { Ok(()) } else { Err(error) }
    }

    /// Runs the loader of the keys that [`Batch::next`] has returned, and stores its values. A key for which it returns `None` stays
    /// without a value.
    pub(super) async fn load<E: Send + Sync + 'static>(
        &mut self,
        loader: impl Future<Output = Result<Vec<impl Into<Option<C::Value>>>, E>>,
    ) -> Result<(), LoadError<E>> {
        let values = load::run(&self.loads, loader).await;
        self.finish(values).await
    }

    /// Runs a blocking loader. Its result goes to [`Batch::finish`].
    pub(in crate::front) fn run_blocking<T>(&self, loader: impl FnOnce() -> T) -> T {
        load::running(&self.loads, Waker::noop(), loader)
    }

    /// Stores the loader's result, and gives it to the callers that wait.
    pub(in crate::front) async fn finish<E: Send + Sync + 'static>(
        &mut self,
        loaded: Loaded<impl Into<Option<C::Value>>, E>,
    ) -> Result<(), LoadError<E>> {
        let mut claimed = std::mem::take(&mut self.claimed);
        let loads = std::mem::take(&mut self.loads);
        for (_, miss) in &mut claimed {
            miss.end_wait();
        }
        let mut endings = Vec::new();
        let error = match loaded {
            Some(Ok(values)) if values.len() != claimed.len() => {
                let keys = claimed.len();
                let values = values.len();
                return Err(CacheError::ValueCount { keys, values }.into());
            }
            Some(Ok(values)) => {
                let mut pairs = claimed.iter().zip(values);
                for load in loads {
                    let mut encoded = Vec::with_capacity(load.key_count());
                    for ((position, _), value) in pairs.by_ref().take(load.key_count()) {
                        let value = value.into();
                        encoded.push(value.as_ref().map(|value| self.encode(value)).transpose()?);
                        self.values[*position] = value;
                    }
                    endings.push(load.finish(Outcome::Values(encoded)));
                }
                None
            }
            Some(Err(error)) => {
                let error = Arc::new(error);
                for load in loads {
                    endings.push(load.finish(Outcome::Failed(error.clone())));
                }
                Some(LoadError::Loader(error))
            }
            None => {
                drop(loads);
                Some(CacheError::LoadTimeout(self.store.load_timeout).into())
            }
        };
        join_all(endings).await;
        self.recover(Failures { keys: claimed, error }).await
    }

    fn encode(&self, value: &C::Value) -> Result<Encoded, CacheError> {
        self.store.encode(&*self.codec, self.ttl_of.as_deref(), value)
    }

    /// The values in the order of their keys, once all are there.
    pub(in crate::front) fn into_values(self) -> Vec<C::Value> {
        let values = self.values.into_iter();
        values
            .map(|value| value.expect("invariant: every key has a value at the end"))
            .collect()
    }

    /// The same, with `None` for the keys that the loader has left out.
    pub(in crate::front) fn into_found(self) -> Vec<Option<C::Value>> {
        self.values
    }

    /// The value of a batch of one.
    pub(in crate::front) fn into_value(self) -> C::Value {
        self.into_values().swap_remove(0)
    }
}
