//! Moves datagrams between a core's UDP socket and its QUIC driver, which does no I/O of its own.
//!
//! This is the first and the last step of every native request. A turn fetches a bounded number of datagrams and gives them to the driver.
//! At its end, it sends what the driver has produced, in batches for generic segmentation offload (GSO).
//!
//! There are two exceptions. A datagram that belongs to a connection of another core is passed to that core over the mesh. A datagram for a
//! *relayed address*, which stands for a node that cannot be reached directly, goes through a third node over a peer connection
//! instead of being sent through the socket.

use std::time::Instant;

use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::MeshMessage;
use generation_env::types::stats::NodeStats;
use generation_env::{Datagram, Env, Transmit};
use generation_peers::{Peers, relayed};
use generation_quic::{Driver, DriverConfig, ServerCrypto};

/// GSO batches sent in one turn before new input is read.
const BATCHES_PER_TURN: usize = 256;

/// The QUIC driver of one core, with the buffers for its incoming and outgoing datagrams.
pub(super) struct Socket {
    pub(super) driver: Driver,
    datagrams_per_turn: usize,
    datagrams: Vec<Datagram>,
    buffer: Vec<u8>,
    /// The GSO batch in `buffer`, if the socket had no room for it.
    unsent: Option<Transmit>,
}

impl Socket {
    pub(super) fn new(env: &Env, config: &CoreConfig) -> Self {
        Self::with_server(env, config, Some(config.crypto.clone()))
    }

    /// One that accepts no connection.
    pub(super) fn for_dialling(env: &Env, config: &CoreConfig) -> Self {
        Self::with_server(env, config, None)
    }

    fn with_server(env: &Env, config: &CoreConfig, server: Option<ServerCrypto>) -> Self {
        let mut seed = [0; 32];
        env.fill_random(&mut seed);
        Self {
            driver: Driver::new(DriverConfig {
                core: env.core(),
                cores: env.cores(),
                seed,
                secret: config.secret,
                server,
                mtu_discovery: config.mtu_discovery,
                limits: config.quic_limits.clone(),
            }),
            datagrams_per_turn: config.node_limits.datagrams_per_turn,
            datagrams: Vec::new(),
            buffer: Vec::new(),
            unsent: None,
        }
    }

    /// Takes a turn's datagrams from the socket. Returns whether there may be more.
    pub(super) fn fetch(&mut self, env: &Env, stats: &mut NodeStats) -> bool {
        let count = env.receive(self.datagrams_per_turn, &mut self.datagrams);
        stats.datagrams_received += count as u64;
        stats.turns += u64::from(count > 0);
        count == self.datagrams_per_turn
    }

    /// Gives the fetched datagrams to the driver, and forwards those that belong to connections of other cores.
    pub(super) fn receive(&mut self, env: &Env, now: Instant, stats: &mut NodeStats) {
        if self.datagrams.is_empty() {
            return;
        }
        for datagram in self.datagrams.drain(..) {
            let remote = datagram.remote;
            let local_ip = datagram.local_ip;
            let ecn = datagram.ecn;
            if relayed::peer_at(remote).is_some() {
                // Only a peer's connection may carry a relayed datagram.
                stats.datagrams_dropped += 1;
                continue;
            }
            if let Err(misrouted) = self
                .driver
                .handle_datagram(now, remote, local_ip, ecn, datagram.payload)
            {
                let payload = misrouted.payload;
                let message = MeshMessage::Datagram(Datagram { payload, ..datagram });
                // If the queue is full, the datagram is dropped as it would be at a full socket, and QUIC retransmits its data.
                match env.mesh_send(misrouted.core, message) {
                    Ok(()) => stats.datagrams_forwarded += 1,
                    Err(_) => stats.datagrams_dropped += 1,
                }
            }
        }
    }

    /// Handles a datagram that another core has passed on.
    pub(super) fn receive_from_core(&mut self, now: Instant, datagram: Datagram, stats: &mut NodeStats) {
        let handled =
            self.driver
                .handle_datagram(now, datagram.remote, datagram.local_ip, datagram.ecn, datagram.payload);
        stats.datagrams_dropped += u64::from(handled.is_err());
    }

    /// Flushes every connection. Returns whether there is more to send at once.
    pub(super) fn transmit(&mut self, env: &Env, peers: &Peers, now: Instant, stats: &mut NodeStats) -> bool {
        if self.unsent.is_none() && !self.driver.has_transmits() {
            return false;
        }
        let mut has_relayed = false;
        for _ in 0..BATCHES_PER_TURN {
            let transmit = match self.unsent.take() {
                Some(transmit) => transmit,
                None => match self.driver.poll_transmit(now, &mut self.buffer) {
                    Some(transmit) => Transmit {
                        remote: transmit.remote,
                        local_ip: transmit.local_ip,
                        ecn: transmit.ecn,
                        segment_size: transmit.segment_size,
                    },
                    None => return has_relayed,
                },
            };
            if let Some(peer) = relayed::peer_at(transmit.remote) {
                for datagram in self.buffer.chunks(transmit.segment_size.unwrap_or(usize::MAX)) {
                    peers.send_relayed(now, peer, datagram);
                }
                has_relayed = true;
                continue;
            }
            if !env.transmit(&transmit, &self.buffer) {
                // The environment wakes the core when the socket has room.
                self.unsent = Some(transmit);
                return has_relayed;
            }
            stats.trains_sent += 1;
            stats.sends_refused = env.refused_sends();
            stats.sent_bytes += self.buffer.len() as u64;
        }
        true
    }
}
