//! The databases' settings and figures as a client learns them. Restores, the command line and the console share this.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::{Client, Error, NotSent};
use generation_engine::DATABASES;
use generation_engine::databases::{Database, Databases, KeyPatterns, KeyRole, LeaseUse, Retention, WorkerKeys};
use generation_proto::map::NodeState;
use serde_json::{Value, json};

/// How long a node that the map shows as down is given to answer.
const DOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// The wait for a node that a client behind a published port has never reached.
const UNREACHED_TIMEOUT: Duration = Duration::from_secs(1);

/// One database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Listed {
    /// Its newest settings that any node knows.
    pub settings: Database,
    /// Whether any node answers its reads on leases.
    pub is_leased: bool,
    /// Its keys.
    pub keys: u64,
    /// What one copy of its entries counts against budgets and its quota.
    pub used_bytes: u64,
    /// Reads that found their key, at all replicas.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Entries that were evicted.
    pub evictions: u64,
    /// The lists and streams among those.
    pub queue_evictions: u64,
    /// The thousandths of a shard's part of the quota that hold entries which cannot be evicted, in the fullest shard.
    pub quota_permille: u64,
    /// That shard.
    pub fullest_shard: u16,
    /// While it is followed: when an import last used it, in Unix milliseconds; 0 if no replica knows of one.
    pub follower_seen_at_ms: u64,
}

/// What the nodes' counters say of the databases.
#[derive(Debug, Default)]
pub struct Report {
    settings: Databases,
    /// The databases that any node reads on leases, a bit for each.
    leased: u64,
    /// By node: the key patterns of each database's workers.
    worker_keys: BTreeMap<u64, [WorkerKeys; DATABASES as usize]>,
    /// By node and core: the revision of each database.
    cores: BTreeMap<(u64, u64), [u64; DATABASES as usize]>,
    /// By database: whether a replica has held keys of it, and has none left.
    emptied: [bool; DATABASES as usize],
    /// By shard and node.
    replicas: BTreeMap<u64, BTreeMap<u64, Replica>>,
}

#[derive(Debug, Default)]
struct Replica {
    index: u64,
    is_pruning: bool,
    databases: BTreeMap<usize, Listed>,
}

impl Report {
    /// Asks every node of the map.
    ///
    /// # Errors
    /// Only if no node answers.
    pub async fn take(client: &Client) -> Result<Self, Error> {
        Self::take_within(client, None).await
    }

    /// As [`Report::take`], without the nodes that take longer than `timeout`.
    ///
    /// # Errors
    /// Only if no node answers.
    pub async fn take_within(client: &Client, timeout: Option<Duration>) -> Result<Self, Error> {
        let map = client.known_map();
        let is_behind_seed = !client.detours().through_seeds.is_empty();
        let contacts = client.metrics().nodes;
        let answers = map.nodes.iter().map(async |node| {
            let is_reached = contacts
                .iter()
                .any(|contact| contact.node == node.id && contact.requests > 0)
                || client.detours().through_seeds.contains_key(&node.id);
            let timeout = (is_behind_seed && !is_reached).then_some(UNREACHED_TIMEOUT).or(timeout);
            let stats = client.stats_of(node.id);
            let Some(after) = (node.state == NodeState::Down).then_some(DOWN_TIMEOUT).or(timeout) else {
                return stats.await;
            };
            let late = |_| Error::from(NotSent::Timeout { after });
            tokio::time::timeout(after, stats).await.map_err(late)?
        });
        let mut report = Self::default();
        let mut failure = None;
        let answers = join_all(answers).await;
        let is_up = |id| map.node(id).is_some_and(|node| node.state != NodeState::Down);
        let has_majority = 2 * answers.iter().flatten().filter(|answer| is_up(answer.node)).count() > map.nodes.len();
        for answer in answers {
            match answer {
                // It is cut off from the others, and learns of no change, like a node that is down.
                Ok(answer) if has_majority && !is_up(answer.node) => {}
                Ok(answer) => report.add(answer.node, answer.stats.iter().map(|(name, value)| (&**name, *value))),
                Err(error) => failure = Some(error),
            }
        }
        failure.filter(|_| report.cores.is_empty()).map_or(Ok(report), Err)
    }

    /// Adds the counters of one node.
    pub fn add<'a>(&mut self, node: u64, counters: impl Iterator<Item = (&'a str, u64)>) {
        let mut settings = Databases::default();
        self.worker_keys.insert(node, Default::default());
        for (name, value) in counters {
            // Other counters are of no interest.
            let _ = self.add_counter(node, name, value, &mut settings);
        }
        for (newest, database) in self.settings.iter_mut().zip(settings) {
            if database.revision > newest.revision {
                *newest = database;
            }
        }
    }

    fn add_counter(&mut self, node: u64, name: &str, value: u64, settings: &mut Databases) -> Option<()> {
        let database = |number: &str| {
            number
                .parse::<usize>()
                .ok()
                .filter(|number| *number < usize::from(DATABASES))
        };
        let mut parts = name.splitn(5, '.');
        match std::array::from_fn(|_| parts.next().unwrap_or_default()) {
            ["core", core, "turns", "", ""] => _ = self.cores.entry((node, core.parse().ok()?)).or_default(),
            ["core", core, "database", number, "revision"] => {
                self.cores.entry((node, core.parse().ok()?)).or_default()[database(number)?] = value;
            }
            ["node", "leased_databases", "", "", ""] => self.leased |= value,
            ["node", "database", number, name, ""] => {
                let settings = &mut settings[database(number)?];
                match name {
                    "revision" => settings.revision = value,
                    "unsharded" => settings.is_unsharded = value == 1,
                    "slot" => settings.slot = value.try_into().ok(),
                    "changing" => settings.is_changing = value == 1,
                    "policy" => settings.retention = *Retention::ALL.get(usize::try_from(value).ok()?)?,
                    "quota_bytes" => settings.quota_bytes = value,
                    "session_reads" => settings.has_session_reads = value == 1,
                    "lease" => settings.lease = *LeaseUse::ALL.get(usize::try_from(value).ok()?)?,
                    "ordered" => settings.is_ordered = value == 1,
                    "followed" => settings.is_followed = value == 1,
                    _ => {}
                }
            }
            ["node", "database", number, name, text] => {
                let role = KeyRole::find(name)?;
                self.worker_keys.get_mut(&node)?[database(number)?].set(role, KeyPatterns::parse(role, text).ok()?);
            }
            ["shard", shard, "index", "", ""] => self.replica(shard, node)?.index = value,
            ["shard", shard, "pruning", "", ""] => self.replica(shard, node)?.is_pruning = value == 1,
            ["shard", _, "database", number, "emptied"] => self.emptied[database(number)?] = true,
            ["shard", shard, "database", number, name] => {
                let listed = self
                    .replica(shard, node)?
                    .databases
                    .entry(database(number)?)
                    .or_default();
                match name {
                    "records" => listed.keys = value,
                    "used_bytes" => listed.used_bytes = value,
                    "hits" => listed.hits = value,
                    "misses" => listed.misses = value,
                    "evictions" => listed.evictions = value,
                    "queue_evictions" => listed.queue_evictions = value,
                    "quota_permille" => listed.quota_permille = value,
                    "revision" => listed.settings.revision = value,
                    "follower_seen_at_ms" => listed.follower_seen_at_ms = value,
                    _ => {}
                }
            }
            _ => {}
        }
        Some(())
    }

    fn replica(&mut self, shard: &str, node: u64) -> Option<&mut Replica> {
        Some(
            self.replicas
                .entry(shard.parse().ok()?)
                .or_default()
                .entry(node)
                .or_default(),
        )
    }

    /// The newest settings that any node knows.
    pub const fn settings(&self) -> &Databases {
        &self.settings
    }

    /// The key patterns of a database's workers that most nodes have.
    pub fn worker_keys(&self, number: u8) -> WorkerKeys {
        let each = || self.worker_keys.values().map(|all| &all[usize::from(number)]);
        let commonest = each().max_by_key(|keys| each().filter(|other| other == keys).count());
        commonest.cloned().unwrap_or_default()
    }

    /// The first node that has other patterns than these for a role in a database.
    pub fn node_without(&self, number: u8, role: KeyRole, patterns: &KeyPatterns) -> Option<u64> {
        let mut nodes = self.worker_keys.iter();
        nodes.find_map(|(node, all)| (all[usize::from(number)].get(role) != patterns).then_some(*node))
    }

    /// A database's settings and figures. Those of a shard that no answering node holds are missing.
    pub fn database(&self, number: u8) -> Listed {
        let number = usize::from(number);
        let mut sum = Listed {
            settings: self.settings[number],
            is_leased: self.leased >> number & 1 == 1,
            ..Listed::default()
        };
        for (shard, replicas) in &self.replicas {
            let of = |replica: &Replica| replica.databases.get(&number).copied().unwrap_or_default();
            let newest = replicas.values().max_by_key(|replica| replica.index).map_or_default(of);
            if newest.quota_permille > sum.quota_permille {
                (sum.quota_permille, sum.fullest_shard) = (newest.quota_permille, *shard as u16);
            }
            let seen = replicas.values().map(|replica| of(replica).follower_seen_at_ms);
            sum.follower_seen_at_ms = seen.fold(sum.follower_seen_at_ms, u64::max);
            sum.keys += newest.keys;
            sum.used_bytes += newest.used_bytes;
            sum.hits += replicas.values().map(|replica| of(replica).hits).sum::<u64>();
            sum.misses += replicas.values().map(|replica| of(replica).misses).sum::<u64>();
            // Every replica evicts the same entries, but counts from its own start.
            let most = |counter: fn(Listed) -> u64| replicas.values().map(of).map(counter).max().unwrap_or(0);
            sum.evictions += most(|listed| listed.evictions);
            sum.queue_evictions += most(|listed| listed.queue_evictions);
        }
        sum
    }

    /// The entries of a database that were evicted since an `earlier` report.
    ///
    /// Each replica counts from its own start, so it is compared with itself. A replica of a node that did not answer earlier counts only
    /// if its shard has no other, because its evictions may be older.
    pub fn evictions_since(&self, earlier: &Self, number: u8) -> u64 {
        let count = |replica: &Replica| {
            let listed = replica.databases.get(&usize::from(number));
            listed.map_or(0, |listed| listed.evictions)
        };
        let of_shard = |(shard, replicas): (&u64, &BTreeMap<u64, Replica>)| {
            let increases = replicas.iter().map(|(node, replica)| {
                let before = earlier.replicas.get(shard).and_then(|all| all.get(node));
                let has_answered = earlier.worker_keys.contains_key(node);
                (has_answered, count(replica).saturating_sub(before.map_or(0, count)))
            });
            increases.max().map_or(0, |(_, increase)| increase)
        };
        self.replicas.iter().map(of_shard).sum()
    }

    /// Whether a database is known to have had keys. A replica knows only of those since the snapshot that it started from.
    pub fn has_had_keys(&self, number: u8) -> bool {
        self.emptied[usize::from(number)] || self.database(number).keys > 0
    }

    /// Database 0, and the others that are set or used.
    pub fn in_use(&self) -> impl Iterator<Item = (u8, Listed)> {
        let all = (0..DATABASES).map(|number| (number, self.database(number)));
        all.filter(|(number, listed)| {
            let unused = Listed {
                is_leased: listed.is_leased,
                ..Listed::default()
            };
            *number == 0 || *listed != unused || self.worker_keys(*number) != WorkerKeys::default()
        })
    }

    /// The shards below `count` of which no node has reported a replica.
    pub fn missing_shards(&self, count: u16) -> impl Iterator<Item = u16> {
        (0..count).filter(|shard| !self.replicas.contains_key(&u64::from(*shard)))
    }

    /// The shards whose figures still include entries that a split has given to another shard.
    pub fn pruning_shards(&self) -> impl Iterator<Item = u64> {
        self.replicas.iter().filter_map(|(shard, replicas)| {
            let newest = replicas.values().max_by_key(|replica| replica.index)?;
            newest.is_pruning.then_some(*shard)
        })
    }

    /// The first node or shard that does not apply a database's newest settings yet.
    pub fn laggard(&self, number: u8, shards: u16) -> Option<String> {
        let (number, revision) = (usize::from(number), self.settings[usize::from(number)].revision);
        let has_it = |replica: &Replica| {
            let applied = replica.databases.get(&number);
            applied.map_or(0, |listed| listed.settings.revision) >= revision
        };
        let mut cores = self.cores.iter();
        let node = cores.find_map(|((node, _), revisions)| (revisions[number] < revision).then_some(node));
        let is_behind = |shard: &u64| !self.replicas.get(shard).is_some_and(|all| all.values().any(has_it));
        let shard = (0..u64::from(shards)).find(is_behind);
        node.map(|node| format!("node {node}"))
            .or_else(|| shard.map(|shard| format!("shard {shard}")))
    }
}

impl Listed {
    /// For programs.
    pub fn json(&self, number: u8, map: &generation_proto::Map) -> Value {
        let [placement, policy, _, reads, lease, _] = self.settings.settings().map(|setting| setting.text().1);
        json!({
            "database": number,
            "placement": placement,
            "shard": self.shard(map),
            "leader": self.leader(map),
            "policy": policy,
            "quota_bytes": Some(self.settings.quota_bytes).filter(|bytes| *bytes > 0),
            "reads": reads,
            "lease": lease,
            "leased": self.is_leased,
            "ordered": self.settings.is_ordered,
            "followed": self.settings.is_followed,
            "keys": self.keys,
            "used_bytes": self.used_bytes,
            "hits": self.hits,
            "misses": self.misses,
            "evictions": self.evictions,
        })
    }

    /// The shard of an unsharded database.
    pub fn shard(&self, map: &generation_proto::Map) -> Option<u16> {
        let table = generation_proto::SlotTable::new(&map.ranges, map.shards.len()).ok()?;
        Some(table.shard_of_slot(self.settings.home()?))
    }

    /// The node that leads that shard, if the map names one.
    pub fn leader(&self, map: &generation_proto::Map) -> Option<u64> {
        let shard = map.shards.get(usize::from(self.shard(map)?))?;
        Some(shard.leader).filter(|node| *node != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_pruning_while_the_replica_that_gives_its_figures_is() {
        let mut report = Report::default();
        report.add(
            1,
            [("shard.0.index", 9), ("shard.1.index", 9), ("shard.1.pruning", 1)].into_iter(),
        );
        report.add(2, [("shard.0.index", 8), ("shard.0.pruning", 1)].into_iter());
        assert!(report.pruning_shards().eq([1]));
    }

    #[test]
    fn new_evictions_are_found_although_the_replica_with_most_of_them_has_gone() {
        let report = |nodes: &[(u64, u64)]| {
            let mut report = Report::default();
            for (node, evictions) in nodes {
                report.add(*node, [("shard.0.database.3.evictions", *evictions)].into_iter());
            }
            report
        };
        let earlier = report(&[(1, 900), (2, 10)]);
        assert_eq!(report(&[(2, 15)]).evictions_since(&earlier, 3), 5);
        assert_eq!(report(&[(1, 0), (2, 15)]).evictions_since(&earlier, 3), 5);
        assert_eq!(report(&[(2, 10), (3, 900)]).evictions_since(&earlier, 3), 0);
        assert_eq!(report(&[(3, 7)]).evictions_since(&earlier, 3), 7);
    }

    #[test]
    fn a_shard_counts_once_and_a_change_is_applied_when_every_core_and_shard_has_it() {
        let mut report = Report::default();
        let mut add = |node: u64, revision, index, records| {
            let counters = [
                ("core.0.turns", 1),
                ("core.0.database.3.revision", revision),
                ("node.database.3.revision", revision),
                ("node.database.3.quota_bytes", 100 * revision),
                ("shard.0.index", index),
                ("shard.0.database.3.records", records),
                ("shard.0.database.3.hits", 5),
                ("shard.0.database.3.revision", revision),
                ("shard.0.database.16.records", 1),
            ];
            report.add(node, counters.into_iter());
            (report.database(3), report.laggard(3, 1), report.laggard(3, 2))
        };
        assert_eq!(add(1, 2, 20, 7).2.as_deref(), Some("shard 1"));
        let (listed, laggard, _) = add(2, 1, 10, 9);
        assert_eq!((listed.keys, listed.hits, listed.settings.quota_bytes), (7, 10, 200));
        assert_eq!(laggard.as_deref(), Some("node 2"));
        assert_eq!(add(2, 2, 20, 7).1, None);
    }
}
