//! Routes keys by their database's placement, and learns it again when a node says that it has changed.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::Status;
use generation_proto::placement::{Placement, UNSHARDED};
use tokio::time::{Instant, sleep, timeout_at};

use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::Meta;
use crate::front::connections::manager::Key;
use crate::front::state::Inner;

/// The delay before the map is fetched again, while nodes disagree about a placement.
const RELEARN_DELAY: Duration = Duration::from_millis(20);

/// How long a node is given to say that a database has become unsharded.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Where a request for a key goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) shard: u16,
    /// For [`generation_proto::RequestOptions::database`].
    pub(crate) database: u8,
}

impl Route {
    pub(crate) const fn is_unsharded(self) -> bool {
        self.database & UNSHARDED != 0
    }
}

/// Whether a request was not executed because its database is placed otherwise.
pub(crate) fn is_misrouted(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejected::Other { status, .. }) if status == Status::Misrouted.name())
}

impl Inner {
    pub(crate) fn placement(&self) -> Placement {
        *self.read_routes().placement()
    }

    pub(crate) fn route(&self, database: u8, key: &[u8]) -> Route {
        let routes = self.read_routes();
        let placement = routes.placement();
        Route {
            shard: routes.shard_of_slot(placement.slot_of(database, key)),
            database: placement.option(database),
        }
    }

    /// The shard of all keys that begin with `prefix`, if that has a whole `{tag}`.
    pub(crate) fn shard_of_prefix(&self, database: u8, prefix: &[u8]) -> Option<u16> {
        let routes = self.read_routes();
        Some(routes.shard_of_slot(routes.placement().slot_of_prefix(database, prefix)?))
    }

    /// Fetches the placement, preferably from the node that has sent a reply.
    ///
    /// A node does not refuse a request for a whole shard that was routed by an outdated placement. Such a request finds no key, so an empty
    /// result in the [shard of a prefix](Self::shard_of_prefix) is final only if that is still the shard afterwards.
    pub(crate) async fn confirm_placement(
        self: &Arc<Self>,
        meta: &Meta,
        allowed: Option<Duration>,
    ) -> Result<(), Error> {
        let after = self.allowed(allowed);
        let from = self.read_routes().node(meta.node).map(Key::of_node);
        let fetched = timeout_at(Instant::now() + after, Box::pin(self.refresh(from))).await;
        fetched.unwrap_or_else(|_| Err(NotSent::Timeout { after }.into()))
    }

    /// Calls `send` with the key's route and the time that is left, and again whenever the route was outdated.
    #[allow(
        clippy::manual_async_fn,
        reason = "an async function would store its arguments twice"
    )]
    #[inline]
    pub(crate) fn routed<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        (database, key): (u8, &[u8]),
        mut timeout: Option<Duration>,
        send: impl Fn(Route, Option<Duration>) -> F,
    ) -> impl Future<Output = Result<T, Error>> {
        async move {
            if !self.first_map.is_known() {
                timeout = Some(Box::pin(self.wait_for_map(timeout)).await?);
            }
            let deadline = Instant::now() + self.allowed(timeout);
            loop {
                let route = self.route(database, key);
                match send(route, timeout).await {
                    Err(error) if is_misrouted(&error) => {
                        if !Box::pin(self.relearn(route.shard, deadline)).await {
                            return Err(error);
                        }
                        timeout = Some(deadline.saturating_duration_since(Instant::now()));
                    }
                    result => return result,
                }
            }
        }
    }

    /// Fetches the placement, preferably from the leader of `shard`. Returns whether there is time for another attempt.
    pub(crate) async fn relearn(self: &Arc<Self>, shard: u16, deadline: Instant) -> bool {
        let before = self.placement();
        let leader = self.read_routes().leader(shard);
        let relearned = async {
            if self.refresh(leader.map(Key::of)).await.is_err() || self.placement() == before {
                sleep(RELEARN_DELAY).await;
            }
        };
        timeout_at(deadline, relearned).await.is_ok() && Instant::now() < deadline
    }

    /// Makes sure that a database which is taken for sharded still is, before a request is refused for that.
    pub(crate) async fn confirm_sharded(self: &Arc<Self>, database: u8, timeout: Option<Duration>) {
        if self.placement().home(database).is_none() {
            let deadline = Instant::now() + self.allowed(timeout).min(CONFIRM_TIMEOUT);
            // Without an answer, what is known decides.
            let _ = timeout_at(deadline, self.refresh(None)).await;
        }
    }
}
