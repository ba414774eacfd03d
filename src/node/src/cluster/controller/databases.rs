//! The controller's part in the databases' settings: it records them, and ends each change of placement by the shards' votes.

use std::collections::BTreeMap;
use std::time::Instant;

use generation_engine::databases::KeyRole;
use generation_env::types::view::Views;
use generation_placement::cluster::{Cluster, Step, databases};
use generation_proto::Status;

use super::refusal::refused;
use super::report::Report;
use super::reporting::PeerReports;
use crate::cluster::databases::Ballots;

/// The step that changes a setting, if it is a database's.
pub(super) fn set(
    cluster: &Cluster,
    views: &Views,
    name: &str,
    value: &str,
) -> Option<Result<Vec<Step>, (Status, String)>> {
    let (number, name) = databases::parse_name(name)?;
    let step = match KeyRole::find(name) {
        Some(role) => databases::set_worker_keys(cluster, number, role, value),
        None => databases::set(cluster, number, (name, value), views.unix_ms().unwrap_or(0)),
    };
    Some(step.map(Vec::from_iter).map_err(refused))
}

/// The changes of placement that wait for the shards' votes.
#[derive(Debug, Default)]
pub(super) struct Placements {
    ballots: Ballots,
}

impl Placements {
    /// The step that ends all changes of placement that can end. A vote is a committed fact, so a former leader's counts too.
    pub(super) fn settle(
        &self,
        cluster: &Cluster,
        reports: &PeerReports,
        own_report: impl FnOnce() -> Report,
        now: Instant,
    ) -> Option<Step> {
        let mut all = databases::of(cluster);
        if all.iter().all(|database| !database.is_changing) {
            return None;
        }
        let mut votes = BTreeMap::new();
        let mut add = |_, report: &Report| {
            for led in &report.led {
                let is_current = |vote: &&generation_engine::databases::Vote| {
                    all.get(usize::from(vote.number))
                        .is_some_and(|database| database.revision == vote.revision)
                };
                let known: &mut Vec<_> = votes.entry(led.shard).or_default();
                known.extend(led.votes.iter().filter(is_current));
            }
        };
        reports.for_each_recent(now, &mut add);
        add(0, &own_report());
        let mut texts = Vec::new();
        for (number, database) in (0..).zip(&mut all) {
            let of_shards = cluster
                .shards()
                .map(|shard| votes.get(&shard.number).map_or(&[][..], Vec::as_slice));
            let Some(next) = self.ballots.settle((number, database), of_shards, now) else {
                continue;
            };
            let text = match (next.is_unsharded, database.is_unsharded) {
                (true, false) => "is unsharded",
                (false, true) => "is sharded",
                _ => "keeps its placement: it has keys, or a shard did not answer",
            };
            texts.push(format!("database {number} {text}"));
            *database = next;
        }
        (!texts.is_empty()).then(|| databases::step_of_all(cluster, &all, texts.join("; ")))
    }
}
