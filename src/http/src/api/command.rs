//! Any Redis command, by the request that native clients use.

mod json;

use std::time::Duration;

use axum::Json;
use axum::extract::{Request, State};
use generation_client::command::{ServerError, Value};
use generation_client::core::command::{Exchange, Step, StreamEnds};
use generation_proto::command::WAITING_HOLD;
use generation_proto::retry::Attempt;
use generation_proto::{RequestOptions, Status};
use http::StatusCode;
use tokio::time::{Instant, sleep};

pub use self::json::CommandResult;
use self::json::{Unparsed, Words};
use super::body::{self, Received};
use super::idempotency::{IDEMPOTENCY_KEY, Keyed};
use super::params::{DATABASE, Param, Query, TIMEOUT};
use crate::budget::{Budget, Charge};
use crate::caller::Caller;
use crate::error::{ApiError, ErrorBody, Outcome};
use crate::pipe::Answer;
use crate::state::AppState;

pub(super) const PARAMS: &[Param] = &[DATABASE, TIMEOUT, IDEMPOTENCY_KEY];

/// The time after which a blocking command ends as if it had timed out. A client that has vanished must not take an element much later.
const LONGEST_WAIT: Duration = Duration::from_mins(1);

/// The least pause before another exchange.
const PAUSE: Duration = Duration::from_millis(20);

/// The memory that a byte of a reply may take until its JSON is written, in bytes.
const REPLY_FACTOR: usize = 4;

/// Run a Redis command or block.
///
/// The body is the command's words, such as `["HINCRBY", "cart", "tea", 1]`, or an array of such commands, which run as a `MULTI` block.
#[utoipa::path(post, path = "/v1/command", request_body = Words, responses(
    (status = 200, description = "The reply.", body = CommandResult),
    (status = 409, description = "A key holds another type.", body = ErrorBody),
))]
pub(super) async fn command(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Json<CommandResult>, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PARAMS)?;
    let database = query.options()?.database;
    let caller = query.timed(caller)?;
    let mut received = body::read(&state, &caller, &parts.headers, body).await?;
    let (commands, key) = parse(&state, &caller, &mut received).await?;
    let mut keyed = Keyed::of(&parts.headers, caller.identity())?;
    if let Some(keyed) = &mut keyed {
        keyed.add_commands(database, &commands);
        let routes = state.routes(&caller, 0).await?;
        keyed.claim(&caller, caller.deadline(), &routes, database).await?;
    }
    let slot = caller.routing().placement.slot_of(database, &key);
    let (lookup, resolved);
    let mut call = Call {
        exchange: Exchange::new(&commands, 0, database, slot),
        budget: state.budget(&caller),
        charges: Vec::new(),
        began: Instant::now(),
        deadline: caller.deadline(),
        number: RequestOptions::default(),
        has_own_pipe: false,
        caller,
        keyed: None,
    };
    if let Some(ends) = StreamEnds::of(&commands) {
        lookup = ends.lookup();
        call.exchange = Exchange::new(&lookup, 0, database, slot);
        resolved = ends.resolve(&call.run().await?).map_err(|error| failure(&error))?;
        call.exchange = Exchange::new(&resolved, 0, database, slot);
    }
    call.keyed = keyed;
    match call.run().await {
        Ok(Value::Error(error)) => Err(failure(&error)),
        Ok(result) => Ok(Json(CommandResult { result })),
        Err(error) if call.exchange.is_in_doubt() && !error.is_final() => {
            Err(ApiError::in_doubt("in_doubt", error.message))
        }
        Err(error) => Err(error),
    }
}

/// Replaces a body by its commands in RESP, which may be much longer, once there is memory for them. Also returns their likely key.
async fn parse(state: &AppState, caller: &Caller, received: &mut Received) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
    let json = std::mem::take(&mut received.bytes);
    let unparsed = Unparsed::new(&json)?;
    received
        .make_room(state, &state.budget(caller), unparsed.size_bytes(), json.len())
        .await?;
    unparsed.parse()
}

/// A command on its way.
///
/// Every attempt under one idempotency key takes the same numbers in the same order, and passes a number only when its shard has
/// logged that as void. So all attempts end at the one number that has a result.
struct Call<'c> {
    exchange: Exchange<'c>,
    caller: Caller,
    keyed: Option<Keyed>,
    number: RequestOptions,
    budget: Budget,
    charges: Vec<Charge>,
    began: Instant,
    deadline: Instant,
    /// A command that waits gets one, so that it holds up no other request and ends with its client.
    has_own_pipe: bool,
}

impl Call<'_> {
    async fn run(&mut self) -> Result<Value, ApiError> {
        self.renumber();
        loop {
            let was_waiting = self.exchange.is_waiting();
            let slot = self.exchange.slot();
            let Some(answer) = self.send().await? else { continue };
            let step = self.exchange.replied(answer.reply().body)?;
            if was_waiting || matches!(step, Step::Advanced | Step::Waiting) {
                self.deadline = self.caller.deadline();
            }
            match step {
                Step::Done => return Ok(Value::decode(self.exchange.reply())?),
                Step::Unknown(reason) => return Err(ApiError::in_doubt("in_doubt", reason)),
                Step::Listening => {
                    self.cancel().await;
                    return Err(ApiError::invalid(
                        "a subscription needs the Rust client or a Redis client; see also /v1/watch",
                    ));
                }
                Step::Waiting if self.began.elapsed() >= LONGEST_WAIT => return Ok(Value::Nil),
                Step::Waiting if !self.has_own_pipe => {
                    self.cancel().await;
                    (self.caller, self.has_own_pipe) = (self.caller.fork().await?, true);
                }
                Step::Renumber if slot == self.exchange.slot() => self.renumber(),
                Step::Advanced => {
                    let Ok(charge) = self.budget.try_charge(REPLY_FACTOR * answer.reply().body.len()) else {
                        self.cancel().await;
                        let message =
                            "the command was executed, but this listener has no memory for its reply: ask for less";
                        return Err(ApiError::in_doubt("in_doubt", message));
                    };
                    self.charges.push(charge);
                }
                _ => {}
            }
        }
    }

    fn renumber(&mut self) {
        if let Some(keyed) = &mut self.keyed {
            keyed.number(0, &mut self.number);
        }
    }

    /// Sends the next request. `None`: it has failed, and another exchange is due.
    async fn send(&mut self) -> Result<Option<Answer>, ApiError> {
        let options = if self.exchange.needs_number() {
            self.number
        } else {
            RequestOptions::default()
        };
        let deadline = self.deadline + WAITING_HOLD * u32::from(self.exchange.is_waiting());
        let mut buffer = Vec::new();
        let operation = self
            .exchange
            .request(self.caller.unique_id(), self.began.elapsed(), &mut buffer);
        let sent = self.caller.call_once(deadline, operation, options).await;
        let answer = sent.inspect_err(|error| self.exchange.lost(error.state == Outcome::InDoubt))?;
        let attempt = Attempt::of_status(answer.reply().meta.status);
        match attempt {
            _ if answer.status() == Some(Status::Ok) => return Ok(Some(answer)),
            Attempt::InDoubt => self.exchange.lost(true),
            _ => self.exchange.refused(),
        }
        let mut error = ApiError::of_reply(&answer.reply());
        let pause = error.retry_after.unwrap_or_default().max(PAUSE);
        let may_pass = attempt.may_resend(true, true) || answer.status() == Some(Status::Misrouted);
        if !may_pass || error.code == "node_removed" || Instant::now() + 2 * pause >= self.deadline {
            if pause >= crate::caller::LONG_WAIT {
                error.status = StatusCode::TOO_MANY_REQUESTS;
            }
            return Err(error);
        }
        sleep(pause).await;
        Ok(None)
    }

    async fn cancel(&mut self) {
        let mut buffer = Vec::new();
        let cancel = self.exchange.cancellation(&mut buffer);
        // An exchange that is not cancelled expires.
        drop(
            self.caller
                .call_once(self.deadline, cancel, RequestOptions::default())
                .await,
        );
        self.exchange.lost(false);
    }
}

fn failure(error: &ServerError) -> ApiError {
    let status = match error.code() {
        "WRONGTYPE" => StatusCode::CONFLICT,
        "NOPERM" => StatusCode::FORBIDDEN,
        "OOM" => StatusCode::INSUFFICIENT_STORAGE,
        _ => StatusCode::BAD_REQUEST,
    };
    ApiError::new(status, error.native_code(), error.to_string())
}

#[cfg(test)]
mod tests {
    use generation_client::core::command::{Command, only_reads};
    use generation_commands::command::{self as table, Class, classify};
    use generation_commands::parser::OwnedArgs;

    /// The client cannot depend on the table of commands, and this crate knows both.
    #[test]
    fn an_exchange_and_a_node_agree_on_which_commands_only_read() {
        for command in table::Command::ALL {
            for subcommand in "k get set load exists flush kill list dump delete restore".split(' ') {
                let words = [command.spec().name, subcommand];
                let owned: OwnedArgs = words.into_iter().map(str::as_bytes).collect();
                let mut encoded = Vec::new();
                Command::of_words(words).unwrap().encode(&mut encoded);
                let is_read = classify(*command, owned.args()) == Class::Reads;
                assert_eq!(only_reads(&encoded), is_read, "{words:?}");
            }
        }
    }
}
