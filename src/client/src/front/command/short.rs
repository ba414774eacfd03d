//! Runs a command, block or plain pipeline without a task, as long as one request and one reply carry it.
//!
//! Its [first attempt](crate::front::requests::first_attempt) hands any other exchange over to a [`Call`] in a task.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use generation_proto::command::{Outcome, Program};
use generation_proto::keyspace::DATABASES;
use generation_proto::{Opcode, RequestOptions, Status};
use tokio::sync::OwnedSemaphorePermit;

use super::call::{Begun, Call, Options, attempt_timeout, slot_of};
use super::zone_read::ZoneRead;
use crate::core::command::{Exchange, StreamEnds, channel_of, job};
use crate::core::error::Error;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::connections::connection::{Ended, LARGE_REQUEST_BYTES};
use crate::front::handle::Client;
use crate::front::requests::first_attempt::{FirstAttempt, reply_of};
use crate::front::routing::placement::Route;
use crate::front::runtime::eager::Eager;
use crate::front::runtime::tasks::{Caller, Driven};
use crate::front::state::sessions::Number;

/// Commands that can be sent at once.
pub(super) struct Short {
    client: Client,
    request: FirstRequest,
    permit: OwnedSemaphorePermit,
    number: Option<Number>,
    /// For a message: the slot of its [group](crate::front::state::publishing), which later ones can join while it is held.
    _group: Option<Arc<u16>>,
}

/// The request that begins an exchange.
struct FirstRequest {
    attempt: FirstAttempt,
    slot: u16,
    /// An encoded [`Program`] with all the commands.
    program: Vec<u8>,
    zone_read: Option<ZoneRead>,
}

impl FirstRequest {
    fn conclude(&self, client: &Client, ended: Ended) -> Result<Answer, Failure> {
        let at = ended.at;
        let operation = job(self.slot, client.database, &self.program);
        let result = self.attempt.conclude(&client.inner, &operation, ended);
        match self.zone_read {
            Some(read) => read.end(client, result, at),
            None => result,
        }
    }
}

/// An exchange that a task goes on with.
struct Continued {
    caller: Arc<Caller>,
    reply: Driven<Result<Vec<u8>, Error>>,
}

/// The whole reply to some commands.
pub(super) enum Replied {
    /// It is the body of this answer, after the outcome.
    AtOnce(Answer),
    InParts(Vec<u8>),
}

impl Short {
    /// `None`: the commands are long, invalid, or have to wait for something.
    pub(super) fn new(client: &Client, commands: &[u8], key: Option<&[u8]>, options: Options) -> Option<Self> {
        let inner = &client.inner;
        let database = client.database;
        if commands.len() >= LARGE_REQUEST_BYTES
            || database >= DATABASES
            || !inner.first_map.is_known()
            || StreamEnds::of(commands).is_some()
        {
            return None;
        }
        let routes = inner.read_routes();
        let channel = channel_of(commands);
        let own_slot = slot_of(client, routes.placement(), key.or(channel));
        let group = channel.map(|_| inner.publishing.join(own_slot));
        let slot = group.as_deref().map_or(own_slot, |slot| *slot);
        let shard = routes.shard_of_slot(slot);
        let is_zone_read = ZoneRead::is_possible(client, routes.placement(), commands);
        let zone_read = is_zone_read.then(|| ZoneRead::begin(client, &routes, shard));
        let target = zone_read
            .and_then(|read| read.follower)
            .or_else(|| routes.leader(shard))?;
        drop(routes);
        let mut exchange = Exchange::new(commands, options.flags, database, slot);
        let mut program = Vec::new();
        let operation = exchange.request(inner.random(), Duration::ZERO, &mut program);
        // A command names its database in its body.
        let route = Route { shard, database: 0 };
        let attempt = FirstAttempt::new(inner, route, target, &operation, inner.allowed(options.timeout))?;
        let permit = Arc::clone(inner.running.of_shard(shard)).try_acquire_owned().ok()?;
        let number = match client.sessions.as_ref().filter(|_| exchange.needs_number()) {
            Some(sessions) => Some(sessions.of_shard(shard).try_begin()?),
            None => None,
        };
        Some(Self {
            client: client.clone(),
            request: FirstRequest {
                attempt,
                slot,
                program,
                zone_read,
            },
            permit,
            number,
            _group: group,
        })
    }

    /// Sends the commands of `client`, and waits for their reply. `None`: the connection has no room, and nothing was sent.
    pub(super) fn run(self, client: &Client) -> impl Future<Output = Option<Result<Replied, Error>>> {
        let sent = Eager::new(self.send());
        async move {
            Some(match sent.await? {
                ControlFlow::Break((request, ended)) => {
                    client.inner.budget.deposit();
                    let answer = request.conclude(client, ended);
                    answer.map(Replied::AtOnce).map_err(|failure| failure.error)
                }
                ControlFlow::Continue(Continued { caller, reply }) => {
                    Box::pin(caller.answer(reply.output())).await.map(Replied::InParts)
                }
            })
        }
    }

    /// Makes the first attempt. If that completes the exchange, the permit and the number are given back.
    #[allow(
        clippy::manual_async_fn,
        reason = "an async function would store its arguments twice"
    )]
    fn send(self) -> impl Future<Output = Option<ControlFlow<(FirstRequest, Ended), Continued>>> {
        async move {
            let FirstRequest {
                attempt,
                slot,
                program,
                zone_read,
            } = &self.request;
            let options = RequestOptions {
                session: self.number.as_ref().map(|number| number.session),
                ..RequestOptions::default()
            };
            let timeout = attempt_timeout(self.number.as_ref(), attempt.allowed);
            let timeout = zone_read.map_or(timeout, |read| read.shorten(timeout, attempt.allowed));
            let operation = job(*slot, self.client.database, program);
            let ended = attempt.send(operation, options, timeout).await?;
            Some(if is_done(&ended) {
                ControlFlow::Break((self.request, ended))
            } else {
                ControlFlow::Continue(self.continue_in_task(ended))
            })
        }
    }

    fn continue_in_task(self, ended: Ended) -> Continued {
        let caller = Arc::new(Caller::default());
        let shared = Arc::clone(&caller);
        let trace = self.request.attempt.trace;
        let work = async move {
            let client = &self.client;
            let FirstRequest {
                attempt, slot, program, ..
            } = &self.request;
            let begun = Begun {
                attempt,
                program: Program::decode(program).expect("invariant: it was encoded here"),
                slot: *slot,
                permit: self.permit,
                number: self.number,
                result: self.request.conclude(client, ended),
            };
            Call::resume(client, begun).complete(&shared).await
        };
        let reply = Driven::start(work, trace);
        Continued { caller, reply }
    }
}

/// Whether a request was answered with the whole reply.
fn is_done(ended: &Ended) -> bool {
    reply_of(ended, Opcode::Job).is_some_and(|reply| {
        reply.meta.status == Status::Ok.code() && matches!(Outcome::decode(reply.body), Ok((Outcome::Done, _)))
    })
}
