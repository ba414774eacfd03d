//! The rule by which a node takes records that have not come through its own replica of the controller.
//!
//! [`accept`] alone makes an [`Accepted`], and a node's copy of the records is replaced by nothing else.
//!
//! # Invariants
//! - A node that belongs to a cluster never takes the records of another one.
//! - The version of its records never falls, unless they replace those of a restored disk ([`Source::Witness`], [`Source::Comparison`]).
//!
//! Not here: fetching and storing records, and whether this release can run their format.

#[cfg(test)]
mod tests;

use generation_proto::cluster::NodeInfo;

use super::records::{Config, RecordKey};
use super::survivor;
use super::view::{ApplyError, Cluster};

/// The origin of offered records. A [`NodeInfo`] describes the node that is to take them.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// The cluster that the node is joining. The request may be repeated, so the records need not be new.
    Join {
        /// The node.
        node: &'a NodeInfo,
        /// Whether it is configured for a cache.
        is_cache: bool,
    },
    /// The node's own [recovery](survivor), or its bootstrap from the replicas that it had as a standalone node.
    Recovery(&'a NodeInfo),
    /// The other member of a controller of two, after the node has lost its directory.
    OtherVoter(&'a NodeInfo),
    /// A node that the own records list.
    Member,
    /// A node that only gossip names.
    Stranger(&'a NodeInfo),
    /// A node whose replica of the controller has proved that the own replica, a sole voter, is from a restored disk.
    Witness(&'a NodeInfo),
    /// A node whose records may prove the same. The own records must be the state of that replica.
    Comparison {
        /// The node.
        node: &'a NodeInfo,
        /// The id of the node that offers the records.
        from: u64,
    },
}

/// Why records are not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// They have no configuration.
    #[error("the metadata does not describe a cluster")]
    NoCluster,
    /// They are not of the cluster that the node is configured for.
    #[error(
        "the metadata is for cluster `{found}` ({found_id:032x}), but this node is configured for `{own}` ({own_id:032x}); \
         correct `cluster.id`, or join the other cluster"
    )]
    OtherCluster {
        /// The name of the node's cluster.
        own: String,
        /// The id of the node's cluster.
        own_id: u128,
        /// The name in the records.
        found: String,
        /// The id in the records.
        found_id: u128,
    },
    /// The cluster was bootstrapped with another shard count.
    #[error("the cluster has {found} shards, but this node is configured for {own}; set `shards = {found}`")]
    OtherShardCount {
        /// The node's count.
        own: u16,
        /// The count in the records.
        found: u16,
    },
    /// Only one of the node and the cluster is a cache.
    #[error("`durability = \"cache\"` must be set on all nodes of a cache, and on no node of another cluster")]
    OtherDurability,
    /// They do not list the node with this id.
    #[error("node {0} is not a member of the cluster")]
    NotListed(u64),
    /// They list the node with this id, but with another data directory.
    #[error(
        "the cluster already has a node {0} with a different data directory: two nodes have the same id, or this one \
         has lost its disk"
    )]
    OtherDirectory(u64),
    /// One version names different records here and there.
    #[error(
        "this node belongs to a separately bootstrapped cluster with the same name and id; give it an empty data \
         directory"
    )]
    OtherHistory,
    /// They are no newer than the node's.
    #[error("the metadata is no newer than that of this node")]
    NotNewer,
    /// They are for a node without records, and this one has some.
    #[error("this node already has cluster metadata")]
    NotEmpty,
    /// A recovery has left other members.
    #[error("the recovered cluster has other members than this node")]
    NotAlone,
    /// They do not prove that the node's disk was restored.
    #[error("the metadata does not supersede that of this node")]
    NotSuperseding,
    /// They cannot be added to the node's.
    #[error(transparent)]
    Record(#[from] ApplyError),
}

/// The records that a node is to have in place of its own.
#[derive(Debug, PartialEq, Eq)]
pub struct Accepted(Cluster);

impl Accepted {
    /// The records.
    #[must_use]
    pub fn into_records(self) -> Cluster {
        self.0
    }
}

/// Decides whether a node with the records `own` takes `offered`, which are all records of their source.
///
/// The result is valid for as long as `own` does not change.
pub fn accept(own: &Cluster, offered: &Cluster, source: Source<'_>) -> Result<Accepted, Refusal> {
    if let Some(config) = own.config() {
        config_of(offered, &config.name, config.id)?;
    }
    match source {
        Source::Join { node, is_cache } => {
            check_join(own, offered, node, is_cache)?;
            return merge(own, offered);
        }
        Source::Stranger(node) => {
            require(offered.node(node.node).is_some(), Refusal::NotListed(node.node))?;
            require(offered.version() > own.version(), Refusal::NotNewer)?;
            return merge(own, offered);
        }
        Source::Member => require(offered.version() > own.version(), Refusal::NotNewer)?,
        Source::Recovery(node) => {
            require(offered.node(node.node).is_some(), Refusal::NotListed(node.node))?;
            require(survivor::others(offered, node.node).next().is_none(), Refusal::NotAlone)?;
            require(offered.version() > own.version(), Refusal::NotNewer)?;
        }
        Source::OtherVoter(node) => {
            require(own.version() == 0, Refusal::NotEmpty)?;
            config_of(offered, &node.cluster, node.cluster_id)?;
        }
        Source::Witness(node) => {
            config_of(offered, &node.cluster, node.cluster_id)?;
        }
        Source::Comparison { node, from } => {
            config_of(offered, &node.cluster, node.cluster_id)?;
            check_directory(offered, node)?;
            require(supersedes(offered, from, own), Refusal::NotSuperseding)?;
        }
    }
    Ok(Accepted(offered.clone()))
}

fn require(holds: bool, refusal: Refusal) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(refusal) }
}

/// The configuration in `offered`, if it is of the cluster with this id.
fn config_of<'a>(offered: &'a Cluster, name: &str, id: u128) -> Result<&'a Config, Refusal> {
    let config = offered.config().ok_or(Refusal::NoCluster)?;
    if config.id != id {
        return Err(other_cluster(config, name, id));
    }
    Ok(config)
}

fn other_cluster(found: &Config, name: &str, id: u128) -> Refusal {
    Refusal::OtherCluster {
        own: name.to_owned(),
        own_id: id,
        found: found.name.clone(),
        found_id: found.id,
    }
}

fn check_directory(offered: &Cluster, node: &NodeInfo) -> Result<(), Refusal> {
    let listed = offered.node(node.node).ok_or(Refusal::NotListed(node.node))?;
    require(listed.directory == node.directory, Refusal::OtherDirectory(node.node))
}

fn check_join(own: &Cluster, offered: &Cluster, node: &NodeInfo, is_cache: bool) -> Result<(), Refusal> {
    let config = config_of(offered, &node.cluster, node.cluster_id)?;
    if config.name != node.cluster {
        return Err(other_cluster(config, &node.cluster, node.cluster_id));
    }
    if config.shards != node.shards {
        return Err(Refusal::OtherShardCount {
            own: node.shards,
            found: config.shards,
        });
    }
    require(config.is_cache() == is_cache, Refusal::OtherDurability)?;
    check_directory(offered, node)?;
    let known: Vec<_> = own.delta(0).collect();
    let conflicts = |record: (&[u8], &[u8], u64)| {
        let found = known.binary_search_by_key(&record.2, |(.., version)| *version);
        found.is_ok_and(|index| known[index] != record)
    };
    require(!offered.delta(0).any(conflicts), Refusal::OtherHistory)
}

/// The newer version of each record.
fn merge(own: &Cluster, offered: &Cluster) -> Result<Accepted, Refusal> {
    let mut merged = own.clone();
    for (key, value, version) in offered.delta(0) {
        merged.apply(key, value, version)?;
    }
    Ok(Accepted(merged))
}

/// Whether `theirs`, the records of `node`, are of a history that a sole voter with the records `own` has lost.
fn supersedes(theirs: &Cluster, node: u64, own: &Cluster) -> bool {
    // A recovery rewrites all records at higher versions, and abandons the old cluster on purpose.
    let oldest = own.delta(0).next();
    let is_abandoned = oldest.is_some_and(|(.., oldest)| theirs.version() < oldest);
    // Of two nodes that each take themselves for the whole controller, the one that was so earlier is the restored one.
    let is_restored = theirs
        .controller()
        .is_some_and(|controller| controller.targets == [node])
        && theirs.version_of(RecordKey::Controller) < own.version_of(RecordKey::Controller);
    let is_unknown = |(key, value, version): (&[u8], &[u8], u64)| {
        own.raw_record(key)
            .is_none_or(|(own, own_version)| own_version < version || own_version == version && own != value)
    };
    !is_abandoned && !is_restored && theirs.delta(0).any(is_unknown)
}
