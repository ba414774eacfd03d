//! Requests of `get_or_load` that fail at once in a known outage, and the probes that find its end.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::core::error::Error;
use crate::core::routing::Target;
use crate::core::transaction::{Condition, Op};
use crate::front::connections::health::NodeHealth;
use crate::front::handle::Client;
use crate::front::locks::lease::is_transient;
use crate::front::operations::transaction::execute_alone;
use crate::front::state::Inner;
use crate::front::state::outages::{Access, Probe, Scope};

/// The delay between two probes of an outage.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The time without an answer after which a node is suspected of sharing an outage.
const SILENCE: Duration = Duration::from_secs(1);

/// What [`Cache::get_or_load`](crate::cache::Cache::get_or_load) does if the cluster is unreachable, overloaded or full.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum WhenUnavailable {
    /// It returns the error, which protects the loader's source.
    #[default]
    Fail,
    /// It calls the loader and stores nothing. Each client runs one loader for a key at a time. Once an outage is known, calls do not wait
    /// for their timeout.
    Load,
}

/// Whether an error is one that [`WhenUnavailable`] is about, and not a mistake of the program or its configuration.
pub(super) fn is_unavailable(error: &Error) -> bool {
    is_transient(error) || is_full(error)
}

pub(super) fn is_full(error: &Error) -> bool {
    matches!(error.code(), "out_of_memory" | "pin_limit")
}

/// Awaits a request about `key`, unless such requests are known to fail. If it fails, they are probed until they succeed again.
pub(super) async fn unless_known_to_fail<T>(
    client: &Client,
    key: &[u8],
    (access, timeout): (Access, Duration),
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let inner = &client.inner;
    let name = (client.database, key);
    let scope = || Scope {
        shard: inner.route(client.database, key).shard,
        access: access.clone(),
        timeout,
    };
    let known = async {
        if !inner.outages.is_empty()
            && let Some(error) = confirmed(inner, scope(), name).await
        {
            return error;
        }
        pending().await
    };
    let result = tokio::select! {
        biased;
        error = known => return Err(error),
        result = request => result,
    };
    if let Err(error) = &result {
        note_failure(client, key, (access, timeout), error);
    }
    result
}

/// Records that a request about `key` has failed. If that may be an outage, such requests are probed until they succeed again.
pub(super) fn note_failure(client: &Client, key: &[u8], (access, timeout): (Access, Duration), error: &Error) {
    if is_transient(error) {
        let shard = client.inner.route(client.database, key).shard;
        let scope = Scope { shard, access, timeout };
        report(&client.inner, scope, (client.database, key), error);
    }
}

/// The error of an outage that concerns a request. It waits for the confirmation of one that is only suspected.
async fn confirmed(inner: &Arc<Inner>, scope: Scope, name: (u8, &[u8])) -> Option<Error> {
    let all_replicas = |holds: fn(&NodeHealth) -> bool| {
        let replicas: Vec<Target> = inner.read_routes().replicas(scope.shard).collect();
        replicas.iter().all(|replica| holds(&inner.health.of(replica.node)))
    };
    let expected = || {
        inner
            .outages
            .expected(&scope, name, || all_replicas(NodeHealth::is_down))
    };
    // During another shard's outage, one whose replicas are silent is probed too. Each shard would otherwise cost a call its timeout.
    let is_silent = || all_replicas(|node| !node.has_answered_within(SILENCE));
    if expected().is_none()
        && let Some((_, error)) = inner.outages.expected(&scope, name, is_silent)
    {
        report(inner, scope.clone(), name, &error);
    }
    loop {
        let (confirmed_at, error) = expected()?;
        if confirmed_at <= Instant::now() {
            return Some(error);
        }
        sleep_until(confirmed_at).await;
    }
}

fn report(inner: &Arc<Inner>, scope: Scope, name: (u8, &[u8]), error: &Error) {
    if let Some(probe) = inner.outages.report(&scope, name, error) {
        tokio::spawn(probe_until_available(Arc::downgrade(inner), scope, probe));
    }
}

/// Holds the client only during a request, so that an outage does not keep a dropped client alive.
async fn probe_until_available(inner: Weak<Inner>, scope: Scope, probe: Probe) {
    while let Some(inner) = inner.upgrade() {
        let (database, key) = probe.name();
        let client = Client {
            inner,
            sessions: None,
            near: None,
            hints: Arc::default(),
            database,
        };
        let error = match &scope.access {
            Access::Read(consistency) => {
                let get = client.get(&key).no_failure_miss().consistency(consistency.clone());
                get.timeout(scope.timeout).await.err()
            }
            Access::Write => {
                // No entry has this version, so the write changes nothing.
                let touch = Op::touch(&key).only_if(Condition::version(u64::MAX));
                execute_alone(&client, &touch, Some(scope.timeout)).await.err()
            }
        };
        drop(client);
        if !error.as_ref().is_some_and(is_transient) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}
