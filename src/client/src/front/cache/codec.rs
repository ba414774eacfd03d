//! Conversions between a cache's values and bytes.

use bytes::Bytes;

/// The error of a [`Codec`].
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// Converts the values of a [`Cache`](crate::cache::Cache) to bytes and back.
///
/// ```
/// use generation_client::cache::{Codec, CodecError};
///
/// #[derive(Default)]
/// struct Cents;
///
/// impl Codec for Cents {
///     type Value = u64;
///
///     fn encode(&self, value: &u64) -> Result<Vec<u8>, CodecError> {
///         Ok(value.to_le_bytes().to_vec())
///     }
///
///     fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
///         Ok(u64::from_le_bytes(bytes.try_into()?))
///     }
/// }
/// ```
pub trait Codec {
    /// The type of the values.
    type Value;

    /// Returns the bytes to store.
    fn encode(&self, value: &Self::Value) -> Result<Vec<u8>, CodecError>;

    /// Reads stored bytes, which another version of the program may have written.
    fn decode(&self, bytes: &[u8]) -> Result<Self::Value, CodecError>;

    /// As [`Codec::decode`]. A codec whose values can share the buffer overrides it to avoid a copy.
    fn decode_shared(&self, bytes: &Bytes) -> Result<Self::Value, CodecError> {
        self.decode(bytes)
    }
}

/// Stores [`Bytes`] as they are.
#[derive(Debug, Clone, Copy, Default)]
pub struct Raw;

impl Codec for Raw {
    type Value = Bytes;

    fn encode(&self, value: &Bytes) -> Result<Vec<u8>, CodecError> {
        Ok(value.to_vec())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Bytes, CodecError> {
        Ok(Bytes::copy_from_slice(bytes))
    }

    fn decode_shared(&self, bytes: &Bytes) -> Result<Bytes, CodecError> {
        Ok(bytes.clone())
    }
}

/// Stores a [`String`] as UTF-8.
#[derive(Debug, Clone, Copy, Default)]
pub struct Utf8;

impl Codec for Utf8 {
    type Value = String;

    fn encode(&self, value: &String) -> Result<Vec<u8>, CodecError> {
        Ok(value.as_bytes().to_vec())
    }

    fn decode(&self, bytes: &[u8]) -> Result<String, CodecError> {
        Ok(str::from_utf8(bytes)?.to_owned())
    }
}

/// Stores a `T` as JSON. It needs the feature `json`. With `Json<Option<T>>` a cache also remembers that something does not exist.
///
/// Like a unit struct, its name is also its value: `Zstd::new(Json)`, or `Zstd::new(Json::<Product>)`.
#[cfg(feature = "json")]
#[derive(Debug, Default)]
#[allow(
    clippy::manual_non_exhaustive,
    reason = "the second variant is there for the type parameter"
)]
pub enum Json<T> {
    /// The only value.
    #[default]
    #[doc(hidden)]
    Json,
    /// Uses the type parameter, which a unit struct cannot.
    #[doc(hidden)]
    Never(std::convert::Infallible, std::marker::PhantomData<fn() -> T>),
}

#[cfg(feature = "json")]
mod value {
    #[doc(hidden)]
    pub use super::Json::Json;
}

// The enum hides this import as a type, and leaves it as a value.
#[cfg(feature = "json")]
#[doc(hidden)]
pub use self::value::*;

#[cfg(feature = "json")]
impl<T> Clone for Json<T> {
    fn clone(&self) -> Self {
        *self
    }
}

#[cfg(feature = "json")]
impl<T> Copy for Json<T> {}

#[cfg(feature = "json")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec for Json<T> {
    type Value = T;

    fn encode(&self, value: &T) -> Result<Vec<u8>, CodecError> {
        Ok(serde_json::to_vec(value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}
