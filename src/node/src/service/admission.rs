//! Decides whether a client's request may be executed, before any work is done for it.
//!
//! Every request of every front end passes here once, on the core that received it, so other cores need not check it again. The checks are,
//! in this order:
//!
//! 1. Flow control. The request is deferred while its channel has too many unread replies. A *heavy* request is also deferred while its
//!    channel has too many others in progress. Heavy requests are those whose replies can be long even if every value is short, such as
//!    `MultiGet`, scans and statistics.
//! 2. The handshake. `Hello` is answered here, and must be a native client's first request. A client below protocol 1.11 is refused. The
//!    other front ends and the forwarder are parts of a node, and send no `Hello`.
//! 3. Shutdown. A node that is stopping refuses new requests.
//! 4. Authorization. Some operations and options are reserved for certain front ends, and the client's grants must allow the request.
//!
//! The result is a `Verdict`, which also says whether the request may be forwarded to another node. For the dispatcher's fast path, a
//! `Pass` records that a channel has passed the first three checks in this turn, so that only each key remains to be authorized.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use generation_access::{Grants, Permission};
use generation_commands::libraries;
use generation_commands::procedure::is_followers;
use generation_env::types::config::CoreConfig;
use generation_env::types::ids::CoreId;
use generation_env::types::origin::{ChannelRef, Origin};
use generation_env::types::stats::NodeStats;
use generation_proto::procedure::Procedure;
use generation_proto::reply::HelloReply;
use generation_proto::request::Hello;
use generation_proto::shares::Holder;
use generation_proto::{
    Limits, MAJOR, MINOR, OpcodeKind, Operation, ReplyOptions, Request, SPLITS_MINOR, Status, close_code, command,
};

use super::access::{Access, Decision};
use super::channels::is_heavy;
use super::clients::{ClientId, Clients, Frontend};
use super::replies::Replies;

/// How long a client waits for its abandoned sessions to expire.
const SESSIONS_RETRY: Duration = Duration::from_secs(10);

/// What becomes of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Execute,
    /// Execute it, on another node if need be.
    Forward,
    /// As `Forward`, but its client retries, so it skips the forwarder if this node seems to lead its shard.
    ForwardUnlessLeading,
    /// Try it again when its channel has room.
    Defer,
    /// It has been answered, or its channel is closed.
    Done,
}

/// A channel whose simple requests for one key are admitted, but for their keys.
pub(super) struct Pass {
    pub(super) channel: ChannelRef,
    /// Only for shards that this node leads.
    pub(super) needs_leader: bool,
    pub(super) is_sticky: bool,
    grants: Rc<Grants>,
}

impl Pass {
    #[inline]
    pub(super) fn allows(&self, database: u8, key: &[u8], needed: impl FnOnce() -> &'static [Permission]) -> bool {
        let grants = self.grants.in_database(database);
        grants.is_unrestricted() || needed().iter().all(|permission| grants.allows(*permission, key))
    }
}

/// What admission works with.
pub(super) struct Context<'a> {
    pub(super) access: &'a mut Access,
    pub(super) clients: &'a mut Clients,
    pub(super) replies: &'a mut Replies,
    pub(super) stats: &'a mut NodeStats,
    pub(super) limits: &'a Limits,
    pub(super) stopping: bool,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Admission {
    /// What the reply to `Hello` says of this node.
    node: u64,
    core: CoreId,
    cores: CoreId,
    cluster: String,
    software: String,
    is_cache: bool,
}

impl Admission {
    pub(super) fn new(config: &CoreConfig, core: CoreId, cores: CoreId) -> Self {
        Self {
            node: config.node,
            core,
            cores,
            cluster: config.cluster.clone(),
            software: config.software.clone(),
            is_cache: config.is_cache(),
        }
    }

    /// Admits a channel's `Get`, `Put` and `Query` requests for this turn, if they would be executed locally. It has no effects.
    #[inline]
    pub(super) fn pass(clients: &Clients, replies: &Replies, channel: ChannelRef, stopping: bool) -> Option<Pass> {
        let channels = replies.channels();
        let client = clients.get(channels.get(channel)?.client())?;
        let is_admitted = !stopping
            && !channels.is_full(channel)
            && client.is_greeted
            && (!client.forwards || client.frontend == Frontend::Redis);
        is_admitted.then(|| Pass {
            channel,
            needs_leader: client.forwards,
            is_sticky: client.is_sticky,
            grants: Rc::clone(&client.principal.grants),
        })
    }

    pub(super) fn admit(
        &self,
        cx: &mut Context<'_>,
        channel: ChannelRef,
        origin: Origin,
        request: &Request<'_>,
    ) -> Verdict {
        let operation = &request.operation;
        let is_full = cx.replies.channels().is_full(channel);
        let Some(channel) = cx.replies.channels_mut().get_mut(channel) else {
            return Verdict::Done;
        };
        let is_heavy = is_heavy(operation.opcode().code());
        if is_full || (is_heavy && channel.is_full_of_heavy()) {
            return Verdict::Defer;
        }
        if is_heavy {
            channel.begin_heavy();
        }
        let id = channel.client();
        let Some(client) = cx.clients.get_mut(id) else {
            return Verdict::Done;
        };
        if let Operation::Hello(hello) = operation {
            self.hello(cx, id, origin, hello);
            return Verdict::Done;
        }
        let (status, message) = if !client.is_greeted {
            cx.stats.requests_rejected += 1;
            (Status::HelloRequired, "the first request on a connection must be Hello")
        } else if cx.stopping {
            cx.stats.requests_shutting_down += 1;
            (Status::ShuttingDown, "the node is stopping")
        } else if matches!(operation, Operation::Job(procedure) if command::is_program(procedure.program)) {
            (Status::Busy, "a command has to wait for the reply to Hello")
        } else if client.frontend == Frontend::Quic
            && matches!(operation, Operation::Job(procedure) if !is_for_tools(procedure))
        {
            // It would bring a program or grants of its own making.
            cx.stats.requests_rejected += 1;
            (
                Status::PermissionDenied,
                "only a node's Redis listener and its console may send procedures other than a follower's",
            )
        } else if request.options.idempotency.is_some()
            && client.frontend != Frontend::Bridge
            && !client.is_proxy
            && !client.principal.grants.has(Permission::Admin)
        {
            // It would name an owner of its own choice.
            cx.stats.requests_rejected += 1;
            let message = "only a node's HTTP listener or an administrator may send the option `idempotency`";
            (Status::PermissionDenied, message)
        } else if matches!(operation, Operation::OpenSession(_)) && client.frontend == Frontend::Redis {
            // The session is the listener's own, and a script that only reads needs it too.
            return if client.forwards {
                Verdict::ForwardUnlessLeading
            } else {
                Verdict::Execute
            };
        } else {
            let is_redis = client.frontend == Frontend::Redis;
            match cx
                .access
                .decide((&mut client.principal, client.remote), (request, is_redis), cx.stats)
            {
                Decision::Execute
                    if client.frontend == Frontend::Quic && operation.opcode().kind() == OpcodeKind::Session =>
                {
                    return Self::session(cx, id, origin, operation);
                }
                Decision::Execute
                    if client.forwards
                        && (client.frontend == Frontend::Redis || matches!(operation, Operation::Job(_))) =>
                {
                    return Verdict::ForwardUnlessLeading;
                }
                Decision::Execute if client.forwards => return Verdict::Forward,
                Decision::Execute => return Verdict::Execute,
                Decision::Answer(body) => cx.replies.ok(origin, &body),
                Decision::Refuse(status, message) => cx.replies.refuse(origin, status, &message),
            }
            return Verdict::Done;
        };
        cx.replies.refuse(origin, status, message);
        Verdict::Done
    }

    /// Counts a native client's sessions against its identity's share.
    #[cold]
    fn session(cx: &mut Context<'_>, id: ClientId, origin: Origin, operation: &Operation<'_>) -> Verdict {
        let Some(client) = cx.clients.get(id) else {
            return Verdict::Done;
        };
        let name = Arc::clone(&client.account.name);
        let verdict = if client.forwards {
            Verdict::Forward
        } else {
            Verdict::Execute
        };
        if let Operation::CloseSession(session) = *operation {
            cx.clients.openings.close(session);
        } else if let Operation::OpenSession(session) = *operation
            && !cx.clients.openings.open(session, Holder::Identity(Arc::clone(&name)))
        {
            let message =
                format!("{name} has its share of the shard's sessions: close clients instead of dropping them");
            cx.replies.retry_after(session.shard, origin, SESSIONS_RETRY, &message);
            return Verdict::Done;
        }
        verdict
    }

    fn hello(&self, cx: &mut Context<'_>, client: ClientId, origin: Origin, hello: &Hello<'_>) {
        let reply = HelloReply {
            major: MAJOR,
            minor: MINOR,
            node: self.node,
            core: self.core,
            cores: self.cores,
            max_key_len: cx.limits.max_key_len as u32,
            max_value_len: cx.limits.max_value_len as u32,
            max_frame_len: cx.limits.max_frame_len() as u32,
            cluster: &self.cluster,
            server: &self.software,
        };
        let mut body = BytesMut::new();
        if self.is_cache {
            reply.encode_of_cache(&mut body);
        } else {
            reply.encode(&mut body);
        }
        let Some(reason) = version_refusal(hello.major, hello.minor) else {
            tracing::debug!(client = hello.name, minor = hello.minor, "hello");
            cx.clients.greet(client);
            let meta = cx.replies.meta_with_policy(cx.access.version());
            return cx.replies.reply(origin, &meta, &ReplyOptions::default(), &body);
        };
        cx.stats.requests_rejected += 1;
        let meta = cx.replies.meta(Status::UnsupportedVersion);
        cx.replies.reply(origin, &meta, &ReplyOptions::message(&reason), &body);
        cx.clients.close(client, close_code::VERSION, &reason);
    }
}

/// The reason for refusing a client of this version of the protocol, if there is one.
///
/// The watches, scans and deletions by prefix of a client that does not follow splits would silently miss the keys of a new shard.
fn version_refusal(major: u16, minor: u16) -> Option<String> {
    if major != MAJOR {
        return Some(format!(
            "this node supports protocol version {MAJOR}.{MINOR}, not {major}.{minor}"
        ));
    }
    (minor < SPLITS_MINOR).then(|| {
        format!(
            "the client's protocol version {major}.{minor} is too old: upgrade the client to release 0.3.0 (protocol \
             {MAJOR}.{SPLITS_MINOR}) or later"
        )
    })
}

/// Whether a native client may send a procedure.
fn is_for_tools(procedure: &Procedure<'_>) -> bool {
    (is_followers(procedure.program) || libraries::is_request(procedure.program)) && procedure.caller.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_below_protocol_1_11_is_told_to_upgrade() {
        for minor in [0, 10] {
            let reason = version_refusal(1, minor).unwrap();
            assert!(
                reason.contains(&format!("1.{minor} is too old: upgrade the client")),
                "{reason}"
            );
        }
        for minor in [11, MINOR, MINOR + 1] {
            assert_eq!(version_refusal(1, minor), None);
        }
        assert!(version_refusal(2, 11).unwrap().ends_with("not 2.11"));
    }
}
