//! The shards of a cache that nodes have reported as failed.
//!
//! The error of a request names only its shard. Whether the request goes on, and whether a read is a miss, follows from the last refusal
//! that named that shard.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use generation_proto::outage::Outage;

use crate::core::error::{Error, NotSent};
use crate::core::reply::{GetReply, Meta};

/// By shard: the outage that its last `NoQuorum` has reported.
#[derive(Debug, Default)]
pub(crate) struct FailedShards(Mutex<BTreeMap<u16, Outage>>);

impl FailedShards {
    /// Records a refusal with the status `NoQuorum`, and with this code in the place of its consistency.
    pub(crate) fn note(&self, shard: u16, code: u8) {
        match Outage::from_code(code) {
            Some(outage) => self.lock().insert(shard, outage),
            None => self.lock().remove(&shard),
        };
    }

    /// The shard and the outage that have caused an error, if any.
    pub(crate) fn cause_of(&self, error: &Error) -> Option<(u16, Outage)> {
        let Error::NotSent(NotSent::NoQuorum { shard }) = error else {
            return None;
        };
        Some((*shard, *self.lock().get(shard)?))
    }

    /// Turns the error of a plain read into a failure miss, if it is one.
    #[cold]
    pub(crate) fn miss_or(&self, error: Error) -> Result<GetReply, Error> {
        let Some((shard, outage)) = self.cause_of(&error).filter(|(_, outage)| outage.is_miss) else {
            return Err(error);
        };
        let meta = Meta {
            shard,
            consistency_code: outage.code(),
            ..Meta::default()
        };
        Ok(GetReply { entry: None, meta })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Outage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
