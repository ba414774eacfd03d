//! Decides, for each request of a turn, which part of the node handles it.
//!
//! A request can arrive on any core, for any shard, and with any operation. The dispatcher takes it through these steps:
//!
//! 1. Decode it, unless it is a plain request or a procedure from the Redis gateway, which arrive decoded.
//! 2. Ask `admission` whether its client may send it. Requests from other cores were admitted there.
//! 3. Ask the router for its shard, and for the core that holds the shard.
//! 4. Hand it to the shard's batch, to another core, to the forwarder for another node, or to a component such as watches or
//!    administration.
//!
//! [`Dispatcher::execute`] is the one place that lists all operations and translates them into the engine's commands. A simple request
//! for one key takes a shorter path, in `fast`.
//!
//! Nothing here waits. Each request is answered, batched, forwarded or deferred, and the dispatcher keeps no state about it.

mod fast;
mod following;
mod keys;
mod placement;
mod procedures;
mod registrations;
mod sticky;
mod stops;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use generation_engine::atomic::{Atomic, Request as AtomicRequest};
use generation_engine::session::{self, SessionWrite};
use generation_engine::{Command, Condition, DATABASES, Version, batch};
use generation_env::types::ids::CoreId;
use generation_env::types::mesh::{MeshMessage, WatchRequest};
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::access::Verb as AccessVerb;
use generation_proto::backup::{Backup, order};
use generation_proto::cluster::Verb as ClusterVerb;
use generation_proto::diagnostics::{Reason, Topic, Unready};
use generation_proto::format::Feature;
use generation_proto::limits::SESSION_WINDOW;
use generation_proto::options::Idempotency;
use generation_proto::request::{Scan, Scope, ShardSession};
use generation_proto::submission::{Chunks, Submission};
use generation_proto::trace::TraceContext;
use generation_proto::txn::Txn;
use generation_proto::{
    Condition as WireCondition, Consistency, Frame, Limits, Operation, Request, RequestOptions, Session, Side, Status,
    Watch, credit, prefix,
};

use super::access::Access;
use super::admin::{Admin, BackupContext, Backups};
use super::admission::{self, Admission, Verdict};
use super::atomic;
use super::batcher::{Batcher, Reader};
use super::blocking::Blocking;
use super::channels::is_heavy;
use super::clients::{Clients, Frontend};
use super::counters::Counters;
use super::forward::{Forward, Forwarder, is_forwardable, reframe};
use super::inbox::{Incoming, Moment, Source};
use super::map::ShardMap;
use super::observe::{Observer, TRACED_PARTS};
use super::parts::Parts;
use super::procedures::Procedures;
use super::replies::{Hop, Replies};
use super::router::Router;
use super::watches::{NewWatch, Sink, Watches};
use crate::cluster::controller::Question;
use crate::shard::group::{PageKind, Read, What};
use crate::shard::local::LocalShards;
use crate::shard::writer::Waiter;

const _: () = assert!(
    SESSION_WINDOW == session::SESSION_WINDOW,
    "clients fill the window that the table keeps"
);

const _: () = assert!(
    generation_proto::keyspace::DATABASES == generation_engine::DATABASES
        && generation_access::DATABASES == generation_engine::DATABASES,
    "a request's database exists in the store and in the grants"
);

/// A decoded and admitted request.
#[derive(Debug, Clone, Copy)]
struct Admitted<'t> {
    /// Its index among the turn's requests.
    place: u32,
    incoming: &'t Incoming,
    request: Request<'t>,
    /// The shard that its operation is about, if there is exactly one.
    shard: Option<u16>,
    origin: Origin,
    deadline: Option<Instant>,
}

impl Admitted<'_> {
    /// Returns the recipient of the write's reply, with the request's deadline.
    const fn waiter(&self) -> Waiter<Origin> {
        Waiter {
            token: self.origin,
            deadline: self.deadline,
        }
    }
}

/// The parts of the service, borrowed for one turn. `'t` is the lifetime of the turn's requests.
pub(super) struct Dispatcher<'s, 't> {
    pub(super) moment: Moment,
    pub(super) limits: Limits,
    pub(super) session_window: u64,
    pub(super) key_bytes: u64,
    pub(super) max_long_len: usize,
    pub(super) admission: &'s Admission,
    pub(super) access: &'s mut Access,
    pub(super) clients: &'s mut Clients,
    pub(super) router: &'s Router,
    pub(super) batcher: Batcher<'t>,
    pub(super) shards: &'s mut LocalShards,
    pub(super) replies: &'s mut Replies,
    pub(super) forwarder: Option<&'s mut Forwarder>,
    pub(super) procedures: &'s mut Procedures,
    pub(super) budgets: &'s mut super::budgets::Budgets,
    pub(super) blocking: &'s Blocking,
    pub(super) map: &'s mut ShardMap,
    pub(super) watches: &'s mut Watches,
    pub(super) admin: &'s mut Admin,
    pub(super) counters: &'s mut Counters,
    pub(super) observer: &'s mut Observer,
    /// Memory for the frames of plain requests that go to other nodes.
    pub(super) chunks: &'s mut Chunks,
    /// The indexes, among the turn's requests, of those to defer.
    pub(super) deferred: &'s mut Vec<u32>,
}

impl<'t> Dispatcher<'_, 't> {
    /// Dispatches a turn's requests, and returns the batches.
    pub(super) fn run(mut self, requests: &'t [Incoming]) -> Batcher<'t> {
        let mut admitted = None;
        for (place, incoming) in requests.iter().enumerate() {
            if !self.fast(place as u32, incoming, &mut admitted) {
                self.decode(place as u32, incoming);
            }
        }
        self.batcher
    }

    #[inline(never)]
    fn decode(&mut self, place: u32, incoming: &'t Incoming) {
        let origin = incoming.origin();
        let request = match incoming.request.decode(&self.limits) {
            Ok(request) => request,
            Err(error) => {
                // Every reply to a heavy opcode lowers the channel's count of heavy requests, so this request must be counted first.
                if let Source::Channel(channel) = incoming.source
                    && is_heavy(incoming.request.opcode())
                    && let Some(channel) = self.replies.channels_mut().get_mut(channel)
                {
                    channel.begin_heavy();
                }
                return self.reject(origin, error.status(), &error.to_string());
            }
        };
        let verdict = match incoming.source {
            Source::Channel(channel) => {
                let cx = &mut admission::Context {
                    access: self.access,
                    clients: self.clients,
                    replies: self.replies,
                    stats: &mut self.counters.stats,
                    limits: &self.limits,
                    stopping: self.moment.stopping,
                };
                self.admission.admit(cx, channel, origin, &request)
            }
            Source::Mesh { may_leave: false, .. } => Verdict::Execute,
            Source::Mesh { .. } if matches!(request.operation, Operation::Job(_)) => Verdict::ForwardUnlessLeading,
            Source::Mesh { .. } => Verdict::Forward,
        };
        let is_admitted = !matches!(verdict, Verdict::Defer | Verdict::Done);
        if is_admitted && request.options.idempotency.is_some() && !self.accepts_key(origin, &request) {
            return;
        }
        let is_registration = matches!(request.operation, Operation::Register(_) | Operation::Renew(_));
        if is_admitted && is_registration && !self.accepts(Feature::Registrations, "registrations", origin) {
            return;
        }
        let admitted = Admitted {
            place,
            incoming,
            request,
            shard: self.shard_of(&incoming.request, &request),
            origin,
            deadline: incoming.deadline_after(request.options.deadline_ms),
        };
        self.count_if_sticky(&admitted, verdict);
        if let (Operation::Job(procedure), Verdict::Execute | Verdict::ForwardUnlessLeading) =
            (request.operation, verdict)
        {
            return self.procedure(&admitted, procedure, verdict == Verdict::ForwardUnlessLeading);
        }
        let verdict = match verdict {
            Verdict::Execute if self.asks_to_forward(incoming) || self.is_for_child(&admitted) => {
                Verdict::ForwardUnlessLeading
            }
            verdict => verdict,
        };
        if is_admitted && !self.is_routed(&admitted) {
            return;
        }
        match verdict {
            Verdict::Execute => self.execute(&admitted),
            Verdict::ForwardUnlessLeading if admitted.shard.is_some_and(|shard| self.map.leads(shard)) => {
                self.execute(&admitted);
            }
            Verdict::Forward | Verdict::ForwardUnlessLeading => self.forward(&admitted),
            Verdict::Defer => self.deferred.push(place),
            Verdict::Done => {}
        }
    }

    /// Whether a native client asks this node to forward a request. The option stays in the frame, and means nothing on the next node.
    fn asks_to_forward(&self, incoming: &Incoming) -> bool {
        let Source::Channel(channel) = incoming.source else {
            return false;
        };
        let client = || self.clients.get(self.replies.channels().get(channel)?.client());
        self.forwarder.is_some()
            && incoming
                .request
                .as_frame()
                .is_some_and(generation_proto::forward::is_asked)
            && client().is_some_and(|client| client.frontend == Frontend::Quic)
            && !active(Mutant::ForwardIgnored)
    }

    /// Executes a request on this node.
    fn execute(&mut self, admitted: &Admitted<'t>) {
        let origin = admitted.origin;
        let options = &admitted.request.options;
        let condition = condition(options.condition);
        let shard = admitted.shard;
        if shard.is_some_and(|shard| !self.claim(admitted, shard)) {
            return;
        }
        let shard = shard.unwrap_or(0);
        let waiter = admitted.waiter();
        match admitted.request.operation {
            Operation::Get { key } => self.read(admitted, shard, origin, key),
            Operation::Put { key, value } => {
                let command = Command::Put {
                    key,
                    value,
                    expires_at_ms: self.expires_at(shard, options.ttl_ms),
                    condition,
                };
                self.write(shard, waiter, command, options);
            }
            Operation::Delete { key } => self.write(shard, waiter, Command::Delete { key, condition }, options),
            Operation::Incr { key, delta } => self.write(shard, waiter, Command::Incr { key, delta }, options),
            Operation::Touch { key } => {
                let expires_at_ms = self.expires_at(shard, options.ttl_ms);
                self.write(shard, waiter, Command::Touch { key, expires_at_ms }, options);
            }
            Operation::MultiGet(_)
            | Operation::MultiPut(_)
            | Operation::MultiDelete(_)
            | Operation::MultiTxn(_)
            | Operation::Renew(_) => {
                self.multi(admitted, false);
            }
            Operation::Register(request) => self.register(shard, waiter, request, options),
            Operation::Txn(txn) => self.write_txn(shard, waiter, txn, options),
            Operation::TxnRead(_) => self.read_keys(admitted, shard, What::Txn),
            Operation::Query(_) => self.read_keys(admitted, shard, What::Query),
            Operation::Load(load) => self.load(admitted, shard, &load),
            Operation::DeletePrefix(step) if step.dry_run && options.session.is_none() => {
                self.page(admitted, atomic::search(&step), PageKind::Search);
            }
            Operation::DeletePrefix(step) => {
                let step = atomic::delete_prefix(&step);
                self.write_atomic(shard, waiter, AtomicRequest::DeletePrefix(step), options);
            }
            Operation::Keys(scan) => self.page(admitted, scan, PageKind::Keys),
            Operation::Entries(scan) => self.page(admitted, scan, PageKind::Entries),
            Operation::Scan(scan) => self.page(admitted, scan, PageKind::Scan),
            Operation::Count { databases, .. } => self.count(admitted, shard, databases),
            Operation::Range(_) => self.range(admitted, shard),
            Operation::Watch(watch) => self.watch(admitted, &watch),
            Operation::OpenSession(session) => match options.idempotency {
                Some(option) => self.claim_key(origin, session, option),
                None => self.open_session(origin, session),
            },
            Operation::CloseSession(ShardSession { id: session, .. }) => {
                self.batcher
                    .add_operation(shard, waiter, batch::Operation::CloseSession { session });
            }
            Operation::Ping { payload } => self.ping(admitted, payload),
            Operation::Map => self.map(origin),
            Operation::Leaders => self.leaders(admitted),
            Operation::Stats => self.stats(admitted),
            Operation::Cluster {
                verb: ClusterVerb::Configure,
                body,
            } if self.refuses_following(admitted, body) => {}
            Operation::Cluster { .. } | Operation::Access { .. } if self.router.core() != 0 => {
                self.send_to_core(admitted, Hop::to(0));
            }
            Operation::Diagnostics(topic) => self.diagnostics(admitted, topic),
            Operation::Cluster { verb, body } if self.reserves_stop(origin, verb, body) => {}
            Operation::Cluster { verb, body } => {
                let body = admitted.incoming.request.payload().slice_ref(body);
                self.admin.ask(
                    self.shards,
                    self.replies,
                    origin,
                    Question::Cluster(verb),
                    body,
                    Bytes::new(),
                );
            }
            // Admission answers the verbs that do not need the controller.
            Operation::Access { verb, body } => self.ask_about_policy(admitted, verb, body),
            Operation::TakeSnapshot { .. } => Admin::take_snapshot(self.shards, self.replies, origin, shard),
            Operation::MoveShard { core, .. } => self.admin.move_shard(self.shards, self.replies, origin, shard, core),
            Operation::Backup(request) => self.backup(admitted, shard, request),
            // Admission answers `Hello`, and `decode` passes a `Job` to `procedure`, so neither gets here.
            Operation::Hello(_) | Operation::Job(_) => {
                let message = "internal error: misrouted operation";
                self.replies.refuse(origin, Status::Internal, message);
            }
        }
    }

    /// Has the controller read or replace the access policy.
    fn ask_about_policy(&mut self, admitted: &Admitted<'t>, verb: AccessVerb, body: &[u8]) {
        let body = admitted.incoming.request.payload().slice_ref(body);
        let question = if verb == AccessVerb::Write {
            Question::WritePolicy
        } else {
            Question::ReadPolicy
        };
        let enforced = self.access.enforced();
        self.admin
            .ask(self.shards, self.replies, admitted.origin, question, body, enforced);
    }

    /// The shard that an operation is about, if there is exactly one.
    fn shard_of(&self, submitted: &Submission, request: &Request<'_>) -> Option<u16> {
        // The slot of an unsharded database may have changed since the gateway routed it.
        if let Submission::Plain(plain) = submitted
            && !submitted.is_unsharded()
        {
            return Some(self.router.shard_of_slot(plain.slot()));
        }
        match request.operation.scope() {
            Scope::Key(key) => Some(self.router.shard_of(request.options.database, key)),
            Scope::Shard(shard) => Some(shard),
            Scope::Backup(request) => Backups::shard_of(request),
            Scope::Node | Scope::Multi(_) => None,
        }
    }

    /// Whether this core should execute a request for `shard`. If not, the request has been refused or sent to the shard's core.
    fn claim(&mut self, admitted: &Admitted<'_>, shard: u16) -> bool {
        if !self.exists(shard, admitted) {
            return false;
        }
        if self.moment.is_past(admitted.deadline) {
            self.replies.late(admitted.origin);
            return false;
        }
        if !self.router.is_local(shard) {
            self.send_to_core(admitted, Hop::to(self.router.core_of(shard)));
        }
        self.router.is_local(shard)
    }

    fn may_send_to(&self, core: CoreId, admitted: &Admitted<'_>) -> bool {
        self.replies
            .may_forward(core, admitted.origin, admitted.incoming.request.payload().len())
    }

    fn send_to_core(&mut self, admitted: &Admitted<'_>, hop: Hop) {
        match admitted.incoming.source {
            Source::Channel(channel) if self.may_send_to(hop.core, admitted) => {
                self.replies
                    .forward(hop, channel, &admitted.incoming.request, admitted.deadline);
            }
            Source::Channel(_) => self.replies.busy(admitted.origin),
            Source::Mesh { .. } => self.replies.moving(admitted.origin),
        }
    }

    /// Gives a request to the forwarder, if a shard's replicas execute it.
    fn forward(&mut self, admitted: &Admitted<'t>) {
        let operation = &admitted.request.operation;
        if let Scope::Multi(_) = operation.scope() {
            return self.multi(admitted, true);
        }
        let Some(shard) = admitted.shard.filter(|_| is_forwardable(operation.opcode())) else {
            return self.execute(admitted);
        };
        // The leader may not know the operation.
        if matches!(operation, Operation::Range(_))
            && !self.accepts(Feature::OrderedDatabases, "ordered listings", admitted.origin)
        {
            return;
        }
        if self.exists(shard, admitted) {
            self.forward_to_leader(admitted, shard);
        }
    }

    /// Forwards a request to the shard's leader by way of the shard's core on this node.
    ///
    /// A request that came from another core is forwarded from here, even if the shard has since moved to a different core.
    fn forward_to_leader(&mut self, admitted: &Admitted<'_>, shard: u16) {
        let is_of_client = matches!(admitted.incoming.source, Source::Channel(_));
        if is_of_client && !self.router.is_local(shard) && !active(Mutant::AnyCoreForwards) {
            let core = self.router.core_of(shard);
            return self.send_to_core(admitted, Hop { core, may_leave: true });
        }
        let request = Forward {
            origin: admitted.origin,
            shard,
            database: match admitted.request.operation {
                Operation::Job(procedure) => procedure.databases.trailing_zeros() as u8,
                _ => admitted.request.options.database,
            } % DATABASES,
            frame: admitted.incoming.request.to_frame(self.chunks),
            deadline: admitted.deadline,
        };
        self.submit(request, None);
    }

    /// Encodes the request for one key of a multi-key request as a frame of its own.
    fn frame_of(&self, part: &Request<'_>, trace: Option<TraceContext>) -> Frame {
        let mut encoded = BytesMut::new();
        let mut part = *part;
        part.options.database = self.router.routing().placement.option(part.options.database);
        match trace {
            Some(trace) => trace.encode(&part, &mut encoded),
            None => part.encode(&mut encoded),
        }
        reframe(Side::Server, encoded)
    }

    fn submit(&mut self, request: Forward, after: Option<usize>) -> Option<usize> {
        let forwarder = self.forwarder.as_mut();
        let forwarder = forwarder.expect("invariant: only a node with a forwarder has forwarding clients");
        forwarder.submit(self.replies, self.moment.now, request, after)
    }

    /// Executes the keys of a multi-key request that this core owns, and sends the others to their cores.
    ///
    /// If `may_leave` is set, each key is instead forwarded separately to its leader's node. Writes to the same key keep their order.
    /// The HTTP server retries a key that has moved, so its keys skip the forwarder if this node seems to lead their shard.
    fn multi(&mut self, admitted: &Admitted<'t>, may_leave: bool) {
        let Some(parts) = Parts::of(&admitted.request) else {
            return;
        };
        let &Admitted { incoming, deadline, .. } = admitted;
        let gather = match admitted.origin {
            Origin::Channel { channel, id, opcode } => Some(self.replies.gather(channel, id, opcode, parts.len())),
            _ => None,
        };
        let is_late = self.moment.is_past(deadline);
        let is_misplaced = self.is_misplaced(admitted);
        let retries = matches!(incoming.source, Source::Channel(channel)
            if self.replies.channels().get(channel).is_some_and(|channel| channel.frontend() == Frontend::Bridge));
        let trace = self.observer.trace_of(incoming.frame());
        let mut elsewhere: BTreeMap<(CoreId, bool), Vec<u32>> = BTreeMap::new();
        let mut latest: BTreeMap<&[u8], usize> = BTreeMap::new();
        parts.for_each(|position, key, part| {
            let origin = match (gather, incoming.source) {
                (Some(gather), _) => Origin::Gather { gather, position },
                (None, Source::Mesh { core, ticket, .. }) if incoming.positions.binary_search(&position).is_ok() => {
                    Origin::MeshGather { core, ticket, position }
                }
                (None, _) => return,
            };
            let shard = self.router.shard_of(part.options.database, key);
            let may_leave = may_leave && !(retries && self.map.leads(shard));
            let trace = trace.filter(|_| position < TRACED_PARTS);
            if is_late {
                self.replies.late(origin);
            } else if is_misplaced {
                self.replies.misplaced(origin);
            } else if may_leave && (self.router.is_local(shard) || gather.is_none()) {
                let request = Forward {
                    origin,
                    shard,
                    database: part.options.database,
                    frame: self.frame_of(part, trace),
                    deadline,
                };
                if let Some(ticket) = self.submit(request, latest.get(key).copied())
                    && part.operation.opcode().is_write()
                {
                    latest.insert(key, ticket);
                }
            } else if self.router.is_local(shard) {
                if let Some(trace) = trace {
                    self.observer
                        .follow(origin, trace, incoming.request.opcode(), self.moment.now);
                }
                self.execute_part(admitted, shard, origin, part);
            } else if gather.is_some() {
                let core = self.router.core_of(shard);
                elsewhere.entry((core, may_leave)).or_default().push(position);
            } else {
                self.replies.moving(origin);
            }
        });
        let Some(gather) = gather else { return };
        for ((core, may_leave), positions) in elsewhere {
            if self.may_send_to(core, admitted) {
                self.replies
                    .forward_parts(Hop { core, may_leave }, gather, positions, incoming.frame(), deadline);
            } else {
                for position in positions {
                    self.replies.busy(Origin::Gather { gather, position });
                }
            }
        }
    }

    fn execute_part(&mut self, admitted: &Admitted<'t>, shard: u16, origin: Origin, part: &Request<'t>) {
        let condition = condition(part.options.condition);
        let waiter = admitted.waiter().map(|_| origin);
        let command = match part.operation {
            Operation::Put { key, value } => Command::Put {
                key,
                value,
                expires_at_ms: self.expires_at(shard, part.options.ttl_ms),
                condition,
            },
            Operation::Delete { key } => Command::Delete { key, condition },
            Operation::Get { key } => return self.read(admitted, shard, origin, key),
            Operation::Txn(txn) => return self.write_txn(shard, waiter, txn, &part.options),
            Operation::Register(request) => return self.register(shard, waiter, request, &part.options),
            _ => unreachable!("invariant: a part is a get, a put, a delete, a transaction or a renewal"),
        };
        self.write(shard, waiter, command, &part.options);
    }

    #[inline]
    fn write(&mut self, shard: u16, waiter: Waiter<Origin>, command: Command<'t>, options: &RequestOptions) {
        let origin = waiter.token;
        let database = options.database;
        let operation = |session| batch::Operation::Command {
            command,
            session,
            database,
        };
        let Some(session) = options.session else {
            if database != 0 {
                return self.batcher.add_operation(shard, waiter, operation(None));
            }
            return self
                .batcher
                .add_write(shard, self.shards.member(shard), waiter, command);
        };
        if let Some(session) = self.numbered(origin, session, options.idempotency) {
            self.batcher.add_operation(shard, waiter, operation(Some(session)));
        }
    }

    fn write_txn(&mut self, shard: u16, waiter: Waiter<Origin>, txn: Txn<'t>, options: &RequestOptions) {
        let time = self.shards.member_mut(shard).time(&self.moment.clock);
        let txn = atomic::txn(txn.as_body(), self.lengths(), time);
        self.write_atomic(shard, waiter, AtomicRequest::Txn(txn), options);
    }

    fn write_atomic(
        &mut self,
        shard: u16,
        waiter: Waiter<Origin>,
        request: AtomicRequest<'t>,
        options: &RequestOptions,
    ) {
        let origin = waiter.token;
        let session = options
            .session
            .map(|session| self.numbered(origin, session, options.idempotency));
        if session != Some(None) {
            let atomic = Atomic {
                request,
                database: options.database,
                session: session.flatten(),
            };
            self.batcher
                .add_operation(shard, waiter, batch::Operation::Atomic(atomic));
        }
    }

    /// Queues a read-only transaction or a query, which is later executed from the encoded body of its request.
    fn read_keys(&mut self, admitted: &Admitted<'t>, shard: u16, what: fn(Bytes) -> What) {
        let frame = admitted.incoming.frame();
        let what = || what(frame.payload.slice(usize::from(frame.options_len)..));
        if let Some(reader) = self.reader(admitted, shard, admitted.origin, |_| what()) {
            self.batcher.add_txn(shard, reader, what());
        }
    }

    /// Converts a write's session and sequence number for the engine. Returns `None`, and refuses the write, if it is outside the window.
    #[inline]
    fn numbered(&mut self, origin: Origin, session: Session, key: Option<Idempotency>) -> Option<SessionWrite> {
        let session = SessionWrite {
            session: session.id,
            seq: session.seq,
            first_unacked: session.first_unacked,
            share: key.map(|option| self.key_share(option)),
        };
        let window = self.session_window;
        if session.in_window() && session.seq - session.first_unacked < window {
            return Some(session);
        }
        self.replies.window_full(origin, window);
        None
    }

    fn open_session(&mut self, origin: Origin, ShardSession { id: session, shard }: ShardSession) {
        self.batcher
            .add_operation(shard, Waiter::new(origin), batch::Operation::OpenSession { session });
    }

    fn read(&mut self, admitted: &Admitted<'t>, shard: u16, origin: Origin, key: &'t [u8]) {
        let what = |payload: &Bytes| What::Entry(payload.slice_ref(key));
        if let Some(reader) = self.reader(admitted, shard, origin, what) {
            self.batcher.add_lookup(shard, self.shards.member(shard), key, reader);
        }
    }

    /// Queues a count of keys as a page of a scan, because both have the same requirements on consistency.
    fn count(&mut self, admitted: &Admitted<'t>, shard: u16, databases: u16) {
        let whole = Scan {
            shard,
            limit: 1,
            cursor: 0,
            prefix: &[],
        };
        self.page(admitted, whole, PageKind::Count(databases));
    }

    /// Queues a page of a range likewise. It is later executed from the encoded body of its request.
    fn range(&mut self, admitted: &Admitted<'t>, shard: u16) {
        let frame = admitted.incoming.frame();
        let body = Scan {
            shard,
            limit: 1,
            cursor: 0,
            prefix: &frame.payload[usize::from(frame.options_len)..],
        };
        self.page(admitted, body, PageKind::Range);
    }

    fn page(&mut self, admitted: &Admitted<'t>, scan: Scan<'t>, kind: PageKind) {
        let what = |payload: &Bytes| What::page(&scan, kind, payload);
        if let Some(reader) = self.reader(admitted, scan.shard, admitted.origin, what) {
            self.batcher.add_page(reader, kind, scan);
        }
    }

    /// Returns the `Reader` with which the caller adds a read to this turn's batch.
    ///
    /// Returns `None` if the read has been dealt with: it was refused, or it is a read of a replicated shard that need not be linearizable,
    /// and has been queued as such.
    #[inline]
    fn reader(
        &mut self,
        admitted: &Admitted<'t>,
        shard: u16,
        origin: Origin,
        what: impl FnOnce(&Bytes) -> What,
    ) -> Option<Reader> {
        let consistency = admitted.request.options.consistency;
        let deadline = admitted.deadline;
        let is_replicated = self.shards.member(shard).group().is_some();
        if is_replicated && consistency != Consistency::Linearizable {
            let read = Read {
                origin,
                what: what(admitted.incoming.request.payload()),
                database: admitted.request.options.database,
                consistency,
                deadline,
            };
            self.batcher.add_relaxed(shard, read);
            return None;
        }
        if self.is_ahead(shard, consistency) {
            self.replies.too_stale(shard, origin, None);
            return None;
        }
        Some(Reader {
            origin,
            place: admitted.place,
            consistency: consistency.code(),
            database: admitted.request.options.database,
        })
    }

    /// Whether a session has seen a later state of a standalone shard than the shard has. That happens only if the shard has lost data.
    fn is_ahead(&mut self, shard: u16, consistency: Consistency) -> bool {
        let Consistency::Session {
            shard: of,
            epoch,
            index,
        } = consistency
        else {
            return false;
        };
        let applied = self.shards.member_mut(shard).with(|shard| shard.applied_index());
        of == shard && (epoch, index) > (self.shards.epoch(), applied.unwrap_or(0))
    }

    /// Answers a ping, which may carry credit for a watch of its channel.
    fn ping(&mut self, admitted: &Admitted<'t>, payload: &[u8]) {
        if let Origin::Channel { channel, id, .. } = admitted.origin
            && let Some(credit_bytes) = admitted.incoming.request.as_frame().and_then(credit::of)
        {
            self.watches.grant(channel, id, credit_bytes, self.replies);
        }
        self.replies.ok(admitted.origin, payload);
    }

    fn watch(&mut self, admitted: &Admitted<'t>, watch: &Watch<'_>) {
        let origin = admitted.origin;
        // The places are sorted by shard, so only the last needs to be checked.
        let last = watch.places.iter().last().map_or(0, |place| place.shard);
        let frame = admitted.incoming.request.as_frame();
        let is_routed = watch.is_key || frame.is_some_and(prefix::is_routed);
        if !self.exists(last, admitted) || (is_routed && !self.is_watch_routed(admitted, watch)) {
            return;
        }
        let account = self.replies.account_of(origin).cloned().unwrap_or_default();
        // Cores ask each other with `MeshMessage::Watch`.
        let Origin::Channel { channel, id, .. } = origin else {
            return self.replies.ok(origin, &[]);
        };
        let has_edits = self
            .replies
            .channels()
            .get(channel)
            .is_some_and(|channel| channel.frontend() == super::Frontend::Redis);
        let new = NewWatch {
            watch,
            database: admitted.request.options.database,
            has_edits,
            credit_bytes: frame.and_then(credit::of),
            is_routed,
        };
        if !self.watches.has_room(&new, &account) {
            let message = "this client has its share of the core's watches: end some, or watch wider prefixes";
            return self.replies.refuse(origin, Status::Busy, message);
        }
        self.replies.ok(origin, &[]);
        let router = self.router;
        let mut elsewhere: BTreeMap<CoreId, Vec<u16>> = BTreeMap::new();
        for place in watch.places.iter().filter(|place| !router.is_local(place.shard)) {
            elsewhere
                .entry(router.core_of(place.shard))
                .or_default()
                .push(place.shard);
        }
        let sink = Sink::Channel { channel, id };
        let helpers = elsewhere.keys().copied().collect();
        let is_local = |shard| router.is_local(shard);
        let identity = Arc::clone(&account.name);
        let number = self
            .watches
            .watch((sink, account), new, is_local, helpers, self.moment.now, self.shards);
        self.watches.attach(number, self.replies);
        for (core, shards) in elsewhere {
            let frame = admitted.incoming.frame().clone();
            let request = WatchRequest {
                number,
                shards,
                has_edits,
                identity: Arc::clone(&identity),
                frame,
            };
            self.replies.post(core, MeshMessage::Watch(request));
        }
    }

    fn map(&mut self, origin: Origin) {
        self.map.refresh(self.shards, self.router, None);
        let mut body = BytesMut::new();
        self.map.for_client(self.replies.is_removed()).encode(&mut body);
        let routing = self.router.routing();
        let follower_reads = self.shards.context().map(|groups| groups.follower_reads(routing));
        let placement = routing
            .placement
            .with_follower_reads(follower_reads.unwrap_or_default());
        placement.encode(&mut body);
        self.replies.ok(origin, &body);
    }

    /// Replies with the current leaders, and subscribes the channel to changes.
    fn leaders(&mut self, admitted: &Admitted<'t>) {
        self.map.refresh(self.shards, self.router, None);
        let (body, changes) = self.map.announcer().all();
        let meta = self.replies.meta_with_policy(self.access.version());
        self.replies.reply(
            admitted.origin,
            &meta,
            &generation_proto::ReplyOptions::default(),
            &body,
        );
        if let Origin::Channel { channel, id, .. } = admitted.origin {
            self.replies.channels_mut().subscribe(channel, id, changes);
        }
    }

    /// Gathers the counters of all cores.
    fn stats(&mut self, admitted: &Admitted<'t>) {
        self.replies.copy_counters(&mut self.counters.stats);
        self.watches.copy_counters(&mut self.counters.stats);
        if let Some(listener) = self.replies.channels().listener() {
            listener.count(&mut self.counters.stats);
        }
        let mut own = BytesMut::new();
        self.counters.encode(self.shards, &mut own);
        self.clients.encode_stats(self.router.core(), &mut own);
        if self.router.core() == 0 {
            self.access.encode_stats(&mut own);
            self.admin.stops().encode_stats(self.moment.now, &mut own);
        }
        self.observer
            .encode_stats(self.replies.channels(), self.shards, &mut own);
        self.gather_from_cores(admitted, &own);
    }

    /// Gathers what all cores have observed.
    fn diagnostics(&mut self, admitted: &Admitted<'t>, topic: Topic) {
        let mut own = BytesMut::new();
        self.observer
            .encode(topic, self.moment.now, self.shards, self.router, &mut own);
        if topic == Topic::Serving && (self.access.is_policy_unknown() || self.access.awaits_policy()) {
            let reason = Reason::NoPolicy;
            let shard = None;
            Unready { reason, shard }.encode(&mut own);
        }
        if topic == Topic::Requests {
            self.blocking.encode(self.moment.now, &mut own);
            if let Some(listener) = self.replies.channels().listener() {
                listener.encode_subscriptions(&mut own);
            }
        }
        self.gather_from_cores(admitted, &own);
    }

    /// Handles a request whose reply has one part from every core. `own` is this core's part.
    fn gather_from_cores(&mut self, admitted: &Admitted<'t>, own: &[u8]) {
        let this = self.router.core();
        let cores = self.router.cores();
        let frame = admitted.incoming.frame();
        let position = u32::from(this);
        let origin = match admitted.incoming.source {
            Source::Mesh { core, ticket, .. } => Origin::MeshGather { core, ticket, position },
            Source::Channel(channel) => {
                let others = (0..cores).filter(|&core| core != this);
                if !others.clone().all(|core| self.may_send_to(core, admitted)) {
                    return self.replies.busy(admitted.origin);
                }
                let gather = self
                    .replies
                    .gather(channel, frame.request_id, frame.opcode, cores.into());
                for core in others {
                    self.replies
                        .forward_parts(Hop::to(core), gather, vec![core.into()], frame, None);
                }
                Origin::Gather { gather, position }
            }
        };
        self.replies.reply_part(origin, own);
    }

    fn backup(&mut self, admitted: &Admitted<'_>, shard: u16, request: Backup) {
        let origin = admitted.origin;
        let frame = admitted.incoming.request.as_frame();
        let cx = &mut BackupContext {
            budgets: self.budgets,
            move_holds: self.procedures.move_holds(),
            shards: self.shards,
            replies: self.replies,
            moment: self.moment,
            origin,
            keys: frame.map_or_default(order::page_of),
            max_value_len: self.limits.max_value_len,
            session_window: self.session_window,
        };
        if let Some(operation) = self.admin.backups().handle(cx, request) {
            self.batcher.add_operation(shard, Waiter::new(origin), operation);
        }
    }

    /// Whether the cluster's format has a feature, whose requests are `what`. If not, the request has been refused, so that it is
    /// neither logged nor forwarded.
    fn accepts(&mut self, feature: Feature, what: &str, origin: Origin) -> bool {
        let Some(agreed) = self.shards.context().map(|context| context.agreement.get()) else {
            return true;
        };
        let is_supported = agreed.supports(feature);
        if !is_supported && agreed.is_confirmed {
            let message = format!(
                "{what} need format {}: finish the upgrade of the cluster",
                feature.format()
            );
            self.reject(origin, Status::UnknownOperation, &message);
        } else if !is_supported {
            let message = "this node has yet to learn the format of its cluster";
            self.replies.refuse(origin, Status::Busy, message);
        }
        is_supported
    }

    /// Whether a shard exists. If not, the request has been rejected.
    #[inline]
    fn exists(&mut self, shard: u16, admitted: &Admitted<'_>) -> bool {
        let exists = usize::from(shard) < self.router.shards();
        if !exists {
            self.refuse_unknown_shard(shard, admitted);
        }
        exists
    }

    fn reject(&mut self, origin: Origin, status: Status, message: &str) {
        self.counters.stats.requests_rejected += 1;
        self.replies.refuse(origin, status, message);
    }

    /// The shard time at which an entry written in this turn expires; 0: never.
    #[inline]
    fn expires_at(&mut self, shard: u16, ttl_ms: Option<u64>) -> u64 {
        let Some(ttl_ms) = ttl_ms else { return 0 };
        let time = self.shards.member_mut(shard).time(&self.moment.clock);
        time.now_ms.saturating_add(ttl_ms)
    }
}

fn condition(condition: WireCondition) -> Condition {
    match condition {
        WireCondition::None => Condition::None,
        WireCondition::IfAbsent => Condition::IfAbsent,
        WireCondition::IfVersion(version) => Condition::IfVersion(Version::from(version)),
    }
}
