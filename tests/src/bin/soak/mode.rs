//! The two kinds of cluster.

/// A cluster is a store or a cache from its creation on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Store,
    /// As `generation setup --as-cache` writes it.
    Cache,
}

impl Mode {
    /// The number of replicas of each shard.
    pub(crate) const fn replicas(self) -> u64 {
        match self {
            Self::Store => 3,
            Self::Cache => 1,
        }
    }
}
