//! The two directions of one tunnel, between its TLS stream and a UDP socket of its own.
//!
//! Nothing is queued here. While the client does not read, the members' datagrams fill the socket's small buffer and are dropped, which
//! QUIC takes for congestion.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_proto::close_code;
use generation_proto::map::{Map, Node, NodeState};
use generation_proto::tunnel::{MAX_FRAME_LEN, MAX_PAYLOAD_LEN, TunnelFrame};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::own_address::OwnAddress;
use crate::backend::Closed;
use crate::caller::Caller;
use crate::mutex::lock;
use crate::pipe::Pipe;
use crate::state::{AppState, Routes};

/// The sizes that are asked for the UDP socket's buffers. The kernel doubles them.
const RECEIVE_BUFFER_BYTES: usize = 96 << 10;
const SEND_BUFFER_BYTES: usize = 32 << 10;

/// Datagrams are gathered for one write until they have this many bytes.
const BATCH_BYTES: usize = 15 << 10;

/// The memory of a tunnel beyond that of any connection: the UDP socket's buffers, a frame in each direction, and a batch with its
/// encrypted copy.
pub(super) const BUFFER_BYTES: usize =
    2 * (RECEIVE_BUFFER_BYTES + SEND_BUFFER_BYTES) + 2 * MAX_FRAME_LEN + 2 * (BATCH_BYTES + MAX_FRAME_LEN);

/// Silence after which the client is gone. A client's QUIC connections send something every 3 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long datagrams wait for a newer map, as while the node stops. Then the known one is used.
const MAP_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) fn closed(code: u32, reason: impl Into<String>) -> Closed {
    let reason = reason.into();
    Closed { code, reason }
}

/// See the module.
pub(super) struct Relay {
    state: AppState,
    /// The node as its own client, for the map.
    own: Caller,
    socket: UdpSocket,
    own_address: OwnAddress,
    is_between_nodes: fn(&[u8]) -> bool,
    /// The members that datagrams were sent to, by address.
    members: Mutex<HashMap<SocketAddr, u64>>,
    pinged: Notify,
}

impl Relay {
    /// Opens a socket beside the node's, which is at `listen`.
    pub(super) async fn open(
        state: &AppState,
        own: Caller,
        listen: SocketAddr,
        is_between_nodes: fn(&[u8]) -> bool,
    ) -> Result<Self, Closed> {
        let socket = bind(listen.ip())
            .map_err(|error| closed(close_code::CROWDED, format!("the node cannot open a socket: {error}")))?;
        let routes = routes(state, &own).await?;
        let advertised = routes.map.node(state.node().id).map_or(listen, |node| node.addr);
        Ok(Self {
            state: state.clone(),
            own: own.with_timeout(MAP_TIMEOUT),
            socket,
            own_address: OwnAddress::new(listen, advertised.ip()),
            is_between_nodes,
            members: Mutex::default(),
            pinged: Notify::new(),
        })
    }

    /// The port from which members get the client's datagrams.
    pub(super) fn port(&self) -> u16 {
        self.socket.local_addr().map_or(0, |address| address.port())
    }

    /// Relays in both directions, and returns what the client is to be told at the end. The stream then is at the end of a frame.
    pub(super) async fn run(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        client: &Pipe,
        mut stop: watch::Receiver<bool>,
    ) -> Option<Closed> {
        let (reader, mut writer) = tokio::io::split(stream);
        let withdrawn = async {
            match client.closed().await {
                // The node's last replies are still to be relayed, and the server stops right after it.
                Closed {
                    code: close_code::SHUTTING_DOWN | close_code::STOPPED,
                    ..
                } => std::future::pending().await,
                withdrawn => withdrawn,
            }
        };
        let (end, ending) = watch::channel(false);
        let upstream = async {
            let reason = tokio::select! {
                biased;
                withdrawn = withdrawn => Some(withdrawn),
                _ = stop.changed() => Some(closed(close_code::SHUTTING_DOWN, "the node is stopping")),
                reason = self.relay_to_members(reader) => reason,
            };
            end.send_replace(true);
            Ok(reason)
        };
        let ended = tokio::try_join!(upstream, self.relay_to_client(&mut writer, ending));
        ended.ok().and_then(|(reason, ())| reason)
    }

    /// The address of a member's client port, in the form that the socket takes.
    fn address_of(&self, routes: &Routes, node: u64) -> Option<SocketAddr> {
        if node == self.state.node().id {
            return Some(self.own_address.destination());
        }
        let member = routes
            .map
            .node(node)
            .filter(|member| !is_replaced(&routes.map, member))?;
        let address = member.addr;
        Some(match (self.own_address.destination(), address) {
            (SocketAddr::V6(_), SocketAddr::V4(address)) => (address.ip().to_ipv6_mapped(), address.port()).into(),
            _ => address,
        })
    }

    /// Returns when the client has left, or with the reason to close the tunnel.
    async fn relay_to_members(&self, mut reader: impl AsyncRead + Unpin) -> Option<Closed> {
        let mut buffer = vec![0; MAX_FRAME_LEN];
        let mut len = 0;
        loop {
            match timeout(IDLE_TIMEOUT, reader.read(&mut buffer[len..])).await {
                Ok(Ok(read @ 1..)) => len += read,
                Ok(_) => return None,
                Err(_) => return Some(closed(close_code::TIMEOUT, "the tunnel was idle")),
            }
            let mut rest = &buffer[..len];
            if let Err(reason) = self.send_frames(&mut rest).await {
                return Some(reason);
            }
            let left = rest.len();
            buffer.copy_within(len - left..len, 0);
            len = left;
        }
    }

    /// Takes the complete frames off `bytes`.
    async fn send_frames(&self, bytes: &mut &[u8]) -> Result<(), Closed> {
        let routes = routes(&self.state, &self.own).await?;
        lock(&self.members).retain(|address, node| self.address_of(&routes, *node) == Some(*address));
        let malformed = |reason: String| closed(close_code::PROTOCOL, reason);
        while let Some(frame) = TunnelFrame::take(bytes).map_err(|error| malformed(error.to_string()))? {
            match frame {
                TunnelFrame::Datagram { node, payload } => match self.address_of(&routes, node) {
                    Some(address) if !(self.is_between_nodes)(payload) => {
                        lock(&self.members).insert(address, node);
                        // QUIC repairs a datagram that the kernel refuses, as any other loss.
                        let _ = self.socket.send_to(payload, address).await;
                    }
                    _ => _ = self.state.counters().tunnel_datagrams_refused.fetch_add(1, Relaxed),
                },
                TunnelFrame::Ping => self.pinged.notify_one(),
                _ => return Err(malformed("only a node sends this frame".to_owned())),
            }
        }
        Ok(())
    }

    /// Runs until `ending` is set, and then passes on what has arrived. It fails if the client has gone or does not read.
    async fn relay_to_client(
        &self,
        writer: &mut (impl AsyncWrite + Unpin),
        mut ending: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let mut datagram = vec![0; MAX_PAYLOAD_LEN];
        let mut out = Vec::with_capacity(BATCH_BYTES + MAX_FRAME_LEN);
        let node = self.state.node().id;
        TunnelFrame::Ready { node }.encode(&mut out);
        loop {
            let is_last = *ending.borrow();
            self.gather(&mut datagram, &mut out);
            if !out.is_empty() {
                let written = timeout(self.state.config().io_timeout, async {
                    writer.write_all(&out).await?;
                    writer.flush().await
                });
                written.await.inspect_err(|_| {
                    self.state.counters().connections_timed_out.fetch_add(1, Relaxed);
                })??;
                out.clear();
            }
            if is_last {
                return Ok(());
            }
            tokio::select! {
                readable = self.socket.readable() => readable?,
                () = self.pinged.notified() => TunnelFrame::Ping.encode(&mut out),
                _ = ending.changed() => {}
            }
            // Waiting for readiness is not counted by tokio, so datagrams that are dropped could keep the thread.
            tokio::task::consume_budget().await;
        }
    }

    /// Appends the members' datagrams that have arrived, up to a batch. Those of anyone else are dropped.
    fn gather(&self, datagram: &mut [u8], out: &mut Vec<u8>) {
        let members = lock(&self.members);
        while out.len() < BATCH_BYTES
            && let Ok((len, source)) = self.socket.try_recv_from(datagram)
        {
            let own = || self.own_address.is_source(source).then(|| self.state.node().id);
            let Some(node) = members.get(&source).copied().or_else(own) else {
                self.state.counters().tunnel_datagrams_refused.fetch_add(1, Relaxed);
                return;
            };
            let payload = &datagram[..len];
            TunnelFrame::Datagram { node, payload }.encode(out);
        }
    }
}

/// The map, which is at most a second old. A node that was removed relays nothing, since it learns of no revocation.
async fn routes(state: &AppState, own: &Caller) -> Result<Arc<Routes>, Closed> {
    let routes = state.routes(own, 0).await;
    let routes = routes.map_err(|error| closed(close_code::SHUTTING_DOWN, error.message))?;
    match routes.map.node(state.node().id) {
        Some(own) if own.state == NodeState::Down => {
            Err(closed(close_code::WRONG_NODE, "the node was removed from its cluster"))
        }
        _ => Ok(routes),
    }
}

/// Whether a member is down, and a running one has its address. Replies are attributed by their address, so only the latter is sent to.
fn is_replaced(map: &Map, member: &Node) -> bool {
    let runs_there = |other: &Node| other.addr == member.addr && other.state != NodeState::Down;
    member.state == NodeState::Down && map.nodes.iter().any(runs_there)
}

fn bind(ip: IpAddr) -> io::Result<UdpSocket> {
    let address = SocketAddr::new(ip, 0);
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    if ip.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}
