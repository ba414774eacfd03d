//! The cluster's side of one run: takes the databases over, stores snapshots, runs the appliers, and gives the databases back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use generation_client::Client;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::applier::Applier;
use super::destination::{Destination, has_keys};
use super::functions::names;
use super::lag::Gauge;
use super::leaders::Leaders;
use super::state::{Checkpoint, Position, SlotRanges, Store};
use super::writes::{Batch, Rules};
use super::{OUTAGE_LIMIT, blocking, internal};
use crate::connection::Connection;
use crate::kv::bulk::Bulk;
use crate::kv::import::Args;
use crate::kv::import::dump::Dump;
use crate::kv::import::evictions::{EVICTED, Evictions};
use crate::kv::import::keys::{self, Expired, Mapping};
use crate::kv::import::libraries::LibraryImporter;
use crate::kv::progress::Progress;
use crate::{Exit, Failure};

/// The time between two checks of the destination. `generation status` warns after 30 seconds without one.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The cluster, and how the source's keys go there.
pub(super) struct Target<'a> {
    pub(super) client: Client,
    pub(super) store: Store,
    pub(super) mapping: Mapping,
    /// A followed database evicts nothing, but it can displace the others.
    evictions: Evictions,
    pub(super) args: &'a Args,
    pub(super) json: bool,
}

impl<'a> Target<'a> {
    pub(super) async fn connect(
        mapping: Mapping,
        args: &'a Args,
        connection: &Connection,
        json: bool,
    ) -> Result<Self, Failure> {
        let timeout = OUTAGE_LIMIT.max(args.bulk.timeout);
        let client = Bulk { timeout }.connect(connection).await?;
        let store = Store::new(&client, mapping);
        Ok(Self {
            evictions: Evictions::start(&client, &[], args, json).await,
            client,
            store,
            mapping,
            args,
            json,
        })
    }

    /// Fails if one of these databases has keys.
    pub(super) async fn require_empty(&self, databases: &BTreeSet<u8>) -> Result<(), Failure> {
        for &database in databases {
            if has_keys(&self.client.in_database(database)).await? {
                return Err(Failure::usage(format!(
                    "database {database} has keys, and there is no import of this source to resume: pass --replace to delete them, or \
                     choose another with --into-database"
                )));
            }
        }
        Ok(())
    }

    pub(super) fn rules(&self, claims_deleted: bool) -> Rules {
        Rules {
            placement: self.client.placement(),
            mapping: self.mapping,
            skipped: self.args.follow.skip_command.clone(),
            allows_loss: self.args.allow_loss,
            claims_deleted,
            warns: Some(self.json),
        }
    }
}

/// What one primary delivers after its snapshot.
pub(super) struct Feed {
    pub(super) gauge: Arc<Gauge>,
    pub(super) batches: Receiver<Result<Batch, Failure>>,
}

/// See the module.
pub(super) struct Replica<'a> {
    target: &'a Target<'a>,
    destination: Arc<Destination>,
    /// One for each primary.
    pub(super) gauges: Vec<Arc<Gauge>>,
    /// Each ends with a failure, or when its gauge asks it to.
    appliers: JoinSet<Result<Checkpoint, Failure>>,
    /// One task, which checks the destination until that fails.
    checks: JoinSet<Failure>,
}

impl<'a> Replica<'a> {
    fn new(target: &'a Target<'a>, run: String, databases: BTreeSet<u8>) -> Self {
        let destination = Arc::new(Destination::new(&target.client, run, databases));
        let checked = Arc::clone(&destination);
        let mut checks = JoinSet::new();
        checks.spawn(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let checked = Arc::clone(&checked);
                if let Err(failure) = blocking(move || checked.check()).await {
                    return failure;
                }
            }
        });
        Self {
            target,
            destination,
            gauges: Vec::new(),
            appliers: JoinSet::new(),
            checks,
        }
    }

    /// Begins a run. It deletes the `earlier` checkpoints, and the keys of those `databases` that are not `kept`.
    pub(super) async fn begin(
        target: &'a Target<'a>,
        earlier: &[Checkpoint],
        databases: BTreeSet<u8>,
        kept: BTreeSet<u8>,
    ) -> Result<Self, Failure> {
        let run =
            getrandom::u64().map_err(|error| Failure::new(Exit::Rejected, format!("no random numbers: {error}")))?;
        let replica = Self::new(target, format!("{run:016x}"), BTreeSet::new());
        replica
            .with(move |destination| destination.take_over(&databases, &kept))
            .await?;
        for checkpoint in earlier {
            target.store.remove(checkpoint).await?;
        }
        Ok(replica)
    }

    /// Goes on with the run of these checkpoints, if the cluster still has its data.
    pub(super) async fn resume(target: &'a Target<'a>, checkpoints: &[Checkpoint]) -> Result<Self, Failure> {
        let databases = checkpoints.iter().flat_map(|checkpoint| &checkpoint.databases);
        let replica = Self::new(target, checkpoints[0].run.clone(), databases.copied().collect());
        replica.with(Destination::check).await.map(|()| replica)
    }

    /// Runs blocking work on its databases.
    pub(super) async fn with(
        &self,
        work: impl FnOnce(&Destination) -> Result<(), Failure> + Send + 'static,
    ) -> Result<(), Failure> {
        let destination = Arc::clone(&self.destination);
        blocking(move || work(&destination)).await
    }

    /// Stores the snapshot of one primary, and returns the checkpoint after it.
    pub(super) async fn store(
        &self,
        dump: Option<Dump>,
        (source, slots): (String, SlotRanges),
        (history, position): (String, Position),
    ) -> Result<Checkpoint, Failure> {
        let Target {
            client,
            evictions,
            args,
            json,
            ..
        } = self.target;
        let libraries = dump.as_ref().map_or_default(|dump| names(&dump.libraries));
        if let Some(dump) = dump {
            let used = dump.used.clone();
            self.with(move |destination| used.into_iter().try_for_each(|database| destination.add(database)))
                .await?;
            let progress = Progress::new(Some(dump.len_bytes()));
            let receiver = keys::spawn(move |sender| dump.keeping_expired().read(sender));
            let (summary, failure) =
                keys::store(client, (receiver, progress), Expired::Stored, evictions, args, *json).await;
            summary.print(failure.as_ref(), *json)?;
            let unfit = (summary.bad_keys > 0 && !args.allow_loss).then(|| {
                let message = format!(
                    "{} keys cannot be stored; --allow-loss goes on without them",
                    summary.bad_keys
                );
                keys::bad_key(message).with_code("bad_keys")
            });
            if let Some(mut failure) = failure.or(unfit) {
                failure.message += "\nThe copy is incomplete. Start anew with --replace, or give it up with `generation database set N --unfollow`";
                return Err(failure);
            }
        }
        let checkpoint = Checkpoint {
            libraries,
            run: self.destination.run.clone(),
            source,
            slots,
            history,
            position,
            flush_offset: 0,
            databases: self.destination.databases(),
        };
        self.target.store.save(&checkpoint).await.map(|()| checkpoint)
    }

    /// Starts to apply the writes after a checkpoint. An earlier process may have applied those up to `resumed_offset`.
    pub(super) fn attach(&mut self, checkpoint: Checkpoint, resumed_offset: u64, Feed { gauge, batches }: Feed) {
        let applier = Applier {
            store: self.target.store.clone(),
            destination: Arc::clone(&self.destination),
            checkpoint,
            resumed_offset,
            library_importer: LibraryImporter::new(self.target.args, self.target.json),
            leaders: Leaders::new(&self.target.client),
            gauge: Arc::clone(&gauge),
            runtime: Handle::current(),
            json: self.target.json,
        };
        self.appliers.spawn_blocking(move || applier.run(&batches));
        self.gauges.push(gauge);
    }

    /// Waits until an applier or a check fails, or the cluster evicts.
    pub(super) async fn failure(&mut self) -> Failure {
        let ended = tokio::select! {
            Some(ended) = self.appliers.join_next() => ended.map(|result| result.err().unwrap_or_else(super::stopped)),
            Some(ended) = self.checks.join_next() => ended,
            failure = self.target.evictions.occurred() => Ok(failure),
        };
        ended.unwrap_or_else(|error| internal(&error))
    }

    /// Ends the run with a failure. After an eviction the appliers still work, and are stopped so that they evict no more.
    pub(super) async fn abort(mut self, failure: Failure) -> Failure {
        if failure.code == EVICTED {
            self.stop().await;
        }
        failure
    }

    /// Ends the appliers, and returns the result of each.
    pub(super) async fn stop(&mut self) -> Vec<Result<Checkpoint, Failure>> {
        self.checks.abort_all();
        for gauge in &self.gauges {
            gauge.is_ending.store(true, Ordering::SeqCst);
        }
        let mut results = Vec::new();
        while let Some(ended) = self.appliers.join_next().await {
            results.push(ended.unwrap_or_else(|error| Err(internal(&error))));
        }
        results
    }

    /// Ends a run whose copy is complete, and leaves nothing of it but the source's keys.
    pub(super) async fn finish(mut self) -> Result<(), Failure> {
        let checkpoints = self.stop().await.into_iter().collect::<Result<Vec<_>, _>>()?;
        self.with(Destination::check).await?;
        if let Some(failure) = self.target.evictions.conclude(None).await {
            return Err(failure);
        }
        for checkpoint in &checkpoints {
            self.target.store.remove(checkpoint).await?;
        }
        self.with(Destination::release).await
    }
}
