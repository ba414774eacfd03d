//! Classifies the errors of this crate by whether the failed call may be repeated.

use generation_proto::trace::ParseTraceError;

use super::command::{CommandError, ServerError};
use super::consistency::ParseConsistencyError;
use super::error::{ConnectError, Error, InDoubt, NotSent, Rejected};
use super::session::ParseTokenError;

/// Implemented by every error of this crate.
///
/// ```
/// use generation_client::{Error, InDoubt, NotSent, Retryable};
///
/// assert!(Error::from(NotSent::NoLeader { shard: 0 }).is_retryable());
/// assert!(!Error::from(InDoubt::PreviousValueLost).is_retryable());
/// ```
pub trait Retryable {
    /// Whether the same call is safe to make again, and may then succeed.
    ///
    /// It is `false` after a write that may have been executed, unless that is [idempotent](InDoubt::Idempotent), and after a refusal that
    /// lasts until the data, the configuration or the program changes.
    ///
    /// It judges only the command that failed. If that was part of a `MULTI` block or a pipeline, the other commands may have been
    /// executed, so `true` does not mean that the whole block or pipeline is safe to repeat.
    fn is_retryable(&self) -> bool;
}

impl Retryable for Error {
    fn is_retryable(&self) -> bool {
        match self {
            Self::NotSent(error) => error.is_retryable(),
            Self::Rejected(error) => error.is_retryable(),
            Self::InDoubt(error) => error.is_retryable(),
        }
    }
}

impl Retryable for NotSent {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(error) => error.is_retryable(),
            Self::Closed | Self::Protocol { .. } => false,
            _ => true,
        }
    }
}

impl Retryable for Rejected {
    fn is_retryable(&self) -> bool {
        // The next write opens another session.
        matches!(self, Self::SessionExpired)
    }
}

impl Retryable for InDoubt {
    fn is_retryable(&self) -> bool {
        matches!(self, Self::Idempotent(_))
    }
}

impl Retryable for ConnectError {
    fn is_retryable(&self) -> bool {
        self.is_transient()
    }
}

impl Retryable for ServerError {
    fn is_retryable(&self) -> bool {
        matches!(self.code(), "TRYAGAIN" | "CLUSTERDOWN" | "MASTERDOWN")
    }
}

impl Retryable for CommandError {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Request(error) => error.is_retryable(),
            Self::Server(error) => error.is_retryable(),
            Self::Type { .. } => false,
        }
    }
}

/// Implements [`Retryable`] for errors after which no call may be repeated.
macro_rules! never_retryable {
    ($($error:ty),+) => {
        $(impl Retryable for $error {
            fn is_retryable(&self) -> bool {
                false
            }
        })+
    };
}

#[cfg(feature = "_front")]
pub(crate) use never_retryable;

never_retryable!(ParseConsistencyError, ParseTokenError, ParseTraceError);
