//! Runs the Redis [commands](generation_proto::command) that native and HTTP clients send, using the core's Redis gateway.
//!
//! The gateway can run commands only for one of its connections, and these clients have none. This module therefore gives them *proxies*,
//! which are gateway connections without a socket that run under the client's credentials.
//!
//! An *exchange* is the sequence of requests and replies that carries one command, block or pipeline. Each exchange has a proxy to itself,
//! so a blocking command delays no other exchange. Afterwards the proxy is kept for the same client's next exchange, and is closed once it
//! has been idle for a while.
//!
//! # Invariants
//! - Every request is answered once.
//! - Output is sent only in reply to a request. Output that the client has not fetched stays in the gateway, whose limits on unread output
//!   therefore apply.

mod exchange;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_engine::format::Feature;
use generation_env::types::memory::Room;
use generation_proto::command::{Outcome, PIECE_BYTES, Program, Verb};
use generation_proto::procedure::Procedure;
use generation_proto::shares::{Holder, Shares};
use generation_proto::{Limits, Operation, ReplyMeta, Request, Status, overload};
use generation_redis::{ConnectionId, Gateway, State, Terms};

use self::exchange::{Asker, Exchange};
use super::NodeHost;
use super::peers::{Peers, place};
use crate::service::{ClientId, CommandRequest, Service};

/// The most proxies of a core. It may have `LEAST_PROXIES` however short memory is, and one takes about `PROXY_BYTES`.
const MAX_PROXIES: usize = 65_536;
const LEAST_PROXIES: usize = 2_048;
const PROXY_BYTES: usize = 8 << 10;

/// How long a proxy is kept without an exchange.
const IDLE: Duration = Duration::from_secs(2);

/// The deadline of a request that has none, in milliseconds.
const DEFAULT_DEADLINE_MS: u32 = 10_000;

/// The status and the message of a request that was not executed.
type Refusal = (Status, String);

#[derive(Debug)]
enum Use {
    Serving(Exchange),
    Idle { since: Instant },
    Closing,
}

#[derive(Debug)]
struct Proxy {
    /// The client that it acts for.
    client: ClientId,
    holder: Holder,
    state: Use,
}

/// The proxies of one core.
#[derive(Debug)]
pub(super) struct Proxies {
    by_connection: Vec<Option<Proxy>>,
    by_exchange: BTreeMap<(ClientId, u64), ConnectionId>,
    /// The idle proxies of each client, with the most recently used last. A list may name connections that are no longer idle.
    idle: BTreeMap<ClientId, Vec<ConnectionId>>,
    permits: Shares,
}

impl Proxies {
    pub(super) const fn new() -> Self {
        Self {
            by_connection: Vec::new(),
            by_exchange: BTreeMap::new(),
            idle: BTreeMap::new(),
            permits: Shares::new(MAX_PROXIES),
        }
    }

    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.permits.used() == 0
    }

    #[inline]
    pub(super) fn has(&self, connection: ConnectionId) -> bool {
        matches!(self.by_connection.get(connection), Some(Some(_)))
    }

    pub(super) fn follow_pool(&mut self, room: &Room) {
        self.permits
            .set_limit(room.seats(self.permits.used(), PROXY_BYTES, LEAST_PROXIES, MAX_PROXIES));
    }

    /// Takes the requests that the other front ends have submitted.
    #[inline(never)]
    pub(super) fn read(&mut self, gateway: &mut Gateway, host: &mut NodeHost<'_>) {
        while let Some((client, request)) = host.service.next_command() {
            let asker = Asker {
                channel: request.channel,
                id: request.frame.request_id,
            };
            if let Err((status, message)) = self.serve(client, asker, &request, gateway, host) {
                asker.refuse(host.service, status, &message);
            }
        }
    }

    fn serve(
        &mut self,
        client: ClientId,
        asker: Asker,
        request: &CommandRequest,
        gateway: &mut Gateway,
        host: &mut NodeHost<'_>,
    ) -> Result<(), Refusal> {
        let decoded = Request::decode(&request.frame, &Limits::default());
        let Request { operation, options, .. } = decoded.map_err(|error| (error.status(), error.to_string()))?;
        let (slot, database, program) = parts(operation).ok_or_else(|| {
            let message =
                "a command needs a slot, one database, a known verb and flags, at most 256 KiB, and no caller";
            (Status::Malformed, message.to_owned())
        })?;
        if options.idempotency.is_some() && !host.service.may_use_idempotency(client) {
            let message = "only a node's HTTP listener or an administrator may send the option `idempotency`";
            return Err((Status::PermissionDenied, message.to_owned()));
        }
        let (now, name) = (host.cluster.now, (client, program.exchange));
        let deadline =
            request.arrival + Duration::from_millis(options.deadline_ms.unwrap_or(DEFAULT_DEADLINE_MS).into());
        let connection = match (self.by_exchange.get(&name).copied(), program.verb) {
            (None, Verb::Begin) => {
                check_start(host, deadline)?;
                let connection = self.acquire(client, gateway, host)?;
                let terms = Terms {
                    database,
                    slot,
                    flags: program.flags,
                    waited: Duration::from_millis(program.waited_ms.into()),
                    session: options.session,
                    idempotency: options.idempotency,
                    deadline,
                };
                gateway.begin_exchange(connection, terms);
                self.by_exchange.insert(name, connection);
                self.proxy(connection).state = Use::Serving(Exchange::new(program.exchange, now));
                connection
            }
            (Some(connection), Verb::Continue | Verb::Take) => connection,
            (connection, _) => {
                if let Some(connection) = connection {
                    self.close(connection, gateway, host.service);
                }
                asker.answer(host.service, ReplyMeta::default(), Outcome::Gone, &[]);
                return Ok(());
            }
        };
        let Use::Serving(exchange) = &mut self.proxy(connection).state else {
            unreachable!("invariant: it is listed by its exchange");
        };
        if exchange.asker.is_some() || (program.verb == Verb::Take) != (exchange.last == Outcome::Ready) {
            self.close(connection, gateway, host.service);
            return Err((
                Status::InDoubt,
                "the request does not follow its exchange's last reply".to_owned(),
            ));
        }
        exchange.hold(asker, now);
        gateway.set_deadline(connection, deadline);
        match exchange.last {
            Outcome::Next => gateway.feed(connection, program.bytes, !program.has(Program::UNFINISHED), host),
            Outcome::Ready => gateway.allow_attempt(connection, &options),
            _ => {}
        }
        Ok(())
    }

    /// Returns an idle proxy of the client, or opens a new one.
    fn acquire(
        &mut self,
        client: ClientId,
        gateway: &mut Gateway,
        host: &mut NodeHost<'_>,
    ) -> Result<ConnectionId, Refusal> {
        while let Some(connection) = self.idle.get_mut(&client).and_then(Vec::pop) {
            if is_idle_for(&self.by_connection, connection, client) && gateway.is_reusable(connection) {
                return Ok(connection);
            }
        }
        let name = Arc::clone(&host.service.account(client).name);
        let holder = Holder::Identity(Arc::clone(&name));
        if !self.permits.try_take(&holder, 1) {
            return Err((Status::Busy, overload::OVERLOADED.to_owned()));
        }
        let (proxy, remote) = host.service.connect_proxy(client).map_err(|reason| {
            self.permits.give_back(&holder, 1);
            (Status::PermissionDenied, reason)
        })?;
        let (connection, state) = (gateway.open_native(remote, &name), Use::Closing);
        host.peers.insert_proxy(host.service, connection, proxy);
        *place(&mut self.by_connection, connection) = Some(Proxy { client, holder, state });
        Ok(connection)
    }

    /// Advances a proxy's exchange after its gateway connection has changed, and releases the proxy if that has closed.
    #[inline(never)]
    pub(super) fn update(
        &mut self,
        connection: ConnectionId,
        gateway: &mut Gateway,
        service: &mut Service,
        peers: &mut Peers,
        now: Instant,
    ) {
        let Proxy { client, state, .. } = self.proxy(connection);
        if let Use::Serving(exchange) = state
            && exchange.advance(connection, gateway, service, now)
        {
            let name = (*client, exchange.id);
            if gateway.is_reusable(connection) {
                *state = Use::Idle { since: now };
                self.by_exchange.remove(&name);
                return self.idle.entry(name.0).or_default().push(connection);
            }
            return self.close(connection, gateway, service);
        }
        if gateway.state(connection) == State::Closed {
            self.end_exchange(connection, service);
            if let Some(proxy) = self.by_connection[connection].take() {
                self.permits.give_back(&proxy.holder, 1);
            }
            peers.disconnect(service, connection);
            gateway.release(connection);
        }
    }

    /// Has held requests answered when they are due, and closes the proxies that are idle or abandoned.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, service: &mut Service, now: Instant, is_stopping: bool) {
        for connection in 0..self.by_connection.len() {
            let Some(proxy) = &self.by_connection[connection] else {
                continue;
            };
            let is_over = match &proxy.state {
                Use::Closing => continue,
                Use::Idle { since } => is_stopping || *since + IDLE <= now,
                Use::Serving(exchange) if is_stopping && exchange.is_waiting() => true,
                Use::Serving(exchange) if exchange.due <= now => {
                    gateway.revisit(connection);
                    exchange.asker.is_none()
                }
                Use::Serving(_) => false,
            };
            if is_over || !service.is_greeted(proxy.client) {
                self.close(connection, gateway, service);
            }
        }
        self.idle.retain(|client, connections| {
            connections.retain(|connection| is_idle_for(&self.by_connection, *connection, *client));
            !connections.is_empty()
        });
        if self.is_empty() {
            self.by_connection = Vec::new();
        }
    }

    /// Closes a proxy once the command that it has started has ended.
    fn close(&mut self, connection: ConnectionId, gateway: &mut Gateway, service: &mut Service) {
        self.end_exchange(connection, service);
        gateway.ended(connection, true);
        gateway.halt(connection);
    }

    fn end_exchange(&mut self, connection: ConnectionId, service: &mut Service) {
        let proxy = self.proxy(connection);
        if let (client, Use::Serving(mut exchange)) = (proxy.client, std::mem::replace(&mut proxy.state, Use::Closing))
        {
            exchange.abandon(service);
            self.by_exchange.remove(&(client, exchange.id));
        }
    }

    fn proxy(&mut self, connection: ConnectionId) -> &mut Proxy {
        self.by_connection[connection]
            .as_mut()
            .expect("invariant: the connection is a proxy")
    }
}

fn is_idle_for(proxies: &[Option<Proxy>], connection: ConnectionId, client: ClientId) -> bool {
    matches!(proxies.get(connection), Some(Some(proxy)) if proxy.client == client && matches!(proxy.state, Use::Idle { .. }))
}

/// The slot, the database and the program of a request that is well formed.
fn parts(operation: Operation<'_>) -> Option<(u16, u8, Program<'_>)> {
    let Operation::Job(Procedure {
        slot,
        databases,
        program,
        caller: [],
    }) = operation
    else {
        return None;
    };
    let program =
        Program::decode(program).filter(|program| program.bytes.len() <= PIECE_BYTES && databases.is_power_of_two())?;
    Some((slot?, databases.trailing_zeros() as u8, program))
}

/// Refuses an exchange that cannot begin.
fn check_start(host: &NodeHost<'_>, deadline: Instant) -> Result<(), Refusal> {
    const OLD_FORMAT: &str =
        "commands over the native protocol need every node to run this release: finish the upgrade first";
    let supports = |feature| {
        host.service
            .groups()
            .is_none_or(|groups| groups.agreement.get().supports(feature))
    };
    let (status, message) = if host.cluster.is_stopping {
        (Status::ShuttingDown, "the node is stopping")
    } else if deadline <= host.cluster.now {
        (Status::DeadlineExceeded, "the deadline has passed")
    } else if supports(Feature::NativeCommands) {
        return Ok(());
    } else if supports(Feature::Transactions) {
        (Status::InvalidArgument, OLD_FORMAT)
    } else {
        // A node that has just started may know of no format yet.
        (Status::Busy, OLD_FORMAT)
    };
    Err((status, message.to_owned()))
}
