//! Fetching the map from whichever node answers first: when there is a reason, and every now and then.
//!
//! When to fetch is the core's decision ([`crate::core::refresh`]). A map that turns out to be older than the one the client has is
//! passed over ([`crate::core::routing::Routes::install`]), so it does not matter who answers.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, select_ok};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use tokio::time::{Instant, sleep, timeout};

use super::lifetime::OnDrop;
use super::pool::Key;
use super::seed_routes::STAGGER;
use super::seeds::PlacedMap;
use super::state::Inner;
use crate::core::error::{Error, NotSent};
use crate::core::refresh::{Reason, Refresh};
use crate::core::reply::Meta;
use crate::core::retry::jittered;
use crate::core::routing::Installed;

/// Nodes of the map that are asked.
const NODES_ASKED: usize = 8;
/// Time after which the seeds are asked too.
const HEAD_START: Duration = Duration::from_millis(1500);

impl Inner {
    /// Has the map fetched in the background, unless somebody does already. `from`: who is known to have a newer one.
    pub(crate) fn refresh_soon(self: &Arc<Self>, reason: Reason, from: Option<Key>) {
        let known = self.read_routes().epoch();
        let begun = self.refresh_state().wanted(reason, known, self.now());
        let Some(mut pause) = begun else { return };
        let (inner, other) = (self.clone(), self.clone());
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

    /// Fetches the map: from `from` if that is given, from nodes that are connected, from others of the map, and from the seeds when those
    /// have nothing to say.
    pub(crate) async fn refresh(self: &Arc<Self>, from: Option<Key>) -> Result<(), Error> {
        let mut nodes = Box::pin(self.map_from_nodes(from));
        let seeds = || async { self.seeds.map(&self.pool).await.map_err(Error::from) };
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

    /// Waits until the map is as new as that of the node which sent a reply, so that it shows every split that the reply reflects.
    pub(super) async fn catch_up_with(self: &Arc<Self>, meta: &Meta, allowed: Option<Duration>) -> Result<(), Error> {
        let after = self.allowed(allowed);
        let caught_up = async {
            while self.read_routes().epoch() < meta.map_epoch {
                let from = self.read_routes().node(meta.node).map(|node| Key {
                    addr: node.addr,
                    core: 0,
                });
                if Box::pin(self.refresh(from)).await.is_err() || self.read_routes().epoch() < meta.map_epoch {
                    sleep(STAGGER).await;
                }
            }
        };
        timeout(after, caught_up)
            .await
            .map_err(|_| NotSent::Timeout { after }.into())
    }

    /// The map from the node of the known one that answers first; the last error, if there was anybody to ask.
    async fn map_from_nodes(self: &Arc<Self>, from: Option<Key>) -> Result<PlacedMap, Option<Error>> {
        let wait = self.settings.connect_timeout;
        let mut asked: FuturesUnordered<_> = self
            .order(from)
            .into_iter()
            .enumerate()
            .map(|(n, (key, node))| async move {
                sleep(STAGGER * n as u32).await;
                let connection = self.pool.get(key, node, Instant::now() + wait).await?;
                Ok(self.seeds.map_through(&self.pool, &connection).await?.1)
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

    /// Whom to ask for the map, in this order.
    fn order(&self, from: Option<Key>) -> Vec<(Key, Option<u64>)> {
        let mut nodes: Vec<(Key, Option<u64>)> = {
            let routes = self.read_routes();
            let place = |addr| Key { addr, core: 0 };
            let nodes = routes.map().nodes.iter();
            nodes.map(|node| (place(node.addr), Some(node.id))).collect()
        };
        if !nodes.is_empty() {
            let first = self.random() as usize % nodes.len();
            nodes.rotate_left(first);
        }
        let id_at = |key: Key| nodes.iter().find(|(at, _)| at.addr == key.addr).and_then(|at| at.1);
        let mut connected = self.pool.open_keys();
        if !connected.is_empty() {
            let first = self.random() as usize % connected.len();
            connected.rotate_left(first);
        }
        let connected = connected.into_iter().map(|key| (key, id_at(key)));
        let mut order: Vec<(Key, Option<u64>)> = Vec::new();
        let first = from.map(|key| (key, id_at(key)));
        for candidate in first.into_iter().chain(connected).chain(nodes.iter().copied()) {
            if order.iter().all(|(have, _)| have.addr != candidate.0.addr) {
                order.push(candidate);
            }
        }
        // Those who do not answer come last, in the order they have.
        order.sort_by_key(|(_, node)| node.is_some_and(|node| self.health.of(node).is_down()));
        order.truncate(NODES_ASKED);
        order
    }

    fn install(&self, (map, placement): PlacedMap) -> Result<(), Error> {
        let epoch = map.epoch;
        let mut routes = self.write_routes();
        let history = routes.history_of(&map);
        if history.is_lt() {
            return Ok(());
        }
        if history.is_gt() && routes.epoch() > 0 {
            tracing::warn!("the cluster was initialised again or recovered: earlier writes may be gone");
        }
        let installed = routes.install(map).map_err(|error| NotSent::Protocol {
            peer: self.settings.cluster.clone(),
            reason: error.to_string(),
        })?;
        // It has no epoch: a node refuses a request that was routed by an outdated one.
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
        drop(routes);
        tracing::debug!(epoch, ?installed, "map");
        if installed == Installed::Older {
            return Ok(());
        }
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() < shards || history.is_gt() {
            seen.resize(shards, (0, 0));
        }
        // Replies of a new shard may have come before the map that has its epoch. An index of an earlier history means nothing.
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
            self.pool.prune(|addr| nodes.iter().any(|node| node.1 == addr));
            self.health.retain(|id| nodes.iter().any(|node| node.0 == id));
        }
        Ok(())
    }
}

/// Fetches the map and looks where the seeds are every `interval` for as long as the client is there, so that one which has had nothing to
/// do for a while still finds a cluster that has moved.
pub(super) async fn refresh_periodically(inner: Weak<Inner>, interval: Duration) {
    while let Some(random) = inner.upgrade().map(|inner| inner.random()) {
        // So that clients which were started together do not go on asking together.
        sleep(jittered(interval, random)).await;
        let Some(inner) = inner.upgrade() else { break };
        inner.seeds.resolve().await;
        if let Err(error) = inner.refresh(None).await {
            tracing::debug!(%error, "no node returned a cluster map");
        }
    }
}
