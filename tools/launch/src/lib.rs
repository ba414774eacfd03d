//! Starts the `generation` program. [`TestCluster`] is a fixture for the tests of applications, and [`spawn`] serves Generation's own tools.

mod cluster;
mod output;

pub use cluster::{ClusterError, TestCluster, TestClusterBuilder};
pub use output::{NotReady, Output, spawn};
