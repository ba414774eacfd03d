//! How replicas reach each other: calls over [`Peers`], to the core of the node that has the shard.
//!
//! Tests of replicas without a node put a [`Carrier`] in the place of the peers. Only its calls are boxed.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use generation_env::types::ids::PeerId;
use generation_env::types::view::Views;
use generation_peers::{Call, LinkState, Payload, PeerError, Peers};

use crate::pauses::Pauses;

/// Why a call has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node cannot be reached at present.
    #[error("node {0} cannot be reached")]
    Unreachable(u64),
    /// No answer came in time.
    #[error("the request timed out")]
    Timeout,
    /// The call was lost, or refused.
    #[error("{0}")]
    Failed(String),
}

/// Carries calls between replicas in a test. It may lose any of them silently.
#[async_trait(?Send)]
pub trait Carrier: 'static {
    /// See [`Transport::call`].
    async fn call(
        self: Rc<Self>,
        node: u64,
        shard: u16,
        kind: u8,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError>;

    /// See [`Transport::notify`].
    fn notify(self: Rc<Self>, node: u64, shard: u16, kind: u8, payload: Bytes);

    /// See [`Transport::is_alive`].
    fn is_alive(&self, node: u64) -> bool;
}

/// Calls from one core to the other nodes.
#[derive(Clone)]
pub struct Transport {
    medium: Medium,
    pauses: Rc<Pauses>,
}

#[derive(Clone)]
enum Medium {
    Peers { peers: Peers, views: Views },
    Carrier(Rc<dyn Carrier>),
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl Transport {
    /// Over `peers`, to the nodes of the newest of `views`.
    pub fn new(peers: Peers, views: Views) -> Self {
        Self::of(Medium::Peers { peers, views })
    }

    /// Over a test's carrier.
    pub fn over(carrier: impl Carrier) -> Self {
        Self::of(Medium::Carrier(Rc::new(carrier)))
    }

    fn of(medium: Medium) -> Self {
        let pauses = Rc::default();
        Self { medium, pauses }
    }

    /// The pauses that the leaders of this core share.
    pub(crate) const fn pauses(&self) -> &Rc<Pauses> {
        &self.pauses
    }

    /// See [`Peers::is_expelled`].
    pub fn is_expelled(&self) -> bool {
        matches!(&self.medium, Medium::Peers { peers, .. } if peers.is_expelled())
    }

    /// See [`Peers::has_exited`].
    pub fn has_exited(&self, node: u64) -> bool {
        matches!(&self.medium, Medium::Peers { peers, .. } if peers.has_exited(node))
    }

    /// The core of `node` that has `shard`.
    pub fn at(&self, node: u64, shard: u16) -> Option<PeerId> {
        self.route(node, shard).map(|(_, to)| to)
    }

    #[inline]
    fn route(&self, node: u64, shard: u16) -> Option<(&Peers, PeerId)> {
        let Medium::Peers { peers, views } = &self.medium else {
            return None;
        };
        let core = views.core(node, shard)?;
        Some((peers, PeerId { node, core }))
    }

    /// Asks the replicas of `shard` on `node`. Ends at `deadline` at the latest.
    pub fn call(&self, node: u64, shard: u16, kind: u8, payload: Bytes, deadline: Instant) -> Answer {
        self.call_in_pieces(node, shard, kind, payload.into(), deadline)
    }

    /// As [`Transport::call`], for a payload in pieces.
    pub fn call_in_pieces(&self, node: u64, shard: u16, kind: u8, payload: Payload, deadline: Instant) -> Answer {
        Answer(if let Medium::Carrier(carrier) = &self.medium {
            Awaited::Carried(Rc::clone(carrier).call(node, shard, kind, payload.into_bytes(), deadline))
        } else if let Some((peers, to)) = self.route(node, shard) {
            Awaited::Peer(node, peers.call_in_pieces(to, shard, kind, payload, deadline))
        } else {
            Awaited::Unreachable(node)
        })
    }

    /// As [`Transport::call_in_pieces`], for a short request that may be repeated. It may be lost until its deadline,
    /// also where losses are [reported](Transport::reports_loss).
    pub fn call_unreliably(&self, node: u64, shard: u16, kind: u8, payload: Payload, deadline: Instant) -> Answer {
        let Some((peers, to)) = self.route(node, shard) else {
            return self.call_in_pieces(node, shard, kind, payload, deadline);
        };
        let call = peers.call_unreliably(to, shard, kind, payload, deadline);
        Answer(Awaited::Peer(node, call))
    }

    /// Tells the replicas of `shard` on `node` something that may be lost, and that may wait for the next message to
    /// that node.
    pub fn notify(&self, node: u64, shard: u16, kind: u8, payload: Bytes) {
        if let Medium::Carrier(carrier) = &self.medium {
            Rc::clone(carrier).notify(node, shard, kind, payload);
        } else if let Some((peers, to)) = self.route(node, shard) {
            // It may be lost.
            let _ = peers.send_along(to, shard, kind, payload);
        }
    }

    /// As [`Transport::notify`], without waiting for other traffic.
    pub fn notify_at_once(&self, node: u64, shard: u16, kind: u8, payload: Bytes) {
        let Some((peers, to)) = self.route(node, shard) else {
            return self.notify(node, shard, kind, payload);
        };
        // It may be lost.
        let _ = peers.send(to, shard, kind, payload);
    }

    /// Whether a node was heard of lately. A hint: it may be wrong either way.
    pub fn is_alive(&self, node: u64) -> bool {
        match &self.medium {
            Medium::Peers { peers, .. } => peers.is_alive(node),
            Medium::Carrier(carrier) => carrier.is_alive(node),
        }
    }

    /// Whether a call that is lost always ends with an error. If not, only a short deadline reveals the loss of an append.
    pub const fn reports_loss(&self) -> bool {
        matches!(self.medium, Medium::Peers { .. })
    }

    /// The state of the link that carries `shard`'s calls to `node`; the default where nothing is known.
    pub fn link(&self, node: u64, shard: u16) -> LinkState {
        let route = self.route(node, shard);
        let state = route.and_then(|(peers, to)| peers.link_state(to, shard));
        state.unwrap_or_default()
    }
}

/// The future answer to a call.
#[must_use = "a call is given up when its answer is dropped"]
pub struct Answer(Awaited);

enum Awaited {
    Peer(u64, Call),
    Unreachable(u64),
    Carried(LocalBoxFuture<'static, Result<Bytes, CallError>>),
}

impl Future for Answer {
    type Output = Result<Bytes, CallError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            Awaited::Peer(node, call) => Pin::new(call).poll(context).map_err(|error| match error {
                PeerError::Unknown | PeerError::Unreachable | PeerError::Stopped => CallError::Unreachable(*node),
                PeerError::Timeout { .. } => CallError::Timeout,
                PeerError::TooLarge(_) | PeerError::Busy | PeerError::Lost { .. } | PeerError::Refused(_) => {
                    CallError::Failed(error.to_string())
                }
            }),
            Awaited::Unreachable(node) => Poll::Ready(Err(CallError::Unreachable(*node))),
            Awaited::Carried(call) => call.as_mut().poll(context),
        }
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answer").finish_non_exhaustive()
    }
}
