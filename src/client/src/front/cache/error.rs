//! The errors of a typed cache.

use std::fmt;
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

type Boxed = Box<dyn std::error::Error + Send + Sync>;

impl<E: Send + Sync + 'static> LoadError<E> {
    /// Converts it to an error whose `source()` is the loader's error, so that a report shows the whole chain of causes. `LoadError`
    /// itself has no such source, because a loader's error may be of any type.
    pub fn into_boxed(self) -> Box<dyn std::error::Error + Send + Sync>
    where
        E: std::error::Error,
    {
        self.boxed_with(|error| error)
    }

    /// As [`LoadError::into_boxed`], for a loader whose error wraps another, such as `Box<dyn Error + Send + Sync>` or `anyhow::Error`.
    pub fn into_boxed_dyn(self) -> Box<dyn std::error::Error + Send + Sync>
    where
        E: AsRef<dyn std::error::Error + Send + Sync>,
    {
        self.boxed_with(|error| error.as_ref())
    }

    fn boxed_with(self, as_source: AsSource<E>) -> Boxed {
        match self {
            Self::Loader(error) => Box::new(LoaderFailed { error, as_source }),
            Self::Cache(error) => Box::new(error),
        }
    }
}

type AsSource<E> = fn(&E) -> &(dyn std::error::Error + 'static);

struct LoaderFailed<E> {
    error: Arc<E>,
    as_source: AsSource<E>,
}

impl<E> fmt::Display for LoaderFailed<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the cache's loader failed: {}", (self.as_source)(&self.error))
    }
}

impl<E> fmt::Debug for LoaderFailed<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LoaderFailed")
            .field(&(self.as_source)(&self.error))
            .finish()
    }
}

impl<E> std::error::Error for LoaderFailed<E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some((self.as_source)(&self.error))
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the query failed")]
    struct Query(#[source] io::Error);

    #[test]
    fn a_boxed_load_error_has_the_loaders_error_with_its_causes() {
        let query = || Query(io::ErrorKind::TimedOut.into());
        let plain = LoadError::Loader(Arc::new(query())).into_boxed();
        let wrapped = LoadError::Loader(Arc::new(Boxed::from(query()))).into_boxed_dyn();
        for error in [plain, wrapped] {
            let source = error.source().unwrap();
            assert!(source.is::<Query>() && source.source().unwrap().is::<io::Error>());
        }
    }
}
