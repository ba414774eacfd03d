//! Moves a connection to the core that has the shard of its unsharded database, where its requests cross no mesh.
//!
//! ```text
//! its reply is sent ─▶ its receive is ended ─▶ socket, TLS, settings and identity cross the mesh ─▶ the other core receives on it
//! ```
//!
//! # Invariants
//! - Bytes that arrive meanwhile stay in the socket, or are served by the old core, which then keeps the connection for the time being.
//! - The new core checks the client's credentials against its own policy.
//! - A connection that has departed arrives exactly once, to be adopted or closed. [Visits](generation_redis::Traffic) wait for that.

use std::time::{Duration, Instant};

use generation_env::tcp::{Detached, Tcp};
use generation_env::types::mesh::{ConnectionMail, MeshMessage};
use generation_env::{CoreId, Env};
use generation_redis::{ConnectionId, Departure, Gateway, MovedClient, Port, SharedState, State};

use super::load::Load;
use super::peers::{ConnectionPermit, Peers};
use super::socket::Socket;
use crate::service::{Passport, Service};

/// For how long a connection waits for this core's policy to know its credentials. Cores learn of a new token one after the other.
const POLICY_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection between two cores.
struct Transit {
    detached: Detached,
    socket: Socket,
    client: MovedClient,
    passport: Passport,
    permit: ConnectionPermit,
    port: Port,
    since: Instant,
}

/// What a move works with.
pub(super) struct Context<'a> {
    pub(super) gateway: &'a mut Gateway,
    pub(super) service: &'a mut Service,
    pub(super) peers: &'a mut Peers,
    pub(super) tcp: &'a dyn Tcp,
    pub(super) now: Instant,
    pub(super) is_stopping: bool,
}

/// See the module.
pub(super) struct Mover {
    env: Env,
    shared_state: SharedState,
    load: Load,
    /// Connections for this turn to adopt, and those that it is offered again after the next tick.
    arrived: Vec<Transit>,
    refused: Vec<Transit>,
}

impl Mover {
    pub(super) fn new(env: Env, shared_state: SharedState) -> Self {
        shared_state.traffic().set_open(env.core(), true);
        Self {
            env,
            shared_state,
            load: Load::new(),
            arrived: Vec::new(),
            refused: Vec::new(),
        }
    }

    /// Takes a connection of another core, or the permit of one that has ended there.
    pub(super) fn receive(&mut self, ConnectionMail(mail): ConnectionMail, peers: &mut Peers) {
        match mail.downcast::<ConnectionPermit>() {
            Ok(permit) => peers.permits.give_back(&permit.holder, 1),
            Err(other) => self.arrived.extend(other.downcast::<Transit>().map(|transit| *transit)),
        }
    }

    /// Whether [`Mover::adopt`] has something to do.
    #[inline]
    pub(super) const fn has_arrivals(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Measures the core's load, and tells the other cores whether it takes their connections.
    pub(super) fn tick(&mut self, cx: &Context<'_>) {
        let load = &mut self.load;
        let is_short = cx.gateway.is_short_of_memory();
        load.measure(cx.now, self.env.idle_time(), is_short, cx.peers.guests);
        let is_open = load.is_open() && !cx.is_stopping;
        self.shared_state.traffic().set_open(cx.peers.core, is_open);
        self.arrived.append(&mut self.refused);
    }

    /// Serves the connections that have arrived.
    pub(super) fn adopt(&mut self, cx: &mut Context<'_>) {
        for transit in std::mem::take(&mut self.arrived) {
            let client = cx.service.adopt(&transit.passport, transit.socket.remote);
            if client.is_err() && !cx.is_stopping && cx.now < transit.since + POLICY_TIMEOUT {
                self.refused.push(transit);
                continue;
            }
            self.shared_state.traffic().arrive(cx.peers.core);
            let socket = cx.tcp.attach(transit.detached).map(|id| transit.socket.renumbered(id));
            match (socket, client) {
                (Some(socket), Ok(client)) if !cx.is_stopping => {
                    let connection = cx.gateway.import(transit.client);
                    cx.peers.insert(connection, socket, transit.permit, transit.port);
                    cx.peers.connect(cx.service, connection, client);
                }
                (socket, client) => {
                    match client {
                        Ok(client) => cx.service.disconnect(client),
                        Err(_) => cx.service.stats().connections_revoked += 1,
                    }
                    if let Some(socket) = socket {
                        socket.close(cx.tcp);
                    }
                    cx.peers.free(cx.service, transit.permit);
                }
            }
        }
    }

    /// Moves the gateway's candidates that belong on another core.
    pub(super) fn review(&mut self, cx: &mut Context<'_>) {
        while let Some(connection) = cx.gateway.next_candidate() {
            let Some(socket) = &cx.peers.connections[connection].socket else {
                continue;
            };
            let id = socket.id;
            if !socket.is_sending && cx.gateway.is_movable(connection) {
                match self
                    .destination(connection, cx)
                    .map(|to| self.depart(connection, to, cx))
                {
                    Some(Departure::Done(()) | Departure::Delayed) => continue,
                    Some(Departure::Refused) | None => cx.gateway.keep(connection),
                }
            }
            // Its receive may have been ended for a move.
            if cx.gateway.state(connection) == State::Reading {
                cx.tcp.receive(id);
            }
        }
    }

    /// The core on which a connection had better be, unless that is this one.
    fn destination(&self, connection: ConnectionId, cx: &Context<'_>) -> Option<CoreId> {
        let accepted_by = cx.peers.connections[connection].permit.as_ref()?.core;
        let core = match cx.gateway.home_shard(connection).map(|shard| cx.service.core_of(shard)) {
            Some(core) if core != cx.peers.core || !self.load.has_surplus() => core,
            _ => accepted_by,
        };
        (core != cx.peers.core && !cx.is_stopping).then_some(core)
    }

    fn depart(&mut self, connection: ConnectionId, to: CoreId, cx: &mut Context<'_>) -> Departure<()> {
        let passport = cx.service.passport(cx.peers.client(connection));
        let peer = &mut cx.peers.connections[connection];
        let Some((passport, id)) = passport.zip(peer.socket.as_ref().map(|socket| socket.id)) else {
            return Departure::Refused;
        };
        let detached = match self.shared_state.traffic().depart(to, || cx.tcp.detach(id)) {
            Departure::Done(detached) => detached,
            Departure::Delayed => return Departure::Delayed,
            Departure::Refused => return Departure::Refused,
        };
        let transit = Transit {
            detached,
            socket: peer.socket.take().expect("invariant: it was there just now"),
            port: peer.port,
            permit: cx.peers.take_permit(connection).expect("invariant: it is open"),
            client: cx.gateway.export(connection),
            passport,
            since: cx.now,
        };
        cx.peers.by_socket[id] = None;
        cx.peers.disconnect(cx.service, connection);
        self.load.note_departure();
        cx.service
            .post(to, MeshMessage::Connection(ConnectionMail(Box::new(transit))));
        Departure::Done(())
    }
}
