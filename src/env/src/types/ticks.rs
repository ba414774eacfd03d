//! Counts each core's ticks where the other cores of the node can read them, so that they notice a core that is stuck.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::types::ids::CoreId;

/// The most cores of a node.
const MAX_CORES: usize = 256;

/// Shared by the cores of a node. Clones are the same.
#[derive(Debug, Clone)]
pub struct CoreTicks(Arc<[AtomicU64]>);

impl Default for CoreTicks {
    fn default() -> Self {
        Self((0..MAX_CORES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl CoreTicks {
    /// Counts a tick of a core.
    pub fn advance(&self, core: CoreId) {
        self.0[usize::from(core)].fetch_add(1, Relaxed);
    }

    /// Records that a core has left its loop.
    pub fn end(&self, core: CoreId) {
        self.0[usize::from(core)].store(0, Relaxed);
    }

    /// The ticks of a core; `None` before its first and after its end.
    pub fn of(&self, core: CoreId) -> Option<u64> {
        Some(self.0[usize::from(core)].load(Relaxed)).filter(|ticks| *ticks > 0)
    }
}
