//! Runs one command, block or plain pipeline: as a [short](super::short) one if possible, and otherwise in a task.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use generation_proto::command::Program;
use generation_proto::reply::ReplyError;
use tracing::Instrument as _;

use super::call::{Call, Options, malformed};
use super::short::{Replied, Short};
use crate::core::command::{Command, StreamEnds, Value, name_of};
use crate::core::error::Error;
use crate::front::handle::Client;
use crate::front::runtime::tasks::{Caller, drive};

/// The most bytes of a command's name that its span shows.
const MAX_NAME_BYTES: usize = 32;

/// Sends commands in RESP to the leader of `key`, and passes their reply in RESP to `decode`.
pub(super) async fn execute<T>(
    client: &Client,
    commands: Cow<'_, [u8]>,
    key: Option<&[u8]>,
    options: Options,
    decode: impl FnOnce(Cow<'_, [u8]>) -> Result<T, ReplyError>,
) -> Result<T, Error> {
    let short = Short::new(client, &commands, key, options).map(|short| short.run(client));
    if let Some(replied) = OptionFuture::from(short).await.flatten() {
        let decoded = match replied? {
            Replied::AtOnce(answer) => decode(Cow::Borrowed(&answer.frame.payload[answer.body_at + 1..])),
            Replied::InParts(reply) => decode(Cow::Owned(reply)),
        };
        return decoded.map_err(|error| malformed(&commands, error));
    }
    let commands = Bytes::from(commands.into_owned());
    let reply = Box::pin(execute_in_task(client, commands.clone(), key, options)).await?;
    decode(Cow::Owned(reply)).map_err(|error| malformed(&commands, error))
}

/// Runs commands in a task and under their span, and returns their reply in RESP.
async fn execute_in_task(
    client: &Client,
    commands: Bytes,
    key: Option<&[u8]>,
    options: Options,
) -> Result<Vec<u8>, Error> {
    // Arguments may be secret.
    let span = tracing::debug_span!(
        "command",
        name = label(&commands, options.flags),
        database = client.database
    );
    let client = client.clone();
    let key = key.map(<[u8]>::to_vec);
    let caller = Arc::new(Caller::default());
    let shared = Arc::clone(&caller);
    let work = async move {
        let mut resolved = None;
        if let Some(ends) = StreamEnds::of(&commands).filter(|_| options.flags & Program::PIPELINE == 0) {
            let lookup = ends.lookup();
            let reply = Box::pin(exchange(&client, &lookup, Some(ends.key()), options, &shared)).await?;
            match ends.resolve(&Value::decode(&reply).map_err(|error| malformed(&lookup, error))?) {
                Ok(command) => resolved = Some(command),
                Err(error) => return Ok(format!("-{error}\r\n").into_bytes()),
            }
        }
        exchange(
            &client,
            resolved.as_deref().unwrap_or(&commands),
            key.as_deref(),
            options,
            &shared,
        )
        .await
    };
    caller.answer(drive(work)).instrument(span).await
}

async fn exchange(
    client: &Client,
    commands: &[u8],
    key: Option<&[u8]>,
    options: Options,
    caller: &Caller,
) -> Result<Vec<u8>, Error> {
    let call = Call::new(client, commands, options.flags, key, options.timeout).await?;
    call.complete(caller).await
}

/// Runs a blocking command that takes an element, in the calling task. It takes one only while `caller` is polling, and gives up
/// waiting when `stop` completes.
pub(in crate::front) async fn take_until(
    client: &Client,
    command: &Command,
    caller: &Caller,
    stop: impl Future<Output = ()>,
) -> Result<Value, Error> {
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    let span = tracing::debug_span!("command", name = label(&encoded, 0), database = client.database);
    let mut call = Call::new(client, &encoded, 0, command.first_key(), None).await?;
    call.caller = Some(caller);
    call.advance_until(stop).instrument(span).await?;
    Value::decode(call.exchange.reply()).map_err(|error| malformed(&encoded, error))
}

fn label(commands: &[u8], flags: u8) -> String {
    let name = if flags & Program::PIPELINE == 0 {
        name_of(commands)
    } else {
        b"pipeline"
    };
    String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]).to_ascii_uppercase()
}
