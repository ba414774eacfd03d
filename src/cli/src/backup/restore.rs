//! `generation backup restore`.

use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Instant;

use generation_backup::{
    Existing, OneDatabase, PolicyChoice, PolicyOutcome, RestoreError, RestoreOptions, Restored, Source,
};
use generation_health::BackupId;
use generation_proto::keyspace::DATABASES;
use serde_json::{Value, json};

use super::keys::IdentityFile;
use super::{Address, Bar, Choice, Transfer, id_of, print};
use crate::connection::Connection;
use crate::{Exit, Failure, Globals, State};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "DESTINATION may also be the data directory of a stopped node, whose snapshots are then read. The \
    whole backup is verified and compared with the cluster's capacity before anything is written. Restored entries get \
    new versions, above any that the old cluster can have issued. Exit code 6 means that the restore stopped part-way: \
    run the same command with --resume. With the error code `evicted`, it means that the cluster evicted entries \
    meanwhile, although --allow-eviction was not given."
)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command line")]
pub(super) struct Restore {
    #[command(flatten)]
    address: Address,
    /// The backup to restore, instead of the newest complete one. Among several clusters', the default is this cluster's own.
    #[arg(long)]
    id: Option<BackupId>,
    #[command(flatten)]
    identity: IdentityFile,
    /// Restore only keys that start with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Restore only this database of the backup, and leave the cluster's other databases as they are.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    database: Option<u8>,
    /// Restore that database under another number.
    #[arg(long, value_name = "NUMBER", requires = "database", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    into_database: Option<u8>,
    /// Keep the cluster's entries, except those whose key the backup has.
    #[arg(long, conflicts_with = "replace")]
    merge: bool,
    /// Delete the cluster's entries first; with --prefix or --database, only those that they select.
    #[arg(long)]
    replace: bool,
    /// What to do with the backup's access policy: apply it unless the cluster has its own (auto), apply it (replace),
    /// or leave the cluster's as it is (keep).
    #[arg(long, value_name = "auto|replace|keep", default_value = "auto", value_parser = policy_choice)]
    policy: PolicyChoice,
    /// Let the cluster evict entries to make room, and give databases the backup's policy even if that evicts more than theirs.
    #[arg(long)]
    allow_eviction: bool,
    /// Restore from a data directory that has no snapshot of some shards.
    #[arg(long)]
    allow_missing_shards: bool,
    /// Run all checks, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Continue an interrupted restore.
    #[arg(long)]
    resume: bool,
    /// File that records the progress, instead of one under `$XDG_STATE_HOME/generation`.
    #[arg(long, value_name = "FILE")]
    checkpoint: Option<PathBuf>,
    #[command(flatten)]
    transfer: Transfer,
}

impl Restore {
    pub(super) async fn run(&self, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
        let identities = self.identity.read()?;
        let config = connection.config()?;
        let client = self.transfer.bulk.connect(connection).await?;
        let own = Choice::Unambiguous(Some((&client, self.transfer.wait)));
        let found = self.address.find(Choice::of(self.id.as_ref(), own)).await?;
        let (source, missing) = found.open(identities.as_ref())?;
        if !missing.is_empty() && !self.allow_missing_shards {
            return Err(Failure::usage(format!(
                "shards {missing:?} have no snapshot in this data directory: they are on other nodes, or only in the \
                 journal. Pass --allow-missing-shards to restore the others"
            )));
        }
        let options = RestoreOptions {
            prefix: self.prefix.as_ref().map_or_default(|prefix| prefix.as_bytes().to_vec()),
            database: self.database.map(|from| OneDatabase {
                from,
                into: self.into_database.unwrap_or(from),
            }),
            existing: match (self.merge, self.replace) {
                (true, _) => Existing::Merge,
                (_, true) => Existing::Replace,
                _ => Existing::Refuse,
            },
            policy: self.policy,
            allow_eviction: self.allow_eviction,
            allow_emptying: self.id.is_some() || matches!(source, Source::Snapshots(_)),
            dry_run: self.dry_run,
            checkpoint: self.checkpoint.clone().unwrap_or_else(|| default_checkpoint(&config)),
            resume: self.resume,
            rate: self.transfer.rate,
            timeout: self.transfer.wait,
        };
        let start = Instant::now();
        let bar = Bar::default();
        let observer = |progress| bar.show(progress);
        let replaces = options.existing == Existing::Replace;
        let libraries =
            async |catalog: Vec<u8>| crate::libraries::restore(&client, &catalog, replaces, options.timeout).await;
        let restored = tokio::select! {
            restored = generation_backup::restore(&client, &source, &options, &observer, libraries) => restored.map_err(failure),
            Ok(()) = tokio::signal::ctrl_c() => {
                let message = "interrupted; if the restore had begun to write, run the same command with --resume";
                Err(Failure::new(Exit::InDoubt, message).with_state(State::InDoubt))
            }
        };
        drop(bar);
        client.close().await;
        let restored = restored?;
        let exit = self.report(&source, &restored, start, globals)?;
        if restored.evicted > 0 && !self.allow_eviction {
            let message = format!(
                "the cluster evicted {} entries during the restore. Stop its other writers or add memory, and repeat the restore with \
                 --merge; or accept that with --allow-eviction",
                restored.evicted
            );
            let failure = Failure::new(Exit::InDoubt, message).with_state(State::InDoubt);
            return Err(failure.with_code("evicted"));
        }
        Ok(exit)
    }

    fn report(&self, source: &Source, restored: &Restored, start: Instant, globals: &Globals) -> Result<Exit, Failure> {
        let differs = |(name, backup, cluster): &(String, String, String)| {
            let rule = if name.starts_with("database.") {
                "a restore sets only empty databases, through a controller, replaces only defaults, and lets a database \
                 evict only with --allow-eviction; \
                 use `generation database set`, or `[[databases]]` in the configuration without a controller"
            } else {
                "a restore changes no setting"
            };
            format!("`{name}` is {cluster} in this cluster and {backup} in the backup; {rule}")
        };
        let mut warnings: Vec<String> = restored.differing_settings.iter().map(differs).collect();
        warnings.extend(self.identity.warning(source));
        if restored.evicts {
            warnings.push("the entries do not all fit: the cluster evicts some".to_owned());
        }
        if let Some(failure) = &restored.order_failure {
            warnings.push(format!("the eviction order is not restored completely: {failure}"));
        }
        let policy = match restored.policy {
            PolicyOutcome::Unchanged => "unchanged",
            PolicyOutcome::Applied => "applied",
            PolicyOutcome::Kept => "kept",
        };
        if restored.policy == PolicyOutcome::Kept && self.database.is_none() {
            let warning = "the backup's access policy is not applied, so its passwords and tokens are not restored; --policy replace applies it";
            warnings.push(warning.to_owned());
        }
        if !restored.new_tokens.is_empty() {
            warnings.push(format!(
                "the backup's policy makes these tokens valid, even if they were revoked since: {}",
                restored.new_tokens.join(", ")
            ));
        }
        if matches!(source, Source::Snapshots(_)) {
            warnings
                .push("writes after each shard's snapshot are only in the journal, and are not restored".to_owned());
        }
        for warning in warnings.iter().filter(|_| !globals.json) {
            eprintln!("warning: {warning}");
        }
        let Restored {
            written,
            expired,
            deleted,
            evicted,
            ..
        } = restored;
        let json: Value = json!({
            "id": id_of(source), "restored": written, "expired": expired, "deleted": deleted, "evicted": evicted,
            "dry_run": self.dry_run, "policy": policy, "set_databases": restored.set_databases, "warnings": warnings,
        });
        let text = if self.dry_run {
            format!(
                "would delete {deleted} entries and restore {written} from {source} ({expired} have expired); nothing was changed"
            )
        } else {
            let seconds = start.elapsed().as_secs_f64();
            let evicted = if *evicted > 0 {
                format!(", {evicted} evicted")
            } else {
                String::new()
            };
            format!(
                "restored {written} entries from {source} in {seconds:.1} s ({expired} had expired, {deleted} deleted first{evicted})"
            )
        };
        let text = match restored.policy {
            PolicyOutcome::Applied if self.dry_run => text + "\nwould apply its access policy",
            PolicyOutcome::Applied => text + "\napplied its access policy",
            _ => text,
        };
        let verb = if self.dry_run { "would apply" } else { "applied" };
        let set = restored
            .set_databases
            .iter()
            .map(|number| format!("{verb} the settings of database {number}"));
        print(
            globals,
            &json,
            &[text].into_iter().chain(set).collect::<Vec<_>>().join("\n"),
        )
    }
}

fn policy_choice(text: &str) -> Result<PolicyChoice, String> {
    match text {
        "auto" => Ok(PolicyChoice::Auto),
        "replace" => Ok(PolicyChoice::Replace),
        "keep" => Ok(PolicyChoice::Keep),
        _ => Err("expected auto, replace or keep".to_owned()),
    }
}

fn failure(
    RestoreError {
        error,
        is_partial,
        may_have_policy,
    }: RestoreError,
) -> Failure {
    if is_partial {
        let message = format!("{error}. The restore stopped part-way: run the same command with --resume");
        return Failure::new(Exit::InDoubt, message).with_state(State::InDoubt);
    }
    let mut failure = Failure::from(error);
    failure.message.push_str(". No entry was changed");
    if may_have_policy {
        return failure.in_doubt("the backup's access policy may have been applied: see `generation access show`");
    }
    failure
}

/// One file for each cluster that this user restores into.
fn default_checkpoint(config: &generation_client::ClientConfig) -> PathBuf {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let mut cluster = DefaultHasher::new();
    (&config.cluster, &config.seeds).hash(&mut cluster);
    let name = format!("restore-{:016x}.json", cluster.finish());
    state.map_or_default(|state| state.join("generation")).join(name)
}
