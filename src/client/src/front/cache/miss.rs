//! A call of `get_or_load` for one key, from its first read until it has a value or may load.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::timeout;

use super::claim::{Claim, Known, Site, Target};
use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::expiry::{Age, TtlOf};
use super::load::Load;
use super::store::Store;
use super::stored::unescape;
use crate::front::waiters::flight::{Event, Shared};

/// How long a hit waits for the right to refresh its value.
const REFRESH_CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a key's first read.
pub(super) enum Lookup<V> {
    Hit(V),
    /// A hit whose caller should try to refresh the value.
    Due(V, Box<Miss>),
    Miss(Box<Miss>),
}

/// How the wait of a miss ends.
pub(super) enum Resolved<V> {
    Found(V),
    Load(Load),
}

/// Reads a key, and counts a hit or a miss.
pub(super) async fn look_up<C: Codec>(
    store: &Store,
    codec: &C,
    ttl_of: Option<&dyn TtlOf<C>>,
    key: Vec<u8>,
) -> Lookup<C::Value> {
    let since = Instant::now();
    let mut expired = None;
    let known = match store.read_for_load(&key).await {
        Err(error) => Known::Refused(error),
        Ok(reply) => match reply
            .value()
            .and_then(unescape)
            .map(|encoded| store.decode(codec, &encoded))
        {
            None => Known::without_value(&reply),
            Some(Err(_)) => Known::Vacant(reply.version()),
            Some(Ok(value)) => {
                let age = store.note_read(&key, &reply, || ttl_of?.ttl_of(&value));
                let old = Known::Old(reply.version());
                expired = (age == Age::Expired).then_some(reply.version());
                if age != Age::Expired || store.refreshes.has_failed(&key, reply.version()) {
                    store.counters.hits.increment();
                    if age == Age::Expired {
                        store.counters.stale.increment();
                    }
                    if age == Age::Fresh || !store.refreshes.try_begin(&key, store.expiry.retry_interval()) {
                        return Lookup::Hit(value);
                    }
                    return Lookup::Due(value, Miss::new(store, key, old, since, expired));
                }
                old
            }
        },
    };
    store.counters.misses.increment();
    let mut miss = Miss::new(store, key, known, since, expired);
    miss.wait = expired.map(|version| (version, Instant::now()));
    Lookup::Miss(miss)
}

/// A key that has to be loaded, for one call.
pub(super) struct Miss {
    site: Site,
    known: Known,
    /// Results that were current after this time serve the call.
    since: Instant,
    /// The key had a value, which may serve the call if the loader fails.
    has_old_value: bool,
    /// The expired version whose successor the call is waiting for, and the start of that wait.
    wait: Option<(u64, Instant)>,
}

impl Drop for Miss {
    fn drop(&mut self) {
        if let Some((version, since)) = self.wait {
            let Site { store, key, .. } = &self.site;
            store.refreshes.record_abandoned(key, version, since..Instant::now());
        }
    }
}

impl Miss {
    fn new(store: &Store, key: Vec<u8>, known: Known, since: Instant, expired: Option<u64>) -> Box<Self> {
        Box::new(Self {
            site: Site::new(store, key, &known, expired),
            has_old_value: matches!(known, Known::Old(_)),
            known,
            since,
            wait: None,
        })
    }

    /// Records that the call has a result for this key, and so has not given up.
    pub(super) const fn end_wait(&mut self) {
        self.wait = None;
    }

    /// Waits for another loader's result, or for the right to load. It is safe to cancel.
    pub(super) async fn resolve<C: Codec, E: Send + Sync + 'static>(
        &mut self,
        codec: &C,
    ) -> Result<Resolved<C::Value>, LoadError<E>> {
        self.check_policy()?;
        let waiter = self.site.state.flight.join();
        loop {
            match waiter.next(self.since).await {
                Event::Published(as_of, result) => {
                    if let Some(value) = self.accept(codec, as_of, result)? {
                        return Ok(Resolved::Found(value));
                    }
                }
                Event::Turn(turn) => drop(tokio::spawn(self.site.clone().act(self.take_known(), turn))),
                Event::Offered(claim) => {
                    let claim: Box<Claim> = claim.downcast().expect("invariant: only claims are offered");
                    if let Target::Nowhere(error) = &claim.target {
                        // The caller that has started the task may have another policy.
                        self.known = Known::Refused(error.clone());
                        self.check_policy()?;
                    }
                    return Ok(Resolved::Load(Load::start(self.site.clone(), *claim)));
                }
            }
        }
    }

    /// Obtains a value or the right to load, if that needs no wait for another loader.
    pub(super) async fn try_resolve<C: Codec, E: Send + Sync + 'static>(
        &mut self,
        codec: &C,
    ) -> Result<Option<Resolved<C::Value>>, LoadError<E>> {
        if let Some((as_of, result)) = self.site.state.flight.result(self.since)
            && let Some(value) = self.accept(codec, as_of, result)?
        {
            return Ok(Some(Resolved::Found(value)));
        }
        self.check_policy()?;
        let mut load = self.try_claim().await;
        if load.is_none() && matches!(self.known, Known::Refused(_)) {
            self.check_policy()?;
            load = self.try_claim().await;
        }
        Ok(load.map(Resolved::Load))
    }

    /// Obtains the right to refresh a value that is still served, unless another caller has it or the cluster is slow.
    pub(super) async fn try_refresh(&mut self) -> Option<Load> {
        timeout(REFRESH_CLAIM_TIMEOUT, self.try_claim()).await.ok()?
    }

    async fn try_claim(&mut self) -> Option<Load> {
        let turn = self.site.state.flight.try_turn()?;
        let site = self.site.clone();
        let known = self.take_known();
        let claim = tokio::spawn(async move {
            let known = match known {
                // A batch may have waited for another key since it read this one.
                Known::Loading(_) | Known::Changed => site.read().await.ok_or(Known::Changed)?,
                known => known,
            };
            let target = site.claim(known).await?;
            Ok(Load::start(site, Claim { target, turn }))
        });
        claim.await.ok()?.map_err(|known| self.known = known).ok()
    }

    /// What is known now, for a task that will change it. Only a refusal stays, so that an outage costs a call one timeout.
    fn take_known(&mut self) -> Known {
        match &self.known {
            Known::Refused(_) => self.known.clone(),
            _ => std::mem::replace(&mut self.known, Known::Changed),
        }
    }

    /// Fails if a request was refused, unless the call is to load without the cluster.
    fn check_policy(&self) -> Result<(), CacheError> {
        match &self.known {
            Known::Refused(error) if !self.site.store.loads_despite(error) => Err(error.clone().into()),
            _ => Ok(()),
        }
    }

    /// Takes another caller's result. That caller may have had another codec, or another type of error.
    fn accept<C: Codec, E: Send + Sync + 'static>(
        &mut self,
        codec: &C,
        as_of: Instant,
        result: Shared,
    ) -> Result<Option<C::Value>, LoadError<E>> {
        self.since = as_of;
        match result {
            Shared::Value(encoded, version) => match self.site.store.decode(codec, &encoded) {
                Ok(value) => return Ok(Some(value)),
                Err(_) => self.known = version.map_or(Known::Changed, Known::Vacant),
            },
            Shared::Failed(error) => {
                if let Ok(error) = error.downcast() {
                    return Err(LoadError::Loader(error));
                }
            }
            Shared::Refused(error) => {
                self.known = Known::Refused(error);
                self.check_policy()?;
            }
        }
        Ok(None)
    }

    /// The key's old value after its loader has failed. It is read again, because it may have been invalidated meanwhile.
    pub(super) async fn old_value(&self) -> Option<Bytes> {
        let Site { store, key, .. } = &self.site;
        if !self.has_old_value {
            return None;
        }
        let reply = store.read_latest(key).await.ok()?;
        let encoded = reply.value().and_then(unescape)?;
        let age = self.site.age(&reply);
        if age != Age::Fresh {
            store.refreshes.record_failure(key, reply.version());
        }
        if age == Age::Expired {
            store.counters.stale.increment();
        }
        Some(encoded)
    }
}
