//! `generation backup list`, `verify`, `protect` and `prune`, which need only the destination.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use generation_backup::catalog::{self, Listed, Retention, State};
use generation_backup::destination::Destination;
use generation_backup::{Error, Incarnation, Manifest, Source, destination, verify_without_key};
use generation_health::BackupId;
use serde_json::{Value, json};

use super::keys::IdentityFile;
use super::{Address, Bar, Choice, Found, id_of, iec, now_ms, print, timestamp};
use crate::{Exit, Failure, Globals, serve};

#[derive(Debug, clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    address: Address,
}

#[derive(Debug, clap::Args)]
pub(super) struct Verify {
    #[command(flatten)]
    address: Address,
    /// The backup to verify, instead of the newest complete one.
    #[arg(long)]
    id: Option<BackupId>,
    #[command(flatten)]
    identity: IdentityFile,
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("rule").required(true).multiple(true)))]
#[command(
    after_help = "The rules apply to each incarnation of each cluster by itself: a bootstrap or a recovery starts a new one. Protected \
    backups stay. With several rules, a backup is removed only \
    if none keeps it. Incomplete backups are removed once they are a day old. Before anything is removed, the newest \
    backup that stays is verified."
)]
pub(super) struct Prune {
    #[command(flatten)]
    address: Address,
    /// Keep this many of the newest complete backups; the newest stays even with 0.
    #[arg(long, value_name = "N", group = "rule")]
    keep: Option<usize>,
    /// Remove only backups that started more than this before the newest one, such as 30d.
    #[arg(long, value_name = "DURATION", group = "rule", value_parser = humantime::parse_duration)]
    older_than: Option<Duration>,
    /// Keep the last backup of each of this many days (UTC) that have one.
    #[arg(long, value_name = "N", group = "rule")]
    keep_daily: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many weeks that have one.
    #[arg(long, value_name = "N", group = "rule")]
    keep_weekly: Option<NonZeroUsize>,
    /// Also keep the last backup before a database lost most of its keys, for this long, such as 7d.
    #[arg(long, value_name = "DURATION", conflicts_with = "id", value_parser = humantime::parse_duration)]
    keep_before_flush: Option<Duration>,
    /// Remove this one backup, whatever its state, unless it is protected or the last good one.
    #[arg(long, group = "rule", conflicts_with_all = ["keep", "older_than", "keep_daily", "keep_weekly"])]
    id: Option<BackupId>,
    /// Apply the rules to all incarnations of a cluster together, so that those of earlier ones are removed too.
    #[arg(long, conflicts_with = "id")]
    across_incarnations: bool,
    /// Show what would be removed, and remove nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct Protection {
    #[command(flatten)]
    address: Address,
    /// The backup.
    #[arg(long)]
    id: BackupId,
}

/// A complete backup, for machines.
pub(super) fn describe(manifest: &Manifest) -> Value {
    json!({
        "id": manifest.id,
        "state": "complete",
        "cluster": manifest.cluster,
        "cluster_id": manifest.cluster_id,
        "started": timestamp(manifest.id.started_ms()),
        "finished": timestamp(manifest.finished_ms),
        "entries": manifest.entries(),
        "collections": manifest.collections(),
        "bytes": manifest.bytes(),
        "shards": manifest.shards.len(),
        "settings": manifest.settings,
        "scheduled": manifest.is_scheduled(),
        "encrypted": manifest.is_encrypted(),
        "recipients": manifest.recipients(),
    })
}

impl List {
    pub(super) async fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let destination = destination::open(&self.address.destination)?;
        let all = catalog::list(&*destination).await?;
        let protected = destination.protected().await?;
        let incarnations = Incarnation::all(&all);
        let numbered = incarnations
            .iter()
            .zip(1_usize..)
            .flat_map(|(incarnation, number)| incarnation.backups().iter().map(move |manifest| (&manifest.id, number)));
        let numbers: BTreeMap<&BackupId, usize> = numbered.collect();
        if !globals.json {
            serve::print(&if all.is_empty() {
                format!(
                    "no backups in {destination}{}\n",
                    self.address.hint().unwrap_or_default()
                )
            } else {
                format!(
                    "{:<25}  {:<10}  {:>11}  {:>10}  cluster\n",
                    "id", "state", "entries", "size"
                )
            })?;
        }
        for Listed { id, state } in &all {
            let started = timestamp(id.started_ms());
            let (mut json, mut text) = match state {
                State::Complete(manifest) => {
                    let entries = manifest.entries();
                    let size = iec(manifest.bytes());
                    let cluster = manifest.cluster_label();
                    let mut text = format!("complete    {entries:>11}  {size:>10}  {cluster}");
                    if incarnations.len() > 1 {
                        text = format!("{text}, incarnation {}", numbers[id]);
                    }
                    if manifest.is_encrypted() {
                        text.push_str("  (encrypted)");
                    }
                    let mut json = describe(manifest);
                    json["incarnation"] = numbers[id].into();
                    (json, text)
                }
                State::Incomplete => (
                    json!({ "id": id, "state": "partial", "started": started }),
                    "partial".to_owned(),
                ),
                State::Unreadable(error) => {
                    let json =
                        json!({ "id": id, "state": "unreadable", "started": started, "error": error.to_string() });
                    (json, format!("unreadable  {error}"))
                }
            };
            json["protected"] = protected.contains(id).into();
            if protected.contains(id) {
                text.push_str("  (protected)");
            }
            print(globals, &json, &format!("{id}  {text}"))?;
        }
        Ok(Exit::Ok)
    }
}

impl Verify {
    pub(super) async fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let identities = self.identity.read()?;
        let found = self.address.find(Choice::of(self.id.as_ref(), Choice::Newest)).await?;
        let destination = match &found {
            Found::Backup(destination, _) => Some(Arc::clone(destination)),
            Found::Snapshots(..) => None,
        };
        let (json, text) = match found {
            Found::Backup(destination, manifest) if manifest.is_encrypted() && identities.is_none() => {
                verify(&destination, &manifest).await?;
                let id = &manifest.id;
                let cluster = manifest.cluster_label();
                let entries = manifest.entries();
                let text = format!(
                    "verified the ciphertext of backup {id} of cluster {cluster}; --identity-file also checks its {entries} entries"
                );
                let json = json!({ "id": id, "ok": true, "entries": entries, "encrypted": true, "decrypted": false });
                (json, text)
            }
            found => {
                let (source, missing) = found.open(identities.as_ref())?;
                let entries = verify_entries(&source).await?;
                if !missing.is_empty() {
                    eprintln!("warning: shards {missing:?} have no snapshot");
                }
                if let Some(warning) = self.identity.warning(&source) {
                    eprintln!("warning: {warning}");
                }
                let id = id_of(&source);
                let encrypted = source.is_encrypted();
                let json =
                    json!({ "id": id, "ok": true, "entries": entries, "encrypted": encrypted, "decrypted": encrypted });
                (json, format!("verified {source}: {entries} entries"))
            }
        };
        if let (None, Some(destination)) = (&self.id, destination) {
            let count = Incarnation::all(&catalog::list(&*destination).await?).len();
            if count > 1 {
                eprintln!(
                    "warning: {destination} has backups of {count} clusters or incarnations; verify the others with --id"
                );
            }
        }
        print(globals, &json, &text)
    }
}

/// Checks the entries and their eviction order, and returns their number.
async fn verify_entries(source: &Source) -> Result<u64, Failure> {
    let bar = Bar::default();
    let entries = source.verify(&|progress| bar.show(progress)).await?;
    source.verify_recency().await.map_err(|error| match error {
        Error::Corrupt { part, problem } => Error::Corrupt {
            part,
            problem: format!("{problem}. The entries are intact: a restore loses only their eviction order"),
        },
        other => other,
    })?;
    Ok(entries)
}

/// Checks a backup as far as that needs no key.
async fn verify(destination: &Arc<dyn Destination>, manifest: &Manifest) -> Result<(), Failure> {
    let bar = Bar::default();
    Ok(verify_without_key(destination, manifest, &|progress| bar.show(progress)).await?)
}

/// Verifies `backups` from the newest, until one passes.
async fn any_is_intact(destination: &Arc<dyn Destination>, backups: &[&Manifest]) -> bool {
    for &manifest in backups.iter().rev() {
        if verify(destination, manifest).await.is_ok() {
            return true;
        }
    }
    false
}

impl Protection {
    pub(super) async fn set(&self, is_protected: bool, globals: &Globals) -> Result<Exit, Failure> {
        let destination = destination::open(&self.address.destination)?;
        let id = &self.id;
        destination.set_protected(id, is_protected).await?;
        let verb = if is_protected { "protected" } else { "released" };
        let json = json!({ "id": id, "protected": is_protected });
        print(globals, &json, &format!("{verb} backup {id} in {destination}"))
    }
}

impl Prune {
    pub(super) async fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let destination = destination::open(&self.address.destination)?;
        let all = catalog::list(&*destination).await?;
        if let Some(hint) = self.address.hint().filter(|_| all.is_empty()) {
            return Err(Failure::new(
                Exit::NotFound,
                format!("no backups in {destination}{hint}"),
            ));
        }
        let series = self.series(&all);
        let surplus = self.select(&all, &series, &destination.protected().await?)?;
        // A damaged backup must not take the place of the last good one.
        let is_surplus = |manifest: &&Manifest| surplus.iter().any(|listed| listed.id == manifest.id);
        let shortened = series
            .iter()
            .filter(|series| self.id.is_none() && series.iter().any(is_surplus));
        for &newest in shortened.filter_map(|series| series.last()) {
            let verified = verify(&destination, newest).await;
            verified.map_err(|mut failure| {
                failure.message = format!("{}; nothing was removed", failure.message);
                failure
            })?;
        }
        if self.id.is_some() {
            for series in series.iter().filter(|series| series.iter().any(is_surplus)) {
                let (leaving, staying) = series.iter().copied().partition::<Vec<_>, _>(is_surplus);
                if !staying.is_empty()
                    && !any_is_intact(&destination, &staying).await
                    && any_is_intact(&destination, &leaving).await
                {
                    let message = format!(
                        "{} is the last intact backup of its incarnation; create another, or remove the damaged ones first",
                        leaving[0].id
                    );
                    return Err(Failure::new(Exit::Rejected, message));
                }
            }
        }
        let verb = if self.dry_run { "would remove" } else { "removed" };
        let mut removed = Vec::new();
        for Listed { id, .. } in surplus {
            let unfinished = |error| match Failure::from(error) {
                failure if removed.is_empty() && failure.exit != Exit::Unavailable => failure,
                failure => failure.in_doubt("backups may have been removed: see `generation backup list`"),
            };
            if self.dry_run || catalog::remove(&*destination, id).await.map_err(unfinished)? {
                removed.push(id);
                if !globals.json {
                    serve::print(&format!("{verb} {id}\n"))?;
                }
            }
        }
        let is_kept = |manifest: &&&Manifest| !removed.contains(&&manifest.id);
        let kept = series.iter().flatten().filter(is_kept).count();
        let json = json!({ "removed": removed, "kept": kept, "dry_run": self.dry_run });
        print(
            globals,
            &json,
            &format!("{verb} {}, kept {kept} complete", removed.len()),
        )
    }

    /// The complete backups, oldest first, in the sets to which the rules apply.
    fn series<'a>(&self, all: &'a [Listed]) -> Vec<Vec<&'a Manifest>> {
        if !self.across_incarnations {
            return Incarnation::all(all)
                .iter()
                .map(|incarnation| incarnation.backups().to_vec())
                .collect();
        }
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for manifest in all.iter().filter_map(Listed::manifest) {
            clusters
                .entry((&manifest.cluster, &manifest.cluster_id))
                .or_default()
                .push(manifest);
        }
        clusters.into_values().collect()
    }

    fn select<'a>(
        &self,
        all: &'a [Listed],
        series: &[Vec<&Manifest>],
        protected: &BTreeSet<BackupId>,
    ) -> Result<Vec<&'a Listed>, Failure> {
        let Some(id) = &self.id else {
            let retention = Retention {
                keep: self
                    .keep
                    .map(|keep| NonZeroUsize::new(keep).unwrap_or(NonZeroUsize::MIN)),
                older_than: self.older_than,
                daily: self.keep_daily.map_or(0, NonZeroUsize::get),
                weekly: self.keep_weekly.map_or(0, NonZeroUsize::get),
                before_flush: self.keep_before_flush.unwrap_or_default(),
            };
            let mut surplus = retention.surplus_of(all, series.iter().map(Vec::as_slice), now_ms());
            surplus.retain(|listed| !protected.contains(&listed.id));
            return Ok(surplus);
        };
        let Some(listed) = all.iter().find(|listed| listed.id == *id) else {
            let message = format!("there is no backup {id}; `generation backup list` shows them");
            return Err(Failure::new(Exit::NotFound, message));
        };
        if protected.contains(id) {
            let message = format!("{id} is protected; `generation backup unprotect` releases it");
            return Err(Failure::new(Exit::Rejected, message));
        }
        if listed.manifest().is_some() && all.iter().filter_map(Listed::manifest).count() == 1 {
            let message = format!("{id} is the only complete backup; create another first");
            return Err(Failure::new(Exit::Rejected, message));
        }
        Ok(vec![listed])
    }
}
