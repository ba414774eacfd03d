//! Why a step of an application has failed, in the same form for every client.

use generation_client::command::CommandError;
use generation_cluster_load::LoadError;
use redis::RedisError;

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct StepError {
    /// The name by which errors are grouped. It has no address, key or duration in it.
    pub(crate) kind: String,
    pub(crate) message: String,
}

impl StepError {
    pub(crate) fn new(kind: impl Into<String>, message: &impl ToString) -> Self {
        Self {
            kind: kind.into(),
            message: message.to_string(),
        }
    }
}

impl From<generation_client::Error> for StepError {
    fn from(error: generation_client::Error) -> Self {
        Self::new(format!("{}: {}", error.state().name(), error.code()), &error)
    }
}

impl From<CommandError> for StepError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Request(error) => error.into(),
            CommandError::Server(error) => Self::new(error.code(), &error),
            other => Self::new("unexpected reply", &other),
        }
    }
}

impl From<LoadError> for StepError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Connect(error) => Self::new(format!("connect: {}", error.code()), &error),
            other => Self::new("client not started", &other),
        }
    }
}

impl From<RedisError> for StepError {
    fn from(error: RedisError) -> Self {
        let message = error.to_string();
        let kind = if error.is_timeout() {
            "timeout"
        } else if error.is_connection_refusal() {
            "connection refused"
        } else if error.is_connection_dropped() {
            "connection closed"
        } else {
            error.code().unwrap_or_else(|| error.category())
        };
        let kind = kind.to_owned();
        // A pipeline has an error for each command that has failed.
        let replies = error.into_server_errors();
        let first = replies.as_deref().and_then(<[_]>::first);
        Self::new(first.map_or(kind, |(_, reply)| reply.code().to_owned()), &message)
    }
}
