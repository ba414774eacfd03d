//! The consent that a command needs before it makes a store evict entries, and the estimates of what a lower limit or a new index would evict.
//!
//! A [cache](generation_placement::cluster::cache) may lose any entry, so it needs no consent. Entries that cannot be evicted are never
//! at risk: the nodes keep them above any limit. An index that does not fit beside them is refused.

use bytesize::ByteSize;
use generation_backup::quota_parts;
use generation_client::{Client, Error};
use generation_engine::databases::{Database, Retention, Setting as DatabaseSetting};
use generation_engine::settings::Key;
use generation_engine::{DATABASES, ORDER_BYTES, Policy};
use generation_health::databases::Report;
use generation_health::survey::{Group, Survey};
use generation_placement::cluster::Cluster;
use generation_placement::cluster::databases::parse_name;
use generation_placement::cluster::preflight::Setting;
use generation_placement::cluster::records::REPLICATION_FACTORS;
use generation_proto::cluster::Verb;

use crate::connection::administrative;
use crate::{Exit, Failure};

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Consent {
    /// Make the change even if a store has to evict entries for it.
    #[arg(long)]
    allow_eviction: bool,
}

impl Consent {
    /// Refuses a change that evicts as `loss` says, or warns of it if that is allowed.
    pub(crate) fn require(self, is_cache: bool, loss: &str) -> Result<(), Failure> {
        if self.allow_eviction || is_cache {
            eprintln!("warning: {loss}");
            return Ok(());
        }
        let message = format!("{loss}: add memory or delete entries first, or pass --allow-eviction");
        Err(Failure::new(Exit::Rejected, message).with_code("would_evict"))
    }

    /// Checks a new value of a cluster's setting, for one node or for all. An invalid one is left to the cluster.
    pub(crate) async fn check_setting(
        self,
        client: &Client,
        (name, value): (&str, &str),
        node: Option<u64>,
    ) -> Result<(), Failure> {
        if let Some((number @ ..DATABASES, name)) = parse_name(name)
            && let Ok(setting @ DatabaseSetting::Ordered(_)) = DatabaseSetting::parse(name, value)
        {
            return self.check_database(client, number, &[setting]).await;
        }
        let Ok(setting @ (Setting::Replication | Setting::Shared(Key::Budget | Key::MaxRecords))) = Setting::find(name)
        else {
            return Ok(());
        };
        let Some(held) = Holdings::take(client).await? else {
            return Ok(());
        };
        let total = |key: Key| key.parse_after_splits(value, 1, held.parts.len() as u16).ok();
        let loss = match setting {
            Setting::Shared(Key::Budget) => total(Key::Budget).and_then(|bytes| size(held.above_budget(bytes, node))),
            Setting::Shared(key) => total(key)
                .map(|records| held.above_max_records(records))
                .filter(|records| *records > 0)
                .map(|records| format!("{records} entries")),
            _ => (value.parse().ok())
                .filter(|copies| REPLICATION_FACTORS.contains(copies))
                .and_then(|copies| size(held.beyond_capacity(copies))),
        };
        loss.map_or(Ok(()), |loss| {
            let loss = format!("setting {} to {value} evicts about {loss}", setting.name());
            self.require(held.survey.is_cache(), &loss)
        })
    }

    /// Checks new settings of a database.
    pub(crate) async fn check_database(
        self,
        client: &Client,
        number: u8,
        settings: &[DatabaseSetting],
    ) -> Result<(), Failure> {
        let needs_room =
            |setting: &DatabaseSetting| matches!(setting, DatabaseSetting::Quota(1..) | DatabaseSetting::Ordered(true));
        if !settings.iter().any(needs_room) {
            return Ok(());
        }
        let Some(held) = Holdings::take(client).await? else {
            return Ok(());
        };
        let before = held.databases.settings()[usize::from(number)];
        let after = settings.iter().copied().fold(before, Database::with);
        if after.is_ordered && !before.is_ordered {
            let loss = size(held.evicted_for_index(number, &after)?);
            return loss.map_or(Ok(()), |loss| {
                let loss = format!("the index of database {number} evicts about {loss}");
                self.require(held.survey.is_cache(), &loss)
            });
        }
        let is_lowered = after.quota_bytes > 0 && !(1..=after.quota_bytes).contains(&before.quota_bytes);
        let evicts = is_lowered && !after.is_followed && after.retention.evicts(held.policy());
        let loss = size(held.above_quota(number, &after)).filter(|_| evicts);
        loss.map_or(Ok(()), |loss| {
            let loss = format!("that quota evicts about {loss} of database {number}");
            self.require(held.survey.is_cache(), &loss)
        })
    }
}

fn size(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| ByteSize::b(bytes).display().iec().to_string())
}

/// What the nodes that answer hold.
struct Holdings {
    survey: Survey,
    databases: Report,
    /// `None` without a controller.
    records: Option<Cluster>,
    /// For each shard, of how many equal parts of a limit it has one.
    parts: Vec<u16>,
}

impl Holdings {
    /// `None`: the nodes refuse to tell, as they will refuse the change.
    async fn take(client: &Client) -> Result<Option<Self>, Failure> {
        let map = client.known_map();
        let survey = match Survey::take(client, &map).await {
            Err(Error::Rejected(_)) => return Ok(None),
            survey => survey.map_err(administrative)?,
        };
        let mut databases = Report::default();
        for node in survey.nodes() {
            databases.add(node, survey.counters(node));
        }
        let records = client.ask_cluster(survey.nodes().next(), Verb::Records, &[]).await;
        Ok(Some(Self {
            survey,
            databases,
            records: records.ok().and_then(|records| Cluster::decode(&records).ok()),
            parts: quota_parts(&map, client.placement().founding()),
        }))
    }

    fn shards(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.parts.len() as u16
    }

    /// A counter of a replica; 0 if the node has none.
    fn of_replica(&self, node: u64, shard: u16, name: &str) -> u64 {
        let counter = self.survey.of_group(node, Group::Shard(shard.into()), name);
        counter.unwrap_or(0)
    }

    /// A counter of the shard's replica that has applied most.
    fn of_shard(&self, shard: u16, name: &str) -> u64 {
        let newest = (self.survey.nodes()).max_by_key(|node| self.of_replica(*node, shard, "index"));
        newest.map_or(0, |node| self.of_replica(node, shard, name))
    }

    fn evictable_bytes(&self, shard: u16) -> u64 {
        let unevictable = self.of_shard(shard, "unevictable_bytes");
        self.of_shard(shard, "used_bytes").saturating_sub(unevictable)
    }

    fn budget_bytes(&self, node: u64) -> u64 {
        self.survey.get(node, "node.memory_budget_bytes").unwrap_or(u64::MAX)
    }

    /// The cluster's policy. A node without a controller does not report it, so there it evicts unless the databases with a policy of
    /// their own account for all evictable bytes.
    fn policy(&self) -> Policy {
        let recorded = self
            .records
            .as_ref()
            .and_then(|records| records.config()?.settings.policy());
        recorded.unwrap_or_else(|| {
            let listed = (0..DATABASES).map(|number| self.databases.database(number));
            let own = listed.filter(|listed| listed.settings.retention == Retention::Evict);
            let own_bytes: u64 = own.map(|listed| listed.used_bytes).sum();
            let evictable: u64 = self.shards().map(|shard| self.evictable_bytes(shard)).sum();
            if evictable > own_bytes {
                Policy::Lru
            } else {
                Policy::NoEvict
            }
        })
    }

    /// The most that any node, or `only` one, evicts under a new budget.
    fn above_budget(&self, budget_bytes: u64, only: Option<u64>) -> u64 {
        let is_lowered = |node: &u64| only.is_none_or(|only| only == *node) && budget_bytes < self.budget_bytes(*node);
        let excess = |node: u64| {
            let sum = |name| {
                self.shards()
                    .map(|shard| self.of_replica(node, shard, name))
                    .sum::<u64>()
            };
            sum("used_bytes").saturating_sub(budget_bytes.max(sum("unevictable_bytes")))
        };
        self.survey.nodes().filter(is_lowered).map(excess).max().unwrap_or(0)
    }

    /// The entries that are evicted under a new `max_records`.
    fn above_max_records(&self, max_records: u64) -> u64 {
        let excess = |shard: u16| {
            let limit = max_records / u64::from(self.parts[usize::from(shard)]);
            let is_lowered = !(1..=limit).contains(&self.of_shard(shard, "max_records"));
            let evicts = is_lowered && self.evictable_bytes(shard) > 0;
            evicts.then(|| self.of_shard(shard, "records").saturating_sub(limit))
        };
        self.shards().filter_map(excess).sum()
    }

    /// The bytes that the nodes' budgets have no room for with so many copies. Under `no-evict` such replicas are not made.
    fn beyond_capacity(&self, copies: u8) -> u64 {
        let config = self.records.as_ref().and_then(|records| records.config());
        if config.is_none_or(|config| copies <= config.replication) || self.policy() == Policy::NoEvict {
            return 0;
        }
        let mut budgets: Vec<u64> = self.survey.nodes().map(|node| self.budget_bytes(node)).collect();
        budgets.sort_unstable();
        let copies = usize::from(copies).min(budgets.len());
        // A node holds each entry once at most, so without the largest nodes the others must hold the remaining copies.
        let without = |largest: usize| {
            let others = budgets[..budgets.len() - largest].iter();
            others.fold(0_u64, |sum, bytes| sum.saturating_add(*bytes)) / (copies - largest) as u64
        };
        let capacity = (0..copies).map(without).min().unwrap_or(u64::MAX);
        let stored: u64 = self.shards().map(|shard| self.of_shard(shard, "used_bytes")).sum();
        let evictable = self.shards().map(|shard| self.evictable_bytes(shard)).sum();
        stored.saturating_sub(capacity).min(evictable)
    }

    /// The bytes that are evicted when a database gets an index along with the settings `after`. Fails if the index does not fit beside
    /// the entries that cannot be evicted.
    fn evicted_for_index(&self, number: u8, after: &Database) -> Result<u64, Failure> {
        let counter = |name: &str| format!("database.{number}.{name}");
        let refusal = |lacking_bytes: u64, limit: &str| {
            let lacking = ByteSize::b(lacking_bytes).display().iec();
            let message = format!(
                "the index of database {number} does not fit {limit}, which is {lacking} too small: raise it, or delete entries first"
            );
            Failure::new(Exit::Rejected, message)
        };
        let before = &self.databases.settings()[usize::from(number)];
        let evicts = |database: &Database| database.retention_in_force().evicts(self.policy());
        let mut for_quota = 0;
        for shard in self.shards().filter(|_| after.quota_bytes > 0) {
            let of_database = |name| self.of_shard(shard, &counter(name));
            let part = |database: &Database| database.shard_quota_bytes(self.parts[usize::from(shard)]);
            let index_bytes = of_database("records") * ORDER_BYTES;
            // The nodes report what cannot be evicted only as a share of the quota, and by the present policy.
            let unevictable = match (evicts(before), evicts(after)) {
                (_, false) => of_database("used_bytes"),
                (true, true) => part(before) / 1_000 * of_database("quota_permille"),
                (false, true) => 0,
            };
            if let Some(lacking @ 1..) = (unevictable + index_bytes).checked_sub(part(after)) {
                return Err(refusal(lacking, &format!("its quota's part in shard {shard}")));
            }
            for_quota += (of_database("used_bytes") + index_bytes).saturating_sub(part(after));
        }
        let mut for_budget = 0;
        for node in self.survey.nodes() {
            let sum = |name: &str| -> u64 { self.shards().map(|shard| self.of_replica(node, shard, name)).sum() };
            let index_bytes = sum(&counter("records")) * ORDER_BYTES;
            let excess = |name| (sum(name) + index_bytes).saturating_sub(self.budget_bytes(node));
            if index_bytes > 0 && excess("unevictable_bytes") > 0 {
                let limit = format!("the memory budget of node {node}");
                return Err(refusal(excess("unevictable_bytes"), &limit));
            }
            for_budget = excess("used_bytes").min(index_bytes).max(for_budget);
        }
        Ok(for_quota.max(for_budget))
    }

    /// The bytes by which the shards exceed their parts of a database's quota.
    fn above_quota(&self, number: u8, database: &Database) -> u64 {
        let name = format!("database.{number}.used_bytes");
        let excess = |shard: u16| {
            let part = database.shard_quota_bytes(self.parts[usize::from(shard)]);
            self.of_shard(shard, &name).saturating_sub(part)
        };
        self.shards().map(excess).sum()
    }
}
