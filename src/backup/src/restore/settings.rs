//! The databases' settings in a backup, and what a restore does with them.
//!
//! A restore gives a database the backup's settings only if it is empty, or about to be emptied, and only those that the cluster has left
//! at their default. It lets no database evict more than before, unless eviction is allowed. Every other difference is reported.

use std::collections::BTreeMap;

use generation_client::Client;
use generation_engine::Policy;
use generation_engine::databases::{self, Database, Databases, LeaseUse, Retention, Setting};
use generation_engine::slots::Slots;
use generation_health::databases::Report;
use generation_placement::cluster::databases::setting_name;
use generation_proto::cluster::Verb;
use generation_proto::keyspace::DATABASES;
use generation_proto::placement::Placement;

use super::databases::occupied;
use super::{Existing, RestoreOptions};
use crate::cluster::{most_quota_parts, persist, shard_count};
use crate::databases::{ChangeError, change};
use crate::manifest::Section;
use crate::{Error, Source};

/// The name of the section: for each database that is set, its settings by name as `generation database list` shows them.
pub(crate) const SECTION: &str = "databases";

type Named = BTreeMap<u8, BTreeMap<String, String>>;

/// Keeps the later settings of each database.
pub(crate) fn merge(newest: &mut Databases, others: &Databases) {
    for (newest, other) in newest.iter_mut().zip(others) {
        if other.revision > newest.revision {
            *newest = *other;
        }
    }
}

/// The section of a backup, unless all settings are the default. A release that does not know it restores the entries without it.
pub(crate) fn section(databases: &Databases) -> Option<Section> {
    let set = (0..)
        .zip(databases)
        .filter(|(_, database)| !database.has_settings_of(&Database::default()));
    let text = |setting: Setting| (setting.text().0.to_owned(), setting.text().1);
    // The section names a lease and an order only if they are set, so that releases without them can read it.
    let is_needed = |setting: &Setting| !matches!(setting, Setting::Lease(LeaseUse::Default) | Setting::Ordered(false));
    let named: Named = set
        .map(|(number, database)| {
            (
                number,
                database.settings().into_iter().filter(is_needed).map(text).collect(),
            )
        })
        .collect();
    (!named.is_empty()).then(|| Section {
        required: false,
        data: serde_json::json!(named),
    })
}

impl Source {
    pub(super) fn databases(&self) -> Result<Databases, Error> {
        let mut all = Databases::default();
        match self {
            Self::Snapshots(directory) => {
                for snapshot in directory.snapshots.values() {
                    merge(&mut all, &snapshot.databases);
                }
            }
            Self::Backup(_, manifest) => {
                let unreadable = || {
                    Error::Usage(format!(
                        "cannot read the databases' settings in {self}: use the release that wrote it, or a newer one"
                    ))
                };
                let named = manifest
                    .sections
                    .get(SECTION)
                    .map(|section| serde_json::from_value(section.data.clone()));
                let named: Named = named.transpose().map_err(|_| unreadable())?.unwrap_or_default();
                for (number, settings) in named {
                    let database = all.get_mut(usize::from(number)).ok_or_else(unreadable)?;
                    for (name, value) in settings {
                        *database = database.with(Setting::parse(&name, &value).map_err(|_| unreadable())?);
                    }
                }
            }
        }
        Ok(all)
    }
}

/// The settings that a restore is to make.
#[derive(Debug)]
pub(super) struct Plan {
    changes: BTreeMap<u8, Vec<Setting>>,
    /// The cluster's settings after them.
    pub(super) after: Databases,
    /// The name, the backup's value and the cluster's.
    pub(super) differing: Vec<(String, String, String)>,
    /// Whether a policy of the backup is left out only because eviction is not allowed.
    withholds_eviction: bool,
}

impl Plan {
    /// Decides, and changes nothing. `policy` is the cluster's.
    pub(super) async fn new(
        client: &Client,
        source: &Source,
        options: &RestoreOptions,
        policy: Policy,
        deletes: bool,
    ) -> Result<Self, Error> {
        let theirs = source.databases()?;
        let shards = shard_count(client)?;
        let mut plan = Self {
            changes: BTreeMap::new(),
            after: *persist(options.timeout, || Report::take(client)).await?.settings(),
            differing: Vec::new(),
            withholds_eviction: false,
        };
        let mut fixed: Vec<u8> = (0..).zip(&theirs).map(|(number, _)| number).collect();
        if theirs != Databases::default() && has_controller(client, options).await? {
            let is_emptied = deletes && options.existing == Existing::Replace && options.prefix.is_empty();
            let occupied = occupied(client, 0..shards, options.timeout).await?;
            fixed.retain(|number| !is_emptied && occupied.iter().any(|(_, database)| database == number));
        }
        let ranges = slots_of_shards(client);
        for number in (0..DATABASES).filter(|number| options.covers(*number)) {
            let database = theirs[usize::from(options.database.map_or(number, |one| one.from))];
            let ours = plan.after[usize::from(number)].settings();
            for ((theirs, ours), default) in database
                .settings()
                .into_iter()
                .zip(ours)
                .zip(Database::default().settings())
            {
                if theirs == ours {
                    continue;
                }
                let next = databases::set(&plan.after, number, theirs, &ranges, 0).map(|next| Database {
                    is_changing: false,
                    ..next.with(theirs)
                });
                let is_free = ours == default && !fixed.contains(&number);
                let is_withheld = is_free && !options.allow_eviction && is_weaker(theirs, policy);
                plan.withholds_eviction |= is_withheld;
                let is_free = is_free && !is_withheld;
                if let Some(next) = next.filter(|next| is_free && next.check_quota(most_quota_parts(client)).is_ok()) {
                    plan.after[usize::from(number)] = next;
                    plan.changes.entry(number).or_default().push(theirs);
                } else {
                    let (name, value) = theirs.text();
                    plan.differing.push((setting_name(number, name), value, ours.text().1));
                }
            }
        }
        Ok(plan)
    }

    /// Adds to a refusal for lack of room that databases of the backup would make room by evicting.
    pub(super) fn explain(&self, error: Error) -> Error {
        match error {
            Error::Refused(message) if self.withholds_eviction => Error::Refused(format!(
                "{message}. Some databases of the backup evict, and get that policy only with --allow-eviction"
            )),
            error => error,
        }
    }

    /// Where the keys will be.
    pub(super) fn placement(&self) -> Placement {
        Placement::new(self.after.map(|database| database.home()))
    }

    /// The databases that get settings.
    pub(super) fn changed(&self) -> Vec<u8> {
        self.changes.keys().copied().collect()
    }

    /// Makes the settings. No entry may be written before.
    pub(super) async fn apply(&self, client: &Client, options: &RestoreOptions) -> Result<(), Error> {
        for (number, settings) in &self.changes {
            change(client, *number, settings, options.timeout)
                .await
                .map_err(|error| match error {
                    ChangeError::Refused(message) => Error::Refused(message),
                    ChangeError::NotEmpty { .. } => {
                        Error::Refused(format!("{error}; stop its clients, and repeat the restore"))
                    }
                    ChangeError::Failed(error) => error.into(),
                    ChangeError::InDoubt(message) => Error::Unavailable(message),
                })?;
        }
        persist(options.timeout, || client.map()).await.map(drop)
    }
}

/// Whether a setting makes a database evict that does not by the cluster's policy.
fn is_weaker(setting: Setting, policy: Policy) -> bool {
    matches!(setting, Setting::Retention(retention) if retention.evicts(policy)) && !Retention::Default.evicts(policy)
}

/// The slots of each shard, by its number.
fn slots_of_shards(client: &Client) -> Vec<Slots> {
    let mut ranges = client.known_map().ranges.clone();
    ranges.sort_unstable_by_key(|range| range.shard);
    let slots = ranges.iter().map(|range| Slots {
        first: range.first,
        end: range.last + 1,
    });
    slots.collect()
}

async fn has_controller(client: &Client, options: &RestoreOptions) -> Result<bool, Error> {
    match persist(options.timeout, || client.ask_cluster(None, Verb::Records, &[])).await {
        Ok(_) => Ok(true),
        Err(Error::Refused(_)) => Ok(false),
        Err(error) => Err(error),
    }
}
