//! The authenticated client of a request, and its calls to the node.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::access::Verb;
use generation_proto::outage::{OWNER_SILENT, Outage};
use generation_proto::placement::{Placement, Routing};
use generation_proto::reply::ReplyError;
use generation_proto::request::Scope;
use generation_proto::retry::Attempt;
use generation_proto::shares::Holder;
use generation_proto::trace::TraceContext;
use generation_proto::{Condition, Consistency, Operation, Request, RequestOptions, Status, close_code};
use http::request::Parts;
use http::{HeaderMap, StatusCode, header};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout_at};

use crate::binding::Binding;
use crate::error::{ApiError, Outcome};
use crate::pipe::{Answer, Pipe};
use crate::pipes::{Pipes, Sender};
use crate::proxies::Forwarded;

/// The longest bearer token, in bytes.
const MAX_TOKEN_LEN: usize = 1_024;

/// The delay before refused credentials are reported, which bounds the rate of attempts.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);

/// The first and the longest pause between attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// A refusal that asks for a wait of this length is answered 429.
pub(crate) const LONG_WAIT: Duration = Duration::from_secs(1);

/// How long after its deadline a write's reply is awaited. The node usually says by then that it was not executed.
const WRITE_GRACE: Duration = Duration::from_secs(1);

/// An authenticated client. As an extractor, it answers 401 to a request without valid credentials.
#[derive(Clone)]
pub struct Caller {
    pipe: Arc<Pipe>,
    identity: Arc<str>,
    /// `None` for the node itself.
    origin: Option<(Arc<Pipes>, Sender)>,
    timeout: Duration,
    /// From the `traceparent` header, if tracing is on.
    trace: Option<TraceContext>,
}

impl Caller {
    /// Authenticates the client of a request.
    pub(crate) async fn of_request(parts: &Parts, timeout: Duration, is_tracing: bool) -> Result<Self, ApiError> {
        let pipes = parts.extensions.get::<Arc<Pipes>>();
        let pipes = pipes.expect("invariant: every request carries its connection's pipes");
        let forwarded = parts.extensions.get::<Forwarded>().copied();
        let (sender, pipe) = pipes.pipe(bearer_token(&parts.headers)?, forwarded)?;
        let caller = Self::on(pipe, Some((Arc::clone(pipes), sender)), timeout).await?;
        let trace = is_tracing.then(|| trace_context(&parts.headers)).flatten();
        Ok(Self { trace, ..caller })
    }

    /// Waits until the node has authenticated a pipe.
    pub(crate) async fn on(
        pipe: Arc<Pipe>,
        origin: Option<(Arc<Pipes>, Sender)>,
        timeout: Duration,
    ) -> Result<Self, ApiError> {
        match tokio::time::timeout(timeout, pipe.identity()).await {
            Ok(Ok(identity)) => Ok(Self {
                pipe,
                identity,
                origin,
                timeout,
                trace: None,
            }),
            Ok(Err(closed)) => {
                if closed.code == close_code::UNAUTHORIZED {
                    sleep(REFUSAL_DELAY).await;
                }
                Err(ApiError::of_closed(&closed))
            }
            Err(_) => Err(timed_out(timeout)),
        }
    }

    /// Who the client is, such as `client/web` or `token/ci`.
    pub fn identity(&self) -> &str {
        &self.identity
    }

    pub(crate) fn holder(&self) -> Holder {
        Holder::Identity(Arc::clone(&self.identity))
    }

    /// Asks the node whether the client has the `admin` permission.
    pub(crate) async fn is_administrator(&self) -> bool {
        self.whoami().await.is_ok_and(|whoami| whoami["admin"] == true)
    }

    /// Its identity and grants, as the node describes them.
    pub(crate) async fn whoami(&self) -> Result<Value, ApiError> {
        let verb = Verb::Whoami;
        let body = &[][..];
        let answer = self.ask(Operation::Access { verb, body }).await?;
        serde_json::from_slice(&answer.body()).map_err(|_| ReplyError("identity").into())
    }

    /// Whether it may learn where backups go, and how they fare.
    pub(crate) async fn may_see_backups(&self) -> Result<bool, ApiError> {
        let identity = self.whoami().await?;
        Ok(identity["admin"] == true || identity["backup"] == true)
    }

    /// How the node treats the databases.
    pub(crate) fn routing(&self) -> Routing {
        self.pipe.routing()
    }

    /// The databases' placement, once that of `database` is settled. The node may be starting, or changing it.
    pub(crate) async fn settled_placement(&self, database: u8, deadline: Instant) -> Result<Placement, ApiError> {
        let mut pause = FIRST_PAUSE;
        loop {
            let routing = self.routing();
            if routing.changing >> database & 1 == 0 {
                return Ok(routing.placement);
            }
            if Instant::now() + pause >= deadline {
                return Err(timed_out(self.timeout));
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Gives each call this much time instead of `http.request_timeout`.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// The same client on a pipe of its own. A watch needs one, since it lasts as long as its pipe.
    pub async fn fork(&self) -> Result<Self, ApiError> {
        let Some((pipes, sender)) = &self.origin else {
            return Err(ApiError::forbidden("the node's own pipe is shared"));
        };
        Self::on(pipes.open(sender)?, self.origin.clone(), self.timeout).await
    }

    /// Waits until the node disconnects the client, for instance because its credentials were revoked.
    pub async fn closed(&self) -> ApiError {
        ApiError::of_closed(&self.pipe.closed().await)
    }

    /// Executes an operation with default options. Any status but `Ok` is an error.
    pub async fn ask(&self, operation: Operation<'_>) -> Result<Answer, ApiError> {
        self.call(operation, RequestOptions::default()).await?.ok()
    }

    /// Executes an operation, and retries it until the timeout while it is not executed. The answer may have any status; see
    /// [`Answer::ok`].
    ///
    /// # Panics
    /// If a key or prefix is longer than [`generation_proto::limits::MAX_KEY_LEN`].
    pub async fn call(&self, operation: Operation<'_>, options: RequestOptions) -> Result<Answer, ApiError> {
        self.call_until(self.deadline(), operation, options).await
    }

    /// The deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// As [`Caller::call`], for one of several calls that share a deadline.
    pub(crate) async fn call_until(
        &self,
        deadline: Instant,
        operation: Operation<'_>,
        options: RequestOptions,
    ) -> Result<Answer, ApiError> {
        let is_write = may_change(&operation);
        let mut request = Request {
            id: 0,
            options,
            operation,
        };
        let mut pause = FIRST_PAUSE;
        let mut doubt = None;
        let mut refusal = None;
        loop {
            if matches!(operation.scope(), Scope::Key(_) | Scope::Multi(_)) {
                let placement = self.routing().placement;
                if (options.idempotency).is_some_and(|key| !Binding(key).fits(&placement, options.database)) {
                    return Err(Binding::broken());
                }
                request.options.database = placement.option(options.database);
            }
            let answer = match self.attempt(deadline, &mut request).await {
                Ok(answer) => answer,
                // That the shard has no majority says more than that the last attempt ran out of time.
                Err(error) if error.code == "timeout" && error.state == Outcome::NotSent => {
                    return Err(doubt.or(refusal).unwrap_or(error));
                }
                Err(error) => return Err(doubt.unwrap_or(error)),
            };
            let reply = answer.reply();
            // This thread and the core learn of a change of placement one after the other.
            if reply.meta.status() == Some(Status::Misrouted) {
                sleep(FIRST_PAUSE).await;
                continue;
            }
            let attempt = Attempt::of_status(reply.meta.status);
            let may_run_twice = reply.options.message == Some(OWNER_SILENT)
                && matches!(operation, Operation::Delete { .. })
                && options.condition == Condition::None;
            if !attempt.may_resend(is_write, options.session.is_some() || may_run_twice) {
                return doubt.filter(|_| attempt != Attempt::Executed).map_or(Ok(answer), Err);
            }
            if is_write && attempt == Attempt::InDoubt {
                doubt = Some(ApiError::of_reply(&reply));
            }
            // A linearizable read satisfies every staleness bound.
            if reply.meta.status() == Some(Status::TooStale) && matches!(options.consistency, Consistency::Stale { .. })
            {
                request.options.consistency = Consistency::Linearizable;
            }
            let mut error = ApiError::of_reply(&reply);
            let outage = Outage::of(&reply.meta);
            // The caller decides whether it takes a miss.
            if matches!(operation, Operation::Get { .. }) && outage.is_some_and(|outage| outage.is_miss) {
                return Ok(answer);
            }
            if error.code == "node_removed" || outage.is_some_and(|outage| outage.is_lasting || !is_write) {
                return Err(doubt.unwrap_or(error));
            }
            let wait = error.retry_after.unwrap_or_default().max(pause);
            // After a long wait the node may delay the next attempt too, and a timeout would hide the reason.
            let is_long = wait >= LONG_WAIT;
            if Instant::now() + wait + if is_long { LONG_WAIT } else { FIRST_PAUSE } >= deadline {
                if attempt == Attempt::InDoubt {
                    error = timed_out(self.timeout);
                } else if is_long {
                    error.status = StatusCode::TOO_MANY_REQUESTS;
                }
                return Err(doubt.unwrap_or(error));
            }
            refusal = (reply.meta.status() == Some(Status::NoQuorum)).then_some(error);
            sleep(wait).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Sends an operation without retries.
    pub(crate) async fn call_once(
        &self,
        deadline: Instant,
        operation: Operation<'_>,
        options: RequestOptions,
    ) -> Result<Answer, ApiError> {
        self.attempt(
            deadline,
            &mut Request {
                id: 0,
                options,
                operation,
            },
        )
        .await
    }

    /// A number that no other request on its pipe gets.
    pub(crate) fn unique_id(&self) -> u64 {
        self.pipe.unique_id()
    }

    async fn attempt(&self, deadline: Instant, request: &mut Request<'_>) -> Result<Answer, ApiError> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(timed_out(self.timeout));
        }
        let is_write = may_change(&request.operation);
        // A late read does no harm, and reads without a deadline are batched.
        if is_write {
            request.options.deadline_ms = Some(u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1));
        }
        let sent = timeout_at(deadline, self.pipe.send(request, self.trace)).await;
        let sent = sent.map_err(|_| timed_out(self.timeout))?;
        let reply = sent.map_err(|closed| ApiError::of_closed(&closed))?;
        match timeout_at(if is_write { deadline + WRITE_GRACE } else { deadline }, reply).await {
            Ok(Ok(answer))
                if request.options.idempotency.is_some() && answer.status() == Some(Status::SessionExpired) =>
            {
                Err(ApiError::outcome_unknown())
            }
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => {
                let closed = self.pipe.closed().await;
                Err(if is_write && closed.code != close_code::SHUTTING_DOWN {
                    ApiError::in_doubt("connection_lost", closed.reason)
                } else {
                    ApiError::of_closed(&closed)
                })
            }
            Err(_) if is_write => Err(ApiError::in_doubt(
                "timeout",
                format!("no reply within {:?}; the write may have been executed", self.timeout),
            )),
            Err(_) => Err(timed_out(self.timeout)),
        }
    }
}

/// Whether a lost reply leaves an operation in doubt. Opening a session twice is the same as once.
fn may_change(operation: &Operation<'_>) -> bool {
    operation.opcode().changes_entries()
}

fn timed_out(timeout: Duration) -> ApiError {
    ApiError::unavailable("timeout", format!("the request was not executed within {timeout:?}"))
}

/// A header that is malformed or repeated is ignored, as W3C Trace Context requires.
fn trace_context(headers: &HeaderMap) -> Option<TraceContext> {
    let mut values = headers.get_all("traceparent").iter();
    let only = values.next().filter(|_| values.next().is_none())?;
    let context: TraceContext = only.to_str().ok()?.parse().ok()?;
    context.is_sampled.then_some(context)
}

fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        return Ok(None);
    };
    let parts = value.to_str().ok().and_then(|value| value.split_once(' '));
    match parts.map(|(scheme, token)| (scheme, token.trim())) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") && token.len() <= MAX_TOKEN_LEN => {
            Ok(Some(token))
        }
        _ => Err(ApiError::unauthenticated(
            "the Authorization header must be `Bearer TOKEN`",
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Mutex;

    use bytes::BytesMut;
    use generation_client::{Client, ClientBuilder};
    use generation_proto::{Reply, ReplyMeta, ReplyOptions, Session};

    use super::*;
    use crate::backend::{Backend, Credentials, FromCore, ToCore};
    use crate::mutex::lock;
    use crate::pipe::{Exchange, Mailbox};

    /// A node that answers with these statuses, one for each request.
    struct Scripted(Mailbox, Mutex<VecDeque<Status>>);

    impl Backend for Scripted {
        fn cores(&self) -> u16 {
            1
        }

        fn send(&self, _: u16, messages: &mut Vec<ToCore>) {
            self.0.deliver(messages.drain(..).filter_map(|message| match message {
                ToCore::Open(pipe, ..) => Some(FromCore::Opened(pipe, "client/test".to_owned())),
                ToCore::Request(pipe, frame) => {
                    let reply = Reply {
                        opcode: frame.opcode,
                        id: frame.request_id,
                        meta: ReplyMeta {
                            status: lock(&self.1).pop_front()?.code(),
                            ..ReplyMeta::default()
                        },
                        options: ReplyOptions::default(),
                        body: &[],
                    };
                    let mut out = BytesMut::new();
                    reply.encode(&mut out);
                    Some(FromCore::Output(pipe, out.freeze()))
                }
                ToCore::Consumed(..) | ToCore::Close(_) => None,
            }));
        }

        fn client(&self) -> ClientBuilder {
            Client::builder()
        }

        fn certificate_expiries(&self) -> Vec<(&'static str, u64)> {
            Vec::new()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_starting_node_waits_for_the_placement_that_an_idempotency_key_is_bound_to() {
        let (mailbox, mut deliveries) = Mailbox::new(1);
        let node = Arc::new(Scripted(mailbox, Mutex::default()));
        let exchange = Exchange::new(0, &node.0, 1);
        let pipe = exchange.open(Credentials::Local, ([127, 0, 0, 1], 0).into());
        tokio::spawn(exchange.run(node.clone(), deliveries.remove(0)));
        let caller = Caller::on(pipe, None, Duration::from_secs(5)).await.unwrap();
        let unknown = caller.settled_placement(3, caller.deadline()).await;
        assert_eq!(unknown.unwrap_err().state, Outcome::NotSent);

        let placement = Placement::new(std::array::from_fn(|number| (number == 3).then_some(77)));
        let learn = async {
            sleep(Duration::from_secs(1)).await;
            node.0.set_routing(&Routing {
                placement,
                ..Routing::default()
            });
        };
        let (settled, ()) = tokio::join!(caller.settled_placement(3, caller.deadline()), learn);
        assert_eq!(settled.unwrap(), placement);
    }

    /// The outcome of a call whose attempts get `statuses`, all of which it must use.
    async fn call(operation: Operation<'_>, session: Option<Session>, statuses: &[Status]) -> Result<(), Outcome> {
        let (mailbox, mut deliveries) = Mailbox::new(1);
        let node = Arc::new(Scripted(mailbox, Mutex::new(statuses.iter().copied().collect())));
        let exchange = Exchange::new(0, &node.0, 1);
        let pipe = exchange.open(Credentials::Local, ([127, 0, 0, 1], 0).into());
        tokio::spawn(exchange.run(node.clone(), deliveries.remove(0)));
        let caller = Caller::on(pipe, None, Duration::from_mins(1)).await.unwrap();
        let options = RequestOptions {
            session,
            ..RequestOptions::default()
        };
        let result = caller.call(operation, options).await.and_then(Answer::ok);
        assert!(lock(&node.1).is_empty(), "too few attempts for {statuses:?}");
        result.map(drop).map_err(|error| error.state)
    }

    #[tokio::test]
    async fn a_request_is_resent_only_where_that_is_safe() {
        let read = Operation::Get { key: b"k" };
        let write = Operation::Delete { key: b"k" };
        let session = Some(Session {
            id: 1,
            seq: 1,
            first_unacked: 1,
        });
        assert_eq!(call(write, None, &[Status::DeadlineExceeded, Status::Ok]).await, Ok(()));
        for doubt in [Status::InDoubt, Status::Internal] {
            assert_eq!(call(write, None, &[doubt]).await, Err(Outcome::InDoubt));
            assert_eq!(call(write, session, &[doubt, Status::Ok]).await, Ok(()));
            assert_eq!(call(read, None, &[doubt, Status::Ok]).await, Ok(()));
            let refused = [doubt, Status::Busy, Status::SessionExpired];
            assert_eq!(call(write, session, &refused).await, Err(Outcome::InDoubt));
        }
    }
}
