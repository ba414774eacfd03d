//! `generation backup`: creates, lists, verifies, restores, protects and prunes backups.

mod inventory;
mod keys;
mod restore;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use generation_backup::destination::Destination;
use generation_backup::encryption::Identities;
use generation_backup::{CreateOptions, DataDirectory, Error, Manifest, Source, Stage, catalog, destination};
use generation_client::Client;
use generation_engine::journal::identity::Identity;
use generation_health::BackupId;
use generation_host::config::MIN_BACKUP_RATE;
use serde_json::{Value, json};

use super::connection::{Connection, block_on, positive_duration};
use super::kv::bulk::Bulk;
use super::kv::progress::Progress;
use super::{Exit, Failure, Globals, State, serve};

/// Options of `generation backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation backup create /var/backups/generation\n  \
    generation backup create postgres://backup@db.example.com/ops --rate 20MiB\n  \
    generation backup create s3://bucket/generation --recipients-file backup.key.pub\n  \
    generation backup list s3://bucket/generation\n  \
    generation backup restore /var/backups/generation --prefix user: --merge\n  \
    generation backup prune /var/backups/generation --keep 7\n\n\
    DESTINATION is a directory, postgres://… (with libpq's PG* variables) or s3://BUCKET/PREFIX (with the AWS_* \
    variables). `create` needs the `backup` permission and `restore` `admin`; the others do not contact a cluster. Each \
    shard is exact at one log index, but a backup is not one instant across shards. A damaged backup is refused with \
    exit code 7, and one of a newer format with 2.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Back up the cluster while it serves.
    Create(Create),
    /// List the backups of a destination, oldest first.
    List(inventory::List),
    /// Read a backup whole, and check every checksum.
    Verify(inventory::Verify),
    /// Write a backup, or the snapshots of a stopped node, into the cluster.
    Restore(restore::Restore),
    /// Print the access policy of a backup as a policy file.
    Policy(ShowPolicy),
    /// Remove old backups. The newest complete one always stays.
    Prune(inventory::Prune),
    /// Protect a backup from every prune, also a schedule's.
    Protect(inventory::Protection),
    /// Release a protected backup, so that it can be pruned again.
    Unprotect(inventory::Protection),
    /// Generate a pair of keys for encrypted backups.
    Keygen(keys::Keygen),
}

/// The destination of a subcommand. It may hold a password, so it is never shown.
#[derive(clap::Args)]
struct Address {
    /// A directory, `postgres://…` or `s3://BUCKET/PREFIX`.
    #[arg(value_name = "DESTINATION")]
    destination: String,
}

/// Which backup of a destination is meant.
#[derive(Clone, Copy)]
enum Choice<'a> {
    Named(&'a BackupId),
    /// The newest, whichever cluster it is of.
    Newest,
    /// The newest of the only incarnation, or of the only one of this client's cluster.
    Unambiguous(Option<(&'a Client, Duration)>),
}

impl<'a> Choice<'a> {
    fn of(id: Option<&'a BackupId>, default: Self) -> Self {
        id.map_or(default, Self::Named)
    }
}

/// What an [`Address`] holds.
enum Found {
    /// The chosen backup.
    Backup(Arc<dyn Destination>, Manifest),
    /// A data directory's snapshots, and the shards that have none.
    Snapshots(DataDirectory, Vec<u16>),
}

impl Found {
    /// Its entries, and the shards that are missing.
    fn open(self, identities: Option<&Identities>) -> Result<(Source, Vec<u16>), Failure> {
        Ok(match self {
            Self::Backup(destination, manifest) => (Source::backup(destination, manifest, identities)?, Vec::new()),
            Self::Snapshots(directory, missing) => (Source::Snapshots(directory), missing),
        })
    }
}

/// Options of the subcommands that move data.
#[derive(Debug, clap::Args)]
struct Transfer {
    #[command(flatten)]
    bulk: Bulk,
    /// Maximum bytes a second to or from the cluster, such as 20MiB.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<NonZeroU64>,
    /// How long a shard may be unavailable before the command fails.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = positive_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct Create {
    #[command(flatten)]
    address: Address,
    /// Encrypt the backup to the public keys in this file, one on a line.
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// Take an unencrypted backup although the destination has encrypted ones.
    #[arg(long, conflicts_with = "recipients_file")]
    allow_unencrypted: bool,
    #[command(flatten)]
    transfer: Transfer,
}

#[derive(Debug, clap::Args)]
struct ShowPolicy {
    #[command(flatten)]
    address: Address,
    /// The backup, instead of the newest complete one. Needed if there are several clusters or incarnations.
    #[arg(long)]
    id: Option<BackupId>,
    #[command(flatten)]
    identity: keys::IdentityFile,
}

/// Runs `generation backup`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    block_on(async {
        match &args.command {
            Command::Create(create) => create.run(&args.connection, globals).await,
            Command::List(list) => list.run(globals).await,
            Command::Verify(verify) => verify.run(globals).await,
            Command::Restore(restore) => restore.run(&args.connection, globals).await,
            Command::Policy(policy) => policy.run(globals).await,
            Command::Prune(prune) => prune.run(globals).await,
            Command::Protect(protection) => protection.set(true, globals).await,
            Command::Unprotect(protection) => protection.set(false, globals).await,
            Command::Keygen(keygen) => keygen.run(globals),
        }
    })
}

impl Create {
    async fn run(&self, connection: &Connection, globals: &Globals) -> Result<Exit, Failure> {
        let destination = destination::open(&self.address.destination)?;
        let client = self.transfer.bulk.connect(connection).await?;
        let options = CreateOptions {
            rate: self.transfer.rate,
            timeout: self.transfer.wait,
            recipients_file: self.recipients_file.clone(),
            allow_unencrypted: self.allow_unencrypted,
        };
        let start = Instant::now();
        let bar = Bar::default();
        let created = generation_backup::create(&client, &*destination, options, &|progress| bar.show(progress)).await;
        drop(bar);
        client.close().await;
        let manifest = created?;
        let text = format!(
            "created {}backup {} in {destination}: {} entries, {}, {} shards, in {:.1} s",
            if manifest.is_encrypted() { "encrypted " } else { "" },
            manifest.id,
            manifest.entries(),
            iec(manifest.bytes()),
            manifest.shards.len(),
            start.elapsed().as_secs_f64()
        );
        print(globals, &inventory::describe(&manifest), &text)
    }
}

impl ShowPolicy {
    async fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let identities = self.identity.read()?;
        let choice = Choice::of(self.id.as_ref(), Choice::Unambiguous(None));
        let (source, _) = self.address.find(choice).await?.open(identities.as_ref())?;
        let policy = source.policy()?.unwrap_or_default();
        print(
            globals,
            &json!(policy),
            generation_host::policy_file::render(&policy).trim_end(),
        )
    }
}

impl Address {
    /// What is wrong with a directory that has no backups, to follow its name.
    fn hint(&self) -> Option<&'static str> {
        let path = Path::new(&self.destination);
        if path.join("manifest.json").exists() {
            return Some(
                ": it is one backup. Pass the directory above it, in which it must have its id as its name, and --id",
            );
        }
        (!self.destination.contains("://") && !path.exists()).then_some(": the directory does not exist")
    }

    /// The chosen backup; or, if this is a data directory, its snapshots.
    async fn find(&self, choice: Choice<'_>) -> Result<Found, Failure> {
        let path = Path::new(&self.destination);
        let cores = DataDirectory::cores(path);
        if cores.is_empty() || matches!(choice, Choice::Named(_)) {
            let destination = destination::open(&self.destination)?;
            let chosen = match choice {
                Choice::Named(id) => catalog::choose(&*destination, Some(id)).await,
                Choice::Newest => catalog::choose(&*destination, None).await,
                Choice::Unambiguous(client) => catalog::choose_default(&*destination, client).await,
            };
            let manifest = match (chosen, self.hint()) {
                (Err(Error::NotFound(_)), Some(hint)) => {
                    return Err(Failure::new(
                        Exit::NotFound,
                        format!("no backups in {destination}{hint}"),
                    ));
                }
                (chosen, _) => chosen?,
            };
            return Ok(Found::Backup(destination, manifest));
        }
        let directory = DataDirectory::open(path)?;
        let identity =
            |core: &std::path::PathBuf| Identity::decode(&std::fs::read(core.join("journal/identity")).ok()?).ok();
        // Without a journal, the number of shards is unknown. Rounding up to the usual power of two errs towards a warning.
        let least = directory
            .shards()
            .max()
            .map_or(1, |last| (u32::from(last) + 1).next_power_of_two());
        let count = cores
            .iter()
            .find_map(identity)
            .map_or(least, |identity| identity.shards.into());
        let missing = (0..count).map(|shard| shard as u16);
        let missing = missing
            .filter(|shard| !directory.shards().any(|found| found == *shard))
            .collect();
        Ok(Found::Snapshots(directory, missing))
    }
}

impl std::fmt::Debug for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Address").finish_non_exhaustive()
    }
}

/// A progress bar for each stage in turn, until it is dropped.
#[derive(Default)]
struct Bar(Mutex<Option<(Stage, Progress)>>);

impl Bar {
    fn show(&self, progress: generation_backup::Progress) {
        let Ok(mut shown) = self.0.lock() else { return };
        if let Some((_, bar)) = shown.take_if(|(stage, _)| *stage != progress.stage) {
            bar.finish();
        }
        let (_, bar) = shown.get_or_insert_with(|| {
            let label = match progress.stage {
                Stage::Copying => "copying",
                Stage::Verifying => "verifying",
                Stage::Deleting => "deleting",
                Stage::Restoring => "restoring",
            };
            let total = Some(progress.total).filter(|total| *total > 0);
            (progress.stage, Progress::new(total).labelled(label))
        });
        bar.update(progress.entries, progress.entries);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        if let Ok(Some((_, bar))) = self.0.get_mut() {
            bar.finish();
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match error {
            Error::Usage(_) => Exit::Usage,
            Error::NotFound(_) => Exit::NotFound,
            Error::Refused(_) => return Self::new(Exit::Rejected, error.to_string()).with_state(State::Rejected),
            Error::Unavailable(_) => Exit::Unavailable,
            Error::Corrupt { .. } => {
                let message = format!("{error}; `generation backup list` shows other backups, and --id selects one");
                return Self::new(Exit::Corruption, message);
            }
        };
        Self::new(exit, error.to_string())
    }
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    let size: Option<ByteSize> = text.strip_suffix("/s").unwrap_or(text).parse().ok();
    size.filter(|size| *size >= MIN_BACKUP_RATE)
        .and_then(|size| NonZeroU64::new(size.as_u64()))
        .ok_or_else(|| format!("expected bytes a second, such as 20MiB, and at least {MIN_BACKUP_RATE}"))
}

fn print(globals: &Globals, json: &Value, text: &str) -> Result<Exit, Failure> {
    serve::print(&if globals.json {
        format!("{json}\n")
    } else {
        format!("{text}\n")
    })
}

fn iec(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string()
}

/// The id of a source that is a backup.
fn id_of(source: &Source) -> Value {
    match source {
        Source::Backup(_, manifest) => json!(manifest.id),
        Source::Snapshots(_) => Value::Null,
    }
}

/// A time in milliseconds since the Unix epoch, in RFC 3339.
fn timestamp(unix_ms: u64) -> String {
    /// The end of the year 9999.
    const LAST_MS: u64 = 253_402_300_799_999;
    let time = std::time::UNIX_EPOCH + Duration::from_millis(unix_ms.min(LAST_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
