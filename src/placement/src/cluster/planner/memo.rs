//! What a controller keeps between rounds, so that it plans only when something has changed.
//!
//! A memo changes no plan, so a new controller needs none. It holds [`Findings`] about one state of the records.

use super::findings::Findings;
use super::round::Round;
use crate::cluster::allowance::Allowance;
use crate::cluster::observed::Observed;
use crate::cluster::view::Cluster;

/// See the module.
#[derive(Debug, Default)]
pub struct Memo {
    /// A copy of the records, which stays as it is between the steps of a round.
    cluster: Cluster,
    findings: Findings,
}

impl Memo {
    /// Begins the round whose result is the [`plan`](super::plan) for these arguments. The work done here counts as a part of its first step.
    pub fn begin<'a>(&'a mut self, cluster: &Cluster, seen: &'a Observed) -> Round<'a> {
        self.begin_with(cluster, seen, Allowance::default())
    }

    pub(super) fn begin_with<'a>(
        &'a mut self,
        cluster: &Cluster,
        seen: &'a Observed,
        allowance: Allowance,
    ) -> Round<'a> {
        allowance.spend(4 * usize::from(cluster.shard_count()));
        // Versions are not enough: a history that is rolled back uses them again.
        if self.cluster.version() != cluster.version() || self.cluster != *cluster {
            allowance.spend(6 * usize::from(cluster.shard_count()));
            (self.cluster, self.findings) = (cluster.clone(), Findings::default());
        }
        Round::new(&self.cluster, seen, &mut self.findings, allowance)
    }
}
