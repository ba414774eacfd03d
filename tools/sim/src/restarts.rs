//! The restarts that nodes of a declared cache ask their host for, and their policy files.

use std::sync::{Arc, Mutex, PoisonError};

use generation_access::Policy;
use generation_env::types::access::{LoadedPolicy, PolicyFile};
use generation_env::types::host::{Layout, Restarter};
use generation_proto::cluster::Sizing;

/// What a node has asked for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request {
    Layout(Layout),
    Empty,
}

/// The host of one process. It keeps the request until [`Sim::restart_as_requested`](crate::Sim::restart_as_requested).
#[derive(Debug)]
pub(crate) struct Requests {
    shards: u16,
    pending: Mutex<Option<Request>>,
}

impl Requests {
    pub(crate) fn new(shards: u16) -> Arc<Self> {
        Arc::new(Self {
            shards,
            pending: Mutex::new(None),
        })
    }

    pub(crate) fn replace(&self, request: Option<Request>) -> Option<Request> {
        std::mem::replace(
            &mut self.pending.lock().unwrap_or_else(PoisonError::into_inner),
            request,
        )
    }
}

impl Restarter for Requests {
    fn shards_for(&self, _: &Sizing) -> Result<u16, String> {
        Ok(self.shards)
    }

    fn has_chosen_shards(&self) -> bool {
        true
    }

    fn restart(&self, layout: Layout) {
        self.replace(Some(Request::Layout(layout)));
    }

    fn restart_empty(&self) {
        self.replace(Some(Request::Empty));
    }

    fn stop_for_old_peer(&self, node: u64) {
        panic!("node {node} of a declared cache is taken for one of an old format");
    }
}

/// A policy file that changes only with a restart.
pub(crate) struct FixedPolicy(LoadedPolicy);

impl FixedPolicy {
    pub(crate) fn file(policy: &Policy) -> Arc<dyn PolicyFile> {
        Arc::new(Self(LoadedPolicy {
            version: policy.fingerprint(),
            policy: Arc::new(policy.clone()),
            unusable_for: None,
        }))
    }
}

impl PolicyFile for FixedPolicy {
    fn current(&self) -> LoadedPolicy {
        self.0.clone()
    }
}
