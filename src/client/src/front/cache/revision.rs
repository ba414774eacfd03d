//! A write that applies only while a key holds the value that was read.
//!
//! The write is conditional on a version, which costs the same for a value of any length. The renewal of an idle time changes the version
//! but not the value. So after a refusal the key is read again, and its stored bytes decide.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::store::Store;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::Entry;

/// How often a key's version may change under an equal value before the write fails.
const MAX_ATTEMPTS: u32 = 8;

/// Identifies a value that [`Cache::get_for_update`](crate::Cache::get_for_update) has read, for
/// [`Cache::put_if_unchanged`](crate::Cache::put_if_unchanged).
#[derive(Clone)]
pub struct Revision {
    key: Vec<u8>,
    version: u64,
    stored: Bytes,
}

impl Revision {
    pub(super) fn new(key: Vec<u8>, entry: Entry) -> Self {
        Self {
            key,
            version: entry.version,
            stored: entry.value,
        }
    }

    /// Stores a codec's bytes if the key holds this revision's value. Returns whether it has.
    pub(super) async fn replace(
        &self,
        store: &Store,
        key: &[u8],
        encoded: Bytes,
        ttl: Option<Duration>,
    ) -> Result<bool, Error> {
        if self.key != key {
            let reason = "the revision is of another key; pass the one that `get_for_update` has returned for this key";
            return Err(Rejected::InvalidArgument(reason.to_owned()).into());
        }
        let mut version = self.version;
        for _ in 0..MAX_ATTEMPTS {
            store.catch_up(key).await?;
            match store.put(key, encoded.clone(), ttl).if_version(version).await {
                Ok(written) => {
                    store.note_change(key, &written.meta);
                    return Ok(true);
                }
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) => {}
                Err(error) => return Err(error),
            }
            let latest = store.read(key, &Consistency::Linearizable).await?;
            if latest.value() != Some(&self.stored) {
                store.note_change(key, &latest.meta);
                return Ok(false);
            }
            version = latest.version();
        }
        Err(NotSent::Conflict { attempts: MAX_ATTEMPTS }.into())
    }
}

/// It omits the key and the value, because those of a session are secrets.
impl fmt::Debug for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Revision")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}
