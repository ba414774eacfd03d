//! Identifiers of cores.

use std::fmt;

/// The index of a core within its node, from 0. Not the operating system's CPU number.
pub type CoreId = u16;

/// A core of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    /// The node's id.
    pub node: u64,
    /// Its core.
    pub core: CoreId,
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "core {} of node {}", self.core, self.node)
    }
}

/// The initial core of a shard.
pub const fn home(shard: u16, cores: CoreId) -> CoreId {
    shard % cores
}
