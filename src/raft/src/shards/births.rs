//! Remembers which children of splits wait on this core for their first state. `joining::birth` starts them.

use std::collections::BTreeMap;

use generation_engine::split::Attempt;

use crate::types::ReplicaId;

/// The children of a core that have no replica yet.
#[derive(Debug, Default)]
pub(crate) struct Births {
    /// Those that have a log here, and no snapshot.
    pub(crate) unsaved: BTreeMap<u16, ReplicaId>,
    /// Those for whose attempt no seed will come.
    pub(crate) forgone: BTreeMap<u16, Attempt>,
}
