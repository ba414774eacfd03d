//! The errors of a command.

use super::value::{ServerError, Value};
use crate::core::error::{Error, InDoubt};

/// Why a command has no result of the type that was asked for.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// The request failed. [`Error::state`] says whether it may have been executed.
    #[error(transparent)]
    Request(#[from] Error),
    /// The command, or one of a block or a pipeline, answered an error.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The command was executed, and its reply is of another type.
    #[error(
        "the command was executed, but its reply is {}, which does not convert to `{expected}`: fetch {}",
        .reply.describe(),
        if *.reply == Value::Nil { "an `Option`" } else { "a `Value` to see it" }
    )]
    #[non_exhaustive]
    Type {
        /// The name of the type that was asked for.
        expected: &'static str,
        /// The whole reply, so that a popped element is not lost.
        reply: Value,
    },
}

impl Error {
    /// The error of a pipeline that has executed so many commands before the next failed with this one. It is not safe to repeat.
    #[must_use]
    pub fn after_commands(self, count: usize) -> Self {
        if count == 0 {
            return self;
        }
        let message = format!("the first {count} commands of the pipeline were executed, and the next failed: {self}");
        let peer = "the client".to_owned();
        InDoubt::Unknown { peer, message }.into()
    }
}
