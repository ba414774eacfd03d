//! The record that lets new nodes join a cache without an administrator, from format 11. Its value is a version byte.
//!
//! It is written only at the bootstrap. An upgraded cache has none, because its operator may have issued certificates on the assumption
//! that they give no access before `cluster join`.

use super::records::RECORD_VERSION;
use super::step::Step;
use super::view::Cluster;

const KEY: &[u8] = b"admission";

/// Whether every node with a valid certificate may join, unless it was removed.
pub fn is_open(cluster: &Cluster) -> bool {
    cluster.config().is_some() && cluster.raw_record(KEY).is_some()
}

/// The step that opens a cache which is being bootstrapped.
pub fn open(cluster: &Cluster) -> Step {
    Step {
        key: KEY.to_vec(),
        expected_version: cluster.raw_record(KEY).map_or(0, |(_, version)| version),
        value: vec![RECORD_VERSION],
        text: "new nodes join by themselves".to_owned(),
    }
}
