//! Giving a node the shard count and the epoch of the cluster that it is about to bootstrap or join.
//!
//! Both are fixed while a node runs, so it restarts to change them. The count changes only on a node without records and without
//! replicas, and from the decision on the node accepts neither.

use std::cell::Cell;
use std::sync::Arc;

use bytes::BytesMut;
use generation_env::types::config::CoreConfig;
use generation_env::types::host::{Layout, Restarter};
use generation_proto::Status;
use generation_proto::cluster::{Sizing, SizingReply};

use super::refusal::{Answer, refused};

/// What a controller needs to change its node's layout.
pub(super) struct Resizer {
    node: u64,
    current: Layout,
    restarter: Option<Arc<dyn Restarter>>,
    /// Some core had a replica when the node started.
    has_replicas: bool,
    is_restarting: Cell<bool>,
}

impl Resizer {
    pub(super) fn new(config: &CoreConfig, has_replicas: bool) -> Self {
        Self {
            node: config.node,
            current: Layout {
                shards: config.shards,
                epoch: config.epoch,
            },
            restarter: config.restarter.clone(),
            has_replicas,
            is_restarting: Cell::new(false),
        }
    }

    /// Refuses a request that would store something on a node that is about to restart.
    pub(super) fn check(&self) -> Result<(), (Status, String)> {
        if self.is_restarting.get() {
            let message = "the node is restarting with another shard count; try again";
            return Err((Status::Busy, message.to_owned()));
        }
        Ok(())
    }

    /// Has a node of a cache restart without its records.
    pub(super) fn restart_empty(&self, reason: &str) {
        if let Some(restarter) = self.restarter.as_ref().filter(|_| !self.is_restarting.replace(true)) {
            tracing::warn!(reason, "discarding the cache's records, and restarting empty");
            restarter.restart_empty();
        }
    }

    /// Answers a [`Sizing`], and has the node restart if it runs with another layout.
    /// `is_member`: the node has records, or knows a controller.
    pub(super) fn resize(&self, sizing: Sizing, is_member: bool) -> Answer {
        let node = self.node;
        let current = self.current;
        let restarter = self.restarter.as_ref().filter(|_| !is_member);
        let shards = match restarter {
            Some(restarter) if !self.has_replicas => restarter.shards_for(&sizing).map_err(refused)?,
            _ if [0, current.shards].contains(&sizing.shards) => current.shards,
            _ => {
                return Err(refused(format!(
                    "node {node} holds data in {} shards and cannot change to {}; give it an empty data directory",
                    current.shards, sizing.shards
                )));
            }
        };
        let epoch = if sizing.epoch == 0 { current.epoch } else { sizing.epoch };
        let wanted = Layout { shards, epoch };
        let restarter = restarter.filter(|_| wanted != current);
        if let Some(restarter) = restarter {
            tracing::info!(shards, epoch, "restarting with the cluster's shard count and epoch");
            self.is_restarting.set(true);
            restarter.restart(wanted);
        }
        let mut out = BytesMut::new();
        let restarts = restarter.is_some();
        SizingReply { shards, restarts }.encode(&mut out);
        Ok(out.freeze())
    }
}
