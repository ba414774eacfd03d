//! How replicas reach each other: calls over [`Peers`], to the core of the node that has the shard.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;

use super::network::{CallError, Transport};
use super::replica::Replica;
use crate::peers::{Call, LinkState, Payload, PeerError, PeerId, Peers};
use crate::types::view::Views;

/// Calls from one core to the other nodes.
#[derive(Debug, Clone)]
pub struct PeerTransport {
    peers: Peers,
    views: Views,
}

impl PeerTransport {
    /// See [`Peers::is_expelled`].
    pub(crate) fn is_expelled(&self) -> bool {
        self.peers.is_expelled()
    }

    /// Over `peers`, to the nodes of the newest of `views`.
    pub const fn new(peers: Peers, views: Views) -> Self {
        Self { peers, views }
    }

    /// The core of `node` that has `shard`.
    pub fn at(&self, node: u64, shard: u16) -> Option<PeerId> {
        let core = self.views.core(node, shard)?;
        Some(PeerId { node, core })
    }
}

impl Transport for PeerTransport {
    fn call(
        &self,
        node: u64,
        shard: u16,
        kind: u8,
        payload: Bytes,
        deadline: Instant,
    ) -> impl Future<Output = Result<Bytes, CallError>> {
        self.call_in_pieces(node, shard, kind, payload.into(), deadline)
    }

    fn call_in_pieces(
        &self,
        node: u64,
        shard: u16,
        kind: u8,
        payload: Payload,
        deadline: Instant,
    ) -> impl Future<Output = Result<Bytes, CallError>> {
        let to = self.at(node, shard);
        answer(
            node,
            to.map(|to| self.peers.call_in_pieces(to, shard, kind, payload, deadline)),
        )
    }

    fn call_unreliably(
        &self,
        node: u64,
        shard: u16,
        kind: u8,
        payload: Payload,
        deadline: Instant,
    ) -> impl Future<Output = Result<Bytes, CallError>> {
        let to = self.at(node, shard);
        answer(
            node,
            to.map(|to| self.peers.call_unreliably(to, shard, kind, payload, deadline)),
        )
    }

    fn tell(&self, node: u64, shard: u16, kind: u8, payload: Bytes) {
        if let Some(to) = self.at(node, shard) {
            // It may be lost.
            let _ = self.peers.send_along(to, shard, kind, payload);
        }
    }

    fn tell_at_once(&self, node: u64, shard: u16, kind: u8, payload: Bytes) {
        if let Some(to) = self.at(node, shard) {
            // It may be lost.
            let _ = self.peers.send(to, shard, kind, payload);
        }
    }

    fn is_alive(&self, node: u64) -> bool {
        self.peers.is_alive(node)
    }

    fn reports_loss(&self) -> bool {
        true
    }

    fn link(&self, node: u64, shard: u16) -> LinkState {
        let state = self.at(node, shard).and_then(|to| self.peers.link_state(to, shard));
        state.unwrap_or_default()
    }
}

/// The answer to a call to `node`, if it could be made.
fn answer(node: u64, mut call: Option<Call>) -> impl Future<Output = Result<Bytes, CallError>> {
    poll_fn(move |context| {
        let Some(call) = &mut call else {
            return Poll::Ready(Err(CallError::Unreachable(node)));
        };
        Pin::new(call).poll(context).map_err(|error| match error {
            PeerError::Unknown | PeerError::Unreachable | PeerError::Stopped => CallError::Unreachable(node),
            PeerError::Timeout { .. } => CallError::Timeout,
            PeerError::TooLarge(_) | PeerError::Busy | PeerError::Lost { .. } | PeerError::Refused(_) => {
                CallError::Failed(error.to_string())
            }
        })
    })
}

/// A replica that reaches its group over the peer links.
pub(crate) type PeerReplica<D> = Replica<D, PeerTransport>;
