//! The kinds of requests that a client's typed caches have found to fail, so that later calls need not wait for the same failure.
//!
//! An outage lasts as long as its [`Probe`], which the task holds that asks the cluster again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::core::consistency::Consistency;
use crate::core::error::Error;

/// How long a probe has to be without success before others rely on the outage. One failed request may have had a cause of its own.
const CONFIRM_DELAY: Duration = Duration::from_millis(250);

/// The most outages that are probed at a time.
const MAX_OUTAGES: usize = 256;

/// A kind of request. A shard without a quorum, for example, still serves relaxed reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Access {
    Read(Consistency),
    Write,
}

/// The requests that an outage concerns.
#[derive(Debug, Clone)]
pub(crate) struct Scope {
    pub(crate) shard: u16,
    pub(crate) access: Access,
    pub(crate) timeout: Duration,
}

impl Scope {
    /// Whether a failure here predicts one of `other`, if their shards fail alike. A request with a longer timeout may still succeed.
    fn predicts(&self, other: &Self) -> bool {
        self.access == other.access && self.timeout >= other.timeout
    }
}

struct Outage {
    id: u64,
    scope: Scope,
    error: Error,
    confirmed_at: Instant,
    /// The database and key of its shard that were asked for last. The probe uses them, so one key that always fails cannot prolong it.
    name: (u8, Vec<u8>),
}

/// The outages of one client.
#[derive(Default)]
pub(crate) struct Outages(Mutex<Table>);

#[derive(Default)]
struct Table {
    outages: Vec<Outage>,
    last_id: u64,
}

impl Outages {
    pub(crate) fn is_empty(&self) -> bool {
        self.lock().outages.is_empty()
    }

    /// The error that a request is expected to get, and from when on that counts as known. `is_unreachable` says whether the nodes of the
    /// request's shard are down, in which case the outage of any shard applies.
    pub(crate) fn expected(
        &self,
        scope: &Scope,
        (database, key): (u8, &[u8]),
        is_unreachable: impl FnOnce() -> bool,
    ) -> Option<(Instant, Error)> {
        let mut table = self.lock();
        let mut elsewhere = None;
        for outage in table.outages.iter_mut().filter(|outage| outage.scope.predicts(scope)) {
            if outage.scope.shard == scope.shard {
                outage.name = (database, key.to_vec());
                return Some((outage.confirmed_at, outage.error.clone()));
            }
            elsewhere.get_or_insert_with(|| (outage.confirmed_at, outage.error.clone()));
        }
        drop(table);
        elsewhere.filter(|_| is_unreachable())
    }

    /// Records that a request has failed. Returns a probe unless the outage is being probed already.
    pub(crate) fn report(
        self: &Arc<Self>,
        scope: &Scope,
        (database, key): (u8, &[u8]),
        error: &Error,
    ) -> Option<Probe> {
        let mut table = self.lock();
        let is_same = |outage: &Outage| outage.scope.shard == scope.shard && outage.scope.predicts(scope);
        if table.outages.len() >= MAX_OUTAGES || table.outages.iter().any(is_same) {
            return None;
        }
        table.last_id += 1;
        let id = table.last_id;
        table.outages.push(Outage {
            id,
            scope: scope.clone(),
            error: error.clone(),
            confirmed_at: Instant::now() + CONFIRM_DELAY,
            name: (database, key.to_vec()),
        });
        Some(Probe {
            outages: Arc::clone(self),
            id,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Ends an outage when it is dropped.
pub(crate) struct Probe {
    outages: Arc<Outages>,
    id: u64,
}

impl Probe {
    /// The database and the key to ask for.
    pub(crate) fn name(&self) -> (u8, Vec<u8>) {
        let table = self.outages.lock();
        let outage = table.outages.iter().find(|outage| outage.id == self.id);
        outage
            .expect("invariant: an outage lasts as long as its probe")
            .name
            .clone()
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.outages.lock().outages.retain(|outage| outage.id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::error::NotSent;

    #[test]
    fn an_outage_concerns_only_requests_that_would_fail_alike() {
        let scope = |shard, access, seconds| Scope {
            shard,
            access,
            timeout: Duration::from_secs(seconds),
        };
        let outages = Arc::<Outages>::default();
        let error = NotSent::NoQuorum { shard: 1 }.into();
        let probe = outages
            .report(&scope(1, Access::Write, 5), (0, b"first"), &error)
            .unwrap();
        assert!(outages.report(&scope(1, Access::Write, 5), (0, b"k"), &error).is_none());
        let fails = |scope, is_unreachable| outages.expected(&scope, (0, b"k"), || is_unreachable).is_some();
        assert!(fails(scope(1, Access::Write, 5), false) && fails(scope(2, Access::Write, 1), true));
        assert!(!fails(scope(2, Access::Write, 5), false) && !fails(scope(1, Access::Write, 6), false));
        assert!(!fails(scope(1, Access::Read(Consistency::ReadYourWrites), 5), true));
        assert_eq!(probe.name(), (0, b"k".to_vec()));
        drop(probe);
        assert!(!fails(scope(1, Access::Write, 5), true));
    }
}
