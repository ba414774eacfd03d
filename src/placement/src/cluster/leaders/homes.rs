//! The homes of shards: those that follow from the records, and those that the planner should record next.

use std::collections::BTreeSet;

use super::assignment::Assignment;
use super::cores::Rotations;
use crate::cluster::allowance::Allowance;
use crate::cluster::records::NodeState;
use crate::cluster::rendezvous::score;
use crate::cluster::view::Cluster;

/// The homes that the records name or imply, before they are made fair.
pub(super) fn recorded(cluster: &Cluster, allowance: &Allowance) -> Assignment {
    let mut homes = Assignment::new(cluster, cluster.nodes().filter(|node| node.state != NodeState::Gone));
    let nodes = homes.nodes().len();
    let shards = homes.shards();
    let take_turns = cluster
        .config()
        .is_some_and(|config| nodes <= usize::from(config.replication));
    allowance.spend(4 * shards.len());
    for shard in cluster.shards().take_while(|shard| shards.contains(&shard.number)) {
        let targets = || homes.options(shard.number).iter().copied();
        let home = targets()
            .find(|node| Some(homes.id(*node)) == shard.home)
            .or_else(|| targets().find(|node| take_turns && *node == usize::from(shard.number) % nodes))
            .or_else(|| targets().max_by_key(|node| score(shard.number, homes.id(*node))));
        homes.assign(shard.number, home);
    }
    homes
}

/// The [`recorded`] homes, made fair by numbers.
pub(super) fn fair(cluster: &Cluster) -> Assignment {
    let allowance = Allowance::default();
    let mut homes = recorded(cluster, &allowance);
    while homes.make_fairer(|_| true, &allowance) {}
    homes
}

/// The [`fair`] homes, rotated so that the cores of a node lead about the same number of shards.
pub(in crate::cluster) fn spread(cluster: &Cluster) -> Vec<Option<u64>> {
    let mut homes = fair(cluster);
    let allowance = Allowance::default();
    let mut rotations = Rotations::new(&homes);
    while rotations.advance(&mut homes, &allowance) {}
    homes.leaders()
}

/// The measurements by which busy nodes are relieved.
#[derive(Debug)]
pub(in crate::cluster) struct Rates {
    /// The ids of the nodes that may take part in an exchange.
    pub(in crate::cluster) free: BTreeSet<u64>,
    /// By shard: the operations a second that it serves now, if it is at home on one of them.
    pub(in crate::cluster) measured: Vec<u64>,
}

/// The choice of the next homes: the [`spread`] ones. If the records have those already, busy nodes are relieved, each of which takes
/// part in one exchange at most.
#[derive(Debug)]
pub(in crate::cluster) struct HomeChoice {
    homes: Assignment,
    /// By shard: the home in its record.
    recorded: Vec<Option<u64>>,
    rates: Rates,
    stage: Stage,
    has_used_rates: bool,
}

#[derive(Debug)]
enum Stage {
    Nodes,
    Cores(Rotations),
    Load,
}

impl HomeChoice {
    /// `is_spread` skips the search for the spread homes, where the records are known to have them.
    pub(in crate::cluster) fn new(cluster: &Cluster, is_spread: bool, rates: Rates, allowance: &Allowance) -> Self {
        Self {
            homes: recorded(cluster, allowance),
            recorded: cluster.shards().map(|shard| shard.home).collect(),
            rates,
            stage: if is_spread { Stage::Load } else { Stage::Nodes },
            has_used_rates: false,
        }
    }

    /// Makes one improvement. Returns the homes by shard once there is none.
    pub(in crate::cluster) fn advance(&mut self, allowance: &Allowance) -> Option<Vec<Option<u64>>> {
        match &mut self.stage {
            Stage::Nodes => {
                if !self.homes.make_fairer(|_| true, allowance) {
                    self.stage = Stage::Cores(Rotations::new(&self.homes));
                }
            }
            Stage::Cores(rotations) => {
                if !rotations.advance(&mut self.homes, allowance) {
                    let spread = self.homes.leaders();
                    if spread != self.recorded {
                        return Some(spread);
                    }
                    self.stage = Stage::Load;
                }
            }
            Stage::Load => return (!self.relieve(allowance)).then(|| self.homes.leaders()),
        }
        None
    }

    /// Makes one exchange, if any pays. It must pay by the measured rates too: levels may be apart by half where loads are the same.
    fn relieve(&mut self, allowance: &Allowance) -> bool {
        let homes = &self.homes;
        let free = &self.rates.free;
        let is_free: Vec<bool> = homes.nodes().map(|node| free.contains(&homes.id(node))).collect();
        allowance.spend(is_free.len());
        let measured = homes.weigh(&self.rates.measured);
        let confirmed = |relief, gain| {
            self.has_used_rates = true;
            homes.after(relief, &measured, gain).is_some()
        };
        let Some(relief) = homes.relief(|node| is_free[node], |_| true, confirmed, allowance) else {
            return false;
        };
        for node in [relief.from, relief.to] {
            self.rates.free.remove(&self.homes.id(node));
        }
        self.homes.relieve(relief);
        true
    }

    /// Whether the records have turned out to have the spread homes.
    pub(in crate::cluster) const fn is_spread(&self) -> bool {
        matches!(self.stage, Stage::Load)
    }

    /// Whether other measured rates could have led to another result.
    pub(in crate::cluster) const fn has_used_rates(&self) -> bool {
        self.has_used_rates
    }
}
