//! Implements [`Retryable`] for the errors of the async client.

use super::cache::{CacheError, LoadError};
use super::config::ConfigError;
use super::live::LiveMapError;
use super::locks::lease::{LockLost, is_transient};
use super::operations::prefix::DeletePrefixError;
use super::queue::QueueError;
use super::scan::ParseCursorError;
use crate::core::retryable::{Retryable, never_retryable};

// A lock that was lost has to be acquired again, and its work checked.
never_retryable!(ConfigError, LockLost, ParseCursorError);

#[cfg(feature = "zstd")]
never_retryable!(super::cache::ZstdError);

impl Retryable for DeletePrefixError {
    fn is_retryable(&self) -> bool {
        // A deletion by prefix is idempotent, so it may be repeated even if the outcome of its last step is unknown.
        is_transient(&self.error)
    }
}

impl Retryable for CacheError {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Request(error) => error.is_retryable(),
            Self::LoadTimeout(_) => true,
            _ => false,
        }
    }
}

/// Only the program can judge its loader's error, so that is not retryable.
impl<E> Retryable for LoadError<E> {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Loader(_) => false,
            // A write with an unknown outcome can at worst have left a placeholder, the entry that reserves a key during a load. That
            // expires by itself.
            Self::Cache(CacheError::Request(error)) => error.is_retryable() || is_transient(error),
            Self::Cache(error) => error.is_retryable(),
        }
    }
}

impl Retryable for LiveMapError {
    fn is_retryable(&self) -> bool {
        matches!(self, Self::Request(error) if error.is_retryable())
    }
}

impl Retryable for QueueError {
    fn is_retryable(&self) -> bool {
        match self {
            Self::Command(error) => error.is_retryable(),
            Self::Encode(_) => false,
            // The next `recv` gets another job.
            Self::Decode { .. } => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::core::error::{Error, InDoubt, NotSent, Rejected};

    #[test]
    fn a_write_in_doubt_is_retryable_only_where_repeating_it_is_safe() {
        let after = Duration::ZERO;
        let errors: [Error; 4] = [
            NotSent::Timeout { after }.into(),
            InDoubt::Timeout { after }.into(),
            NotSent::Closed.into(),
            Rejected::OutOfMemory.into(),
        ];
        let of_send = errors.clone().map(|error| QueueError::from(error).is_retryable());
        assert_eq!(of_send, [true, false, false, false]);
        let of_load = errors.map(|error| LoadError::<()>::from(error).is_retryable());
        assert_eq!(of_load, [true, true, false, false]);
    }
}
