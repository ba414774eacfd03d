//! Fetches the cluster map, which tells the client where each shard is, and installs it.
//!
//! The client's map becomes stale when shards move or split, or when nodes join or leave. Any node may be down when a new map is needed, so
//! several are asked, each a short delay after the previous one, and the first answer is used. The seed addresses are asked too if those
//! nodes fail or are slow. The map is also fetched periodically, so that an idle client keeps up with the cluster.
//!
//! [`crate::core::refresh`] decides when a fetch on demand starts. It does not matter which node answers, because
//! [`crate::core::routing::Routes::install`] ignores a map that is older than the installed one.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, select_ok};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use tokio::time::{Instant, sleep, timeout};

use crate::core::error::{Error, NotSent};
use crate::core::refresh::{Reason, Refresh};
use crate::core::reply::Meta;
use crate::core::retry::jittered;
use crate::core::routing::Installed;
use crate::front::connections::manager::Key;
use crate::front::connections::seed_routes::STAGGER;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::state::Inner;
use crate::front::state::seeds::PlacedMap;

/// The most nodes that one fetch asks, not counting the seeds.
const NODES_ASKED: usize = 8;
/// How long a fetch waits for the known nodes before it also asks the seeds.
const HEAD_START: Duration = Duration::from_millis(1500);

impl Inner {
    /// Starts to fetch the map in the background, unless a fetch is already under way. `from` is a node known to have a newer map.
    pub(crate) fn refresh_soon(self: &Arc<Self>, reason: Reason, from: Option<Key>) {
        let known = self.read_routes().epoch();
        let begun = self.refresh_state().wanted(reason, known, self.now());
        let Some(mut pause) = begun else { return };
        let inner = self.clone();
        let other = self.clone();
        let interrupted = OnDrop::new(move || *other.refresh_state() = Refresh::default());
        tokio::spawn(async move {
            loop {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                if let Err(error) = inner.refresh(from).await {
                    tracing::debug!(%error, "the map could not be refreshed");
                }
                let known = inner.read_routes().epoch();
                let again = inner.refresh_state().finished(known, inner.now());
                match again {
                    Some(wait) => pause = wait,
                    None => break,
                }
            }
            interrupted.cancel();
        });
    }

    fn refresh_state(&self) -> std::sync::MutexGuard<'_, Refresh> {
        self.refresh.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fetches and installs the map.
    ///
    /// It asks `from`, then the connected nodes, then the other nodes of the map. It asks the seeds if all of those fail, or if none has
    /// answered within [`HEAD_START`].
    pub(crate) async fn refresh(self: &Arc<Self>, from: Option<Key>) -> Result<(), Error> {
        let mut nodes = Box::pin(self.map_from_nodes(from));
        let seeds = || async { self.seeds.map(&self.connections).await.map_err(Error::from) };
        let map = match timeout(HEAD_START, nodes.as_mut()).await {
            Ok(Ok(map)) => map,
            Ok(Err(None)) => seeds().await?,
            Ok(Err(Some(error))) => seeds().await.map_err(|_| error)?,
            Err(_) => {
                let nodes: BoxFuture<'_, _> = nodes;
                let answer = select_ok([nodes, Box::pin(seeds().map_err(Some))]).await;
                answer
                    .map_err(|error| error.expect("invariant: who took so long had somebody to ask"))?
                    .0
            }
        };
        self.install(map)
    }

    /// Waits until the client's map is at least as new as that of the node which sent a reply.
    ///
    /// The map then shows every split of a shard that the reply reflects.
    pub(crate) async fn catch_up_with(self: &Arc<Self>, meta: &Meta, allowed: Option<Duration>) -> Result<(), Error> {
        let after = self.allowed(allowed);
        let caught_up = async {
            while self.read_routes().epoch() < meta.map_epoch {
                let from = self.read_routes().node(meta.node).map(Key::of_node);
                if Box::pin(self.refresh(from)).await.is_err() || self.read_routes().epoch() < meta.map_epoch {
                    sleep(STAGGER).await;
                }
            }
        };
        timeout(after, caught_up)
            .await
            .map_err(|_| NotSent::Timeout { after }.into())
    }

    /// Asks the known nodes for the map, and returns the first answer. The error is the last failure, or `None` if there was no node to
    /// ask.
    async fn map_from_nodes(self: &Arc<Self>, from: Option<Key>) -> Result<PlacedMap, Option<Error>> {
        let wait = self.settings.connect_timeout;
        let mut asked: FuturesUnordered<_> = self
            .order(from)
            .into_iter()
            .enumerate()
            .map(|(n, key)| async move {
                sleep(STAGGER * n as u32).await;
                let connection = self.connections.get(key, Instant::now() + wait).await?;
                Ok(self.seeds.map_through(&self.connections, &connection).await?.1)
            })
            .collect();
        let mut last = None;
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(map) => return Ok(map),
                Err(error) => last = Some(error),
            }
        }
        Err(last)
    }

    /// Returns the nodes to ask for the map, in order.
    fn order(&self, from: Option<Key>) -> Vec<Key> {
        let mut nodes: Vec<Key> = self.read_routes().map().nodes.iter().map(Key::of_node).collect();
        if !nodes.is_empty() {
            let first = self.random() as usize % nodes.len();
            nodes.rotate_left(first);
        }
        let mut connected = self.connections.open_keys();
        if !connected.is_empty() {
            let first = self.random() as usize % connected.len();
            connected.rotate_left(first);
        }
        let mut order: Vec<Key> = Vec::new();
        for candidate in from.into_iter().chain(connected).chain(nodes) {
            if order
                .iter()
                .all(|have| (have.node, have.addr) != (candidate.node, candidate.addr))
            {
                order.push(candidate);
            }
        }
        // Nodes that are considered down come last. The sort is stable, so the order is otherwise kept.
        order.sort_by_key(|key| key.node.is_some_and(|node| self.health.of(node).is_down()));
        order.truncate(NODES_ASKED);
        order
    }

    /// Installs a fetched map unless it is outdated, and updates the state that depends on its shards and nodes.
    fn install(&self, (map, placement): PlacedMap) -> Result<(), Error> {
        let epoch = map.epoch;
        let mut routes = self.write_routes();
        let history = routes.history_of(&map);
        if history.is_lt() {
            return Ok(());
        }
        if history.is_gt() && routes.epoch() > 0 {
            tracing::warn!("the cluster was initialised again or recovered: earlier writes may be gone");
            self.connections.revocations().forget_version();
        }
        let installed = routes.install(map).map_err(|error| NotSent::Protocol {
            peer: self.settings.cluster.clone(),
            reason: error.to_string(),
        })?;
        // The placement of databases has no epoch, so it is installed even with an older map. That is safe, because a node refuses a
        // request that was routed by an outdated placement.
        let founding = placement
            .founding()
            .or(routes.placement().founding().filter(|_| installed == Installed::Older));
        routes.place(placement.split_from(founding.unwrap_or(0)));
        let first_new = if history.is_gt() {
            0
        } else {
            self.shards.load(Ordering::Relaxed)
        };
        let epochs: Vec<u32> = (first_new..routes.shards())
            .map(|shard| routes.shard_epoch(shard))
            .collect();
        let shards = usize::from(routes.shards());
        let nodes: Vec<(u64, SocketAddr)> = routes.map().nodes.iter().map(|node| (node.id, node.addr)).collect();
        self.is_replicated.store(routes.is_replicated(), Ordering::Relaxed);
        self.has_several_nodes.store(nodes.len() > 1, Ordering::Relaxed);
        drop(routes);
        tracing::debug!(epoch, ?installed, "map");
        if installed == Installed::Older {
            return Ok(());
        }
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() < shards || history.is_gt() {
            seen.resize(shards, (0, 0));
        }
        // Replies from a new shard may have arrived before the map that gives its epoch, so their log index gets that epoch here. An index
        // from before the cluster was initialised again or recovered is meaningless, and is reset.
        for (seen, epoch) in seen[shards - epochs.len()..]
            .iter_mut()
            .zip(epochs)
            .filter(|(seen, _)| seen.1 > 0)
        {
            *seen = (*seen).max((epoch, if history.is_gt() { 0 } else { seen.1 }));
        }
        self.shards.store(shards as u16, Ordering::Relaxed);
        drop(seen);
        self.first_map.set_known();
        self.leaders_moved();
        if !nodes.is_empty() {
            self.connections.prune(&nodes);
            let is_member = |id| nodes.iter().any(|node| node.0 == id);
            self.health.retain(is_member);
            self.connections.revocations().retain(is_member);
        }
        Ok(())
    }
}

/// Resolves the seeds and fetches the map about every `interval`, until the client is dropped.
///
/// This lets a client that has been idle for a long time still find a cluster whose addresses have changed.
pub(super) async fn refresh_periodically(inner: Weak<Inner>, interval: Duration) {
    while let Some(random) = inner.upgrade().map(|inner| inner.random()) {
        // The jitter keeps clients that started together from all asking at the same time.
        sleep(jittered(interval, random)).await;
        let Some(inner) = inner.upgrade() else { break };
        inner.seeds.resolve(&inner.connections).await;
        if let Err(error) = inner.refresh(None).await {
            tracing::debug!(%error, "no node returned a cluster map");
        }
    }
}
