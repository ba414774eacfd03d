//! The state of a client that was created without a map, until a seed has sent one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use generation_proto::Map;
use generation_proto::limits::SLOTS;
use generation_proto::map::{Shard, SlotRange};

use crate::core::error::Error;
use crate::front::runtime::lifetime::Signal;

/// Whether a client has had a map, and if not, why.
#[derive(Debug, Default)]
pub(crate) struct FirstMap {
    /// Mirrors `arrived` without a lock, because every request reads it.
    is_known: AtomicBool,
    arrived: Signal,
    last_error: Mutex<Option<Error>>,
    /// Held by the one request that asks the seeds.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl FirstMap {
    /// A map without nodes, which any real one replaces. No request is routed by it.
    pub(crate) fn placeholder(cluster: &str) -> Map {
        Map {
            epoch: 0,
            cluster: cluster.to_owned(),
            nodes: Vec::new(),
            ranges: vec![SlotRange {
                first: 0,
                last: SLOTS - 1,
                shard: 0,
            }],
            shards: vec![Shard::default()],
        }
    }

    #[inline]
    pub(crate) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    pub(crate) fn set_known(&self) {
        self.is_known.store(true, Ordering::Release);
        self.arrived.raise();
    }

    /// Completes once there is a map.
    pub(crate) async fn known(&self) {
        self.arrived.raised().await;
    }

    pub(crate) fn set_error(&self, error: Error) {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
    }

    pub(crate) fn last_error(&self) -> Option<Error> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
