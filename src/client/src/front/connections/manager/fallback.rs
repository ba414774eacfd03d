//! When connections go through a [tunnel](crate::front::transport::tunnel), and when they return to UDP.
//!
//! Every attempt to connect begins over UDP. A tunnel joins the race only after a delay, and only while no node answers over UDP, so a
//! node that is down causes none. Both share the attempt's timeout. While tunnels are in use there is no delay, and a task keeps trying
//! UDP for their connections.
//!
//! A slow handshake is no reason for a tunnel, which would cost a busy node or client two more handshakes. So any datagram that arrives
//! ends the attempt over TCP, even a mere Retry packet, and UDP gets half of the timeout. The path may still drop later datagrams, so a
//! tunnel is tried in the other half.
//!
//! A node's HTTP port is taken to have the number of its UDP port. So a forwarded port is a seed like any other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{Either, join_all, select, select_ok};
use futures_util::stream::FuturesUnordered;
use quinn::VarInt;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{Connected, ConnectionManager, Key, Link, Path};
use crate::core::error::ConnectError;
use crate::core::silence::{Hearing, LOOK, Silence};
use crate::front::connections::connection::Connection;
use crate::front::connections::seed_routes::STAGGER;
use crate::front::runtime::lifetime::OnDrop;
use crate::front::transport::tunnel::{Queues, Stream, Transport, Tunnel, Tunnels};

/// The pause between two attempts over TCP, and between two checks whether a node is still heard over UDP.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// The most addresses at which a relay is looked for.
const MAX_RELAYS: usize = 8;
/// The first and the longest interval at which UDP is tried for the connections in tunnels.
const FIRST_PROBE: Duration = Duration::from_secs(1);
const LONGEST_PROBE: Duration = Duration::from_secs(30);
/// How often a replaced connection is checked for unanswered requests, and for how long at most.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
const DRAIN: Duration = Duration::from_mins(1);

/// The error is `None` if nothing has answered.
type Attempt<T> = Result<T, Option<ConnectError>>;

impl ConnectionManager {
    /// Connects to `key` over UDP or through a tunnel.
    pub(super) async fn connect(self: &Arc<Self>, key: Key, is_repeated: bool) -> Connected {
        let udp = self.connect_over_udp(key, is_repeated);
        let Some(tunnels) = self.tunnels().filter(|_| self.transport != Transport::Udp) else {
            return udp.await;
        };
        let deadline = Instant::now() + self.connect_timeout;
        let no_answer = || ConnectError::NoAnswer {
            peer: key.addr.to_string(),
            after: self.connect_timeout,
        };
        let is_at_once = self.transport == Transport::Tcp || tunnels.is_in_use.load(Relaxed);
        let arrived = self.sockets.arrivals.next();
        let over_tcp = || Box::pin(self.connect_over_tcp(&tunnels, key, is_at_once));
        let tcp = async {
            if is_at_once {
                return over_tcp().await;
            }
            let early = async {
                let _ = timeout(self.connect_timeout / 4, head_start()).await;
                self.udp_is_silent().await;
                over_tcp().await
            };
            if let Either::Right((attempt, _)) = select(pin!(arrived), pin!(early)).await {
                return attempt;
            }
            sleep_until(deadline - self.connect_timeout / 2).await;
            self.udp_is_silent().await;
            over_tcp().await
        };
        let tcp = async { timeout_at(deadline, tcp).await.unwrap_or(Err(None)) };
        if self.transport == Transport::Tcp {
            return tcp.await.map_err(|error| error.unwrap_or_else(no_answer));
        }
        let (udp_error, tcp_error) = match select(pin!(udp), pin!(tcp)).await {
            Either::Left((Ok(connection), _)) | Either::Right((Ok(connection), _)) => return Ok(connection),
            // From where a tunnel is needed, a member's address may lead to anything.
            Either::Left((Err(error), tcp)) if is_at_once || (is_unanswered(&error) && !self.hears_udp()) => {
                match tcp.await {
                    Ok(connection) => return Ok(connection),
                    Err(tcp_error) => (error, tcp_error),
                }
            }
            Either::Left((Err(error), _))
            | Either::Right((Err(Some(error @ ConnectError::ClientCertificate { .. })), _)) => return Err(error),
            Either::Right((Err(None), udp)) => return udp.await,
            // Callers give up at the deadline, and would not learn why the relay has refused.
            Either::Right((Err(refusal), udp)) => match timeout_at(deadline - self.connect_timeout / 10, udp).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => (error, refusal),
                Err(_) => (no_answer(), refusal),
            },
        };
        Err(tcp_error.filter(|_| is_unanswered(&udp_error)).unwrap_or(udp_error))
    }

    /// The nodes that are reached through a tunnel, each with the tunnel's TCP address.
    pub(crate) fn tunneled(&self) -> BTreeMap<u64, SocketAddr> {
        let through = |open: &Arc<Connection>| Some((open.peer.node, open.peer.tunnel.as_ref()?.relay().addr));
        self.open_connections().iter().filter_map(through).collect()
    }

    /// The tunnels of the caller's runtime.
    fn tunnels(&self) -> Option<Arc<Tunnels>> {
        Some(Arc::clone(&self.lock().current()?.tunnels))
    }

    /// Whether some node is connected over UDP, and is not known to be silent.
    fn hears_udp(&self) -> bool {
        let is_heard = |open: &Arc<Connection>| open.peer.tunnel.is_none() && !open.is(Hearing::Silent);
        self.open_connections().iter().any(is_heard)
    }

    /// Completes when no node is heard over UDP.
    async fn udp_is_silent(&self) {
        while self.hears_udp() {
            sleep(FALLBACK_DELAY).await;
        }
    }

    /// `repeats`: TCP is the only way that is known to work, so it is tried until some node answers.
    async fn connect_over_tcp(
        self: &Arc<Self>,
        tunnels: &Arc<Tunnels>,
        key: Key,
        repeats: bool,
    ) -> Attempt<Arc<Connection>> {
        let usable = self.tunnels_to(tunnels, key.addr, key.node, repeats).await?;
        // A relay may be cut off from the member.
        let attempts = (0..).zip(&usable).map(|(turn, tunnel)| {
            Box::pin(async move {
                if turn > 0 {
                    sleep(STAGGER * turn).await;
                }
                let node = key.node.unwrap_or_else(|| tunnel.relay().node);
                self.dial(
                    Key {
                        node: Some(node),
                        ..key
                    },
                    Path::Tunnel(tunnel, node),
                )
                .await
                .map_err(|error| (!tunnel.queues.is_finished()).then_some(error))
            })
        });
        let (connection, _) = select_ok(attempts).await?;
        if !tunnels.is_in_use.swap(true, Relaxed) && self.transport == Transport::Auto {
            tracing::info!(addr = %key.addr, "UDP does not get through: using a tunnel over TCP");
            tokio::spawn(return_to_udp(Arc::downgrade(self), Arc::clone(tunnels)));
        }
        Ok(connection)
    }

    /// At least one tunnel that leads to a member at `addr`, the best first. A seed is reached only through a tunnel at its own address.
    async fn tunnels_to(
        self: &Arc<Self>,
        tunnels: &Tunnels,
        addr: SocketAddr,
        node: Option<u64>,
        repeats: bool,
    ) -> Attempt<Vec<Arc<Tunnel>>> {
        let usable = || {
            let mut open = tunnels.open();
            open.retain(|tunnel| node.is_some() || tunnel.relay().addr == addr);
            open.sort_by_key(|tunnel| Some(tunnel.relay().node) != node);
            Some(open).filter(|open| !open.is_empty())
        };
        if let Some(open) = usable() {
            return Ok(open);
        }
        let (_turn, addresses) = match node {
            Some(_) => {
                let turn = tunnels.opening.lock().await;
                (Some(turn), self.relay_addresses(tunnels.latest(), Some(addr)))
            }
            None => (None, vec![addr]),
        };
        if let Some(open) = usable() {
            return Ok(open);
        }
        let stream = self.open_stream(addresses, repeats).await?;
        let tunnel = Tunnel::new(stream.relay).map_err(|_| None)?;
        tunnels.add(&tunnel);
        let queues = Arc::clone(&tunnel.queues);
        tokio::spawn(keep_open(Arc::downgrade(self), Arc::downgrade(&tunnel), queues, stream));
        Ok(vec![tunnel])
    }

    /// Where a relay may be: where the last one was, at the seeds that are no member's address, and at the members.
    fn relay_addresses(&self, latest: Option<SocketAddr>, wanted: Option<SocketAddr>) -> Vec<SocketAddr> {
        let mut known: Vec<_> = latest.into_iter().chain(self.seed_routes.addresses()).collect();
        known.extend(wanted);
        if let Some(runtime) = self.lock().current() {
            known.extend(runtime.links.keys().map(|key| key.addr));
        }
        let mut addresses = Vec::new();
        for addr in known {
            if addresses.len() < MAX_RELAYS && !addresses.contains(&addr) {
                addresses.push(addr);
            }
        }
        addresses
    }

    /// Connects to a relay under each host name that its address has by now.
    async fn open_stream_at(&self, addr: SocketAddr) -> Attempt<Stream> {
        let mut refusal = None;
        for host in self.seed_routes.hosts(addr) {
            match Stream::open(addr, host, &self.identity, self.revocations()).await {
                Ok(stream) => return Ok(stream),
                Err(error) => refusal = refusal.or(error),
            }
        }
        Err(refusal)
    }

    /// Connects to the first relay that accepts the client. The next address is tried after a moment, or when one has failed.
    async fn open_stream(&self, addresses: Vec<SocketAddr>, repeats: bool) -> Attempt<Stream> {
        let open = |addr| async move {
            loop {
                match self.open_stream_at(addr).await {
                    Err(None) if repeats => sleep(FALLBACK_DELAY).await,
                    result => return result,
                }
            }
        };
        let mut left = addresses.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut refusal = None;
        loop {
            attempts.extend(left.next().map(open));
            match timeout(STAGGER, attempts.next()).await {
                Ok(Some(Ok(stream))) => {
                    self.tunnels_opened.fetch_add(1, Relaxed);
                    tracing::debug!(relay = ?stream.relay, "tunnel opened");
                    return Ok(stream);
                }
                Ok(Some(Err(Some(error @ ConnectError::ClientCertificate { .. })))) => return Err(Some(error)),
                Ok(Some(Err(error))) => refusal = refusal.or(error),
                Ok(None) => return Err(refusal),
                Err(_) => {}
            }
        }
    }

    /// Closes the connections in a tunnel for whose node `which` holds.
    fn close_tunneled(&self, tunnel: &Arc<Tunnel>, reason: &str, which: impl Fn(u64) -> bool) {
        let all: Vec<_> = self.lock().current().map_or_else(Vec::new, |runtime| {
            runtime.connections.iter().filter_map(Weak::upgrade).collect()
        });
        for connection in all {
            let is_inside = connection
                .peer
                .tunnel
                .as_ref()
                .is_some_and(|own| Arc::ptr_eq(own, tunnel));
            if is_inside && which(connection.peer.node) {
                connection.close(&format!("its tunnel has ended: {reason}"));
            }
        }
    }

    /// The open connections of the caller's runtime that are in a tunnel, by their node's address.
    fn tunneled_links(&self) -> BTreeMap<SocketAddr, Vec<(Key, Arc<Connection>)>> {
        let mut state = self.lock();
        let mut by_addr = BTreeMap::<_, Vec<_>>::new();
        for (key, link) in state.current().into_iter().flat_map(|runtime| &runtime.links) {
            if let Some(open) = Link::open(link).filter(|open| open.peer.tunnel.is_some()) {
                by_addr.entry(key.addr).or_default().push((*key, Arc::clone(open)));
            }
        }
        by_addr
    }

    /// Replaces one node's connections by ones over UDP, until an attempt fails. `is_repeated`: they take new sockets.
    async fn move_to_udp(&self, links: Vec<(Key, Arc<Connection>)>, is_repeated: bool) {
        for (key, old) in links {
            let Ok(new) = self.connect_over_udp(key, is_repeated).await else {
                return;
            };
            tracing::debug!(addr = %key.addr, core = key.core, "returned to UDP");
            self.exchange(key, &old, new);
            tokio::spawn(drain(old));
        }
    }
}

/// Waits for as long as it takes to suspect a node that sends nothing: 250 ms, or longer in a client that is short of CPU.
async fn head_start() {
    let began = Instant::now();
    let mut silence = Silence::default();
    while silence.look(0, began.elapsed()) < Hearing::Silent {
        sleep(LOOK).await;
    }
}

fn is_unanswered(error: &ConnectError) -> bool {
    matches!(error, ConnectError::NoAnswer { .. } | ConnectError::Unreachable { .. })
}

/// Carries a tunnel's datagrams, over another TCP connection whenever one ends, until the tunnel is not needed or no relay is found.
async fn keep_open(manager: Weak<ConnectionManager>, tunnel: Weak<Tunnel>, queues: Arc<Queues>, mut stream: Stream) {
    let _ended = OnDrop::new(|| {
        queues.finish();
        queues.ended.raise();
    });
    loop {
        let opened = Instant::now();
        let reason = stream.carry(&queues).await;
        tracing::debug!(reason, "a tunnel's TCP connection has ended");
        let (Some(manager), Some(tunnel), false) = (manager.upgrade(), tunnel.upgrade(), queues.is_finished()) else {
            return;
        };
        if tunnel.endpoint.open_connections() == 0 {
            return;
        }
        // A relay that closes every connection at once is not asked in a loop.
        sleep(FALLBACK_DELAY.saturating_sub(opened.elapsed())).await;
        let reopening = manager.open_stream(manager.relay_addresses(Some(tunnel.relay().addr), None), true);
        let Ok(Ok(next)) = timeout(manager.connect_timeout, reopening).await else {
            queues.finish();
            manager.close_tunneled(&tunnel, &reason, |_| true);
            return tunnel.endpoint.close(VarInt::from_u32(0), b"");
        };
        let previous = tunnel.set_relay(next.relay);
        if previous.node != next.relay.node {
            // That node is probably down. If not, it would go on sending datagrams of the size of its loopback interface.
            manager.close_tunneled(&tunnel, &reason, |node| node == previous.node);
        }
        stream = next;
    }
}

/// Tries UDP for the connections in tunnels, at growing intervals, until there are none.
async fn return_to_udp(manager: Weak<ConnectionManager>, tunnels: Arc<Tunnels>) {
    let mut interval = FIRST_PROBE;
    loop {
        sleep(interval).await;
        interval = (interval * 2).min(LONGEST_PROBE);
        let Some(manager) = manager.upgrade() else { return };
        // Cleared first, so that a connection which is opened meanwhile either is found here or starts another task.
        tunnels.is_in_use.store(false, Relaxed);
        let links = manager.tunneled_links();
        if links.is_empty() || tunnels.is_in_use.swap(true, Relaxed) {
            return;
        }
        // The other nodes share the first one's sockets.
        let moves = (0..).zip(links.into_values());
        tokio::select! {
            _ = join_all(moves.map(|(place, links)| manager.move_to_udp(links, place == 0))) => {}
            () = manager.closed.raised() => return,
        }
        if manager.tunneled_links().is_empty() {
            tracing::info!("no connection uses a tunnel any more");
            interval = FIRST_PROBE;
        }
    }
}

/// Closes a replaced connection when its requests have been answered. Its watches then resume on the new one.
async fn drain(old: Arc<Connection>) {
    let until = Instant::now() + DRAIN;
    // A caller may have taken it from the manager a moment ago.
    sleep(DRAIN_INTERVAL).await;
    while old.is_open() && old.has_unanswered() && Instant::now() < until {
        sleep(DRAIN_INTERVAL).await;
    }
    old.close("the client has returned to UDP");
}
