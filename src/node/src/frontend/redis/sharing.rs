//! Carries messages between the script caches of nodes.
//!
//! A message is a request of [`Kind::Scripts`] to core 0, under the controller's shard number. `generation_redis` defines its bytes. A node
//! without a Redis listener answers with none.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_commands::script::Sharing;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, Peers};
use generation_redis::ConnectionId;

use crate::shard::group::GroupContext;

/// How long a client waits for a node that does not answer. That node asks for the script when it needs it.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A connection, and the answers to its message.
type Ended = (ConnectionId, Vec<Bytes>);

/// The messages of one core's connections.
pub(super) struct Exchanges {
    peers: Peers,
    ended: Rc<RefCell<Vec<Ended>>>,
}

impl Exchanges {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            ended: Rc::default(),
        }
    }

    /// Sends a connection's message to the nodes that are up. Returns whether there are any.
    pub(super) fn start(
        &self,
        context: &GroupContext,
        connection: ConnectionId,
        sharing: &Sharing,
        now: Instant,
    ) -> bool {
        let view = context.views.get();
        let message = Bytes::copy_from_slice(&sharing.message);
        let nodes = view.members.keys().copied();
        let nodes = nodes.filter(|node| *node != context.node && self.peers.is_alive(*node));
        let call = |node| {
            self.peers.call(
                PeerId { node, core: 0 },
                CONTROLLER,
                Kind::Scripts.code(),
                message.clone(),
                now + TIMEOUT,
            )
        };
        let calls: Vec<_> = nodes.take(sharing.max_nodes).map(call).collect();
        if calls.is_empty() {
            return false;
        }
        let ended = Rc::clone(&self.ended);
        let ready = Rc::clone(&context.ready);
        context.shards.spawn(async move {
            let mut answers = Vec::new();
            for call in calls {
                answers.extend(call.await.ok().filter(|answer| !answer.is_empty()));
            }
            ended.borrow_mut().push((connection, answers));
            ready.wake();
        });
        true
    }

    pub(super) fn take_ended(&self) -> Vec<Ended> {
        self.ended.take()
    }
}
