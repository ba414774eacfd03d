//! Restores a backup into a cluster of any shape.
//!
//! ```text
//! read and check everything ─▶ check capacity ─▶ apply the policy ─▶ raise versions ─▶ delete what is replaced
//!   ─▶ set databases and libraries ─▶ write ─▶ count what was evicted ─▶ hand over the eviction order
//! ```
//! Nothing is changed before the third step. Strings are written as ordinary puts and large collections through a [`crate::Staging`] key. Both can be repeated, so a restore that was
//! interrupted continues with the shards of the source that it had not finished.

mod capacity;
mod checkpoint;
mod collections;
mod counters;
mod databases;
mod fill;
mod losses;
mod order;
pub(crate) mod settings;
mod writer;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::Client;
use generation_proto::Map;
use generation_proto::backup::Backup;
use serde::{Deserialize, Serialize};

use self::capacity::{Fit, max_value_len};
use self::checkpoint::Checkpoint;
pub use self::databases::occupied_databases;
use self::databases::{Rounds, covered, occupied};
use self::losses::{Audit, Losses};
use self::order::Order;
use self::writer::Writer;
use crate::access::{Plan, PolicyChoice, PolicyOutcome};
use crate::cluster::{REQUEST_TIMEOUT, Shard, named, persist};
use crate::progress::Observer;
use crate::{Entry, Error, Source, libraries};

/// Shards of the source that are written at once. Where the cluster has as many shards as the source, each goes to one leader.
const CONCURRENT_SHARDS: usize = 4;

/// How often the shards are described before a restore fails because their number keeps changing.
const DESCRIBE_ATTEMPTS: usize = 15;

/// What becomes of the entries that a cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Existing {
    /// There must be none.
    Refuse,
    /// They stay, except where the backup has the same key.
    Merge,
    /// Those with the prefix are deleted.
    Replace,
}

/// A database of a backup, and the database of the cluster that receives it. Both are from 0 to 15.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneDatabase {
    /// Its number in the backup.
    pub from: u8,
    /// Its number in the cluster.
    pub into: u8,
}

/// How a backup is restored.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct RestoreOptions {
    /// Only keys that begin with it are restored.
    pub prefix: Vec<u8>,
    /// The one database that is restored. The others are neither written nor deleted from.
    pub database: Option<OneDatabase>,
    /// What becomes of the cluster's entries.
    pub existing: Existing,
    /// What becomes of the cluster's access policy.
    pub policy: PolicyChoice,
    /// Whether the cluster may evict entries, restored ones or others, to make room, and its databases may get the backup's
    /// policies that evict.
    pub allow_eviction: bool,
    /// Whether entries are deleted although the source has none to put in their place.
    pub allow_emptying: bool,
    /// Whether to stop after the checks.
    pub dry_run: bool,
    /// The file in which progress is kept until the restore is finished.
    pub checkpoint: PathBuf,
    /// Whether to continue the restore of that file.
    pub resume: bool,
    /// The most bytes of keys and values a second that are written.
    pub rate: Option<NonZeroU64>,
    /// How long a shard may be unavailable before the restore fails.
    pub timeout: Duration,
}

impl RestoreOptions {
    /// The access policy is about every database, so a restore of one keeps the cluster's unless it is told otherwise.
    fn policy_choice(&self) -> PolicyChoice {
        if self.database.is_some() && self.policy == PolicyChoice::Auto {
            PolicyChoice::Keep
        } else {
            self.policy
        }
    }

    /// Whether the restore may change this database of the cluster.
    fn covers(&self, database: u8) -> bool {
        self.database.is_none_or(|one| one.into == database)
    }

    /// The database of the cluster that receives an entry of the source; `None` if the entry is not among those to restore.
    fn database_for(&self, entry: &Entry) -> Option<u8> {
        let database = match self.database {
            Some(one) => (entry.database_number() == one.from).then_some(one.into)?,
            None => entry.database_number(),
        };
        entry.key.starts_with(&self.prefix).then_some(database)
    }
}

/// What a restore did, or would do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restored {
    /// Entries that were written, and not evicted meanwhile. Those of the shards that were finished before a resume are not counted.
    pub written: u64,
    /// Entries that were left out because they have expired.
    pub expired: u64,
    /// Entries that were deleted to be replaced.
    pub deleted: u64,
    /// Entries that the cluster has evicted meanwhile, restored ones or others. Unless eviction is allowed, the restore has then failed.
    pub evicted: u64,
    /// Whether the entries do not all fit, so that the cluster evicts some.
    pub evicts: bool,
    /// What became of the access policy.
    pub policy: PolicyOutcome,
    /// The tokens that the backup's policy makes valid. They may have been revoked since the backup.
    pub new_tokens: Vec<String>,
    /// Settings in which the cluster differs from the backup: the name, the backup's value and the cluster's.
    pub differing_settings: Vec<(String, String, String)>,
    /// The databases that were given settings of the backup.
    pub set_databases: Vec<u8>,
    /// Why the source's eviction order was not restored completely, if it was not.
    pub order_failure: Option<String>,
}

/// A restore that failed.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct RestoreError {
    /// Why.
    pub error: Error,
    /// Whether entries may have been changed. If so, the restore can be resumed.
    pub is_partial: bool,
    /// Whether the backup's access policy may have been applied.
    pub may_have_policy: bool,
}

impl From<Error> for RestoreError {
    fn from(error: Error) -> Self {
        Self {
            error,
            is_partial: false,
            may_have_policy: false,
        }
    }
}

/// Restores `source` into `client`'s cluster. `store_libraries` is given its catalog of Redis functions, if that is restored.
pub async fn restore(
    client: &Client,
    source: &Source,
    options: &RestoreOptions,
    observer: Observer<'_>,
    store_libraries: impl AsyncFnOnce(Vec<u8>) -> Result<(), Error>,
) -> Result<Restored, RestoreError> {
    let (map, target) = describe_target(client, options.timeout).await?;
    let resumed = options.resume.then(|| Checkpoint::load(source, options, &target));
    let resumed = resumed.transpose()?;
    if resumed.is_none() && options.existing == Existing::Refuse {
        require_empty(client, options).await?;
    }
    source.verify_encrypted_recency().await?;
    let policy = Plan::new(client, source, options.policy_choice(), options.timeout).await?;
    let mut shards = source.shards();
    shards.retain(|shard| resumed.as_ref().is_none_or(|resumed| !resumed.done.contains(shard)));
    let deletes = resumed
        .as_ref()
        .map_or(options.existing == Existing::Replace, |resumed| resumed.has_to_delete);
    let settings = settings::Plan::new(client, source, options, target[0].policy(), deletes).await?;
    // Libraries serve all keys, so a restore of some leaves them alone.
    let is_whole = options.prefix.is_empty() && options.database.is_none();
    let catalog = Some(libraries::of_source(source)?).filter(|catalog| is_whole && !catalog.is_empty());
    let demand = capacity::measure(map, source, &shards, options, (&target, &settings), observer).await?;
    let fit = if resumed.is_some() {
        Fit::Ample
    } else {
        let checked = demand.check(client, source, options, &target, observer).await;
        checked.map_err(|error| settings.explain(error))?
    };
    if deletes && resumed.is_none() && demand.entries() == 0 {
        refuse_emptying(client, source, options).await?;
    }
    let planned = Restored {
        evicts: fit == Fit::Evicting,
        policy: policy.outcome,
        new_tokens: policy.new_tokens.clone(),
        differing_settings: [differing_settings(source, &target), settings.differing.clone()].concat(),
        set_databases: settings.changed(),
        ..Restored::default()
    };
    if options.dry_run {
        return Ok(Restored {
            written: demand.entries(),
            expired: demand.expired,
            deleted: if deletes {
                count_keys(client, &options.prefix, u64::MAX, options).await?
            } else {
                0
            },
            ..planned
        });
    }
    let may_have_policy = policy.outcome == PolicyOutcome::Applied;
    let applied = policy.apply(client, options.timeout).await;
    applied.map_err(|error| RestoreError {
        may_have_policy: !matches!(error, Error::Refused(_)),
        ..error.into()
    })?;
    let checkpoint = match resumed {
        Some(checkpoint) => checkpoint,
        None => begin(client, source, options, fit)
            .await
            .map_err(|error| RestoreError {
                may_have_policy,
                ..error.into()
            })?,
    };
    let writer = Writer::new(
        client,
        options,
        target[0].clock,
        (demand.entries(), max_value_len(&target)),
        checkpoint.is_tight,
        observer,
    );
    let prepare = async {
        settings.apply(client, options).await?;
        match catalog {
            Some(catalog) => store_libraries(catalog).await,
            None => Ok(()),
        }
    };
    let order = Order::new(client, source, options, (&target[0], &settings.after));
    let audit = Audit::new(
        client,
        source,
        options,
        (&target[0], &settings.after, &demand),
        observer,
    );
    let losses = write((&writer, &order, &audit), source, &shards, checkpoint, prepare).await;
    let losses = losses.map_err(|error| RestoreError {
        error,
        is_partial: true,
        may_have_policy,
    })?;
    Ok(Restored {
        order_failure: order.failure(),
        ..writer.add_counts(planned, losses)
    })
}

/// Fails if a database that is restored has keys.
async fn require_empty(client: &Client, options: &RestoreOptions) -> Result<(), Error> {
    if count_keys(client, &[], 1, options).await? > 0 {
        let what = options
            .database
            .map_or("the cluster".to_owned(), |one| format!("database {}", one.into));
        return Err(Error::Usage(format!(
            "{what} is not empty: pass --merge to keep its entries and overwrite those that the backup has, \
             --replace to delete them first, or --resume to continue an interrupted restore"
        )));
    }
    Ok(())
}

/// Fails if a restore without entries would delete keys, unless that is allowed.
async fn refuse_emptying(client: &Client, source: &Source, options: &RestoreOptions) -> Result<(), Error> {
    if !options.allow_emptying && count_keys(client, &options.prefix, 1, options).await? > 0 {
        return Err(Error::Usage(format!(
            "{source} has no entry to restore, so --replace would only delete. Check the backup, --prefix and --database; if that is \
             intended, name the backup with --id"
        )));
    }
    Ok(())
}

/// A map and all of its shards. It starts again if a shard is split in between.
async fn describe_target(client: &Client, timeout: Duration) -> Result<(Map, Vec<Shard>), Error> {
    for _ in 0..DESCRIBE_ATTEMPTS {
        let map = client.known_map();
        let target = Shard::describe_all(client, timeout).await?;
        if target.len() == map.shards.len() {
            return Ok((map, target));
        }
    }
    let message = "the number of shards keeps changing: try again when the splits have ended";
    Err(Error::Unavailable(message.to_owned()))
}

/// Counts the cluster's keys with a prefix in the databases that are restored, until there are `enough`.
async fn count_keys(client: &Client, prefix: &[u8], enough: u64, options: &RestoreOptions) -> Result<u64, Error> {
    let mut count = 0;
    let mut rounds = Rounds::default();
    while let Some(shards) = rounds.next(client)? {
        for (shard, database) in covered(client, shards, options).await? {
            let scan = client.keys().prefix(prefix).shard(shard).database(database);
            let mut cursor = Some(scan.first());
            while let Some(at) = cursor.filter(|_| count < enough) {
                let page = persist(options.timeout, || scan.page(at)).await?;
                count += page.entries.len() as u64;
                cursor = page.next;
            }
        }
    }
    Ok(count)
}

/// Raises the versions of all shards, and writes the first checkpoint.
async fn begin(client: &Client, source: &Source, options: &RestoreOptions, fit: Fit) -> Result<Checkpoint, Error> {
    let known_index = source.indexes().into_values().max().unwrap_or(0);
    let mut raised = Vec::new();
    let mut rounds = Rounds::default();
    while let Some(shards) = rounds.next(client)? {
        let round = stream::iter(shards).map(async |shard| {
            let raise = Backup::RaiseVersions { shard, known_index };
            persist(options.timeout, || client.ask_backup(None, raise, REQUEST_TIMEOUT)).await?;
            // A shard that was split off just before has not been raised with it.
            occupied(client, shard..shard + 1, options.timeout).await?;
            Shard::describe(client, shard, options.timeout).await
        });
        raised.extend(round.buffered(16).try_collect::<Vec<Shard>>().await?);
    }
    let mut checkpoint = Checkpoint::new(source, options, &raised);
    checkpoint.is_tight = fit == Fit::Tight;
    checkpoint.save()?;
    Ok(checkpoint)
}

async fn write(
    (writer, order, audit): (&Writer<'_>, &Order<'_>, &Audit<'_>),
    source: &Source,
    shards: &[u16],
    mut checkpoint: Checkpoint,
    prepare: impl Future<Output = Result<(), Error>>,
) -> Result<Losses, Error> {
    if checkpoint.has_to_delete {
        writer.delete_existing().await?;
        checkpoint.has_to_delete = false;
        checkpoint.save()?;
    }
    if checkpoint.is_tight && checkpoint.existing == Existing::Merge {
        writer.delete_overwritten(source, shards).await?;
    }
    prepare.await?;
    let written = stream::iter(shards).map(async |&shard| {
        writer.write(order.read(shard).await?).await?;
        Ok::<u16, Error>(shard)
    });
    let mut written = written.buffer_unordered(CONCURRENT_SHARDS);
    let all = async {
        while let Some(shard) = written.try_next().await? {
            checkpoint.done.insert(shard);
            checkpoint.save()?;
        }
        Ok(())
    };
    let mut skipped = source.shards();
    skipped.retain(|shard| !shards.contains(shard));
    let losses = Box::pin(audit.run(writer.with_room(Box::pin(all)), shards, &skipped)).await?;
    Box::pin(order.collect_written(skipped.into_iter())).await;
    Box::pin(order.hand_over()).await;
    checkpoint.remove();
    Ok(losses)
}

/// The settings that change what clients see. Whether the entries fit is checked by itself.
fn differing_settings(source: &Source, target: &[Shard]) -> Vec<(String, String, String)> {
    let mut here = named(&target[0].settings, target.len() as u16);
    here.retain(|name, _| name != "memory_budget");
    let differs = |(name, theirs): (String, String)| {
        let ours = here.get(&name).filter(|ours| **ours != theirs)?.clone();
        Some((name, theirs, ours))
    };
    source.settings().into_iter().filter_map(differs).collect()
}
