//! One attempt at a request: send it to a given node, decode the reply, and update routes and node health from the result.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use generation_proto::backup::{Backup, order};
use generation_proto::cluster::{DRY_RUN, Verb, decode_nodes};
use generation_proto::registration::Register;
use generation_proto::reply::MultiResult;
use generation_proto::{
    Class, Consistency as Kind, Frame, Limits, MULTI_TXN_MINOR, Opcode, Operation, Reply, Request, RequestOptions,
    Status, forward, overload,
};
use tokio::time::Instant;

use super::admission::{Admission, Refused};
use crate::core::error::{ConnectError, Error, NotSent, Refusal, Rejected};
use crate::core::refresh::Reason;
use crate::core::reply::Meta;
use crate::core::routing::Target;
use crate::core::silence::Hearing;
use crate::front::connections::answer::{Answer, Failure, lost, protocol_error};
use crate::front::connections::connection::{Connection, Ended, LARGE_REQUEST_BYTES, Peer};
use crate::front::connections::manager::Key;
use crate::front::connections::pacer::Pacer;
use crate::front::routing::detours::{BYPASS_AFTER, is_forwardable};
pub(crate) use crate::front::runtime::tasks::TRACE;
use crate::front::state::Inner;
use crate::front::transport::streams::Loss;

/// Subtracted from the deadline sent to a node, so that its reply arrives before the client times out.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// The addressee of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum To {
    Shard(u16),
    Node(u64),
    /// Any node will do.
    Any,
}

impl To {
    pub(crate) const fn shard(self) -> Option<u16> {
        match self {
            Self::Shard(shard) => Some(shard),
            Self::Node(_) | Self::Any => None,
        }
    }
}

impl Inner {
    /// Makes one attempt at a request of about `len` bytes that must finish by `deadline`. It waits for the reply until `until`, or longer
    /// while a large request or reply is in transit.
    #[allow(clippy::too_many_arguments, reason = "the parts of one attempt, used in two places")]
    pub(crate) fn attempt(
        self: &Arc<Self>,
        to: To,
        target: Target,
        operation: Operation<'_>,
        len: usize,
        options: RequestOptions,
        times: (Instant, Instant),
        allowed: Duration,
    ) -> impl Future<Output = Result<Answer, Failure>> {
        self.attempt_with(to, target, operation, [0_u8; 0], len, options, times, allowed)
    }

    /// [`Inner::attempt`] with a page of [keys that follow the request](order). An empty array costs other requests nothing.
    #[allow(clippy::too_many_arguments, reason = "the parts of one attempt")]
    pub(crate) async fn attempt_with(
        self: &Arc<Self>,
        to: To,
        target: Target,
        operation: Operation<'_>,
        page: impl AsRef<[u8]>,
        len: usize,
        mut options: RequestOptions,
        (deadline, until): (Instant, Instant),
        allowed: Duration,
    ) -> Result<Answer, Failure> {
        let key = Key::of(target);
        let is_forwardable = is_forwardable(operation.opcode());
        let is_detour = |shard| is_forwardable && self.is_detour(&self.read_routes(), shard, target);
        let is_detour = to.shard().is_some_and(is_detour);
        // A change of leader is no reason to give up on a node that forwards.
        let shard = to.shard().filter(|_| !is_detour);
        let may_bypass = (is_forwardable && to.shard().is_some()) || to == To::Any;
        let connection = match self.connections.open_at(key) {
            Some(connection) => connection,
            // Rare paths are boxed here and below, to keep every request's future small.
            None => Box::pin(self.connection_for(shard, target, may_bypass, (until, allowed))).await?,
        };
        check_for(&operation, &connection.peer)?;
        let is_write = operation.opcode().is_write();
        let pacer = to.shard().map(|_| connection.pacer(is_write));
        if let Some(pacer) = pacer.filter(|_| len < LARGE_REQUEST_BYTES && connection.needs_pacing(len)) {
            pacer.engage(allowed);
        }
        let until = if self.is_waiting_again(&operation, &connection, (deadline, allowed)) {
            deadline
        } else {
            until
        };
        let admission = Admission {
            target,
            shard,
            len,
            is_write,
            is_paced: pacer.is_some(),
            is_held: to.shard().is_some() && options.consistency == Kind::Linearizable,
            may_bypass,
            deadline,
            until,
            allowed,
        };
        let (permit, until) = match admission.at_once(&connection) {
            Some(permit) => (permit, until),
            None => Box::pin(admission.wait(self, &connection))
                .await
                .map_err(|refused| self.not_admitted(to, &admission, &connection, &operation, refused))?,
        };
        let sent = Instant::now();
        if until <= sent {
            // The time was spent in the client.
            return Err(Error::from(NotSent::Timeout { after: allowed }).into());
        }
        options.deadline_ms = Some(deadline_ms(deadline.saturating_duration_since(sent)));
        let encode = |id, out: &mut BytesMut| {
            let start = out.len();
            encode(&Request { id, options, operation }, out);
            if !page.as_ref().is_empty() {
                order::append_page(out, start, page.as_ref());
            }
            if is_detour {
                forward::ask(out, start);
                self.counters.forwarded.fetch_add(1, Ordering::Relaxed);
            }
        };
        let has_long_reply = matches!(
            operation,
            Operation::Keys(_)
                | Operation::Entries(_)
                | Operation::Range(_)
                | Operation::Query(_)
                | Operation::Backup(Backup::Read { .. })
        );
        let alone = len >= LARGE_REQUEST_BYTES || has_long_reply;
        let underway = connection.health.load().begin();
        let Ended { reply, at } = if alone {
            // Sending a large write to the same leader again would only compete with the first copy for the link.
            let is_worth_waiting = || is_write && shard.is_some_and(|shard| !self.is_replaced(shard, target));
            let answer = connection.request_alone((permit, len), (deadline, until), is_worth_waiting, encode);
            match shard {
                Some(shard) => Box::pin(self.unless_replaced(shard, target, &connection, answer)).await,
                None => Box::pin(answer).await,
            }
        } else {
            match connection.send(shard, permit, (deadline, until), encode) {
                Ok(in_flight) => in_flight.await,
                Err(loss) => Ended::now(Err(loss)),
            }
        };
        drop(underway);
        match reply {
            Ok(frame) => {
                // Only small reads measure latency: a write includes replication, and a page depends on its size.
                let delay = connection.health.answered((sent, at), !is_write && !alone);
                if let Some(pacer) = pacer {
                    self.pace(pacer, &frame, len, delay, allowed);
                }
                self.read(to, target, key, &operation, connection, frame, allowed)
            }
            Err(loss) => Err(self.unanswered(to, target, &connection, &operation, (sent, at, allowed), loss)),
        }
    }

    /// Whether each shard has one copy, and other nodes can report that it has failed.
    #[inline]
    pub(super) fn is_cache_of_single_copies(&self) -> bool {
        self.connections.is_cache()
            && !self.is_replicated.load(Ordering::Relaxed)
            && self.has_several_nodes.load(Ordering::Relaxed)
    }

    /// Whether an attempt repeats a slow read of a shard's only copy, at a node that responds. Ending that early too would keep the read
    /// from ever finishing.
    fn is_waiting_again(
        &self,
        operation: &Operation<'_>,
        connection: &Connection,
        (deadline, allowed): (Instant, Duration),
    ) -> bool {
        !operation.opcode().is_write()
            && self.is_cache_of_single_copies()
            && !connection.health.is_in_trouble()
            && Instant::now() + allowed >= deadline + BYPASS_AFTER
    }

    /// The failure of an attempt that has waited in vain to be sent.
    fn not_admitted(
        self: &Arc<Self>,
        to: To,
        admission: &Admission,
        connection: &Connection,
        operation: &Operation<'_>,
        refused: Refused,
    ) -> Failure {
        let target = admission.target;
        let allowed = admission.allowed;
        let now = Instant::now();
        match refused {
            Refused::Overloaded => overloaded(connection, admission.deadline).into(),
            Refused::Bypassed => self.bypassed(target),
            Refused::Silent(loss, since) => {
                // A request held back by the node's silence counts against the node like an unanswered one.
                if matches!(loss, Loss::TimedOut { .. })
                    && connection.health.unanswered(target.addr, since, self.random())
                {
                    self.unreachable(target);
                }
                not_answered(loss, target, connection, operation, allowed)
            }
            Refused::Full(loss) => self.unanswered(to, target, connection, operation, (now, now, allowed), loss),
        }
    }

    /// Tells a pacer of the reply to a request of `len` bytes.
    #[inline]
    pub(crate) fn pace(&self, pacer: &Pacer, reply: &Frame, len: usize, delay: Duration, allowed: Duration) {
        let is_refused = is_refused_for_overload(reply);
        if is_refused {
            self.budget.grant();
        }
        pacer.observe(len, delay, allowed, is_refused);
    }

    /// Connects to the target of an attempt that has no open connection.
    async fn connection_for(
        self: &Arc<Self>,
        shard: Option<u16>,
        target: Target,
        may_bypass: bool,
        (until, allowed): (Instant, Duration),
    ) -> Result<Arc<Connection>, Failure> {
        let connecting = self.connect_unless_replaced(shard, target, until);
        let connected = self.unless_bypassed(target, may_bypass, connecting).await;
        match connected.ok_or_else(|| self.bypassed(target))? {
            Some(Ok(connection)) => Ok(connection),
            Some(Err(error)) => {
                self.unreachable(target);
                // The failure may be a remembered one. A caller that retries at once must not keep the new map from being fetched.
                tokio::task::yield_now().await;
                Err(self.in_short(target, error).into())
            }
            None => Err(Failure {
                error: lost(Loss::Replaced { sent: false }, &target.addr.to_string(), false, allowed),
                redirected: true,
            }),
        }
    }

    /// The failure of an unsent attempt whose target has just come to be bypassed. The next one goes elsewhere at once.
    fn bypassed(self: &Arc<Self>, target: Target) -> Failure {
        self.refresh_soon(Reason::Leader, None);
        let peer = target.addr.to_string();
        let after = BYPASS_AFTER;
        Failure {
            error: ConnectError::NoAnswer { peer, after }.into(),
            redirected: true,
        }
    }

    /// Updates routes and node health after a request with this timeout, which was `sent` and has `ended` at those times, got no reply.
    pub(super) fn unanswered(
        self: &Arc<Self>,
        to: To,
        target: Target,
        connection: &Connection,
        operation: &Operation<'_>,
        (sent, ended, allowed): (Instant, Instant, Duration),
        loss: Loss,
    ) -> Failure {
        match loss {
            // It timed out queueing in the client, which says nothing about the node.
            Loss::TimedOut { queued: false } => {}
            Loss::TimedOut { queued: true } => {
                // A node that says nothing at all is down, and not overloaded.
                if to.shard().is_some() && !connection.is(Hearing::Silent) {
                    connection
                        .pacer(operation.opcode().is_write())
                        .timed_out(ended.saturating_duration_since(sent), allowed);
                }
                let health = &connection.health;
                let waited = ended.saturating_duration_since(sent);
                // A request that was sent has waited as long as one that is held back, so it bypasses the node too.
                if self.is_cache_of_single_copies()
                    && connection.is(Hearing::Gone)
                    && waited >= BYPASS_AFTER
                    && !health.has_answered_within(BYPASS_AFTER)
                {
                    health.trip(target.addr, waited, self.random());
                    self.unreachable(target);
                } else if health.unanswered(target.addr, sent, self.random()) {
                    self.unreachable(target);
                } else {
                    self.silent(to, target);
                }
            }
            Loss::NotExecuted(_) | Loss::Lost(_) => self.unreachable(target),
            Loss::Replaced { .. } => {
                // Steer relaxed reads away from the node too.
                connection.health.unanswered(target.addr, sent, self.random());
            }
        }
        not_answered(loss, target, connection, operation, allowed)
    }

    /// Decodes a reply.
    #[allow(clippy::too_many_arguments, reason = "the parts of one attempt, used in two places")]
    #[inline]
    pub(crate) fn read(
        self: &Arc<Self>,
        to: To,
        target: Target,
        key: Key,
        operation: &Operation<'_>,
        connection: Arc<Connection>,
        frame: Frame,
        allowed: Duration,
    ) -> Result<Answer, Failure> {
        let opcode = operation.opcode();
        let is_write = has_effect(operation);
        let peer = connection.peer.addr.as_str();
        let reply = Reply::decode(&frame).map_err(|error| protocol_error(peer, is_write, &error.to_string()))?;
        // A frame that the node could not read is refused under opcode 0.
        let is_refusal = reply.opcode == 0 && Status::class_of_code(reply.meta.status) == Class::Rejected;
        if reply.opcode != opcode.code() && !is_refusal {
            return Err(protocol_error(peer, is_write, "the reply does not match the request's operation").into());
        }
        self.ensure_background();
        // A reply does not name its shard's epoch. The node has announced it on this connection.
        self.apply_announcements();
        let shard_epoch = {
            let routes = self.read_routes();
            let known = routes.epoch();
            let shard_epoch = routes.shard_epoch(reply.meta.shard);
            drop(routes);
            if reply.meta.map_epoch > known {
                self.refresh_soon(Reason::Epoch(reply.meta.map_epoch), Some(key));
            }
            shard_epoch
        };
        let class = Status::class_of_code(reply.meta.status);
        // A failed condition also reveals the entry's state, so it advances the session.
        if let (To::Shard(_), Class::Ok | Class::Answer) = (to, class) {
            self.observe(reply.meta.shard, shard_epoch, reply.meta.index);
        }
        let found = match class {
            Class::Ok => true,
            Class::Answer if reply.meta.status() == Some(Status::NotFound) => false,
            _ => return Err(self.refused(to, target, &connection, &reply, is_write, allowed)),
        };
        let meta = Meta {
            version: reply.meta.version,
            index: reply.meta.index,
            shard: reply.meta.shard,
            shard_epoch,
            node: connection.peer.node,
            map_epoch: reply.meta.map_epoch,
            server_time_ms: reply.meta.server_time_ms,
            consistency_code: reply.meta.consistency,
            age_ms: reply.options.age_ms,
            is_near: false,
        };
        let body_at = frame.payload.len() - reply.body.len();
        let expires_at_ms = reply.options.expires_at_ms;
        Ok(Answer {
            frame,
            body_at,
            connection,
            is_write,
            meta,
            found,
            expires_at_ms,
        })
    }

    fn refused(
        self: &Arc<Self>,
        to: To,
        target: Target,
        connection: &Arc<Connection>,
        reply: &Reply<'_>,
        is_write: bool,
        allowed: Duration,
    ) -> Failure {
        let error = Refusal {
            status: to.shard().map_or(reply.meta.status, |shard| {
                status_for(shard, reply.meta.shard, reply.meta.status)
            }),
            shard: match to {
                To::Shard(shard) => shard,
                To::Node(_) | To::Any => reply.meta.shard,
            },
            version: reply.meta.version,
            peer: &connection.peer.addr,
            message: reply.options.message.unwrap_or_default(),
            retry_after: reply
                .options
                .retry_after_ms
                .map(|ms| Duration::from_millis(u64::from(ms))),
            age: reply.options.age_ms.map(|ms| Duration::from_millis(u64::from(ms))),
            is_write,
            timeout: allowed,
        }
        .error();
        let mut redirected = false;
        match (reply.meta.status(), to) {
            (Some(Status::Moved), To::Shard(shard)) => {
                redirected = self.moved(shard, target.node, reply);
            }
            // The node may be cut off from a majority that has another leader.
            (Some(Status::NoQuorum), _) => {
                let shard = to.shard().unwrap_or(reply.meta.shard);
                self.failed_shards.note(shard, reply.meta.consistency);
                self.refresh_soon(Reason::Leader, None);
            }
            (Some(Status::ShuttingDown), _) => {
                self.connections.retire(connection);
                self.unreachable(target);
            }
            _ => {}
        }
        Failure { error, redirected }
    }

    /// Applies a redirect if it is newer than the known route, and otherwise refreshes the map. Returns whether there is a better target.
    pub(crate) fn moved(self: &Arc<Self>, shard: u16, asked: u64, reply: &Reply<'_>) -> bool {
        if reply.meta.shard > shard {
            // It is about a shard that was split off this one.
            self.refresh_soon(Reason::Leader, None);
            return false;
        }
        let mut routes = self.write_routes();
        let is_new = reply.options.moved.is_some_and(|moved| routes.learn(shard, &moved));
        if !is_new {
            routes.suspect(shard, asked);
        }
        // The known leader may already differ from the node that was asked.
        let redirected = is_new || routes.leader(shard).is_some_and(|leader| leader.node != asked);
        drop(routes);
        if is_new {
            // Wake the requests that wait for the old leader: the announcement that follows will change no route, and so wake nobody.
            self.leaders_moved();
        }
        if !redirected {
            self.refresh_soon(Reason::Leader, None);
        }
        redirected
    }

    /// Replaces a transient connection error by the node's failure summary if its circuit breaker is open.
    fn in_short(&self, target: Target, error: Error) -> Error {
        match error {
            Error::NotSent(NotSent::Connect(cause)) if cause.is_transient() => {
                let down = self.health.of(target.node).down(&target.addr.to_string());
                down.map_or(NotSent::Connect(cause).into(), Error::from)
            }
            other => other,
        }
    }

    /// Handles an unanswered request: suspects the shard's leader and refreshes the map.
    pub(crate) fn silent(self: &Arc<Self>, to: To, target: Target) {
        if to == To::Any
            || to
                .shard()
                .is_some_and(|shard| self.write_routes().suspect(shard, target.node))
        {
            self.refresh_soon(Reason::Leader, None);
        }
    }

    /// Handles an unreachable node: suspects it for all shards that it leads, so that they do not each have to time out.
    pub(crate) fn unreachable(self: &Arc<Self>, target: Target) {
        self.write_routes().suspect_node(target.node);
        self.refresh_soon(Reason::Leader, None);
    }
}

/// Whether a reply refuses a write for overload. The result for one key of several has no message, so any `Busy` counts there.
#[inline]
fn is_refused_for_overload(frame: &Frame) -> bool {
    if [
        Opcode::MultiPut.code(),
        Opcode::MultiDelete.code(),
        Opcode::MultiTxn.code(),
        Opcode::Renew.code(),
    ]
    .contains(&frame.opcode)
    {
        let is_busy = |result: MultiResult<'_>| result.status == Status::Busy.code();
        return Reply::decode(frame)
            .is_ok_and(|reply| MultiResult::decode_all(reply.body).map_while(Result::ok).any(is_busy));
    }
    usize::from(frame.options_len) > overload::OVERLOADED.len()
        && Reply::decode(frame).is_ok_and(|reply| overload::is_refusal(&reply))
}

/// The error of a request that has waited in vain for an overloaded core. Only a write in doubt is retried after it.
fn overloaded(connection: &Connection, deadline: Instant) -> Error {
    NotSent::Busy {
        peer: connection.peer.addr.clone(),
        retry_after: deadline.saturating_duration_since(Instant::now()),
    }
    .into()
}

/// What a status of shard `answering` means for a request that was routed to shard `asked`. A shard that was split off has only the sessions
/// that were open then, so the write is routed again.
pub(super) fn status_for(asked: u16, answering: u16, status: u8) -> u8 {
    if answering > asked && status == Status::SessionExpired.code() {
        Status::Misrouted.code()
    } else {
        status
    }
}

/// The deadline to send with a request that has this much time left.
pub(crate) fn deadline_ms(left: Duration) -> u32 {
    let sent_timeout = left.saturating_sub((left / 8).min(DEADLINE_MARGIN));
    u32::try_from(sent_timeout.as_millis()).unwrap_or(u32::MAX).max(1)
}

/// Encodes a request, with the current task's trace if it has one.
pub(crate) fn encode(request: &Request<'_>, out: &mut BytesMut) {
    match TRACE.try_with(|context| *context) {
        Ok(context) => context.encode(request, out),
        Err(_) => request.encode(out),
    }
}

/// The failure of an unanswered attempt. It counts as a redirect if the leader was replaced.
fn not_answered(
    loss: Loss,
    target: Target,
    connection: &Connection,
    operation: &Operation<'_>,
    allowed: Duration,
) -> Failure {
    let redirected = matches!(loss, Loss::Replaced { .. });
    tracing::debug!(node = target.node, ?loss, "no answer");
    Failure {
        error: lost(loss, &connection.peer.addr, has_effect(operation), allowed),
        redirected,
    }
}

/// Whether a request is in doubt if its reply is lost.
#[inline]
fn has_effect(operation: &Operation<'_>) -> bool {
    operation.opcode().is_write() || is_administrative_change(operation)
}

/// Whether a request changes the cluster or its access policy. All of these can be repeated.
#[inline]
pub(super) fn is_administrative_change(operation: &Operation<'_>) -> bool {
    match *operation {
        Operation::Cluster { verb, body } => match verb {
            Verb::Describe | Verb::Records | Verb::Progress => false,
            Verb::Decommission => !matches!(decode_nodes(body), Some([_, DRY_RUN])),
            Verb::Found
            | Verb::Adopt
            | Verb::Join
            | Verb::Drain
            | Verb::Resume
            | Verb::Replace
            | Verb::Rebalance
            | Verb::Configure
            | Verb::Recover => true,
        },
        Operation::Access { verb, .. } => verb == generation_proto::access::Verb::Write,
        Operation::MoveShard { .. } => true,
        _ => false,
    }
}

/// Rejects a request that this node does not know, or that is too large for it.
#[inline]
fn check_for(operation: &Operation<'_>, peer: &Peer) -> Result<(), Error> {
    if matches!(operation, Operation::MultiTxn(_)) && peer.minor < MULTI_TXN_MINOR {
        let status = Status::UnknownOperation.name().to_owned();
        let message = format!("{} has minor version {} of the protocol", peer.addr, peer.minor);
        return Err(Rejected::Other { status, message }.into());
    }
    check_size(operation, &peer.limits)
}

/// Rejects a request that is too large for a node with these limits.
#[inline]
pub(super) fn check_size(operation: &Operation<'_>, limits: &Limits) -> Result<(), Error> {
    if let Operation::Put { value, .. } | Operation::Register(Register::Write { value, .. }) = operation {
        let len = value.len();
        let limit = limits.max_value_len;
        if len > limit {
            return Err(Rejected::ValueTooLarge { len, limit }.into());
        }
    }
    if let Operation::Load(load) = operation {
        let limit = limits.max_value_len;
        // A frame above the node's limit would close the connection. The node checks shorter items by their kind.
        if load.key.len() + load.items.bytes().len() > limits.max_txn_len() {
            let len = load.items.bytes().len();
            return Err(Rejected::ValueTooLarge { len, limit }.into());
        }
    }
    if let Operation::Txn(txn) | Operation::TxnRead(txn) = operation {
        let len = txn.body().len();
        let limit = limits.max_txn_len();
        if len > limit {
            let message = format!("the transaction has {len} bytes, more than the limit of {limit}: split it");
            return Err(Rejected::InvalidArgument(message).into());
        }
    }
    Ok(())
}

/// Approximate encoded size of a request to one shard, in bytes.
pub(crate) fn request_len(operation: &Operation<'_>) -> usize {
    const FIXED: usize = 64;
    FIXED
        + match operation {
            Operation::Put { key, value } => key.len() + value.len(),
            Operation::Txn(txn) | Operation::TxnRead(txn) => txn.body().len(),
            Operation::Register(request) => request.len_bytes(),
            Operation::Query(query) => query.key().len() + query.program.len(),
            Operation::Load(load) => load.key.len() + load.items.bytes().len(),
            Operation::Job(procedure) => procedure.program.len(),
            Operation::DeletePrefix(step) => step.prefix.len(),
            Operation::Range(range) => range.start.len() + range.end.len(),
            Operation::Get { key }
            | Operation::Delete { key }
            | Operation::Incr { key, .. }
            | Operation::Touch { key } => key.len(),
            // These are short, or their callers measure them.
            Operation::Hello(_)
            | Operation::Ping { .. }
            | Operation::Map
            | Operation::Stats
            | Operation::Diagnostics(_)
            | Operation::Leaders
            | Operation::MultiGet(_)
            | Operation::MultiPut(_)
            | Operation::MultiDelete(_)
            | Operation::MultiTxn(_)
            | Operation::Renew(_)
            | Operation::Keys(_)
            | Operation::Entries(_)
            | Operation::Watch(_)
            | Operation::Scan(_)
            | Operation::Count { .. }
            | Operation::OpenSession(_)
            | Operation::CloseSession(_)
            | Operation::TakeSnapshot { .. }
            | Operation::MoveShard { .. }
            | Operation::Backup(_)
            | Operation::Access { .. }
            | Operation::Cluster { .. } => 0,
        }
}
