//! The builders of commands, blocks and pipelines.

use std::borrow::Cow;
use std::time::Duration;

use generation_proto::command::Program;

use super::call::{Options, malformed};
use super::execution::execute;
use super::pipeline;
use crate::core::command::{Command, CommandError, EXEC, FromValue, MULTI, ToArg, Value};
use crate::core::error::Error;
use crate::front::handle::Client;

impl Client {
    /// Begins a Redis command; see [`crate::command`].
    pub fn command(&self, name: impl ToArg) -> Request<'_> {
        self.call(Command::new(name))
    }

    /// The same for a command that has been put together already.
    pub const fn call(&self, command: Command) -> Request<'_> {
        Request {
            client: self,
            command,
            timeout: None,
        }
    }

    /// Runs commands as a `MULTI` block, which is atomic if its keys are in one slot.
    pub fn block(&self, commands: impl IntoIterator<Item = Command>) -> Batch<'_> {
        Batch {
            is_block: true,
            ..self.pipeline(commands)
        }
    }

    /// Runs commands in one request, those of each slot in their order. None may block. An exactly-once client sends those of each
    /// slot as a block instead, and any other by itself, so there they may.
    pub fn pipeline(&self, commands: impl IntoIterator<Item = Command>) -> Batch<'_> {
        Batch {
            client: self,
            commands: commands.into_iter().collect(),
            is_block: false,
            timeout: None,
        }
    }

    /// Sends a command or a block that is encoded in RESP to the leader of `key`. This is for adapters and tools.
    pub const fn encoded<'c>(&'c self, commands: &'c [u8], key: Option<&'c [u8]>) -> Encoded<'c> {
        Encoded {
            client: self,
            commands,
            key,
            flags: 0,
            timeout: None,
        }
    }

    /// Whether it was made by [`Client::exactly_once`].
    pub const fn is_exactly_once(&self) -> bool {
        self.sessions.is_some()
    }
}

macro_rules! timeout {
    () => {
        /// The timeout, including retries. The wait of a blocking command does not count, and each piece of a long command or reply
        /// has the whole time.
        pub const fn timeout(mut self, timeout: Duration) -> Self {
            self.timeout = Some(timeout);
            self
        }
    };
}

/// A command of a client; see [`Client::command`].
#[derive(Debug)]
#[must_use = "nothing is sent before `fetch` or `run`"]
pub struct Request<'c> {
    client: &'c Client,
    command: Command,
    timeout: Option<Duration>,
}

impl Request<'_> {
    timeout!();

    /// As [`Command::key`].
    pub fn key(self, key: impl ToArg) -> Self {
        Self {
            command: self.command.key(key),
            ..self
        }
    }

    /// As [`Command::arg`].
    pub fn arg(self, argument: impl ToArg) -> Self {
        Self {
            command: self.command.arg(argument),
            ..self
        }
    }

    /// As [`Command::args`].
    pub fn args(self, arguments: impl IntoIterator<Item = impl ToArg>) -> Self {
        Self {
            command: self.command.args(arguments),
            ..self
        }
    }

    /// Sends it, and converts its reply.
    pub async fn fetch<T: FromValue>(mut self) -> Result<T, CommandError> {
        let flags = 0;
        let timeout = self.timeout;
        let (bytes, key) = self.command.encode_in_place();
        let options = Options { flags, timeout };
        let reply = execute(self.client, bytes.into(), key, options, |reply| Value::decode(&reply));
        reply.await?.convert()
    }

    /// Sends it, and ignores a reply that is no error.
    pub async fn run(self) -> Result<(), CommandError> {
        self.fetch().await
    }
}

/// A block or a pipeline; see [`Client::block`] and [`Client::pipeline`].
#[derive(Debug)]
#[must_use = "nothing is sent before `fetch` or `run`"]
pub struct Batch<'c> {
    client: &'c Client,
    commands: Vec<Command>,
    is_block: bool,
    timeout: Option<Duration>,
}

impl Batch<'_> {
    timeout!();

    /// Sends it, and converts the array of its replies, for example to a tuple. A command that fails does not undo the others.
    /// `Vec<Value>` shows each one's reply or error.
    pub async fn fetch<T: FromValue>(self) -> Result<T, CommandError> {
        let client = self.client;
        let count = self.commands.len();
        let timeout = self.timeout;
        let options = |flags| Options { flags, timeout };
        let key = self.commands.iter().find_map(Command::first_key);
        if self.is_block {
            let block = self.encode(MULTI, EXEC).into();
            let reply = execute(client, block, key, options(0), |reply| Value::decode(&reply));
            return reply.await?.convert();
        }
        self.commands.iter().try_for_each(Command::check_for_pipeline)?;
        let commands = self.encode(&[], &[]);
        let replies = if count == 0 {
            Vec::new()
        } else if client.is_exactly_once() {
            let replies = Box::pin(pipeline::run(client, &commands, options(0))).await?;
            Value::decode_each(&replies, count).map_err(|error| malformed(&commands, error))?
        } else {
            let decode = |replies: Cow<'_, [u8]>| Value::decode_each(&replies, count);
            execute(client, commands.into(), key, options(Program::PIPELINE), decode).await?
        };
        Value::Array(replies).convert()
    }

    /// Its commands in RESP, between `before` and `after`.
    fn encode(&self, before: &[u8], after: &[u8]) -> Vec<u8> {
        let len: usize = self.commands.iter().map(Command::max_encoded_len).sum();
        let mut bytes = Vec::with_capacity(before.len() + len + after.len());
        bytes.extend_from_slice(before);
        for command in &self.commands {
            command.encode(&mut bytes);
        }
        bytes.extend_from_slice(after);
        bytes
    }

    /// Sends it, and ignores the replies that are no errors.
    pub async fn run(self) -> Result<(), CommandError> {
        self.fetch().await
    }
}

/// Commands in RESP; see [`Client::encoded`].
#[derive(Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct Encoded<'c> {
    client: &'c Client,
    commands: &'c [u8],
    key: Option<&'c [u8]>,
    flags: u8,
    timeout: Option<Duration>,
}

impl Encoded<'_> {
    timeout!();

    /// Asks for replies in RESP2 instead of RESP3.
    pub const fn resp2(mut self) -> Self {
        self.flags |= Program::RESP2;
        self
    }

    /// Allows several commands, each with its reply. They use no session, so they may end in doubt on any client.
    pub const fn pipeline(mut self) -> Self {
        self.flags |= Program::PIPELINE;
        self
    }

    /// Sends them, and returns the reply in RESP, which may be an error.
    pub async fn send(self) -> Result<Vec<u8>, Error> {
        let flags = self.flags;
        let timeout = self.timeout;
        let options = Options { flags, timeout };
        execute(self.client, self.commands.into(), self.key, options, |reply| {
            Ok(reply.into_owned())
        })
        .await
    }

    /// Sends them as [`Client::pipeline`] does, so exactly once if the client is. Returns their replies in RESP, one after the other.
    pub async fn send_pipeline(self) -> Result<Vec<u8>, Error> {
        if !self.client.is_exactly_once() {
            return self.pipeline().send().await;
        }
        let flags = self.flags & !Program::PIPELINE;
        let timeout = self.timeout;
        Box::pin(pipeline::run(self.client, self.commands, Options { flags, timeout })).await
    }
}
