//! The clients of one core, of any front end: who they are and where they connect from.

use std::net::SocketAddr;
use std::rc::Rc;

use bytes::BytesMut;
use generation_env::types::config::CoreConfig;
use generation_env::types::ids::CoreId;
use generation_env::types::stats;
use generation_proto::close_code;
use slab::Slab;

use super::accounts::{Account, Accounts};
use super::openings::Openings;
use super::principal::Principal;
use super::sticky::StickyRequests;

/// The front end that owns a client and its channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Frontend {
    /// Native clients. They must send `Hello`, and follow `Moved` themselves.
    Quic,
    /// Other threads. Their requests are forwarded to the shard's leader.
    Bridge,
    /// Redis clients. Their requests are forwarded too, unless this node seems to lead the shard: the gateway retries after `Moved`.
    Redis,
    /// The forwarder's own channel. Its requests were authorized on the node that received them.
    Forwarder,
    /// The node itself, when it ends an interrupted move of a key. Its requests are forwarded.
    Recovery,
}

impl Frontend {
    pub(crate) const COUNT: usize = 5;
}

/// Identifies a client. Indexes are reused; serials are not, before 2^32 clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClientId {
    index: u32,
    serial: u32,
}

/// A connected client.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Client {
    serial: u32,
    pub(crate) frontend: Frontend,
    pub(crate) principal: Principal,
    pub(crate) account: Rc<Account>,
    pub(crate) remote: SocketAddr,
    /// It has sent `Hello`, or needs none.
    pub(crate) is_greeted: bool,
    /// Its requests are forwarded instead of answered `Moved`.
    pub(crate) forwards: bool,
    /// It stays with this node whichever node leads, so its requests count towards the shards' leader affinity.
    pub(super) is_sticky: bool,
    /// It runs the [commands](super::commands) of another client, as a proxy or a delegate.
    pub(super) is_proxy: bool,
}

/// An order to a front end: close this client once its last reply is out.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) client: ClientId,
    pub(crate) code: u32,
    pub(crate) reason: String,
}

impl Closing {
    /// The order for a client with unanswered requests or unacknowledged replies, which must not be promised that all is done.
    pub(crate) fn unfinished(mut self) -> Self {
        if self.code == close_code::SHUTTING_DOWN {
            self.code = close_code::STOPPED;
            "the node stopped before all requests were answered".clone_into(&mut self.reason);
        }
        self
    }
}

/// See the module.
pub(crate) struct Clients {
    slab: Slab<Client>,
    serial: u32,
    /// Whether there are other nodes to forward to, and whether native clients' requests go there too.
    is_replicated: bool,
    forward_native: bool,
    tracks_affinity: bool,
    closing: [Vec<Closing>; Frontend::COUNT],
    pub(super) accounts: Accounts,
    pub(super) openings: Openings,
    pub(super) sticky: StickyRequests,
}

impl Clients {
    pub(crate) fn new(config: &CoreConfig) -> Self {
        Self {
            slab: Slab::new(),
            serial: 0,
            is_replicated: config.replication.is_some(),
            forward_native: config.forward_native,
            tracks_affinity: config.node_limits.leaders_follow_clients,
            closing: Default::default(),
            accounts: Accounts::default(),
            openings: Openings::new(&config.node_limits.sessions()),
            sticky: StickyRequests::default(),
        }
    }

    /// Adds an authenticated client.
    pub(crate) fn connect(&mut self, frontend: Frontend, principal: Principal, remote: SocketAddr) -> ClientId {
        self.serial = self.serial.wrapping_add(1);
        let serial = self.serial;
        let forwards = match frontend {
            Frontend::Quic => self.forward_native,
            Frontend::Bridge | Frontend::Redis | Frontend::Recovery => true,
            Frontend::Forwarder => false,
        };
        let index = self.slab.insert(Client {
            serial,
            frontend,
            account: self.accounts.of(principal.name()),
            principal,
            remote,
            is_greeted: frontend != Frontend::Quic,
            forwards: forwards && self.is_replicated,
            is_sticky: forwards && self.is_replicated && self.tracks_affinity,
            is_proxy: false,
        }) as u32;
        ClientId { index, serial }
    }

    /// Notes that a client sends each request to its shard's leader, although this node would forward it.
    pub(super) fn set_follows_leaders(&mut self, id: ClientId) {
        if self.get(id).is_some() {
            self.slab[id.index as usize].is_sticky = false;
        }
    }

    pub(crate) fn disconnect(&mut self, id: ClientId) {
        if self.get(id).is_some() {
            self.slab.remove(id.index as usize);
        }
    }

    pub(crate) fn get(&self, id: ClientId) -> Option<&Client> {
        self.slab
            .get(id.index as usize)
            .filter(|client| client.serial == id.serial)
    }

    /// A client's account. One that has gone gets an account of its own.
    pub(super) fn account(&self, id: ClientId) -> Rc<Account> {
        self.get(id)
            .map_or_else(Rc::default, |client| Rc::clone(&client.account))
    }

    pub(crate) fn get_mut(&mut self, id: ClientId) -> Option<&mut Client> {
        let client = self.slab.get_mut(id.index as usize);
        client.filter(|client| client.serial == id.serial)
    }

    pub(crate) fn ids(&self) -> Vec<ClientId> {
        let id = |(index, client): (usize, &Client)| ClientId {
            index: index as u32,
            serial: client.serial,
        };
        self.slab.iter().map(id).collect()
    }

    /// Appends the number of clients of each front end. The nodes' own are left out.
    pub(crate) fn encode_stats(&self, core: CoreId, out: &mut BytesMut) {
        let mut counts = [0; Frontend::COUNT];
        for (_, client) in self
            .slab
            .iter()
            .filter(|(_, client)| !client.principal.is_node() && !client.is_proxy)
        {
            counts[client.frontend as usize] += 1;
        }
        for (frontend, name) in [
            (Frontend::Quic, "clients.native"),
            (Frontend::Bridge, "clients.http"),
            (Frontend::Redis, "clients.redis"),
        ] {
            stats::encode_of_core(core, name, counts[frontend as usize], out);
        }
    }

    /// Whether a front end has orders to take.
    pub(crate) fn has_closing(&self) -> bool {
        self.closing.iter().any(|orders| !orders.is_empty())
    }

    /// Whether this front end has orders to take.
    #[inline]
    pub(crate) fn has_closing_for(&self, frontend: Frontend) -> bool {
        !self.closing[frontend as usize].is_empty()
    }

    /// Notes that a client has sent `Hello`.
    pub(crate) fn greet(&mut self, id: ClientId) {
        if let Some(client) = self.get_mut(id) {
            client.is_greeted = true;
        }
    }

    /// Orders a client's front end to close it.
    pub(crate) fn close(&mut self, client: ClientId, code: u32, reason: &str) {
        if let Some(found) = self.get(client) {
            let reason = reason.to_owned();
            self.closing[found.frontend as usize].push(Closing { client, code, reason });
        }
    }

    /// Orders every client closed, except the forwarder.
    pub(crate) fn close_all(&mut self, code: u32, reason: &str) {
        for (index, client) in self
            .slab
            .iter()
            .filter(|(_, client)| client.frontend != Frontend::Forwarder)
        {
            self.closing[client.frontend as usize].push(Closing {
                client: ClientId {
                    index: index as u32,
                    serial: client.serial,
                },
                code,
                reason: reason.to_owned(),
            });
        }
    }

    /// Takes a front end's orders. A client may be named more than once; the first order counts.
    pub(crate) fn take_closing(&mut self, frontend: Frontend) -> Vec<Closing> {
        std::mem::take(&mut self.closing[frontend as usize])
    }

    /// Whether only the forwarder is left.
    pub(crate) fn is_empty(&self) -> bool {
        self.slab
            .iter()
            .all(|(_, client)| client.frontend == Frontend::Forwarder)
    }
}
