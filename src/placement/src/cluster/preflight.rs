//! What operators and joining nodes may have changed, looked at before it is.
//!
//! Each function gives back the steps that do it (none where it is so already), or a [`Refusal`] that says what is wrong and what
//! to do. What is refused is what could not be carried out, or would leave the cluster worse than it says it is; the steps
//! themselves expect the versions they were looked at with, so that two operators cannot each be right alone.
//!
//! Not here: carrying anything out. A node that is to leave is [`NodeState::Leaving`] by one step, and the
//! [`planner`](super::planner) does the rest.

mod recovery;
mod removal;
mod settings;
#[cfg(test)]
mod tests;

pub use recovery::{LOST_AFTER_MS, recover, recover_from};
pub(super) use recovery::{form_again, heal};
pub use removal::{Removal, removal, removal_with};
pub use settings::{SETTINGS, Setting, node_budget_setting, set_config};

use std::collections::BTreeSet;
use std::net::SocketAddr;

use generation_mutants::mutants::{Mutant, active};

use super::observed::Observed;
use super::placement::Layout;
use super::records::{Config, Node, NodeState, Record, RecordError};
use super::step::Step;
use super::view::Cluster;
use super::{cache, memory};

/// Why something is not done, and what to do instead. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no configuration.
    #[error("the cluster is not bootstrapped yet: run `generation cluster init` first")]
    NotBootstrapped,
    /// No node has this id.
    #[error("there is no node {node}: known nodes are {known:?}")]
    UnknownNode {
        /// The id that was asked for.
        node: u64,
        /// The nodes that are not gone.
        known: Vec<u64>,
    },
    /// The node has left for good.
    #[error(
        "node {node} was removed, which is complete, and its id cannot be reused: a node that is added needs a new id and an empty directory"
    )]
    Gone {
        /// The node.
        node: u64,
    },
    /// A cache has forgotten the node.
    #[error("node {node} has been down for so long that the cache has forgotten it: it joins again when it is started")]
    Forgotten {
        /// The node.
        node: u64,
    },
    /// The node is on its way out.
    #[error("node {node} is being decommissioned: wait for that to finish, or resume it first")]
    Leaving {
        /// The node.
        node: u64,
    },
    /// No other node may lead.
    #[error(
        "node {node} is the last node eligible for leadership: first bring up another node with a synchronised clock"
    )]
    LastToLead {
        /// The node.
        node: u64,
    },
    /// Shards that only this node can lead now.
    #[error(
        "shards {shards:?} have no replica eligible for leadership except on node {node}: bring their other \
         nodes up, or raise the replication factor"
    )]
    OnlyLeader {
        /// The node.
        node: u64,
        /// The shards.
        shards: Vec<u16>,
    },
    /// Too few nodes would remain.
    #[error(
        "{nodes} nodes would remain for {replication} replicas of each shard: add a node first, or lower the replication factor (1, 3 or 5) with `generation cluster config set replication`"
    )]
    BelowReplication {
        /// Nodes that would hold replicas.
        nodes: usize,
        /// The replication factor.
        replication: u8,
    },
    /// A zone would hold too many replicas of a shard.
    #[error(
        "without node {node}, one zone would hold {after} replicas of a shard, up from at most {before}: first \
         add a node in a zone with few nodes"
    )]
    Zones {
        /// The node.
        node: u64,
        /// Most replicas of a shard in one zone now.
        before: usize,
        /// And without the node.
        after: usize,
    },
    /// The others have no memory for what the node holds.
    #[error("the other nodes have {free} bytes free, and node {node} holds {used}: add a node, or memory, first")]
    NoRoom {
        /// The node.
        node: u64,
        /// Bytes that it holds.
        used: u64,
        /// Bytes that the others could take.
        free: u64,
    },
    /// Entries that cannot be evicted would not fit the other nodes.
    #[error(
        "without node {node}, {excess} bytes of entries that cannot be evicted would not fit: add a node, or memory, \
         or delete entries first"
    )]
    DoesNotFit {
        /// The node.
        node: u64,
        /// Bytes that would be left over.
        excess: u64,
    },
    /// A node that is to be replaced as dead answers.
    #[error("node {node} is alive: decommission it, which keeps full replication, or stop it first")]
    Alive {
        /// The node.
        node: u64,
    },
    /// The node that is to take over cannot.
    #[error("node {node} is {state} and {}: the replacement must be up and reachable", answers(*.alive))]
    CannotTakeOver {
        /// The node.
        node: u64,
        /// Its state.
        state: NodeState,
        /// Whether it answers.
        alive: bool,
    },
    /// A node cannot take its own place.
    #[error("node {node} cannot replace itself: start a node with another id")]
    Itself {
        /// The node.
        node: u64,
    },
    /// The id of a node is a number from 1.
    #[error("a node id must be at least 1")]
    NoId,
    /// The node has another directory than the one that is known under its id.
    #[error(
        "node {node} is registered with directory {known:032x} but presented {found:032x}: start it with its \
         own directory or, if that is lost, with a new id and decommission node {node}"
    )]
    OtherDirectory {
        /// The node.
        node: u64,
        /// The directory in its record.
        known: u128,
        /// The directory it came with.
        found: u128,
    },
    /// The directory is another node's.
    #[error("directory {directory:032x} belongs to node {owner}: start node {node} with an empty directory")]
    DirectoryTaken {
        /// The node.
        node: u64,
        /// The directory.
        directory: u128,
        /// Whose it is.
        owner: u64,
    },
    /// The node is of another cluster.
    #[error(
        "this is cluster {own:?} ({own_id:032x}), but the node belongs to {found:?} ({found_id:032x}): check \
         its configuration and data directory"
    )]
    ForeignCluster {
        /// Name of this cluster.
        own: String,
        /// Its id.
        own_id: u128,
        /// Name of the node's.
        found: String,
        /// Its id.
        found_id: u128,
    },
    /// Another live node has the address.
    #[error("{addr} is the address of node {owner}, which is alive: give node {node} an address of its own")]
    AddressTaken {
        /// The node.
        node: u64,
        /// The address.
        addr: SocketAddr,
        /// Whose it is.
        owner: u64,
    },
    /// No such setting.
    #[error("unknown setting {key:?}{}: `generation cluster config get` lists the settings", suggestion(*.nearest))]
    UnknownSetting {
        /// What was asked for.
        key: String,
        /// The setting with the most similar name.
        nearest: Option<&'static str>,
    },
    /// The setting is fixed when the cluster is founded.
    #[error("{key} is fixed at bootstrap: {}", match *key {
        "shards" => "add shards with `generation cluster split --to COUNT`",
        _ => "bootstrap a new cluster and import the data into it",
    })]
    Fixed {
        /// The setting.
        key: &'static str,
    },
    /// The value is none of the setting.
    #[error("invalid value {value:?} for {key}: expected {expected}")]
    Value {
        /// The setting.
        key: &'static str,
        /// What was given.
        value: String,
        /// What it may be.
        expected: &'static str,
    },
    /// There is no such shard.
    #[error("there is no shard {shard}: the cluster has {count}, numbered from 0")]
    UnknownShard {
        /// What was asked for.
        shard: u16,
        /// How many there are.
        count: u16,
    },
    /// The shard is served.
    #[error("shard {shard} is led by node {leader} and needs no recovery")]
    Led {
        /// The shard.
        shard: u16,
        /// The node that leads it.
        leader: u64,
    },
    /// Nodes that do not answer, or whose journal has failed, may have what the shard held.
    #[error(
        "shard {shard} will recover by itself if nodes {nodes:?} return: start them first, restart those whose \
         journal has failed, or decommission any that are permanently lost"
    )]
    MayReturn {
        /// The shard.
        shard: u16,
        /// The nodes.
        nodes: Vec<u64>,
    },
    /// The shard may still get a leader.
    #[error(
        "shard {shard} has had no leader for {} s and may still elect one: try again once it has had none for {} s",
        .for_ms / 1000,
        LOST_AFTER_MS / 1000
    )]
    LeaderlessLately {
        /// The shard.
        shard: u16,
        /// For how long nobody has led it, in milliseconds.
        for_ms: u64,
    },
    /// No node could take the shard.
    #[error("no node can lead shard {shard}: first bring up a node with a synchronised clock")]
    NobodyFit {
        /// The shard.
        shard: u16,
    },
    /// The node with the chosen replica cannot restart the shard.
    #[error(
        "shard {shard} cannot restart from the replica on node {node}: that node must be a member that is up, with a \
         working disk and a synchronised clock"
    )]
    SurvivorUnfit {
        /// The shard.
        shard: u16,
        /// The node.
        node: u64,
    },
    /// The count of recoveries has come to its end.
    #[error("shard {shard} has been recreated 65,535 times: bootstrap a new cluster and import the data into it")]
    TooOften {
        /// The shard.
        shard: u16,
    },
    /// A cache is asked to recover a shard.
    #[error(
        "a cache recreates its lost shards by itself, and always empty: `generation cluster status` shows what it is waiting for"
    )]
    CacheHeals,
    /// A cache is asked not to evict.
    #[error("{}", cache::MUST_EVICT)]
    CacheEvicts,
    /// The record cannot be written.
    #[error(transparent)]
    Record(#[from] RecordError),
}

fn answers(alive: bool) -> &'static str {
    if alive { "answers" } else { "does not answer" }
}

fn suggestion(nearest: Option<&'static str>) -> String {
    nearest.map_or_default(|name| format!(" (did you mean {name}?)"))
}

fn config(cluster: &Cluster) -> Result<&Config, Refusal> {
    cluster.config().ok_or(Refusal::NotBootstrapped)
}

/// A node that is not gone.
fn member(cluster: &Cluster, id: u64) -> Result<&Node, Refusal> {
    config(cluster)?;
    match cluster.node(id) {
        Some(node) if node.is_forgotten() => Err(Refusal::Forgotten { node: id }),
        Some(node) if node.state == NodeState::Gone => Err(Refusal::Gone { node: id }),
        Some(node) => Ok(node),
        None => {
            let known = cluster
                .nodes()
                .filter(|node| node.state != NodeState::Gone)
                .map(|node| node.id);
            Err(Refusal::UnknownNode {
                node: id,
                known: known.collect(),
            })
        }
    }
}

fn set_state(cluster: &Cluster, node: &Node, state: NodeState, text: String) -> Result<Vec<Step>, Refusal> {
    if node.state == state {
        return Ok(Vec::new());
    }
    let next = Node { state, ..node.clone() };
    Ok(vec![Step::new(cluster, &Record::Node(next), text)?])
}

/// Has a node lead nothing, and keep what it holds: before maintenance. In a cache with one copy, its shards move to other nodes.
pub fn drain(cluster: &Cluster, seen: &Observed, node: u64) -> Result<Vec<Step>, Refusal> {
    let drained = member(cluster, node)?;
    match drained.state {
        NodeState::Up => {}
        NodeState::Draining => return Ok(Vec::new()),
        NodeState::Leaving | NodeState::Gone => return Err(Refusal::Leaving { node }),
    }
    let mut others = seen.fit(cluster);
    others.remove(&node);
    if others.is_empty() {
        return Err(Refusal::LastToLead { node });
    }
    let held = cluster.shards().filter(|shard| shard.targets.contains(&node));
    let only_here = held.filter(|shard| !shard.targets.iter().any(|target| others.contains(target)));
    let shards: Vec<u16> = only_here.map(|shard| shard.number).collect();
    if !shards.is_empty() && !cache::has_one_copy(cluster) {
        return Err(Refusal::OnlyLeader { node, shards });
    }
    set_state(cluster, drained, NodeState::Draining, format!("draining node {node}"))
}

/// Takes back [`drain`], or [`decommission`] while the node is not gone.
pub fn resume(cluster: &Cluster, node: u64) -> Result<Vec<Step>, Refusal> {
    let resumed = member(cluster, node)?;
    set_state(cluster, resumed, NodeState::Up, format!("resuming node {node}"))
}

/// Has all replicas of a node move away, and the node be gone then.
pub fn decommission(cluster: &Cluster, seen: &Observed, node: u64) -> Result<Vec<Step>, Refusal> {
    if let Some(forgotten) = cluster.node(node).filter(|node| node.is_forgotten()) {
        // Any directory but 0 keeps it from joining again.
        let removed = Record::Node(Node {
            directory: node.into(),
            ..forgotten.clone()
        });
        return Ok(vec![Step::new(cluster, &removed, format!("node {node} is removed"))?]);
    }
    let leaving = member(cluster, node)?;
    if leaving.state == NodeState::Leaving {
        return Ok(Vec::new());
    }
    let config = config(cluster)?;
    let staying = |without: Option<u64>| {
        let stay = cluster
            .nodes()
            .filter(move |other| other.state.keeps_replicas() && Some(other.id) != without);
        stay.collect::<Vec<&Node>>()
    };
    let others = staying(Some(node));
    if others.len() < usize::from(config.replication) {
        return Err(Refusal::BelowReplication {
            nodes: others.len(),
            replication: config.replication,
        });
    }
    let limit = |nodes: &[&Node]| Layout::new(nodes.iter().copied(), usize::from(config.replication)).zone_limit();
    let before = limit(&staying(None));
    let after = limit(&others);
    if after > before {
        return Err(Refusal::Zones { node, before, after });
    }
    let used_by = |node: u64| seen.nodes.get(&node).map_or(0, |seen| seen.used_bytes);
    let used = used_by(node);
    // What others that leave still hold takes its place first.
    let promised = cluster.nodes().filter(|other| other.state == NodeState::Leaving);
    let promised = promised.fold(0_u64, |sum, other| sum.saturating_add(used_by(other.id)));
    let free = free_bytes(seen, &others).map(|free| free.saturating_sub(promised));
    if let Some(free) = free.filter(|free| *free < used && !memory::can_evict(cluster)) {
        return Err(Refusal::NoRoom { node, used, free });
    }
    removal(cluster, seen, node)?;
    set_state(
        cluster,
        leaving,
        NodeState::Leaving,
        format!("decommissioning node {node}"),
    )
}

/// Bytes that the nodes that can be given replicas have free together; `None` where one of them has no known limit.
fn free_bytes(seen: &Observed, nodes: &[&Node]) -> Option<u64> {
    let usable = nodes
        .iter()
        .filter(|node| node.state == NodeState::Up && seen.is_alive(node.id));
    let mut free = usable.map(|node| {
        let seen = seen.nodes.get(&node.id)?;
        (seen.limit_bytes > 0).then(|| seen.limit_bytes.saturating_sub(seen.used_bytes))
    });
    free.try_fold(0_u64, |sum, free| Some(sum.saturating_add(free?)))
}

/// Has the replicas of a dead node made anew at once, where `new` has joined to take its place.
pub fn replace(cluster: &Cluster, seen: &Observed, dead: u64, new: u64) -> Result<Vec<Step>, Refusal> {
    if !cluster.node(dead).is_some_and(Node::is_forgotten) {
        member(cluster, dead)?;
    }
    let successor = member(cluster, new)?;
    if dead == new {
        return Err(Refusal::Itself { node: dead });
    }
    if seen.is_alive(dead) {
        return Err(Refusal::Alive { node: dead });
    }
    let alive = seen.is_alive(new);
    if successor.state != NodeState::Up || !alive {
        return Err(Refusal::CannotTakeOver {
            node: new,
            state: successor.state,
            alive,
        });
    }
    decommission(cluster, seen, dead)
}

/// What a node says of the cluster that it is of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership<'a> {
    /// Name of the cluster, from its certificate.
    pub name: &'a str,
    /// Identity of the cluster, from its configuration or its directory.
    pub id: u128,
}

/// Lets a node in, for the first time or after a restart. Its state stays what the cluster wants of it.
///
/// One that comes with another directory while nobody hears of the one that is known has lost its disk: its replicas are made anew.
/// A node of a cache does so at every start, also if it was forgotten.
pub fn join(cluster: &Cluster, seen: &Observed, of: Membership<'_>, node: &Node) -> Result<Vec<Step>, Refusal> {
    let config = config(cluster)?;
    if of.name != config.name || of.id != config.id {
        return Err(Refusal::ForeignCluster {
            own: config.name.clone(),
            own_id: config.id,
            found: of.name.to_owned(),
            found_id: of.id,
        });
    }
    if node.id == 0 {
        return Err(Refusal::NoId);
    }
    let known = cluster
        .node(node.id)
        .filter(|known| known.state != NodeState::Gone || !active(Mutant::RemovedNodeRejoins));
    let lost = known.filter(|known| {
        let has_ended = config.is_cache() || !seen.is_alive(known.id);
        known.directory != node.directory && !known.is_removed() && has_ended
    });
    if let (Some(known), None) = (known, lost) {
        check_return(known, node)?;
    }
    let others = cluster.nodes().filter(|other| other.id != node.id);
    for other in others {
        if other.directory == node.directory {
            return Err(Refusal::DirectoryTaken {
                node: node.id,
                directory: node.directory,
                owner: other.id,
            });
        }
        if other.addr == node.addr && other.state != NodeState::Gone && seen.is_alive(other.id) {
            return Err(Refusal::AddressTaken {
                node: node.id,
                addr: node.addr,
                owner: other.id,
            });
        }
    }
    let next = match known {
        Some(known) => Node {
            state: if known.is_forgotten() {
                NodeState::Up
            } else {
                known.state
            },
            generation: node.generation + u64::from(lost.is_some()),
            later: known.later.clone(),
            ..node.clone()
        },
        None => Node {
            state: NodeState::Up,
            ..node.clone()
        },
    };
    if known == Some(&next) {
        return Ok(Vec::new());
    }
    let how = match (known, lost) {
        (_, Some(_)) if config.is_cache() => "rejoins empty",
        (_, Some(_)) => "rejoins with a new directory",
        (Some(_), None) => "rejoins",
        (None, None) => "joins",
    };
    let text = format!("node {} {how} at {} with {} cores", next.id, next.addr, next.cores);
    Ok(vec![Step::new(cluster, &Record::Node(next), text)?])
}

/// Whether a node that comes under a known id is the one that is known.
fn check_return(known: &Node, node: &Node) -> Result<(), Refusal> {
    if known.state == NodeState::Gone {
        return Err(Refusal::Gone { node: node.id });
    }
    if known.directory != node.directory {
        return Err(Refusal::OtherDirectory {
            node: node.id,
            known: known.directory,
            found: node.directory,
        });
    }
    Ok(())
}

/// The shards that would have no majority if these nodes were stopped now: for whoever is about to.
pub fn shards_without(cluster: &Cluster, seen: &Observed, stopped: &BTreeSet<u64>) -> Vec<u16> {
    let loses = cluster.shards().filter(|shard| {
        let left = shard
            .targets
            .iter()
            .filter(|target| seen.is_alive(**target) && !stopped.contains(target));
        2 * left.count() <= shard.targets.len()
    });
    loses.map(|shard| shard.number).collect()
}
