//! Runs the Redis [commands](generation_proto::command) that native and HTTP clients send, using the core's Redis gateway.
//!
//! An *exchange* is the sequence of requests and replies that carries one command, block or pipeline. This module finds the exchange of
//! each request, and runs it in one of two ways:
//!
//! - A short command on one slot is a *direct command*, which needs no connection in the gateway. Its requests enter the service through
//!   its client's [delegate](super::delegates).
//! - Any other exchange has a *proxy* to itself, so that a blocking command delays no other. A proxy is a gateway connection without a
//!   socket that runs under the client's credentials. Afterwards it is kept for the same client's next exchange, and is closed once it has
//!   been idle for a while. A direct command moves to a proxy if its reply does not fit in the answer to the request that is being held.
//!
//! # Invariants
//! - Every request is answered once.
//! - Each direct command and each proxy holds one permit, which counts against the share of its identity.
//! - Output is sent only in reply to a request. Output that the client has not fetched stays in the gateway, whose limits on unread output
//!   therefore apply.

mod exchange;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_env::types::memory::Room;
use generation_proto::command::{Outcome, PIECE_BYTES, Program, Verb};
use generation_proto::procedure::Procedure;
use generation_proto::shares::{Holder, Shares};
use generation_proto::{Limits, Operation, ReplyMeta, Request, Status, overload};
use generation_redis::{ConnectionId, Direct, Gateway, State, Terms};

use self::exchange::{Asker, Exchange, Runner};
use super::NodeHost;
use super::peers::place;
use crate::service::{ClientId, CommandRequest, Service};

/// The most permits of a core. It has `LEAST_PERMITS` however short memory is, and each stands for about `PERMIT_BYTES`.
const MAX_PERMITS: usize = 65_536;
const LEAST_PERMITS: usize = 2_048;
const PERMIT_BYTES: usize = 8 << 10;

/// How long a proxy or a delegate is kept without an exchange.
const IDLE: Duration = Duration::from_secs(2);

/// The deadline of a request that has none, in milliseconds.
const DEFAULT_DEADLINE_MS: u32 = 10_000;

/// The status and the message of a request that was not executed.
type Refusal = (Status, String);

#[derive(Debug)]
struct Proxy {
    /// The client that it acts for.
    client: ClientId,
    holder: Holder,
    /// Its client's name for the exchange that it runs. `None`: it is idle or closing.
    exchange: Option<u64>,
}

/// An exchange's client, and that client's name for it.
type Name = (ClientId, u64);

/// The exchanges and the proxies of one core.
#[derive(Debug)]
pub(super) struct NativeClients {
    by_connection: Vec<Option<Proxy>>,
    exchanges: BTreeMap<Name, Exchange>,
    /// The idle proxies by their clients, each with the time at which its last exchange ended.
    idle: BTreeMap<(ClientId, ConnectionId), Instant>,
    permits: Shares,
}

impl NativeClients {
    pub(super) const fn new() -> Self {
        Self {
            by_connection: Vec::new(),
            exchanges: BTreeMap::new(),
            idle: BTreeMap::new(),
            permits: Shares::new(MAX_PERMITS),
        }
    }

    #[inline]
    pub(super) const fn is_empty(&self) -> bool {
        self.permits.used() == 0
    }

    #[inline]
    pub(super) fn is_proxy(&self, connection: ConnectionId) -> bool {
        matches!(self.by_connection.get(connection), Some(Some(_)))
    }

    pub(super) fn follow_pool(&mut self, room: &Room) {
        self.permits
            .set_limit(room.count_limit(self.permits.used(), PERMIT_BYTES, LEAST_PERMITS, MAX_PERMITS));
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
        let now = host.cluster.now;
        let name = (client, program.exchange);
        let deadline =
            request.arrival + Duration::from_millis(options.deadline_ms.unwrap_or(DEFAULT_DEADLINE_MS).into());
        let exchange = match (self.exchanges.get_mut(&name), program.verb) {
            (None, Verb::Begin) => {
                check_start(host, deadline)?;
                let terms = Terms {
                    database,
                    slot,
                    flags: program.flags,
                    waited: Duration::from_millis(program.waited_ms.into()),
                    session: options.session,
                    idempotency: options.idempotency,
                    deadline,
                };
                let runner = self.begin(name, (terms, program.bytes), gateway, host)?;
                self.exchanges.entry(name).or_insert(Exchange::new(runner, now))
            }
            (Some(exchange), Verb::Continue | Verb::Take) => exchange,
            _ => {
                self.end(name, gateway, host.service, now);
                asker.answer(host.service, ReplyMeta::default(), Outcome::Gone, &[]);
                return Ok(());
            }
        };
        if exchange.asker.is_some() || (program.verb == Verb::Take) != (exchange.last == Outcome::Ready) {
            self.end(name, gateway, host.service, now);
            let message = "the request does not follow its exchange's last reply";
            return Err((Status::InDoubt, message.to_owned()));
        }
        exchange.hold(asker, now);
        match exchange.runner {
            Runner::Direct(id) => gateway.set_direct_deadline(id, deadline),
            Runner::Proxy(connection) => {
                gateway.set_deadline(connection, deadline);
                match exchange.last {
                    Outcome::Next => gateway.feed(connection, program.bytes, !program.has(Program::UNFINISHED), host),
                    Outcome::Ready => gateway.allow_attempt(connection, &options),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Starts an exchange as a direct command if the gateway allows that, and otherwise gives it a proxy.
    fn begin(
        &mut self,
        name: Name,
        (terms, bytes): (Terms, &[u8]),
        gateway: &mut Gateway,
        host: &mut NodeHost<'_>,
    ) -> Result<Runner, Refusal> {
        if let Some((index, delegate)) = host.peers.delegates.of(name.0, host.service, host.cluster.now)
            && self.permits.try_take(&delegate.holder, 1)
        {
            if let Some(id) = gateway.begin_direct((index, name.1), terms, bytes) {
                delegate.running += 1;
                return Ok(Runner::Direct(id));
            }
            self.permits.give_back(&delegate.holder, 1);
        }
        let connection = self.acquire(name.0, false, gateway, host)?;
        gateway.begin_exchange(connection, terms);
        self.proxy(connection).exchange = Some(name.1);
        Ok(Runner::Proxy(connection))
    }

    /// Answers a direct command that has ended, or hands it over to a proxy.
    #[inline(never)]
    pub(super) fn finish(
        &mut self,
        (id, direct): (usize, Box<Direct>),
        gateway: &mut Gateway,
        host: &mut NodeHost<'_>,
    ) {
        let delegate = &mut host.peers.delegates.by_index[direct.client];
        delegate.running -= 1;
        self.permits.give_back(&delegate.holder, 1);
        let name = (delegate.native, direct.exchange);
        let mut exchange = match self.exchanges.entry(name) {
            Entry::Occupied(entry) if entry.get().runner == Runner::Direct(id) => entry.remove(),
            // Its exchange has ended, and another may have taken the name. A long reply that its leader keeps expires there.
            _ => return,
        };
        let max_bytes = exchange.max_bytes(host.service);
        if let Some((standing, meta, output)) = max_bytes.and_then(|most| gateway.take_answer(&direct, most)) {
            exchange.answer(standing, meta, output, host.service);
        } else if let Ok(connection) = self.acquire(name.0, true, gateway, host) {
            gateway.hand_over(*direct, connection);
            (self.proxy(connection).exchange, exchange.runner) = (Some(name.1), Runner::Proxy(connection));
            self.exchanges.insert(name, exchange);
        } else {
            exchange.abandon(host.service);
        }
    }

    /// Returns an idle proxy of the client, or opens a new one. An exchange that `has_started` gets a permit even above the limit.
    fn acquire(
        &mut self,
        client: ClientId,
        has_started: bool,
        gateway: &mut Gateway,
        host: &mut NodeHost<'_>,
    ) -> Result<ConnectionId, Refusal> {
        let own = (client, 0)..=(client, ConnectionId::MAX);
        if let Some(((_, connection), _)) = self.idle.extract_if(own, |key, _| gateway.is_reusable(key.1)).next() {
            return Ok(connection);
        }
        let name = Arc::clone(&host.service.account(client).name);
        let holder = Holder::Identity(Arc::clone(&name));
        if has_started {
            self.permits.take(&holder, 1);
        } else if !self.permits.try_take(&holder, 1) {
            return Err((Status::Busy, overload::OVERLOADED.to_owned()));
        }
        let (proxy, remote) = host.service.connect_proxy(client).map_err(|reason| {
            self.permits.give_back(&holder, 1);
            (Status::PermissionDenied, reason)
        })?;
        let connection = gateway.open_native(remote, &name);
        let exchange = None;
        host.peers.insert_proxy(host.service, connection, proxy);
        *place(&mut self.by_connection, connection) = Some(Proxy {
            client,
            holder,
            exchange,
        });
        Ok(connection)
    }

    /// Advances a proxy's exchange after its gateway connection has changed, and releases the proxy if that has closed.
    #[inline(never)]
    pub(super) fn update(&mut self, connection: ConnectionId, gateway: &mut Gateway, host: &mut NodeHost<'_>) {
        let service = &mut *host.service;
        let now = host.cluster.now;
        let Proxy { client, exchange, .. } = *self.proxy(connection);
        let name = exchange.map(|exchange| (client, exchange));
        if let Some(Entry::Occupied(mut exchange)) = name.map(|name| self.exchanges.entry(name))
            && exchange.get_mut().advance(connection, gateway, service, now)
        {
            exchange.remove();
            if gateway.is_reusable(connection) {
                self.proxy(connection).exchange = None;
                self.idle.insert((client, connection), now);
                return;
            }
            return self.close(connection, gateway);
        }
        if gateway.state(connection) == State::Closed {
            if let Some(mut exchange) = name.and_then(|name| self.exchanges.remove(&name)) {
                exchange.abandon(service);
            }
            if let Some(proxy) = self.by_connection[connection].take() {
                self.permits.give_back(&proxy.holder, 1);
            }
            self.idle.remove(&(client, connection));
            host.peers.disconnect(service, connection);
            gateway.release(connection);
        }
    }

    /// Whether an exchange is open, which [`Self::tick`] may have to answer.
    pub(super) fn needs_ticks(&self) -> bool {
        !self.exchanges.is_empty()
    }

    /// Has held requests answered when they are due, ends abandoned exchanges, and closes idle proxies and delegates.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, host: &mut NodeHost<'_>) {
        let service = &mut *host.service;
        let now = host.cluster.now;
        let is_stopping = host.cluster.is_stopping;
        let mut abandoned = Vec::new();
        for (name, exchange) in &mut self.exchanges {
            let is_expired =
                (exchange.due <= now && exchange.asker.is_none()) || (is_stopping && exchange.is_waiting());
            match exchange.runner {
                _ if is_expired || !service.is_greeted(name.0) => abandoned.push(*name),
                _ if now < exchange.due => {}
                Runner::Direct(_) => exchange.report_running(service, now),
                Runner::Proxy(connection) => gateway.revisit(connection),
            }
        }
        for name in abandoned {
            self.end(name, gateway, service, now);
        }
        let has_expired = |since| is_stopping || since + IDLE <= now;
        let is_over = |key: &(ClientId, _), since: &mut _| has_expired(*since) || !service.is_greeted(key.0);
        for ((_, connection), _) in self.idle.extract_if(.., is_over) {
            gateway.halt(connection);
        }
        host.peers.delegates.close_idle(service, has_expired);
        if self.is_empty() {
            self.by_connection = Vec::new();
        }
    }

    /// Ends an exchange, if it exists. A command that it has started is not retried any more.
    fn end(&mut self, name: Name, gateway: &mut Gateway, service: &mut Service, now: Instant) {
        let Some(mut exchange) = self.exchanges.remove(&name) else {
            return;
        };
        exchange.abandon(service);
        match exchange.runner {
            Runner::Direct(id) => gateway.set_direct_deadline(id, now),
            Runner::Proxy(connection) => self.close(connection, gateway),
        }
    }

    /// Closes a proxy once the command that it has started has ended.
    fn close(&mut self, connection: ConnectionId, gateway: &mut Gateway) {
        self.proxy(connection).exchange = None;
        gateway.ended(connection, true);
        gateway.halt(connection);
    }

    fn proxy(&mut self, connection: ConnectionId) -> &mut Proxy {
        self.by_connection[connection]
            .as_mut()
            .expect("invariant: the connection is a proxy")
    }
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
    let (status, message) = if host.cluster.is_stopping {
        (Status::ShuttingDown, "the node is stopping")
    } else if deadline <= host.cluster.now {
        (Status::DeadlineExceeded, "the deadline has passed")
    } else {
        return Ok(());
    };
    Err((status, message.to_owned()))
}
