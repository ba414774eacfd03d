//! The errors of a typed cache.

use std::sync::Arc;
use std::time::Duration;

use super::codec::CodecError;
use crate::core::error::Error;

/// Why an operation of a [`Cache`](crate::cache::Cache) failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CacheError {
    /// A request failed.
    #[error(transparent)]
    Request(#[from] Error),
    /// The codec refused a value.
    #[error("the cache's codec cannot encode the value: {0}")]
    Encode(CodecError),
    /// The codec refused the stored bytes.
    #[error(
        "the cache's codec cannot decode the stored value ({0}): invalidate the key, or give each format its own prefix"
    )]
    Decode(CodecError),
    /// The caller's loader, or the one that it waited for, took too long.
    #[error("the value was not loaded within {0:?}: check the loader's source, or allow more time (`load_timeout`)")]
    LoadTimeout(Duration),
    /// The loader of a batch has not returned one value for each key.
    #[error("the loader returned {values} values for {keys} keys: return one for each key, in the order of the keys")]
    ValueCount {
        /// The number of keys that it was given.
        keys: usize,
        /// The number of values that it returned.
        values: usize,
    },
    /// No dictionary could be trained.
    #[cfg(feature = "zstd")]
    #[error(transparent)]
    Dictionary(#[from] super::compression::ZstdError),
}

/// Why [`Cache::get_or_load`](crate::cache::Cache::get_or_load) failed.
#[derive(Debug, thiserror::Error)]
pub enum LoadError<E> {
    /// The loader failed. The callers in this process that waited for it share its error.
    #[error("{0}")]
    Loader(Arc<E>),
    /// The cache failed.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl<E> From<Error> for LoadError<E> {
    fn from(error: Error) -> Self {
        Self::Cache(error.into())
    }
}
