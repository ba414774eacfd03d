//! The keys of one call that need more than a read. A single key is a batch of one.
//!
//! The async and the blocking cache alternate between [`Batch::next`] and a call of the loader.
//!
//! # Invariants
//! - A batch loads the keys that it has claimed before it waits for other loaders. So two batches never wait for each other.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::expiry::TtlOf;
use super::load::{self, Load, Outcome};
use super::miss::{Lookup, Miss, Resolved};
use super::store::Store;

/// How long a batch that has taken over one key from another loader waits for further ones, to load them together.
const LINGER: Duration = Duration::from_millis(50);

/// A key's position in the call, and its miss.
type Pending = (usize, Box<Miss>);

/// A loader's values or its error. `None`: it has exceeded its time.
type Loaded<V, E> = Option<Result<Vec<V>, E>>;

/// How far a key has got. `None`: it has to wait.
type Progress<V, E> = Result<Option<Resolved<V>>, LoadError<E>>;

/// See the module.
pub(in crate::front) struct Batch<C: Codec> {
    store: Store,
    codec: Arc<C>,
    ttl_of: Option<Arc<dyn TtlOf<C>>>,
    values: Vec<Option<C::Value>>,
    /// Keys that have a value, and should be refreshed.
    due: Vec<Pending>,
    waiting: Vec<Pending>,
    /// The keys of the next call of the loader, and the right to load each.
    claimed: Vec<Pending>,
    loads: Vec<Load>,
}

impl<C: Codec> Batch<C> {
    pub(super) fn new(store: Store, codec: Arc<C>, ttl_of: Option<Arc<dyn TtlOf<C>>>) -> Self {
        Self {
            store,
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
        let is_single = self.values.len() == 1;
        self.claim_refreshes().await;
        if !is_single {
            let mut attempts = Vec::new();
            for (_, miss) in &mut self.waiting {
                attempts.push(miss.try_resolve(&*self.codec));
            }
            let progress = join_all(attempts).await;
            self.advance(progress).await?;
        }
        if self.loads.is_empty() {
            let progress = self.wait().await;
            self.advance(progress).await?;
        }
        if self.loads.is_empty() {
            return Ok(None);
        }
        self.store.counters.loads.increment();
        Ok(Some(self.claimed.iter().map(|(position, _)| *position).collect()))
    }

    async fn claim_refreshes(&mut self) {
        let mut due = std::mem::take(&mut self.due);
        let mut attempts = Vec::new();
        for (_, miss) in &mut due {
            attempts.push(miss.try_refresh());
        }
        let loads = join_all(attempts).await;
        for (pending, load) in due.into_iter().zip(loads) {
            if let Some(load) = load {
                self.store.counters.refreshes.increment();
                self.claimed.push(pending);
                self.loads.push(load);
            }
        }
    }

    /// Waits until all keys have results, or some may be loaded.
    async fn wait<E: Send + Sync + 'static>(&mut self) -> Vec<Progress<C::Value, E>> {
        let limit = self.store.load_timeout;
        let codec = &*self.codec;
        let mut progress = Vec::new();
        let mut waits = FuturesUnordered::new();
        for (place, (_, miss)) in self.waiting.iter_mut().enumerate() {
            progress.push(Ok(None));
            waits.push(async move { (place, miss.resolve(codec).await) });
        }
        let mut deadline = Instant::now() + limit;
        let mut has_load = false;
        while let Ok(Some((place, resolved))) = timeout_at(deadline, waits.next()).await {
            if matches!(resolved, Ok(Resolved::Load(_))) {
                (deadline, has_load) = (deadline.min(Instant::now() + LINGER), true);
            }
            progress[place] = resolved.map(Some);
        }
        for unresolved in progress.iter_mut().filter(|it| !has_load && matches!(it, Ok(None))) {
            *unresolved = Err(CacheError::LoadTimeout(limit).into());
        }
        progress
    }

    /// Records how far each of the waiting keys has got.
    async fn advance<E>(&mut self, progress: Vec<Progress<C::Value, E>>) -> Result<(), LoadError<E>> {
        let mut failed = Vec::new();
        let mut first_error = None;
        for (mut pending, progress) in std::mem::take(&mut self.waiting).into_iter().zip(progress) {
            if matches!(progress, Ok(Some(Resolved::Found(_))) | Err(_)) {
                pending.1.end_wait();
            }
            match progress {
                Ok(None) => self.waiting.push(pending),
                Ok(Some(Resolved::Found(value))) => self.values[pending.0] = Some(value),
                Ok(Some(Resolved::Load(load))) => {
                    self.claimed.push(pending);
                    self.loads.push(load);
                }
                Err(error @ (LoadError::Loader(_) | LoadError::Cache(CacheError::LoadTimeout(_)))) => {
                    failed.push(pending);
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        match first_error {
            Some(error) => self.recover(failed, error).await,
            None => Ok(()),
        }
    }

    /// Gives keys whose loader has failed their old values. It returns the error if one has none.
    async fn recover<E>(&mut self, failed: Vec<Pending>, error: LoadError<E>) -> Result<(), LoadError<E>> {
        let mut reads = Vec::new();
        for (_, miss) in &failed {
            reads.push(miss.old_value());
        }
        let old_values = join_all(reads).await;
        for ((position, _), encoded) in failed.iter().zip(old_values) {
            match encoded.map(|encoded| self.store.decode(&*self.codec, &encoded)) {
                Some(Ok(value)) => self.values[*position] = Some(value),
                _ => return Err(error),
            }
        }
        Ok(())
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
            Some(Ok(values)) if values.len() != loads.len() => {
                let keys = loads.len();
                let values = values.len();
                return Err(CacheError::ValueCount { keys, values }.into());
            }
            Some(Ok(values)) => {
                for (((position, _), load), value) in claimed.iter().zip(loads).zip(values) {
                    let Some(value) = value.into() else {
                        self.values[*position] = None;
                        continue;
                    };
                    let encoded = Bytes::from(self.codec.encode(&value).map_err(CacheError::Encode)?);
                    let own_ttl = self.ttl_of.as_ref().and_then(|function| function.ttl_of(&value));
                    endings.push(load.finish(Outcome::Value(encoded, self.store.stored_ttl(own_ttl))));
                    self.values[*position] = Some(value);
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
        match error {
            Some(error) => self.recover(claimed, error).await,
            None => Ok(()),
        }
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
