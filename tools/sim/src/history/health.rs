//! The impairments of a cluster during a part of a history, and what it must achieve despite them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::network::Host;

/// See the module. Nodes and client machines are numbered from 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// How long the cluster may take to adapt to this state.
    pub grace_ms: u64,
    /// How long an operation may take after that.
    pub limit_ms: u64,
    /// For each shard, the nodes of its replicas.
    pub shards: Vec<Vec<usize>>,
    /// Nodes of which nothing is expected.
    #[serde(default)]
    pub down: BTreeSet<usize>,
    /// Nodes that count for no majority, but must still serve their clients.
    #[serde(default)]
    pub impaired: BTreeSet<usize>,
    /// Links that deliver nothing from their first host to their second.
    #[serde(default)]
    pub cuts: BTreeSet<(Host, Host)>,
}

impl Health {
    /// Whether the link between two hosts works in both directions.
    pub fn reaches(&self, one: Host, other: Host) -> bool {
        !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one))
    }

    /// Cuts the links from each of `from` to each of `to`.
    pub fn cut(&mut self, from: &[Host], to: &[Host]) {
        let pairs = from.iter().flat_map(|&one| to.iter().map(move |&other| (one, other)));
        self.cuts.extend(pairs.filter(|(one, other)| one != other));
    }
}
