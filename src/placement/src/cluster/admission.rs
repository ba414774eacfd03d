//! The record that lets new nodes join a cache without an administrator: u8 version, u64 [history].
//!
//! It is written at the bootstrap. A cache that was created with format 10 has none unless it becomes [declared](super::declared),
//! because its operator may have issued certificates on the assumption that they give no access before `cluster join`.

use generation_engine::codec::Reader;

use super::records::RECORD_VERSION;
use super::step::Step;
use super::view::Cluster;

const KEY: &[u8] = b"admission";

/// Whether every node with a valid certificate may join, unless it was removed.
pub fn is_open(cluster: &Cluster) -> bool {
    cluster.config().is_some() && history(cluster) != 0
}

/// The random identity of the bootstrap that these records descend from; 0 unless the cache is open. A node that is admitted without an
/// administrator may have the records of an earlier cache with the same id.
pub fn history(cluster: &Cluster) -> u64 {
    let record = cluster.raw_record(KEY);
    let fields = record.and_then(|(value, _)| value.strip_prefix(&[RECORD_VERSION]));
    fields.and_then(|fields| Reader::new(fields).u64()).unwrap_or(0)
}

/// The step that opens a cache, unless it is open. `random` becomes its history.
pub fn open(cluster: &Cluster, random: u64) -> Option<Step> {
    cluster.raw_record(KEY).is_none().then(|| Step {
        key: KEY.to_vec(),
        expected_version: 0,
        value: [&[RECORD_VERSION][..], &random.max(1).to_le_bytes()].concat(),
        text: "new nodes join by themselves".to_owned(),
    })
}
