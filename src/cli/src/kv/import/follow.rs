//! `kv import redis://… --follow`: copies a server as its replica would, and goes on with its writes until the application switches.
//!
//! ```text
//!                 ┌─ snapshot ─▶ dump ─▶ keys ─▶ native writes
//! each primary ─▶ link
//!                 └─ commands ─▶ writes ─▶ applier ─▶ listener ─▶ scripts at the shards' leaders
//! lag compares each primary's offset with its applier's
//! ```
//!
//! Native clients cannot run Redis commands, so those go through a Redis listener of the cluster.
//!
//! # Invariants
//! - No write is applied twice, whatever is resent and by whichever process: see [`state`].
//! - The writes of one slot, or of one unsharded database, are applied in the source's order. Different slots may be a round apart.
//! - Keys of the cluster are deleted only where the source deletes them, or with `--replace`, and then only once the source
//!   has delivered a snapshot that can be stored.

mod applier;
mod lag;
mod link;
mod listener;
mod renewals;
mod state;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use generation_client::Client;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use self::applier::Applier;
use self::lag::{Gauge, Monitor, Phase};
use self::link::Link;
use self::listener::Listener;
use self::renewals::Renewals;
pub(super) use self::state::STATE_PREFIX;
use self::state::{Checkpoint, Primary, Store};
use self::writes::{Batch, Rules, Translator};
use super::Args;
use super::dump::Dump;
use super::keys::{self, Mapping};
use crate::connection::Connection;
use crate::kv::bulk::Bulk;
use crate::kv::output::print;
use crate::kv::progress::Progress;
use crate::kv::remote::{Role, Server, Slots, TlsOptions};
use crate::{Exit, Failure};

/// For how long the source or the cluster may be unavailable.
const OUTAGE_LIMIT: Duration = Duration::from_mins(1);

/// The wait for a listener's reply, after which the next node is asked.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(15);

/// The pause before another attempt to reach either.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Batches that are queued between a link and its applier. Each is what one read of the socket has completed.
const QUEUED_BATCHES: usize = 256;

/// The options of `--follow`.
#[derive(Debug, clap::Args)]
#[group(id = "following")]
pub(super) struct Options {
    /// Redis: attach as a replica, and apply every later write until the import is ended.
    #[arg(long, requires = "via", conflicts_with_all = ["ttl", "if_absent", "skip_collections"])]
    follow: bool,
    /// With --follow: the URL of a Redis listener of this cluster. Its password is a token, which `GENERATION_TOKEN` can hold.
    #[arg(long, value_name = "URL", requires = "follow")]
    via: Option<String>,
    /// With --follow: delete the keys of the destination's databases and start anew, instead of resuming.
    #[arg(long, requires = "follow")]
    replace: bool,
    /// With --follow: leave out the writes of this command, instead of stopping; can be repeated.
    #[arg(long, value_name = "NAME", requires = "follow")]
    skip_command: Vec<String>,
}

impl Options {
    pub(super) const fn is_given(&self) -> bool {
        self.follow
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
    let url = args.follow.via.as_deref().expect("invariant: --follow requires --via");
    let tls = TlsOptions::of_cluster(connection.config()?);
    let via = Server::new(url, Role::Listener, &tls, LISTENER_TIMEOUT.max(args.bulk.timeout))?;
    let mut signals = Signals::new()?;
    let timeout = OUTAGE_LIMIT.max(args.bulk.timeout);
    let client = Bulk { timeout }.connect(connection).await?;
    let mut follower = Follower {
        source,
        via,
        client: client.clone(),
        mapping,
        args,
        json,
        gauges: Vec::new(),
        appliers: JoinSet::new(),
    };
    let started = tokio::select! {
        started = follower.start() => started,
        () = signals.next() => Err(interrupted("interrupted before the snapshot was stored: run the same command with --replace")),
    };
    let result = match started {
        Ok(slots) => follower.watch(slots, &mut signals).await,
        Err(failure) => Err(failure),
    };
    client.close().await;
    result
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

/// What one primary delivers.
struct Feed {
    checkpoint: Checkpoint,
    /// `None`: the import resumes.
    dump: Option<Dump>,
    gauge: Arc<Gauge>,
    batches: std::sync::mpsc::Receiver<Result<Batch, Failure>>,
}

struct Follower<'a> {
    source: Server,
    via: Server,
    client: Client,
    mapping: Mapping,
    args: &'a Args,
    json: bool,
    /// One for each primary.
    gauges: Vec<Arc<Gauge>>,
    /// Each ends with a failure, or when its gauge asks it to.
    appliers: JoinSet<Result<(Store, Checkpoint), Failure>>,
}

impl Follower<'_> {
    /// Resumes from the checkpoints, or stores the snapshots. Returns the slots of the source's cluster.
    async fn start(&mut self) -> Result<Option<Slots>, Failure> {
        self.source.require_other_cluster(&self.client).await?;
        let (source, mapping) = (self.source.clone(), self.mapping);
        let Survey { slots, primaries, used } = blocking(move || survey(&source, mapping)).await?;
        let stores = primaries
            .into_iter()
            .map(|primary| Store::new(&self.client, &self.source, primary, mapping));
        let stores: Vec<Store> = stores.collect();
        let (via, (database, key)) = (self.via.clone(), stores[0].probe().await?);
        let checked = blocking(move || Listener::new(via).check(database, &key)).await;
        stores[0].remove_probe().await?;
        checked?;
        let mut found = Vec::new();
        for store in &stores {
            found.push(store.load().await?);
        }
        let resumes = !self.args.follow.replace && found.iter().all(Option::is_some);
        if resumes {
            for (store, checkpoint) in stores.into_iter().zip(found) {
                let feed = self.open(&store, checkpoint).await?;
                self.attach(store, feed).await?;
            }
            return Ok(slots);
        }
        let mut replaced = used;
        replaced.extend(found.iter().flatten().flat_map(|checkpoint| &checkpoint.databases));
        if !self.args.follow.replace {
            state::require_empty(&self.client, &std::mem::take(&mut replaced)).await?;
        }
        // One primary at a time, because each buffers its writes from its snapshot until that is stored.
        let mut first = Some(self.open(&stores[0], None).await?);
        state::clear(&self.client, &stores, &replaced).await?;
        for store in stores {
            let feed = match first.take() {
                Some(feed) => feed,
                None => self.open(&store, None).await?,
            };
            self.attach(store, feed).await?;
        }
        Ok(slots)
    }

    /// Starts the link of one primary, and checks its snapshot. It changes nothing in the cluster.
    async fn open(&self, store: &Store, resumed: Option<Checkpoint>) -> Result<Feed, Failure> {
        let (source, address) = (self.source.clone(), store.primary.address.clone());
        let (link, checkpoint, dump) = if let Some(mut checkpoint) = resumed {
            store.check_slots(&checkpoint)?;
            let mut position = checkpoint.position.clone();
            let resume = move || Link::resume(source, address, &mut position).map(|link| (link, position));
            let (link, position) = blocking(resume).await?;
            checkpoint.position = position;
            (link, checkpoint, None)
        } else {
            let (link, position, snapshot) = blocking(move || Link::synchronise(source, address)).await?;
            let dump = snapshot.admit(self.mapping, self.args, self.json)?;
            (link, store.begin(position, &dump.used)?, Some(dump))
        };
        let gauge = Arc::new(Gauge::new(store.primary.address.clone(), checkpoint.position.offset));
        let rules = Rules {
            placement: self.client.placement(),
            mapping: self.mapping,
            skipped: self.args.follow.skip_command.clone(),
            json: self.json,
        };
        let (sender, batches) = std::sync::mpsc::sync_channel::<Result<Batch, Failure>>(QUEUED_BATCHES);
        let (translator, shared, json) = (
            Translator::new(rules, checkpoint.position.clone()),
            Arc::clone(&gauge),
            self.json,
        );
        // It keeps the connection alive while the snapshot is stored, and ends with its applier.
        spawn_blocking(move || link.run(translator, &sender, &shared, json));
        Ok(Feed {
            checkpoint,
            dump,
            gauge,
            batches,
        })
    }

    /// Stores the snapshot of one primary, and starts its applier.
    async fn attach(&mut self, store: Store, feed: Feed) -> Result<(), Failure> {
        let (
            Feed {
                checkpoint,
                dump,
                gauge,
                batches,
            },
            json,
        ) = (feed, self.json);
        if let Some(dump) = dump {
            let progress = Progress::new(Some(dump.len_bytes()));
            let receiver = keys::spawn(move |sender| dump.read(sender));
            let (summary, failure) = keys::store(&self.client, receiver, progress, self.args, json).await;
            print(&summary, json)?;
            let unfit = (summary.bad_keys > 0 && !self.args.allow_loss).then(|| {
                let message = format!(
                    "{} keys cannot be stored; --allow-loss goes on without them",
                    summary.bad_keys
                );
                keys::bad_key(message).with_code("bad_keys")
            });
            if let Some(mut failure) = failure.or(unfit) {
                failure.message += "\nThe copy is incomplete. To start anew, run the command with --replace";
                return Err(failure);
            }
            store.save(&checkpoint).await?;
        }
        let renewals = Renewals::new(
            self.source.clone(),
            Arc::clone(&gauge),
            self.mapping,
            self.client.placement(),
            json,
        );
        let listener = Listener::new(self.via.clone());
        let applier = Applier::new((store, checkpoint), listener, renewals, Arc::clone(&gauge), json);
        self.appliers.spawn_blocking(move || applier.run(&batches));
        self.gauges.push(gauge);
        Ok(())
    }

    /// Shows the lag until a signal comes. If the source is then idle, or becomes so within `--timeout`, the import is complete.
    async fn watch(&mut self, slots: Option<Slots>, signals: &mut Signals) -> Result<Exit, Failure> {
        let (sender, mut samples) = mpsc::channel(1);
        let (source, gauges) = (self.source.clone(), self.gauges.clone());
        spawn_blocking(move || lag::sample(&source, slots.as_ref(), &gauges, &sender));
        let (mut monitor, mut ended_at) = (Monitor::new(self.gauges.clone(), self.json), None);
        loop {
            tokio::select! {
                Some(ended) = self.appliers.join_next() => {
                    ended.map_err(|error| internal(&error))??;
                }
                Some(sample) = samples.recv() => monitor.update(sample?)?,
                () = signals.next() => if ended_at.replace(Instant::now()).is_some() {
                    return Err(interrupted("interrupted; the same command resumes"));
                },
            }
            let Some(ended_at) = ended_at else { continue };
            if monitor.phase() == Phase::Idle && monitor.has_applied_all_before(ended_at) {
                break;
            }
            if monitor.has_seen_write_after(ended_at + self.args.bulk.timeout) || ended_at.elapsed() > OUTAGE_LIMIT {
                return Err(interrupted(
                    "interrupted while the source was still written to, or not caught up with: it is not safe to switch. The same \
                     command resumes",
                ));
            }
        }
        for gauge in &self.gauges {
            gauge.is_ending.store(true, Ordering::SeqCst);
        }
        while let Some(ended) = self.appliers.join_next().await {
            let (store, checkpoint) = ended.map_err(|error| internal(&error))??;
            store.remove(&checkpoint).await?;
        }
        monitor.finish().map(|()| Exit::Ok)
    }
}

struct Survey {
    slots: Option<Slots>,
    primaries: Vec<Primary>,
    /// The databases that the source's keys go to.
    used: BTreeSet<u8>,
}

/// Looks at the source. It blocks.
fn survey(source: &Server, mapping: Mapping) -> Result<Survey, Failure> {
    let (slots, addresses) = source.primaries()?;
    let (mut primaries, mut used) = (Vec::new(), BTreeSet::new());
    if let Mapping::One { into, .. } = mapping {
        used.insert(into);
    }
    for address in addresses {
        let mut link = source.connect(&address, 0)?;
        if slots.is_some() {
            link.check_settled()?;
        }
        for database in link.keyspace()?.into_keys() {
            used.extend(mapping.destination(database)?);
        }
        let ranges = slots.iter().flatten().filter(|(_, primary)| **primary == address);
        let slots = ranges.map(|(range, _)| *range).collect();
        primaries.push(Primary { address, slots });
    }
    Ok(Survey { slots, primaries, used })
}
