//! Whether the entries of a restore fit the cluster, node by node and by the engine's own accounting.

mod parts;
mod tight;

use std::collections::BTreeMap;

use generation_client::{Client, Error as ClientError, Rejected};
use generation_engine::databases::{Database, Databases, Retention, Shortage};
use generation_engine::settings::Key;
use generation_engine::{DATABASES, PINNED_SHARE, cost};
use generation_placement::budget::MIN_SHARE;
use generation_proto::placement::Placement;
use generation_proto::{Map, SlotTable, Status};

use self::parts::QuotaParts;
use self::tight::Projection;
use super::collections::{self, Costs, cost_of_existing};
use super::counters::Counters;
use super::databases::covered;
use super::settings::Plan;
use super::{Existing, RestoreOptions};
use crate::cluster::{Shard, persist, shard_count, slot_table};
use crate::entry::count_keys;
use crate::progress::Observer;
use crate::{Entry, Error, Source};

/// The share of a node's budget, as a divisor, that its shards do not lend each other for ordinary writes.
const UNLENT_SHARE: u64 = 32;

/// How the entries fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// Ordinary writes find room.
    Ample,
    /// They need the last of a budget or a quota, or its reserve, and the room of all that they overwrite.
    Tight,
    /// The cluster evicts to make room.
    Evicting,
}

/// What entries count against a shard's limits.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    records: u64,
    bytes: u64,
}

/// A [`Load`] for each shard of the cluster.
#[derive(Debug)]
struct Loads {
    table: SlotTable,
    placement: Placement,
    shards: Vec<Load>,
    /// The same by shard and database.
    parts: BTreeMap<(u16, u8), Load>,
    /// By database: the bytes that are added to the cost of each entry.
    surcharges: [u64; DATABASES as usize],
}

/// What a restore will write.
#[derive(Debug)]
pub(super) struct Demand {
    /// The map that the shards are counted by, whatever is split meanwhile.
    map: Map,
    incoming: Loads,
    /// Those that the cluster will not evict.
    protected: Loads,
    /// By shard and database: all entries, and the pinned strings.
    parts: BTreeMap<(u16, u8), (Load, Load)>,
    databases: Databases,
    longest_value: usize,
    /// The database and the key of that value.
    longest_key: (u8, Vec<u8>),
    pub(super) expired: u64,
}

/// Reads `shards` of the source, which checks them, and adds up what will be written.
pub(super) async fn measure(
    map: Map,
    source: &Source,
    shards: &[u16],
    options: &RestoreOptions,
    (target, settings): (&[Shard], &Plan),
    observer: Observer<'_>,
) -> Result<Demand, Error> {
    let mut demand = Demand {
        incoming: Loads::new(&map, settings.placement())?,
        protected: Loads::new(&map, settings.placement())?,
        map,
        parts: BTreeMap::new(),
        databases: settings.after,
        longest_value: 0,
        longest_key: Default::default(),
        expired: 0,
    };
    let mut costs = Costs::default();
    let visit = async |mut batch: Vec<Entry>| {
        demand.expired += select(&mut batch, options, target[0].clock.now_ms());
        for entry in batch {
            let longest = entry.part().map_or(entry.value.len(), collections::max_value);
            if longest > demand.longest_value {
                (demand.longest_value, demand.longest_key) = (longest, (entry.database_number(), entry.key.to_vec()));
            }
            let (database, key, Some(bytes)) = (entry.database_number(), &entry.key, costs.add(&entry)) else {
                continue;
            };
            let bytes = bytes + settings.after[usize::from(database)].surcharge();
            let shard = demand.incoming.add(database, key, bytes);
            let (all, pinned) = demand.parts.entry((shard, database)).or_default();
            all.add(bytes);
            // A collection is pinned after it was written, which no share limits.
            if entry.is_pinned && entry.part().is_none() {
                pinned.add(bytes);
            }
            let is_volatile = demand.is_volatile(database);
            if !demand.evicts(database, target) || entry.is_pinned || is_volatile && entry.expires_at_ms.is_none() {
                demand.protected.add(database, key, bytes);
            }
        }
        Ok(())
    };
    source.scan(shards, observer, visit).await?;
    Ok(demand)
}

/// Keeps the entries that are to be restored, each with its database in the cluster. Returns how many of them have expired.
pub(super) fn select(batch: &mut Vec<Entry>, options: &RestoreOptions, now_ms: u64) -> u64 {
    batch.retain_mut(|entry| {
        let Some(database) = options.database_for(entry) else {
            return false;
        };
        entry.database = entry.database & Entry::PART | database;
        true
    });
    drop_expired(batch, now_ms)
}

/// The longest value of one request to any of these shards.
pub(super) fn max_value_len(target: &[Shard]) -> usize {
    let limits = target.iter().filter_map(|shard| shard.settings.get(Key::MaxValue));
    limits.min().map_or(usize::MAX, |limit| limit as usize)
}

/// Returns how many keys have expired.
pub(super) fn drop_expired(batch: &mut Vec<Entry>, now_ms: u64) -> u64 {
    let selected = count_keys(batch);
    batch.retain(|entry| entry.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
    selected - count_keys(batch)
}

impl Demand {
    pub(super) fn entries(&self) -> u64 {
        self.incoming.shards.iter().map(|load| load.records).sum()
    }

    /// Whether any entry is written to a database.
    pub(super) fn writes_to(&self, database: u8) -> bool {
        self.parts.keys().any(|(_, written)| *written == database)
    }

    /// Whether the cluster may evict the entries of a database.
    fn evicts(&self, database: u8, target: &[Shard]) -> bool {
        self.databases[usize::from(database)]
            .retention
            .evicts(target[0].policy())
    }

    fn is_volatile(&self, database: u8) -> bool {
        self.databases[usize::from(database)].retention == Retention::Volatile
    }

    /// For each shard, the part of what it `kept` that no eviction removes. What the nodes do not report counts as
    /// such.
    fn unevictable(&self, target: &[Shard], counters: &Counters, kept: &[Load], freed: &Loads) -> Vec<Load> {
        let of_shard = |(shard, kept): (u16, &Load)| {
            let Some(reported_bytes) = counters.of_shard(shard, "unevictable_bytes") else {
                return *kept;
            };
            let mut records = 0;
            let mut bytes = 0;
            let mut freed_bytes = 0;
            for database in 0..DATABASES {
                let held = |name| {
                    counters
                        .of_shard(shard, &format!("database.{database}.{name}"))
                        .unwrap_or(0)
                };
                let freed = freed.parts.get(&(shard, database)).copied().unwrap_or_default();
                let evicts = self.evicts(database, target);
                if !evicts || self.is_volatile(database) {
                    records += held("records").saturating_sub(freed.records);
                }
                if !evicts {
                    bytes += held("used_bytes");
                    freed_bytes += freed.bytes;
                }
            }
            // The nodes count pins and volatile databases too, but do not know the policies that the restore will set.
            Load {
                records: records.min(kept.records),
                bytes: bytes.max(reported_bytes).saturating_sub(freed_bytes).min(kept.bytes),
            }
        };
        (0..).zip(kept).map(of_shard).collect()
    }

    /// Refuses a restore that would not fit, unless eviction is allowed.
    pub(super) async fn check(
        &self,
        client: &Client,
        source: &Source,
        options: &RestoreOptions,
        target: &[Shard],
        observer: Observer<'_>,
    ) -> Result<Fit, Error> {
        let limit = max_value_len(target);
        let (database, key) = &self.longest_key;
        let ask = async || crate::takes_long_values(&client.in_database(*database), key).await;
        if self.longest_value > limit && !persist(options.timeout, ask).await? {
            return Err(Error::Refused(format!(
                "{source} has a value of {} bytes, and the cluster's `max_value` is {limit}: raise it, or leave it unset",
                self.longest_value
            )));
        }
        self.check_pins(source, target)?;
        let mut freed = Loads::new(&self.map, client.placement())?;
        freed.surcharges = self.databases.map(|database| database.surcharge());
        let mut shrinkage = Loads::new(&self.map, client.placement())?;
        let counters = Counters::take(client, &self.map).await;
        let parts = QuotaParts::new(&self.map, client.placement().founding());
        let nodes = Node::all(&counters, &self.map);
        let project = |freed: &Loads| Projection::new(self, target, &counters, &parts, freed);
        if project(&freed).is_ample(&nodes, &shrinkage)
            && self.incoming.excess(target, &nodes, &freed.rest_of(target)).is_none()
        {
            return Ok(if self.check_quotas(source, options, target, &parts)? {
                Fit::Evicting
            } else {
                Fit::Ample
            });
        }
        // It takes another pass to count what the restore deletes or overwrites, so that is done only if it matters.
        match options.existing {
            Existing::Merge => {
                freed
                    .add_overwritten(&mut shrinkage, client, source, options, target, observer)
                    .await?;
            }
            Existing::Refuse if options.database.is_some() => {}
            Existing::Replace if !options.prefix.is_empty() || options.database.is_some() => {
                freed.add_existing(client, options).await?;
            }
            Existing::Replace | Existing::Refuse => freed.shards = target.iter().map(Load::of).collect(),
        }
        let projection = project(&freed);
        if !projection.is_ample(&nodes, &shrinkage) && projection.fits(&nodes, source, options)? {
            return Ok(Fit::Tight);
        }
        let is_over_quota = self.check_quotas(source, options, target, &parts)?;
        let kept = freed.rest_of(target);
        let Some(excess) = self.incoming.excess(target, &nodes, &kept) else {
            return Ok(if is_over_quota { Fit::Evicting } else { Fit::Ample });
        };
        let unevictable = self.unevictable(target, &counters, &kept, &freed);
        let evicts = self.protected.excess(target, &nodes, &unevictable).is_none();
        if options.allow_eviction && evicts {
            return Ok(Fit::Evicting);
        }
        let or_evict = if evicts { ", or pass --allow-eviction" } else { "" };
        Err(Error::Refused(format!(
            "{source} does not fit the cluster: {excess}, restore less with --prefix{or_evict}"
        )))
    }

    /// Refuses entries that exceed their database's quota, unless it may evict them. Returns whether it will.
    fn check_quotas(
        &self,
        source: &Source,
        options: &RestoreOptions,
        target: &[Shard],
        parts: &QuotaParts,
    ) -> Result<bool, Error> {
        let shortage = |may_evict: bool| {
            let each = self.parts.iter().filter_map(|(&(shard, number), (all, pinned))| {
                let evicts = self.evicts(number, target);
                let database = &self.databases[usize::from(number)];
                let held = |other| self.parts.get(&(other, number)).map_or(0, |(all, _)| all.bytes);
                let fits = all.bytes <= parts.bytes(shard, database, evicts, held);
                let bytes = if fits || (evicts && may_evict) { 0 } else { all.bytes };
                let pinned_bytes = if evicts { pinned.bytes } else { 0 };
                Shortage::of((shard, parts.divisor(shard)), (number, database), bytes, pinned_bytes)
            });
            each.reduce(Shortage::and)
        };
        let Some(refused) = shortage(options.allow_eviction) else {
            return Ok(shortage(false).is_some());
        };
        let or_evict = shortage(true).map_or(", or pass --allow-eviction", |_| "");
        Err(Error::Refused(format!(
            "{source} does not fit the cluster: {refused}, or restore less with --prefix{or_evict}"
        )))
    }

    /// Refuses pinned entries that exceed their share of a shard. Eviction cannot make room for those.
    fn check_pins(&self, source: &Source, target: &[Shard]) -> Result<(), Error> {
        // By shard, and by database for those that have a share of their own.
        let mut shares: BTreeMap<(u16, Option<u8>), Load> = BTreeMap::new();
        for (&(shard, number), (_, pinned)) in &self.parts {
            let Database {
                is_unsharded,
                retention,
                quota_bytes,
                ..
            } = self.databases[usize::from(number)];
            let is_own = is_unsharded || retention != Retention::Default || quota_bytes > 0;
            if !is_own || self.evicts(number, target) {
                let share = shares.entry((shard, is_own.then_some(number))).or_default();
                (share.records, share.bytes) = (share.records + pinned.records, share.bytes + pinned.bytes);
            }
        }
        for ((number, _), load) in shares {
            let limit = |key| target[usize::from(number)].settings.get(key).unwrap_or(u64::MAX);
            let name = if load.bytes > limit(Key::Budget) / PINNED_SHARE {
                Key::Budget.name()
            } else if load.records > limit(Key::MaxRecords).div_ceil(PINNED_SHARE) {
                Key::MaxRecords.name()
            } else {
                continue;
            };
            return Err(Error::Refused(format!(
                "{source} does not fit the cluster: shard {number} would hold {} pinned entries of {} bytes, more than 1/{PINNED_SHARE} \
                 of its limit. Raise `{name}`, or restore less with --prefix",
                load.records, load.bytes,
            )));
        }
        Ok(())
    }
}

impl Loads {
    /// Describes the node whose budget would be exceeded most, if any.
    fn excess_of_nodes(&self, nodes: &[Node], kept: &[Load]) -> Option<String> {
        let over = nodes.iter().filter_map(|node| {
            let least = node.budget_bytes / node.shards.len().max(1) as u64 / MIN_SHARE;
            let of_shard = |&number: &usize| least.max(kept[number].bytes + self.shards[number].bytes);
            let held: u64 = node.shards.iter().map(of_shard).sum();
            // Shards do not lend each other the very last of a node's budget.
            let needed = held + if node.shards.len() > 1 { held / UNLENT_SHARE } else { 0 };
            let is_written = node.shards.iter().any(|&number| self.shards[number].records > 0);
            (is_written && needed > node.budget_bytes)
                .then(|| (needed - node.budget_bytes, held, node.id, node.budget_bytes))
        });
        let (lack, held, node, budget) = over.max()?;
        Some(format!(
            "node {node} would hold {held} bytes. Raise `{}` from {} to at least {}",
            Key::Budget.name(),
            Key::Budget.display(budget, 1),
            Key::Budget.display((budget + lack).next_multiple_of(1 << 20), 1),
        ))
    }

    /// Describes the limit that the fullest node or shard would exceed with these beside what each shard has `kept`, if
    /// any.
    fn excess(&self, target: &[Shard], nodes: &[Node], kept: &[Load]) -> Option<String> {
        let count = target.len() as u16;
        let of_key = |key: Key, unit: &str, amount: fn(Load) -> u64| {
            let over = target.iter().enumerate().filter_map(|(number, shard)| {
                let needed = amount(kept[number]) + amount(self.shards[number]);
                let limit = shard.settings.get(key).filter(|limit| needed > *limit)?;
                (self.shards[number].records > 0).then_some((needed, limit, number))
            });
            let (needed, limit, number) = over.max()?;
            let step = if key == Key::Budget { 64 << 10 } else { 1 };
            Some(format!(
                "shard {number} would hold {needed} {unit}, and its limit is {limit}. Raise `{}` from {} to at least {}",
                key.name(),
                key.display(limit, count),
                key.display(needed.next_multiple_of(step), count),
            ))
        };
        let of_bytes = match nodes {
            [] => of_key(Key::Budget, "bytes", |load| load.bytes),
            _ => self.excess_of_nodes(nodes, kept),
        };
        of_bytes.or_else(|| of_key(Key::MaxRecords, "entries", |load| load.records))
    }
}

/// A node whose shards share its budget.
#[derive(Debug)]
struct Node {
    id: u64,
    budget_bytes: u64,
    shards: Vec<usize>,
}

impl Node {
    /// The nodes that answer.
    fn all(counters: &Counters, map: &Map) -> Vec<Self> {
        let of_node = |(&id, counters): (&u64, &BTreeMap<String, u64>)| {
            let is_held = |number: &usize| map.shards[*number].replicas.iter().any(|replica| replica.node == id);
            Some(Self {
                id,
                budget_bytes: *counters.get("node.memory_budget_bytes")?,
                shards: (0..map.shards.len()).filter(is_held).collect(),
            })
        };
        counters.nodes().filter_map(of_node).collect()
    }
}

impl Load {
    const fn add(&mut self, bytes: u64) {
        self.records += 1;
        self.bytes += bytes;
    }

    const fn of(shard: &Shard) -> Self {
        Self {
            records: shard.records,
            bytes: shard.used_bytes,
        }
    }
}

impl Loads {
    fn new(map: &Map, placement: Placement) -> Result<Self, Error> {
        Ok(Self {
            placement,
            table: slot_table(map)?,
            shards: vec![Load::default(); map.shards.len()],
            parts: BTreeMap::new(),
            surcharges: Default::default(),
        })
    }

    /// What each shard holds without these.
    fn rest_of(&self, target: &[Shard]) -> Vec<Load> {
        let rest = |(shard, freed): (&Shard, &Load)| Load {
            records: shard.records.saturating_sub(freed.records),
            bytes: shard.used_bytes.saturating_sub(freed.bytes),
        };
        target.iter().zip(&self.shards).map(rest).collect()
    }

    /// Adds an entry that costs `bytes`, and returns its shard.
    fn add(&mut self, database: u8, key: &[u8], bytes: u64) -> u16 {
        let shard = self.table.shard_of_slot(self.placement.slot_of(database, key));
        let bytes = bytes + self.surcharges[usize::from(database)];
        self.shards[usize::from(shard)].add(bytes);
        self.parts.entry((shard, database)).or_default().add(bytes);
        shard
    }

    /// Adds the cluster's entries that `--replace` deletes.
    async fn add_existing(&mut self, client: &Client, options: &RestoreOptions) -> Result<(), Error> {
        for (shard, database) in covered(client, 0..shard_count(client)?, options).await? {
            let scan = client.entries().prefix(&options.prefix).shard(shard).database(database);
            let mut cursor = Some(scan.first());
            while let Some(at) = cursor {
                let page = persist(options.timeout, || scan.listing(at)).await?;
                for entry in page.strings {
                    self.add(database, &entry.key, cost(entry.key.len(), entry.value.len()));
                }
                for listed in page.collections {
                    let bytes = cost_of_existing(client, database, &listed.key, options.timeout).await?;
                    self.add(database, &listed.key, bytes);
                }
                cursor = page.next;
            }
        }
        Ok(())
    }

    /// Adds the cluster's entries whose keys the source has. `shrinkage` gets the bytes by which they are larger than the source's.
    async fn add_overwritten(
        &mut self,
        shrinkage: &mut Self,
        client: &Client,
        source: &Source,
        options: &RestoreOptions,
        target: &[Shard],
        observer: Observer<'_>,
    ) -> Result<(), Error> {
        /// Keys that are read at once. Their values may be long.
        const KEYS: usize = 256;
        let mut costs = Costs::default();
        let visit = async |mut batch: Vec<Entry>| {
            select(&mut batch, options, target[0].clock.now_ms());
            let mut batch: Vec<(&Entry, u64)> = batch
                .iter()
                .filter_map(|entry| Some((entry, costs.add(entry)?)))
                .collect();
            batch.sort_by_key(|(entry, _)| entry.database_number());
            for entries in batch
                .chunk_by(|(a, _), (b, _)| a.database_number() == b.database_number())
                .flat_map(|run| run.chunks(KEYS))
            {
                let keys = entries.iter().map(|(entry, _)| &entry.key);
                let database = entries[0].0.database_number();
                let replies = client.multi_get(keys).database(database).await;
                for ((Entry { key, .. }, new_bytes), reply) in entries.iter().zip(replies) {
                    let reply = match reply {
                        // Only a read of a single key fetches a value that no reply holds.
                        Err(ClientError::Rejected(Rejected::Other { status, .. }))
                            if status == Status::ValueTooLarge.name() =>
                        {
                            client.in_database(database).get(key).timeout(options.timeout).await
                        }
                        reply => reply,
                    };
                    let bytes = match reply {
                        Err(ClientError::Rejected(Rejected::WrongType)) => {
                            cost_of_existing(client, database, key, options.timeout).await?
                        }
                        reply => reply?.value().map_or(0, |value| cost(key.len(), value.len())),
                    };
                    if bytes > 0 {
                        self.add(database, key, bytes);
                        shrinkage.add(database, key, bytes.saturating_sub(*new_bytes));
                    }
                }
            }
            Ok(())
        };
        source.scan(&source.shards(), observer, visit).await.map(drop)
    }
}
