//! What a call of `get_or_load` knows of one key, from its first read until it has a value or may load.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::claim::{Candidate, Claim, Known, Site, Target};
use super::codec::Codec;
use super::error::{CacheError, LoadError};
use super::expiry::{Age, Refreshes, TtlOf};
use super::store::Store;
use super::stored::unescape;
use crate::core::error::Error;
use crate::core::reply::GetReply;
use crate::front::state::flights::{Shared, Turn, Waiter};

/// The result of a key's first read.
pub(super) enum Lookup<V> {
    Hit(V),
    /// A hit whose caller should try to refresh the value.
    Due(V, Box<Miss>),
    Miss(Box<Miss>),
}

/// Interprets the first read of a key, in a call that has lasted `since` that time. It counts a hit or a miss.
pub(super) fn interpret<C: Codec>(
    store: &Store,
    codec: &C,
    ttl_of: Option<&dyn TtlOf<C>>,
    (key, since): (&[u8], Instant),
    read: Result<GetReply, Error>,
) -> Lookup<C::Value> {
    let mut expired = None;
    let known = match read {
        Err(error) => Known::Refused(error),
        Ok(reply) => match reply
            .value()
            .and_then(unescape)
            .map(|encoded| store.decode(codec, &encoded))
        {
            None => Known::without_value(&reply),
            Some(Err(_)) => Known::Vacant(reply.version()),
            Some(Ok(value)) => {
                let age = store.note_read(key, &reply, || ttl_of?.ttl_of(&value));
                let old = Known::Old(reply.version());
                expired = (age == Age::Expired).then_some(reply.version());
                if age != Age::Expired || store.refreshes.has_failed(key, reply.version()) {
                    store.counters.hits.increment();
                    if age == Age::Expired {
                        store.counters.stale.increment();
                    }
                    if age == Age::Fresh || !store.refreshes.try_begin(key, store.expiry.retry_interval()) {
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
    miss.wait = expired.map(|version| Wait {
        refreshes: Arc::clone(&store.refreshes),
        version,
        since: Instant::now(),
    });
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
    wait: Option<Wait>,
}

/// A call's wait for the successor of an expired version.
struct Wait {
    refreshes: Arc<Refreshes>,
    version: u64,
    since: Instant,
}

impl Drop for Miss {
    fn drop(&mut self) {
        if let Some(wait) = &self.wait {
            let time = wait.since..Instant::now();
            wait.refreshes.record_abandoned(&self.site.key, wait.version, time);
        }
    }
}

impl Miss {
    fn new(store: &Store, key: &[u8], known: Known, since: Instant, expired: Option<u64>) -> Box<Self> {
        Box::new(Self {
            site: Site::new(store, key, &known, expired),
            has_old_value: matches!(known, Known::Old(_)),
            known,
            since,
            wait: None,
        })
    }

    /// Records that the call has a result for this key, and so has not given up.
    pub(super) fn end_wait(&mut self) {
        self.wait = None;
    }

    /// Takes the key's turn, unless another caller in any process is known to be loading it.
    pub(super) fn try_turn(&self) -> Option<Turn> {
        let is_free = !matches!(self.known, Known::Loading(_) | Known::Changed);
        is_free.then(|| self.site.flight.try_turn())?
    }

    /// The key and what is known of it, for a task that will change that. Only a refusal stays, so that an outage costs a call one timeout.
    pub(super) fn candidate(&mut self, turn: Turn) -> Candidate {
        let known = match &self.known {
            Known::Refused(_) => self.known.clone(),
            _ => std::mem::replace(&mut self.known, Known::Changed),
        };
        let site = self.site.clone();
        Candidate { site, known, turn }
    }

    /// Records why the key was not claimed.
    pub(super) fn learn(&mut self, known: Known) {
        self.known = known;
    }

    /// Joins the callers that wait for the key.
    pub(super) fn join(&self) -> Waiter {
        self.site.flight.join()
    }

    pub(super) const fn since(&self) -> Instant {
        self.since
    }

    /// Fails if a request was refused, unless the call is to load without the cluster.
    pub(super) fn check_policy(&self, store: &Store) -> Result<(), CacheError> {
        match &self.known {
            Known::Refused(error) if !store.loads_despite(error) => Err(error.clone().into()),
            _ => Ok(()),
        }
    }

    /// Fails if the call must not use a claim that it is offered. The caller that has started its task may have another policy.
    pub(super) fn check_offer(&mut self, store: &Store, claim: &Claim) -> Result<(), CacheError> {
        let Target::Nowhere(error) = &claim.target else {
            return Ok(());
        };
        self.known = Known::Refused(error.clone());
        self.check_policy(store)
    }

    /// Takes the result that another caller has left, if there is one.
    pub(super) fn try_accept<C: Codec, E: Send + Sync + 'static>(
        &mut self,
        store: &Store,
        codec: &C,
    ) -> Result<Option<C::Value>, LoadError<E>> {
        if let Some((as_of, result)) = self.site.flight.result(self.since)
            && let Some(value) = self.accept(store, codec, as_of, result)?
        {
            return Ok(Some(value));
        }
        self.check_policy(store)?;
        Ok(None)
    }

    /// Takes another caller's result. That caller may have had another codec, or another type of error.
    pub(super) fn accept<C: Codec, E: Send + Sync + 'static>(
        &mut self,
        store: &Store,
        codec: &C,
        as_of: Instant,
        result: Shared,
    ) -> Result<Option<C::Value>, LoadError<E>> {
        self.since = as_of;
        match result {
            Shared::Value(encoded, version) => match store.decode(codec, &encoded) {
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
                self.check_policy(store)?;
            }
        }
        Ok(None)
    }

    /// The key, if it had a value.
    pub(super) fn key_of_old_value(&self) -> Option<&[u8]> {
        self.has_old_value.then_some(&self.site.key)
    }

    /// The old value in a reply that was read after the loader has failed.
    pub(super) fn old_value(&self, store: &Store, reply: &GetReply) -> Option<Bytes> {
        let encoded = reply.value().and_then(unescape)?;
        let age = self.site.age(store, reply);
        if age != Age::Fresh {
            store.refreshes.record_failure(&self.site.key, reply.version());
        }
        if age == Age::Expired {
            store.counters.stale.increment();
        }
        Some(encoded)
    }
}
