//! Starts the `generation` program. [`TestCluster`] is a fixture for the tests of applications, and [`spawn`] serves Generation's own tools.

mod cluster;
mod output;
mod write_cache;

pub use cluster::{ClusterError, TestCluster, TestClusterBuilder};
pub use output::{NotReady, Output, spawn};
pub use write_cache::WriteThrough;
