//! A connection for redis-rs that uses Generation's native client. Its commands go straight to the core that leads their key, may
//! block without holding up others, and are executed exactly once if its client's are.
//!
//! ```no_run
//! use redis::AsyncCommands as _;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = generation_client::Client::from_env().await?;
//! let mut redis = generation_redis_rs::Connection::new(client.exactly_once());
//! let score: f64 = redis.zincr("rank", "tea", 1).await?;
//! # Ok(())
//! # }
//! ```

#![cfg(any(feature = "tokio", feature = "tokio-aws-lc-rs"))]
#![forbid(unsafe_code)]

use std::io;

use generation_client::command::Command;
use generation_client::{Client, Error, InDoubt, NotSent};
use redis::aio::ConnectionLike;
use redis::{Arg, Cmd, ErrorKind, Pipeline, RedisError, RedisFuture, RedisResult, ServerErrorKind, Value};

/// Implements [`ConnectionLike`]. It is cheap to clone, and clones share their client.
///
/// A request that was not executed fails with [`ServerErrorKind::TryAgain`], or with [`ErrorKind::Client`] if it would be refused again.
/// One in doubt fails with [`ErrorKind::Io`].
#[derive(Debug, Clone)]
pub struct Connection {
    client: Client,
    is_resp3: bool,
}

impl Connection {
    /// Uses a client, with its database and its timeout. Replies are in RESP2, as they are by default in redis-rs.
    pub const fn new(client: Client) -> Self {
        Self {
            client,
            is_resp3: false,
        }
    }

    /// Asks for replies in RESP3, as `protocol=resp3` does in a URL.
    #[must_use]
    pub const fn resp3(mut self) -> Self {
        self.is_resp3 = true;
        self
    }

    async fn send(&self, commands: &[u8], key: Option<&[u8]>, is_pipeline: bool) -> Result<Vec<u8>, Error> {
        let request = self.client.encoded(commands, key);
        let request = if self.is_resp3 { request } else { request.resp2() };
        if is_pipeline {
            request.send_pipeline().await
        } else {
            request.send().await
        }
    }

    /// The replies to a pipeline, one after the other. An atomic one has only that of `EXEC`.
    async fn send_all(&self, pipeline: &Pipeline) -> Result<Vec<u8>, Error> {
        for command in pipeline.cmd_iter().filter(|_| !pipeline.is_transaction()) {
            if let Some(Arg::Simple(name)) = command.args_iter().next() {
                Command::new(name).check_for_pipeline()?;
            }
        }
        let key = pipeline.cmd_iter().find_map(likely_key);
        self.send(&pipeline.get_packed_pipeline(), key, !pipeline.is_transaction())
            .await
    }
}

impl ConnectionLike for Connection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        Box::pin(async move {
            let sent = self
                .send(&command.get_packed_command(), likely_key(command), false)
                .await;
            redis::parse_redis_value(&sent.map_err(failure)?)
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let replies = self.send_all(pipeline).await.map_err(failure)?;
            let mut parser = redis::Parser::new();
            let mut rest = &replies[..];
            if pipeline.is_transaction() {
                return match parser.parse_value(&mut rest)? {
                    Value::ServerError(error) => Err(error.into()),
                    results => Ok(vec![results]),
                };
            }
            let values: RedisResult<Vec<_>> = (0..offset + count).map(|_| parser.parse_value(&mut rest)).collect();
            Ok(values?.split_off(offset))
        })
    }

    fn get_db(&self) -> i64 {
        self.client.database().into()
    }
}

/// The first argument, or the first key of a script or function. The node corrects a wrong guess, at the cost of a round trip.
fn likely_key(command: &Cmd) -> Option<&[u8]> {
    let mut words = command
        .args_iter()
        .map(|word| if let Arg::Simple(bytes) = word { bytes } else { &[] });
    let name = words.next()?;
    let is_named = |start: &[u8]| {
        name.get(..start.len())
            .is_some_and(|own| own.eq_ignore_ascii_case(start))
    };
    words.nth(if is_named(b"eval") || is_named(b"fcall") { 2 } else { 0 })
}

fn failure(error: Error) -> RedisError {
    match error {
        Error::Rejected(_) | Error::NotSent(NotSent::Closed) => {
            (ErrorKind::Client, "refused", error.to_string()).into()
        }
        Error::NotSent(_) => (
            ErrorKind::Server(ServerErrorKind::TryAgain),
            "not executed",
            error.to_string(),
        )
            .into(),
        Error::InDoubt(InDoubt::Timeout { .. }) => io::Error::new(io::ErrorKind::TimedOut, error).into(),
        _ => io::Error::other(error).into(),
    }
}
