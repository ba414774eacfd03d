//! The seeds: names of nodes to start from, their addresses, and the map from whichever answers first.
//!
//! Names are resolved when the client starts, each time no node of the map answers, and every now and then. All addresses of a name
//! are tried. A resolver that fails does not take away the addresses it gave before.
//!
//! A node that was removed from its cluster is only asked who the members are. One that is in no cluster yet counts only if no other answers,
//! and so does one that is cut off from the majority, because its leaders and its view of the nodes are wrong.

use std::collections::HashSet;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join_all, select_ok};
use futures_util::stream::FuturesUnordered;
use generation_proto::map::NodeState;
use generation_proto::placement::Placement;
use generation_proto::{Map, Operation, Reply, Request, RequestOptions, Status};
use tokio::time::{Instant, sleep, timeout};

use crate::core::error::{ConnectError, Error, NotSent};
use crate::front::connections::answer::{lost, protocol_error};
use crate::front::connections::connection::Connection;
use crate::front::connections::manager::{ConnectionManager, Key};
use crate::front::connections::seed_routes::STAGGER;

/// How long other nodes are asked for a better map than that of a node which is cut off, beside the round trips of a handshake.
const CUT_OFF_WAIT: Duration = Duration::from_millis(500);

/// Most nodes that are tried from the map of one that was removed or is cut off.
const MEMBERS_ASKED: usize = 16;

/// Resolves a seed to addresses. The default uses the system's resolver; implement this trait for another kind of service discovery.
///
/// ```
/// use generation_client::{Client, Resolve, Resolving};
///
/// struct Fixed;
///
/// impl Resolve for Fixed {
///     fn resolve<'r>(&'r self, seed: &'r str) -> Resolving<'r> {
///         Box::pin(async move {
///             match seed {
///                 "cache" => Ok(vec![([10, 0, 0, 1], 7400).into(), ([10, 0, 0, 2], 7400).into()]),
///                 other => Err(std::io::Error::other(format!("nobody is called {other}"))),
///             }
///         })
///     }
/// }
///
/// let builder = Client::builder().seed("cache").resolver(Fixed);
/// ```
pub trait Resolve: Send + Sync {
    /// Resolves `seed`, which is passed as it was configured. The addresses are tried in order, with a short delay between them.
    fn resolve<'r>(&'r self, seed: &'r str) -> Resolving<'r>;
}

/// The future that [`Resolve::resolve`] returns.
pub type Resolving<'r> = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'r>>;

/// Asks the system about `HOST:PORT`.
struct System;

impl Resolve for System {
    fn resolve<'r>(&'r self, seed: &'r str) -> Resolving<'r> {
        Box::pin(async move { Ok(tokio::net::lookup_host(seed).await?.collect()) })
    }
}

/// Whoever is asked for addresses.
#[derive(Clone)]
pub(crate) struct Resolver(Arc<dyn Resolve>);

impl Resolver {
    pub(crate) fn new(resolve: impl Resolve + 'static) -> Self {
        Self(Arc::new(resolve))
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Self::new(System)
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

/// The seeds of one client.
pub(crate) struct Seeds {
    all: Vec<Seed>,
    resolver: Resolver,
    /// Time for a resolver's answer, and for an address's.
    wait: Duration,
    /// The client is for the seed itself, and takes its map even if it was removed.
    is_direct: bool,
    /// The node whose map was last taken.
    answered: AtomicU64,
}

/// A map, and the node that has sent it.
type Sent = (u64, PlacedMap);

struct Seed {
    name: String,
    /// The addresses it had when it was last resolved.
    known: Mutex<Vec<SocketAddr>>,
}

impl Seeds {
    pub(crate) fn new(names: Vec<String>, resolver: Resolver, wait: Duration, is_direct: bool) -> Self {
        let seed = |name| Seed {
            name,
            known: Mutex::default(),
        };
        Self {
            all: names.into_iter().map(seed).collect(),
            resolver,
            wait,
            is_direct,
            answered: AtomicU64::new(0),
        }
    }

    /// The id of the node that has answered [`Seeds::map`].
    #[cfg(feature = "internal")]
    pub(crate) fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// The map from whichever seed answers first, and what is wrong with each where none does.
    pub(crate) async fn map(&self, manager: &Arc<ConnectionManager>) -> Result<PlacedMap, ConnectError> {
        let attempts = self.all.iter().map(|seed| self.map_from(manager, seed));
        let (node, map) = first_of_cluster(attempts)
            .await
            .map_err(|mut errors| match errors.len() {
                1 => errors.remove(0),
                _ => ConnectError::NoSeed(errors),
            })?;
        self.answered.store(node, Ordering::Relaxed);
        if self.all.len() > 1 && manager.seed_routes.of(node).is_some() {
            // The other seeds may be the published ports of the other nodes.
            let _ = timeout(STAGGER, self.resolve(manager)).await;
            let known = self.all.iter().flat_map(|seed| seed.known().clone());
            manager.seed_routes.set_unlisted(
                known
                    .filter(|addr| map.0.nodes.iter().all(|node| node.addr != *addr))
                    .collect(),
            );
        }
        Ok(map)
    }

    /// The map of the connected node or, if that was removed from the cluster or is cut off, of a member that it names.
    pub(crate) async fn map_through(
        &self,
        manager: &Arc<ConnectionManager>,
        connection: &Arc<Connection>,
    ) -> Result<Sent, Error> {
        let node = connection.peer.node;
        let map = fetch_map(connection, self.wait).await?;
        let was_removed = is_removed(node, &map.0);
        if self.is_direct || !(was_removed || is_cut_off(&map.0)) {
            return Ok((node, map));
        }
        let removed = || {
            Error::from(ConnectError::Removed {
                peer: connection.peer.addr.clone(),
                node,
            })
        };
        let others = map.0.nodes.iter().filter(|other| other.id != node).take(MEMBERS_ASKED);
        let others: Vec<(u64, Key)> = others.map(|other| (other.id, Key::of_node(other))).collect();
        let attempts = others.into_iter().map(|(id, key)| async move {
            let connection = manager.get(key, Instant::now() + self.wait).await?;
            match fetch_map(&connection, self.wait).await? {
                map if is_removed(id, &map.0) || (!was_removed && (map.0.epoch == 0 || is_cut_off(&map.0))) => {
                    Err(removed())
                }
                map => Ok((id, map)),
            }
        });
        if was_removed {
            return first_of_cluster(attempts).await.map_err(|_| removed());
        }
        let wait = (CUT_OFF_WAIT + 4 * connection.rtt()).min(self.wait / 2);
        let better = timeout(wait, select_ok(attempts.map(Box::pin))).await;
        Ok(better
            .ok()
            .and_then(Result::ok)
            .map_or((node, map), |(better, _)| better))
    }

    /// Looks where the seeds are now, for when they are needed and the resolver does not answer.
    pub(crate) async fn resolve(&self, manager: &ConnectionManager) {
        // `locate` notes what it finds.
        let located = join_all(self.all.iter().map(|seed| self.locate(manager, seed))).await;
        for error in located.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot resolve a seed");
        }
    }

    async fn map_from(&self, manager: &Arc<ConnectionManager>, seed: &Seed) -> Result<Sent, ConnectError> {
        let attempts = self.locate(manager, seed).await?.into_iter().map(|addr| async move {
            let map = async {
                let connection = manager.get(Key::of_seed(addr), Instant::now() + self.wait).await?;
                let sent = self.map_through(manager, &connection).await?;
                if let Some(node) = sent.1.0.node(connection.peer.node).filter(|node| node.addr != addr) {
                    manager.add_seed_route(addr, node);
                }
                Ok(sent)
            };
            map.await.map_err(|error| not_usable(addr, error))
        });
        first_of_cluster(attempts)
            .await
            .map_err(|mut errors| match errors.len() {
                1 => errors.remove(0),
                _ => ConnectError::NoAddress {
                    seed: seed.name.clone(),
                    errors,
                },
            })
    }

    /// Where the seed is now, or, when that cannot be found out, where it was.
    async fn locate(&self, manager: &ConnectionManager, seed: &Seed) -> Result<Vec<SocketAddr>, ConnectError> {
        let reason = match timeout(self.wait, self.resolver.0.resolve(&seed.name)).await {
            Ok(Ok(mut addresses)) if !addresses.is_empty() => {
                let mut known = HashSet::new();
                addresses.retain(|addr| known.insert(*addr));
                seed.known().clone_from(&addresses);
                manager.seed_routes.set_resolved(&seed.name, &addresses);
                return Ok(addresses);
            }
            Ok(Ok(_)) => "no addresses found".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the resolver timed out".to_owned(),
        };
        let known = seed.known().clone();
        if known.is_empty() {
            return Err(ConnectError::Resolve {
                seed: seed.name.clone(),
                reason,
            });
        }
        tracing::debug!(
            seed = seed.name,
            reason,
            "cannot resolve a seed: using its previous addresses"
        );
        Ok(known)
    }
}

impl Seed {
    fn known(&self) -> std::sync::MutexGuard<'_, Vec<SocketAddr>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts the attempts a moment apart. Returns the first map of a node in a cluster, or else the first of any node, or else all errors.
fn first_of_cluster<E>(
    attempts: impl Iterator<Item = impl Future<Output = Result<Sent, E>>>,
) -> impl Future<Output = Result<Sent, Vec<E>>> {
    let staggered = (0..).zip(attempts).map(|(n, attempt)| async move {
        sleep(STAGGER * n).await;
        attempt.await
    });
    let mut attempts: FuturesUnordered<_> = staggered.collect();
    async move {
        let mut outside = None;
        let mut errors = Vec::new();
        while let Some(result) = attempts.next().await {
            match result {
                // It is new, or has lost its disk.
                Ok(sent) if sent.1.0.epoch == 0 => outside = outside.or(Some(sent)),
                Ok(sent) => return Ok(sent),
                Err(error) => errors.push(error),
            }
        }
        outside.ok_or(errors)
    }
}

/// Whether the node that has sent a map was removed from the cluster. No other node lists itself as down.
fn is_removed(sender: u64, map: &Map) -> bool {
    map.node(sender).is_some_and(|node| node.state == NodeState::Down)
}

/// Whether the node that has sent a map is in contact with no majority of the nodes.
fn is_cut_off(map: &Map) -> bool {
    let down = map.nodes.iter().filter(|node| node.state == NodeState::Down).count();
    down > 0 && 2 * down >= map.nodes.len()
}

/// Why there is no map from an address.
fn not_usable(addr: SocketAddr, error: Error) -> ConnectError {
    match error {
        Error::NotSent(NotSent::Connect(error)) => *error,
        other => ConnectError::Handshake {
            peer: addr.to_string(),
            reason: other.to_string(),
        },
    }
}

/// A map, and the placement of the databases that came with it.
pub(crate) type PlacedMap = (Map, Placement);

/// Fetches a node's copy of the map.
async fn fetch_map(connection: &Arc<Connection>, wait: Duration) -> Result<PlacedMap, Error> {
    let peer = connection.peer.addr.as_str();
    let request = |id, out: &mut _| {
        Request {
            id,
            options: RequestOptions::default(),
            operation: Operation::Map,
        }
        .encode(out);
    };
    let frame = connection
        .request(None, 64, [Instant::now() + wait; 2].into(), request)
        .await
        .map_err(|loss| lost(loss, peer, false, wait))?;
    let reply = Reply::decode(&frame).map_err(|error| protocol_error(peer, false, &error.to_string()))?;
    if reply.meta.status() != Some(Status::Ok) {
        return Err(NotSent::Other {
            peer: peer.to_owned(),
            code: reply.meta.status,
            message: reply.options.message.unwrap_or("no map").to_owned(),
        }
        .into());
    }
    Map::decode_placed(reply.body).map_err(|error| protocol_error(peer, false, &error.to_string()))
}
