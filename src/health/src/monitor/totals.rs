//! Counts of reads and evictions that never fall. A replica counts from its own start, and its counts leave with it.

use std::collections::BTreeMap;

use generation_engine::DATABASES;

use super::observation::Observation;
use crate::databases::{Listed, Report};
use crate::survey::{Group, Survey};

/// The counts of the first observation, and every increase since.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// The counters that each node has last reported.
    last: BTreeMap<u64, BTreeMap<String, u64>>,
    databases: [Counts; DATABASES as usize],
    /// Reads of a cache that missed because their shard had failed. No database counts them.
    pub(super) failure_misses: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counts {
    hits: u64,
    misses: u64,
    evictions: u64,
}

/// A counter that is totalled.
enum Counter {
    FailureMisses,
    Hits { database: usize },
    Misses { database: usize },
    Evictions { database: usize, shard: usize },
}

impl Counter {
    fn named(name: &str) -> Option<Self> {
        if name == "node.failure_misses" {
            return Some(Self::FailureMisses);
        }
        let (shard, rest) = name.strip_prefix("shard.")?.split_once(".database.")?;
        let (database, counter) = rest.split_once('.')?;
        let database = database
            .parse()
            .ok()
            .filter(|number| *number < usize::from(DATABASES))?;
        let shard = shard.parse().ok()?;
        match counter {
            "hits" => Some(Self::Hits { database }),
            "misses" => Some(Self::Misses { database }),
            "evictions" => Some(Self::Evictions { database, shard }),
            _ => None,
        }
    }
}

impl Totals {
    pub(super) fn update(&mut self, now: &Observation, report: &Report) {
        let survey = &now.survey;
        for node in survey.nodes() {
            let before = self.last.remove(&node).unwrap_or_default();
            let mut last = BTreeMap::new();
            for (name, value) in survey.counters(node) {
                let Some(counter) = Counter::named(name) else { continue };
                last.insert(name.to_owned(), value);
                let base = before.get(name).copied();
                let increase = value.checked_sub(base.unwrap_or(0)).unwrap_or(value);
                match counter {
                    Counter::FailureMisses => self.failure_misses += increase,
                    Counter::Hits { database } => self.databases[database].hits += increase,
                    Counter::Misses { database } => self.databases[database].misses += increase,
                    // Every replica evicts the same entries, so only the leader counts. Its first report may repeat what another has reported.
                    Counter::Evictions { database, shard } => {
                        let leads = survey.of_group(node, Group::Shard(shard), "leads") != Some(0);
                        if leads && (base.is_some() || is_only_source(survey, node, name)) {
                            self.databases[database].evictions += increase;
                        }
                    }
                }
            }
            self.last.insert(node, last);
        }
        self.last.retain(|node, _| now.map.node(*node).is_some());
        // It includes the first reports of shards with several replicas, which are left out above.
        for (number, counts) in (0..).zip(&mut self.databases) {
            counts.evictions = counts.evictions.max(report.database(number).evictions);
        }
    }

    /// The databases that are in use or have counts, with these in place of their replicas' own.
    pub(super) fn databases(&self, report: &Report) -> Vec<(u8, Listed)> {
        let in_use: BTreeMap<u8, Listed> = report.in_use().collect();
        let all = (0..).zip(self.databases).filter_map(|(number, counts)| {
            let counted = || (counts != Counts::default()).then(|| report.database(number));
            let listed = Listed {
                hits: counts.hits,
                misses: counts.misses,
                evictions: counts.evictions,
                ..in_use.get(&number).copied().or_else(counted)?
            };
            Some((number, listed))
        });
        all.collect()
    }
}

/// Whether no other node than this one reports a counter.
fn is_only_source(survey: &Survey, node: u64, counter: &str) -> bool {
    let mut others = survey.nodes().filter(|other| *other != node);
    others.all(|other| survey.get(other, counter).is_none())
}
