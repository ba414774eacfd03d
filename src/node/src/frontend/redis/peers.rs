//! The Redis front end's table of connections, which also enforces the limit on their number.
//!
//! The gateway does no I/O and decides no access, so it knows a connection only by its id. For each id, this table holds the socket, the
//! client and channel in the request service, and the *permit*, which is the connection's unit of the listener's connection limit. That
//! limit is divided among the cores. A permit counts against the client's address until the client has authenticated, and against its
//! identity afterwards.
//!
//! A connection that moves to another core keeps the permit of the core that issued it, so a move changes no core's count. Only if it then
//! authenticates as a different identity does it exchange that permit for one of its current core.

use std::collections::BTreeMap;
use std::sync::Arc;

use generation_env::CoreId;
use generation_env::types::mesh::{ConnectionMail, MeshMessage};
use generation_env::types::origin::ChannelRef;
use generation_proto::shares::{Holder, Shares};
use generation_redis::{Carrier, ConnectionId, Port};

use super::delegates::Delegates;
use super::socket::Socket;
use crate::service::{ClientId, Service};

/// A connection's place among those that the listener may have.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    /// The core whose part of the listener's connections it counts against.
    pub(super) core: CoreId,
    /// Whom it counts for: its address, until it has authenticated.
    pub(super) holder: Holder,
}

#[derive(Default)]
pub(super) struct Peer {
    /// `None` once it is closed.
    pub(super) socket: Option<Socket>,
    /// `None` until it has authenticated.
    pub(super) client: Option<(ClientId, ChannelRef)>,
    pub(super) permit: Option<ConnectionPermit>,
    pub(super) port: Port,
}

/// See the module.
pub(super) struct Peers {
    pub(super) core: CoreId,
    /// This core's part of the listener's connections.
    pub(super) permits: Shares,
    pub(super) max_permits: usize,
    /// How many more the Sentinel's port takes. Its clients may stay without an identity, so they get half.
    pub(super) sentinel_permits: usize,
    /// The connections whose permits are on other cores.
    pub(super) guests: usize,
    /// By listener.
    pub(super) ports: Vec<Port>,
    /// Connections to close, because their identities have their shares.
    pub(super) over_limit: Vec<ConnectionId>,
    pub(super) connections: Vec<Peer>,
    pub(super) by_socket: Vec<Option<ConnectionId>>,
    pub(super) by_client: BTreeMap<ClientId, ConnectionId>,
    pub(super) delegates: Delegates,
}

impl Peers {
    /// For a core that has so many permits.
    pub(super) fn new(core: CoreId, permits: usize, ports: Vec<Port>) -> Self {
        Self {
            core,
            permits: Shares::new(permits),
            max_permits: permits,
            sentinel_permits: permits.div_ceil(2),
            guests: 0,
            ports,
            over_limit: Vec::new(),
            connections: Vec::new(),
            by_socket: Vec::new(),
            by_client: BTreeMap::new(),
            delegates: Delegates::default(),
        }
    }

    /// Adds a connection that has no client yet.
    pub(super) fn insert(&mut self, connection: ConnectionId, socket: Socket, permit: ConnectionPermit, port: Port) {
        self.guests += usize::from(permit.core != self.core);
        *place(&mut self.by_socket, socket.id) = Some(connection);
        *place(&mut self.connections, connection) = Peer {
            socket: Some(socket),
            client: None,
            permit: Some(permit),
            port,
        };
    }

    /// Adds a connection without a socket and a permit.
    pub(super) fn insert_proxy(&mut self, service: &mut Service, connection: ConnectionId, client: ClientId) {
        *place(&mut self.connections, connection) = Peer::default();
        self.connect(service, connection, client);
    }

    pub(super) fn client(&self, connection: ConnectionId) -> ClientId {
        let (client, _) = self.connections[connection]
            .client
            .expect("invariant: it has authenticated");
        client
    }

    /// The client and the channel that carry a request of the gateway.
    #[inline]
    pub(super) fn client_of(&self, carrier: Carrier) -> Option<(ClientId, ChannelRef)> {
        match carrier {
            Carrier::Redis(connection) => self.connections[connection].client,
            Carrier::Native(index) => self
                .delegates
                .by_index
                .get(index)
                .map(|found| (found.client, found.channel)),
        }
    }

    /// Counts a connection for the identity of `client`, if that has room. Otherwise the connection is to be closed.
    pub(super) fn assign_permit(&mut self, service: &mut Service, connection: ConnectionId, client: ClientId) -> bool {
        let holder = Holder::Identity(Arc::clone(&service.account(client).name));
        let permit = self.connections[connection].permit.as_ref();
        if permit.is_some_and(|permit| permit.holder == holder) {
            return true;
        }
        let here = permit
            .filter(|permit| permit.core == self.core)
            .map(|permit| &permit.holder);
        if !self.permits.transfer(here, &holder, service.has_reserve(client)) {
            self.over_limit.push(connection);
            return false;
        }
        if let Some(elsewhere) = self.take_permit(connection).filter(|permit| permit.core != self.core) {
            self.free(service, elsewhere);
        }
        let core = self.core;
        self.connections[connection].permit = Some(ConnectionPermit { core, holder });
        true
    }

    pub(super) fn take_permit(&mut self, connection: ConnectionId) -> Option<ConnectionPermit> {
        let permit = self.connections[connection].permit.take()?;
        self.guests -= usize::from(permit.core != self.core);
        Some(permit)
    }

    /// Gives a permit back to its core.
    pub(super) fn free(&mut self, service: &mut Service, permit: ConnectionPermit) {
        if permit.core == self.core {
            self.permits.give_back(&permit.holder, 1);
        } else {
            service.post(permit.core, MeshMessage::Connection(ConnectionMail(Box::new(permit))));
        }
    }

    /// Gives a connection a channel as this client, instead of the one that it had.
    pub(super) fn connect(&mut self, service: &mut Service, connection: ConnectionId, client: ClientId) {
        self.disconnect(service, connection);
        self.connections[connection].client = Some((client, service.open_direct(client)));
        self.by_client.insert(client, connection);
        // The clients of the other ports have chosen this node for its role.
        if self.connections[connection].port != Port::Standalone {
            service.set_follows_leaders(client);
        }
    }

    pub(super) fn disconnect(&mut self, service: &mut Service, connection: ConnectionId) {
        if let Some((client, channel)) = self.connections[connection].client.take() {
            self.by_client.remove(&client);
            service.close(channel);
            service.disconnect(client);
        }
    }
}

/// An element of a table that grows on demand.
pub(super) fn place<T: Default>(table: &mut Vec<T>, index: usize) -> &mut T {
    if table.len() <= index {
        table.resize_with(index + 1, T::default);
    }
    &mut table[index]
}
