//! A typed read-through cache; see [`Cache`].
//!
//! ```no_run
//! # async fn query_name(id: u64) -> std::io::Result<String> { Ok(String::new()) }
//! # async fn example(client: generation_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use generation_client::cache::Utf8;
//!
//! let names = client.cache::<Utf8>("name:").ttl(Duration::from_secs(300));
//! let name = names.get_or_load("7", || query_name(7)).await?;
//! // After the name has changed in the database:
//! names.invalidate("7").await?;
//! # Ok(())
//! # }
//! ```

mod activity;
mod availability;
mod batch;
mod claim;
mod codec;
#[cfg(feature = "zstd")]
mod compression;
mod conditional;
mod error;
mod expiry;
mod invalidation;
mod load;
mod metrics;
mod miss;
mod placeholder;
mod revision;
mod store;
mod stored;
#[cfg(feature = "zstd")]
mod training;
mod typed;
mod waiting;

pub use availability::WhenUnavailable;
pub(super) use batch::Batch;
#[cfg(feature = "json")]
pub use codec::Json;
pub use codec::{Codec, CodecError, Raw, Utf8};
#[cfg(feature = "zstd")]
pub use compression::{Dictionary, Zstd, ZstdError};
pub use error::{CacheError, LoadError};
pub use metrics::CacheMetrics;
pub use revision::Revision;
pub use typed::Cache;
pub(super) use typed::Keys;
