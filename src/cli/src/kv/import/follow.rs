//! `kv import redis://… --follow`: copies a server as its replica would, and goes on with its writes until the application switches.
//!
//! ```text
//!                 ┌─ snapshot ─▶ dump ─▶ keys ─▶ native writes
//! each primary ─▶ link
//!                 └─ commands ─▶ spool ─▶ rewrite, writes ─▶ applier ─▶ leaders ─▶ a block for each lane
//! lag compares each primary's offset with its applier's
//! ```
//!
//! [`replica`] is the cluster's side, which the [`replay`] of an append-only log shares.
//!
//! # Invariants
//! - No write is applied twice, whatever is resent and by whichever process: see [`state`].
//! - The writes of one slot, or of one unsharded database, are applied in the source's order. Different slots may be a round apart.
//! - Nothing expires or is evicted until the import ends: see [`destination`].
//! - Keys of the cluster are deleted only where the source deletes them, or for a new copy, and then only once the source has delivered a
//!   snapshot that can be stored.

mod applier;
mod crossing;
mod destination;
mod functions;
mod lag;
mod leaders;
mod link;
pub(super) mod replay;
mod replica;
mod rewrite;
mod spool;
mod state;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use self::lag::{Gauge, Monitor, Phase};
use self::link::{Link, lost_position};
use self::replica::{Feed, Replica, Target};
use self::spool::Spool;
pub(super) use self::state::STATE_PREFIX;
use self::state::{Checkpoint, Position, SlotRanges};
use self::writes::{CANNOT_APPLY, NEEDS_SNAPSHOT, Translator};
use super::Args;
use super::dump::Checked;
use super::keys::Mapping;
use crate::connection::Connection;
use crate::kv::output::warn;
use crate::kv::remote::{Address, Server, Slots, info_field};
use crate::{Exit, Failure};

/// For how long the source or the cluster may be unavailable.
const OUTAGE_LIMIT: Duration = Duration::from_mins(1);

/// The pause before another attempt to reach either.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Batches that are queued before an applier. Each is what one piece of the stream has completed, so together they have 16 MiB
/// and one block.
const QUEUED_BATCHES: usize = 256;

/// The default of `--max-buffer`.
const BUFFER_BYTES: u64 = 4 << 30;

/// Most new snapshots in a row that the source's writes call for, each within [`CALM`] of the last.
const MAX_NEW_SNAPSHOTS: u32 = 3;
const CALM: Duration = Duration::from_mins(10);

/// The pauses before a snapshot that has not arrived is asked for again, in seconds. Each attempt makes the source fork.
const SNAPSHOT_PAUSES_S: [u64; 5] = [1, 2, 4, 8, 16];

/// The options of `--follow`, and of an append-only log.
#[derive(Debug, clap::Args)]
#[group(id = "following")]
pub(super) struct Options {
    /// Redis: attach as a replica, and apply every later write until the import is ended.
    #[arg(long, conflicts_with_all = ["ttl", "if_absent", "skip_collections"])]
    follow: bool,
    /// With --follow or an append-only log: delete the keys of the destination's databases, and start anew.
    #[arg(long)]
    replace: bool,
    /// With --follow or an append-only log: leave out the writes of this command, instead of stopping; can be repeated.
    #[arg(long, value_name = "NAME")]
    skip_command: Vec<String>,
    /// With --follow: the most that each primary's waiting writes take in a temporary file [default: 4GiB].
    #[arg(long, value_name = "SIZE", requires = "follow", value_parser = buffer_size)]
    max_buffer: Option<u64>,
}

fn buffer_size(text: &str) -> Result<u64, String> {
    let bytes = text.parse::<bytesize::ByteSize>().ok().map(|size| size.as_u64());
    bytes
        .filter(|bytes| *bytes >= 1 << 20)
        .ok_or_else(|| "expected a size of 1MiB or more, like 512MiB".to_owned())
}

impl Options {
    pub(super) const fn is_given(&self) -> bool {
        self.follow
    }

    /// Whether an option is given that only a source with writes has.
    pub(super) const fn needs_writes(&self) -> bool {
        self.replace || !self.skip_command.is_empty()
    }

    /// Fails if such an option is given.
    pub(super) fn refuse(&self) -> Result<(), Failure> {
        if self.needs_writes() {
            return Err(Failure::usage(
                "--replace and --skip-command need --follow, or an append-only file or directory",
            ));
        }
        Ok(())
    }
}

/// Runs the import until a signal or a failure ends it.
pub(super) async fn run(
    source: Server,
    mapping: Mapping,
    args: &Args,
    connection: &Connection,
    json: bool,
) -> Result<Exit, Failure> {
    let signals = Signals::new()?;
    let target = Target::connect(mapping, args, connection, json).await?;
    let mut follower = Follower {
        source,
        target: &target,
        signals,
        is_ending: false,
    };
    let result = follower.run().await;
    target.client.close().await;
    result
}

/// The failure of an import whose data or position is no longer valid.
fn cannot_resume(reason: &str) -> Failure {
    Failure::new(Exit::Rejected, format!("{reason}: start anew with --replace")).with_code("cannot_resume")
}

/// What a thread ends with when the others have.
fn stopped() -> Failure {
    Failure::new(Exit::Rejected, "the import has stopped")
}

fn interrupted(message: &str) -> Failure {
    Failure::new(Exit::Rejected, message).with_code("interrupted")
}

/// Runs blocking work beside the runtime.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    spawn_blocking(work).await.map_err(|error| internal(&error))?
}

fn internal(error: &tokio::task::JoinError) -> Failure {
    Failure::new(Exit::Rejected, format!("internal error: {error}"))
}

struct Signals([Signal; 2]);

impl Signals {
    fn new() -> Result<Self, Failure> {
        let install =
            |kind| signal(kind).map_err(|error| interrupted(&format!("cannot install signal handlers: {error}")));
        Ok(Self([
            install(SignalKind::interrupt())?,
            install(SignalKind::terminate())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

/// The source's side of the import.
struct Follower<'a> {
    source: Server,
    target: &'a Target<'a>,
    signals: Signals,
    /// A signal has come.
    is_ending: bool,
}

impl Follower<'_> {
    /// Follows the source, from a new snapshot whenever a write calls for one.
    async fn run(&mut self) -> Result<Exit, Failure> {
        let source = self.source.clone();
        let target = self.target;
        let mut is_anew = false;
        let mut new_snapshots = 0;
        loop {
            let (survey, mut replica) = tokio::select! {
                started = start(&source, target, is_anew) => started?,
                () = self.signals.next() => {
                    return Err(interrupted("interrupted before the snapshot was stored: run the same command with --replace"));
                }
            };
            let started_at = Instant::now();
            let mut failure = match self.watch(survey, &mut replica).await {
                Ok(monitor) => {
                    return replica
                        .finish()
                        .await
                        .and_then(|()| monitor.finish())
                        .map(|()| Exit::Ok);
                }
                Err(failure) if failure.code == NEEDS_SNAPSHOT => failure,
                Err(failure) => return Err(replica.abort(failure).await),
            };
            new_snapshots = if started_at.elapsed() < CALM {
                new_snapshots + 1
            } else {
                1
            };
            if new_snapshots > MAX_NEW_SNAPSHOTS {
                failure.message += "\nEach such write needs a new snapshot, and the source makes them often. \
                    Stop the application and run the plain import. If it moves keys, it is enough to follow all its \
                    databases into unsharded ones";
                return Err(failure.with_code(CANNOT_APPLY));
            }
            warn(
                "copying_again",
                &format!("{}; taking a new snapshot", failure.message),
                target.json,
            );
            replica.stop().await;
            is_anew = true;
        }
    }

    /// Shows the lag until a signal comes. If the source is then idle, or becomes so within `--timeout`, the copy is complete.
    async fn watch(&mut self, survey: Survey, replica: &mut Replica<'_>) -> Result<Monitor, Failure> {
        let (sender, mut samples) = mpsc::channel(1);
        let source = self.source.clone();
        let addresses: Vec<Address> = survey.primaries.into_iter().map(|primary| primary.address).collect();
        spawn_blocking(move || lag::sample(&source, survey.slots.as_ref(), &addresses, &sender));
        let mut monitor = Monitor::new(replica.gauges.clone(), self.target.json);
        let mut ended_at = self.is_ending.then(Instant::now);
        loop {
            tokio::select! {
                failure = replica.failure() => return Err(failure),
                Some(sample) = samples.recv() => monitor.update(sample?)?,
                () = self.signals.next() => if ended_at.replace(Instant::now()).is_some() {
                    return Err(interrupted("interrupted; the same command resumes"));
                },
            }
            let Some(ended_at) = ended_at else { continue };
            self.is_ending = true;
            if monitor.phase() == Phase::Idle && monitor.has_applied_all_before(ended_at) {
                return Ok(monitor);
            }
            monitor.check_attached()?;
            if monitor.has_seen_write_after(ended_at + self.target.args.bulk.timeout)
                || ended_at.elapsed() > OUTAGE_LIMIT
            {
                return Err(interrupted(
                    "interrupted while the source was still written to, or not caught up with, or is a replica that does not hear \
                     from its primary: it is not safe to switch. The same command resumes",
                ));
            }
        }
    }
}

/// Resumes from the checkpoints, or stores the snapshots. If it `is_anew`, it replaces what this import has copied.
async fn start<'a>(source: &Server, target: &'a Target<'a>, is_anew: bool) -> Result<(Survey, Replica<'a>), Failure> {
    source.require_other_cluster(&target.client).await?;
    let surveyed = source.clone();
    let mapping = target.mapping;
    let survey = blocking(move || Survey::take(&surveyed, mapping)).await?;
    let name = format!("{}:{}", source.address.0, source.address.1);
    let mut earlier = target.store.load().await?;
    earlier.retain(|checkpoint| {
        checkpoint.source == name || survey.primaries.iter().any(|primary| primary.has(checkpoint))
    });
    let mut databases: BTreeSet<u8> = earlier
        .iter()
        .flat_map(|checkpoint| checkpoint.databases.clone())
        .collect();
    if target.args.follow.replace && !is_anew {
        databases.extend(&survey.used);
    } else if !is_anew {
        if !earlier.is_empty() {
            let replica = resume(source, target, &survey, &earlier).await?;
            return Ok((survey, replica));
        }
        target.require_empty(&survey.used).await?;
        databases.clone_from(&survey.used);
    }
    // One primary at a time, because the writes of each wait from its snapshot until that is stored.
    let mut begun = None;
    for primary in &survey.primaries {
        let (link, (history, position), snapshot) = synchronise(source, primary, target.json).await?;
        let feed = feed(target, (primary, link), (history.clone(), position))?;
        let dump = snapshot.admit(mapping, target.args, target.json)?;
        let replica = match &mut begun {
            Some(replica) => replica,
            None => begun.insert(Replica::begin(target, &earlier, databases.clone(), BTreeSet::new()).await?),
        };
        let checkpoint = replica
            .store(Some(dump), (name.clone(), primary.slots.clone()), (history, position))
            .await?;
        replica.attach(checkpoint, 0, feed);
    }
    Ok((survey, begun.expect("invariant: a source has a primary")))
}

/// Gets a primary's snapshot, and asks again if the transfer breaks.
async fn synchronise(
    source: &Server,
    primary: &Primary,
    json: bool,
) -> Result<(Link, (String, Position), Checked), Failure> {
    let mut pauses = SNAPSHOT_PAUSES_S.into_iter();
    loop {
        let server = source.clone();
        let address = primary.address.clone();
        let run_id = primary.run_id.clone();
        let attempt = blocking(move || {
            let info: String = server.connect(&address, 0)?.ask(&["INFO", "server"])?;
            // It may have come back empty, and its snapshot would replace the copy.
            if info_field(&info, "run_id") != run_id.as_deref() {
                return Err(cannot_resume("the source has restarted, and may have lost keys"));
            }
            Link::synchronise(server, address)
        });
        let mut failure = match attempt.await {
            Err(failure) if failure.exit == Exit::Unavailable => failure,
            result => return result,
        };
        let Some(delay_s) = pauses.next() else {
            failure.message += "\nNo snapshot has arrived whole. See the source's log: a busy one needs a higher \
                `client-output-buffer-limit replica`, and a slow link a higher `repl-timeout`";
            return Err(failure);
        };
        let message = format!("{}; asking for a new snapshot in {delay_s} s", failure.message);
        warn("reconnecting", &message, json);
        tokio::time::sleep(Duration::from_secs(delay_s)).await;
    }
}

/// Goes on from the checkpoints, if each primary has its history and the cluster its data.
async fn resume<'a>(
    source: &Server,
    target: &'a Target<'a>,
    survey: &Survey,
    earlier: &[Checkpoint],
) -> Result<Replica<'a>, Failure> {
    let mut checkpoints = Vec::new();
    for primary in &survey.primaries {
        let found = earlier.iter().find(|checkpoint| primary.has(checkpoint));
        let checkpoint = found.ok_or_else(|| lost_position(&primary.address))?;
        if checkpoint.slots != primary.slots || checkpoint.run != earlier[0].run {
            return Err(cannot_resume(
                "slots of the source have moved since this import began, or its snapshots were not all stored",
            ));
        }
        checkpoints.push(checkpoint.clone());
    }
    let mut replica = Replica::resume(target, &checkpoints).await?;
    for (primary, checkpoint) in survey.primaries.iter().zip(checkpoints) {
        let furthest = target.store.furthest_offset(&checkpoint).await?;
        if checkpoint.history != primary.history && primary.former.as_ref().is_some_and(|(_, end)| furthest >= *end) {
            return Err(cannot_resume(
                "the source has taken over from a primary whose last writes it lacks, and the copy has them",
            ));
        }
        let server = source.clone();
        let address = primary.address.clone();
        let history = checkpoint.history.clone();
        let position = checkpoint.position;
        let (link, history) = blocking(move || Link::resume(server, address, (&history, position.offset))).await?;
        if history != primary.history {
            return Err(Failure::new(
                Exit::Unavailable,
                "the source is failing over: run the same command again",
            ));
        }
        replica.attach(
            checkpoint,
            furthest,
            feed(target, (primary, link), (history, position))?,
        );
    }
    Ok(replica)
}

/// Starts the threads that read and translate a primary's stream. They end with its applier.
fn feed(
    target: &Target<'_>,
    (primary, link): (&Primary, Link),
    (history, position): (String, Position),
) -> Result<Feed, Failure> {
    let spool = Arc::new(Spool::new(target.args.follow.max_buffer.unwrap_or(BUFFER_BYTES))?);
    let gauge = Arc::new(Gauge::new(history, position.offset));
    let filled = Arc::clone(&spool);
    let shared = Arc::clone(&gauge);
    let json = target.json;
    spawn_blocking(move || link.run(position.offset, &filled, &shared, json));
    let (sender, batches) = std::sync::mpsc::sync_channel(QUEUED_BATCHES);
    let mut translator = Translator::new(target.rules(primary.is_before_redis_7), position);
    let ending = Arc::clone(&gauge);
    spawn_blocking(move || {
        let mut piece = Vec::new();
        let mut send = |batch| sender.send(Ok(batch)).map_err(|_| stopped());
        let failure = loop {
            if let Err(failure) = spool.take(&mut piece).and_then(|()| translator.feed(&piece, &mut send)) {
                break failure;
            }
        };
        if !ending.is_ending.load(std::sync::atomic::Ordering::SeqCst) {
            // The applier is gone only if it has failed too.
            let _ = sender.send(Err(failure));
        }
    });
    Ok(Feed { gauge, batches })
}

/// A server whose stream is followed.
struct Primary {
    address: Address,
    slots: SlotRanges,
    /// The id of its process.
    run_id: Option<String>,
    /// Its replication id.
    history: String,
    /// The one before its last failover, with the first offset that is not of that history.
    former: Option<(String, u64)>,
    is_before_redis_7: bool,
}

impl Primary {
    /// Whether a checkpoint is of its history.
    fn has(&self, checkpoint: &Checkpoint) -> bool {
        checkpoint.history == self.history
            || self
                .former
                .as_ref()
                .is_some_and(|(former, _)| *former == checkpoint.history)
    }
}

struct Survey {
    slots: Option<Slots>,
    primaries: Vec<Primary>,
    /// The databases that the source's keys go to.
    used: BTreeSet<u8>,
}

impl Survey {
    /// Looks at the source. It blocks.
    fn take(source: &Server, mapping: Mapping) -> Result<Self, Failure> {
        let (slots, addresses) = source.primaries()?;
        let mut primaries = Vec::new();
        let mut used = BTreeSet::new();
        if let Mapping::One { into, .. } = mapping {
            used.insert(into);
        }
        for address in addresses {
            let mut link = source.connect(&address, 0)?;
            if slots.is_some() {
                link.check_settled()?;
            }
            link.check_attached()?;
            for database in link.keyspace()? {
                used.extend(mapping.destination(database)?);
            }
            let info: String = link.ask(&["INFO", "replication"])?;
            let field = |name| info_field(&info, name).map(str::to_owned);
            let server: String = link.ask(&["INFO", "server"])?;
            let major =
                info_field(&server, "redis_version").and_then(|version| version.split('.').next()?.parse().ok());
            let ranges = slots.iter().flatten().filter(|(_, primary)| **primary == address);
            primaries.push(Primary {
                slots: SlotRanges(ranges.map(|(range, _)| *range).collect()),
                address,
                run_id: info_field(&server, "run_id").map(str::to_owned),
                history: field("master_replid").unwrap_or_else(|| "?".to_owned()),
                former: field("master_replid2").zip(field("second_repl_offset").and_then(|offset| offset.parse().ok())),
                is_before_redis_7: major.is_some_and(|major: u32| major < 7),
            });
        }
        Ok(Self { slots, primaries, used })
    }
}
