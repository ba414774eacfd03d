//! A tunnel: a QUIC endpoint whose datagrams travel over a TCP connection to one node, the *relay*, which passes them on to any member.
//!
//! The endpoint outlives its TCP connection. When another one is opened, also to another relay, the members see the client move to
//! another address, and its QUIC connections go on. The connection manager decides when tunnels are opened and replaced.

mod socket;
mod stream;

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use quinn::Endpoint;
use tokio::time::timeout;

pub(crate) use self::socket::{Queues, address_of};
pub(crate) use self::stream::{Relay, Stream};
use super::quic::endpoint_on;

/// The longest wait of a closing client for its relay to close the TCP connection too.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// How a client's QUIC datagrams reach the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Transport {
    /// Over UDP, and over TCP while no node answers over UDP.
    #[default]
    Auto,
    /// Only over UDP.
    Udp,
    /// Only over TCP, to the HTTP port of a node that relays them.
    Tcp,
}

/// See the module. It ends when it is dropped and its last QUIC connection has been closed.
#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) endpoint: Endpoint,
    pub(crate) queues: Arc<Queues>,
    relay: Mutex<Relay>,
}

impl Tunnel {
    pub(crate) fn new(relay: Relay) -> std::io::Result<Arc<Self>> {
        let (socket, queues) = socket::open();
        Ok(Arc::new(Self {
            endpoint: endpoint_on(socket)?,
            queues,
            relay: Mutex::new(relay),
        }))
    }

    pub(crate) fn relay(&self) -> Relay {
        *lock(&self.relay)
    }

    /// Records another relay, and returns the previous one.
    pub(crate) fn set_relay(&self, relay: Relay) -> Relay {
        std::mem::replace(&mut lock(&self.relay), relay)
    }

    /// Sends what is queued, and closes the TCP connection.
    pub(crate) async fn close(&self) {
        self.queues.finish();
        // Members that are not told find out by the client's silence.
        let _ = timeout(CLOSE_TIMEOUT, self.queues.ended.raised()).await;
    }
}

/// The tunnels of one runtime.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    all: Mutex<Vec<Weak<Tunnel>>>,
    /// Held while a tunnel is opened that any member's connections could use.
    pub(crate) opening: tokio::sync::Mutex<()>,
    /// Whether connections use a tunnel, or did when UDP was last tried for them.
    pub(crate) is_in_use: AtomicBool,
    /// Where the latest tunnel was opened.
    latest: Mutex<Option<SocketAddr>>,
}

impl Tunnels {
    pub(crate) fn add(&self, tunnel: &Arc<Tunnel>) {
        *lock(&self.latest) = Some(tunnel.relay().addr);
        let mut all = lock(&self.all);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(tunnel));
    }

    pub(crate) fn open(&self) -> Vec<Arc<Tunnel>> {
        let all = lock(&self.all);
        let open = all.iter().filter_map(Weak::upgrade);
        open.filter(|tunnel| !tunnel.queues.ended.is_raised()).collect()
    }

    pub(crate) fn latest(&self) -> Option<SocketAddr> {
        *lock(&self.latest)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
