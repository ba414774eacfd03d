//! Takes a backup: copies one shard after another from a replica to the destination, then commits the manifest.
//!
//! A shard whose replica fails or stalls is copied again from another, from its start, so every image is of one index. The next pieces
//! are downloaded while one is written. Memory holds a few pieces of one image and its [recency levels](crate::recency), whatever the size
//! of the cluster. The whole backup starts again if it [may have missed a moved key](crate::moves).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt as _, stream};
use generation_client::Client;
use generation_engine::Catalog;
use generation_engine::databases::Databases;
use generation_engine::slots::{SLOTS, Slots};
use generation_health::BackupId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::catalog::{self, Listed};
use crate::cluster::{Clock, RETRY_PAUSE, Shard, named};
use crate::destination::Destination;
use crate::destination::common::blocking;
use crate::download::Download;
use crate::encryption::Recipients;
use crate::entry::count_keys;
use crate::images::Images;
use crate::manifest::{Contents, Image, KeyCounts, Manifest, Section};
use crate::moves::MoveGuard;
use crate::origin::{self, Origin};
use crate::progress::{Limiter, Observer, Progress, Stage};
use crate::recency::{self, Recency, Summary};
use crate::restore::settings;
use crate::storage::Writer;
use crate::survey::Survey;
use crate::{Error, Item, access, dating, libraries};

/// Shards whose snapshots are written while an earlier one is copied, unless the rate is limited.
const LOOK_AHEAD: u16 = 3;

/// How often a backup is begun before it fails for a key that was moved.
const ATTEMPTS: u32 = 3;

/// Pieces that wait for the destination.
const PIECES_AHEAD: usize = 2;

/// How often a node is told that its image is still wanted. It releases one that is not read for 30 seconds.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// How long a replica may make no progress while there is another to ask.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How a backup is taken.
#[derive(Debug, Clone)]
pub struct CreateOptions {
    /// The most bytes a second that are read from the cluster.
    pub rate: Option<NonZeroU64>,
    /// How long a shard may be unavailable before the backup fails.
    pub timeout: Duration,
    /// The file of public keys to which the backup is encrypted. It is read for each backup, which fails if it cannot be used.
    pub recipients_file: Option<PathBuf>,
    /// Whether an unencrypted backup may go to a destination that has encrypted ones.
    pub allow_unencrypted: bool,
}

impl CreateOptions {
    /// Whether the backup is refused where others are encrypted.
    pub(crate) const fn is_unencrypted_by_default(&self) -> bool {
        self.recipients_file.is_none() && !self.allow_unencrypted
    }
}

/// Takes a backup of `client`'s cluster. After an error the backup is not complete, and is removed if the destination answers.
pub async fn create(
    client: &Client,
    destination: &dyn Destination,
    options: CreateOptions,
    observer: Observer<'_>,
) -> Result<Manifest, Error> {
    let shards = Shard::describe_all(client, options.timeout).await?;
    if options.is_unencrypted_by_default() && catalog::list(destination).await?.iter().any(Listed::is_encrypted) {
        return Err(Error::Refused(format!(
            "{destination} has encrypted backups, and this one would not be encrypted; pass --recipients-file, or --allow-unencrypted"
        )));
    }
    let survey = Survey::take(client).await;
    let clock = dating::confirmed(client).await.unwrap_or(shards[0].clock);
    let subject = Subject {
        id: BackupId::new(UNIX_EPOCH + Duration::from_millis(clock.now_ms())),
        clock,
        shards: &shards,
        survey: &survey,
        is_scheduled: false,
        spool_directory: None,
    };
    take(client, destination, &subject, &options, observer).await
}

/// The backup that is to be taken, and what is known of its cluster.
pub(crate) struct Subject<'a> {
    pub(crate) id: BackupId,
    /// The clock that has dated the id.
    pub(crate) clock: Clock,
    pub(crate) shards: &'a [Shard],
    pub(crate) survey: &'a Survey,
    pub(crate) is_scheduled: bool,
    /// The directory for long values. `None`: they stay in memory.
    pub(crate) spool_directory: Option<&'a Path>,
}

/// [`create`], once the cluster has been described.
pub(crate) async fn take(
    client: &Client,
    destination: &dyn Destination,
    subject: &Subject<'_>,
    options: &CreateOptions,
    observer: Observer<'_>,
) -> Result<Manifest, Error> {
    let path = options.recipients_file.clone();
    let recipients = blocking(move || path.as_deref().map(Recipients::read).transpose()).await?;
    let mut attempts = 0;
    loop {
        attempts += 1;
        let upload = Writer::begin(destination, &subject.id, recipients.clone()).await?;
        let stop = match attempt(client, upload, subject, options, observer).await {
            Ok(manifest) => return Ok(manifest),
            Err(stop) => stop,
        };
        let removed = destination.remove(&subject.id).await;
        if let Err(error) = &removed {
            tracing::debug!(id = %subject.id, %error, "cannot remove an incomplete backup");
        }
        match stop {
            Stop::Failed(error) => return Err(error),
            Stop::Moved(shard) if attempts == ATTEMPTS => {
                return Err(Error::Unavailable(format!(
                    "MOVE took a key out of shard {shard} before that was read, so the backup could lack it. That happened in each of \
                     {ATTEMPTS} attempts: try again when no node fails, no leader changes and no shard is split"
                )));
            }
            Stop::Moved(shard) => {
                tracing::info!(
                    shard,
                    "a key has left a shard before it was read; the backup starts again"
                );
                removed?;
            }
        }
    }
}

/// Copies all shards once, and completes the backup.
async fn attempt(
    client: &Client,
    upload: Writer,
    subject: &Subject<'_>,
    options: &CreateOptions,
    observer: Observer<'_>,
) -> Result<Manifest, Stop> {
    let Subject { shards, survey, .. } = subject;
    let moves = MoveGuard::begin(client, options.timeout).await?;
    let images = Images::new(client, survey, &moves, options.timeout);
    let mut copier = Copier {
        client,
        survey,
        images: &images,
        moves: &moves,
        options,
        observer,
        spool_directory: subject.spool_directory,
        limiter: Limiter::new(options.rate),
        progress: Progress {
            stage: Stage::Copying,
            entries: 0,
            total: shards.iter().map(|shard| shard.records).sum(),
        },
        databases: Databases::default(),
        catalog: Catalog::default(),
        keys: KeyCounts::default(),
        collections: 0,
        has_expiring_fields: false,
        has_pinned_collections: false,
        founding: client.founding_shards(),
        copied: Vec::new(),
        recency: BTreeMap::new(),
    };
    let result = tokio::select! {
        result = Box::pin(copier.run(upload, subject)) => result,
        never = moves.renew() => match never {},
        never = images.serve_moves() => match never {},
    };
    moves.release_all().await;
    images.close().await;
    result
}

/// Why an attempt has ended without a backup.
enum Stop {
    /// A key has left this shard before its image began.
    Moved(u16),
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

struct Copier<'a> {
    client: &'a Client,
    survey: &'a Survey,
    images: &'a Images<'a>,
    moves: &'a MoveGuard,
    options: &'a CreateOptions,
    observer: Observer<'a>,
    spool_directory: Option<&'a Path>,
    limiter: Limiter,
    progress: Progress,
    /// The newest settings in the images so far.
    databases: Databases,
    /// The newest catalog in the images so far.
    catalog: Catalog,
    /// The keys in the images so far.
    keys: KeyCounts,
    /// The collections in the images so far.
    collections: u64,
    /// Whether one of them has fields that expire.
    has_expiring_fields: bool,
    /// Whether one of them is pinned.
    has_pinned_collections: bool,
    /// How many shards the cluster was founded with.
    founding: u16,
    /// The slots of each image so far. Each slot comes from the first image that has it.
    copied: Vec<Slots>,
    /// The recency levels that were stored, by shard.
    recency: BTreeMap<u16, Summary>,
}

/// Whose fault it is that a shard was not copied.
enum Failure {
    /// With the time of its last progress.
    Node(Error, Instant),
    Destination(Error),
    /// A key has left the shard, so no later image of it will do.
    Moved,
}

impl Copier<'_> {
    async fn run(&mut self, mut upload: Writer, subject: &Subject<'_>) -> Result<Manifest, Stop> {
        let shards = subject.shards;
        let count = shards.len() as u16;
        let mut images = Vec::new();
        for shard in 0..count {
            if self.options.rate.is_none() {
                self.images.start(shard..count.min(shard + 1 + LOOK_AHEAD)).await;
            }
            images.push(self.copy(&mut upload, shard).await?);
        }
        // Shards were split before their images were taken.
        while self.lacks_slots() {
            let shard = images.len() as u16;
            images.push(self.copy(&mut upload, shard).await?);
        }
        let policy = access::section(self.client, self.options.timeout).await?;
        let origin = Origin::new(shards, self.survey, subject.is_scheduled);
        let manifest = Manifest {
            id: subject.id.clone(),
            cluster: self.client.known_map().cluster,
            cluster_id: shards[0].cluster_id(),
            finished_ms: subject.clock.now_ms(),
            settings: named(&shards[0].settings, self.founding),
            shards: images,
            sections: policy
                .map(|section| (crate::manifest::ACCESS_SECTION.to_owned(), section))
                .into_iter()
                .chain([(origin::SECTION.to_owned(), Section::of_origin(&origin))])
                .chain(settings::section(&self.databases).map(|section| (settings::SECTION.to_owned(), section)))
                .chain(libraries::section(&self.catalog))
                .chain([Section::of_keys(&self.keys)])
                .chain(Section::of_collections(self.collections))
                .chain(self.has_expiring_fields.then(Section::of_expiring_fields))
                .chain(self.has_pinned_collections.then(Section::of_pinned_collections))
                .chain(recency::section(&self.recency))
                .collect(),
        };
        Ok(upload.commit(manifest).await?)
    }

    fn lacks_slots(&self) -> bool {
        let mut copied = self.copied.clone();
        copied.sort_unstable_by_key(|slots| slots.first);
        let reach = |end: u16, slots: &Slots| if slots.first <= end { end.max(slots.end) } else { end };
        copied.iter().fold(0, reach) < SLOTS
    }

    /// Copies a shard from the first replica that delivers it whole.
    async fn copy(&mut self, upload: &mut Writer, shard: u16) -> Result<Image, Stop> {
        let mut failing_since = None;
        let mut problems = BTreeMap::new();
        loop {
            let downloads = self.images.take(shard).await;
            let timeout = match downloads.len() {
                1 => self.options.timeout,
                _ => self.options.timeout.min(STALL_TIMEOUT),
            };
            for download in downloads {
                let node = download.node;
                match self.copy_from(upload, shard, download, timeout).await {
                    Ok(image) => return Ok(image),
                    Err(Failure::Destination(error)) => return Err(error.into()),
                    Err(Failure::Moved) => return Err(Stop::Moved(shard)),
                    Err(Failure::Node(error, since)) => {
                        tracing::debug!(shard, node, %error, "cannot read an image");
                        failing_since.get_or_insert(since);
                        self.images.note_failure(node).await;
                        problems.insert(node, format!("; node {node}: {error}"));
                    }
                }
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= self.options.timeout {
                let problems: String = problems.into_values().collect();
                return Err(Error::Unavailable(format!("no replica delivers shard {shard}{problems}")).into());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            // Without an answer the known map is used again.
            let _ = self.client.map().await;
        }
    }

    async fn copy_from(
        &mut self,
        upload: &mut Writer,
        shard: u16,
        mut download: Download,
        timeout: Duration,
    ) -> Result<Image, Failure> {
        let mut progress = self.progress;
        let mut contents = Contents::default();
        let mut has_failed = false;
        let mut keys = self.keys;
        if shard >= self.founding {
            download.leave_out(self.copied.clone());
        }
        download.spool_in(self.spool_directory);
        self.moves.follow(shard, download.has_begun());
        let (sender, mut receiver) = mpsc::channel(PIECES_AHEAD);
        let items = stream::poll_fn(|context| receiver.poll_recv(context)).map(|item: Result<Item, Error>| {
            let item = item.inspect_err(|_| has_failed = true)?;
            contents.add_item(&item)?;
            for entry in item.heads().iter().filter(|entry| entry.begins_key()) {
                keys[usize::from(entry.database_number())] += 1;
            }
            progress.entries += count_keys(item.heads());
            (self.observer)(progress);
            Ok(item)
        });
        let written = tokio::select! {
            written = upload.write_items(shard, items.boxed()) => written,
            never = pump(&mut download, &mut self.limiter, timeout, sender) => match never {},
        };
        let index = download.index();
        let node = download.node;
        let progressed_at = download.progressed_at;
        settings::merge(&mut self.databases, download.databases());
        self.catalog = libraries::newer(&self.catalog, download.catalog()).clone();
        let collections = self.collections + download.collections();
        self.has_expiring_fields |= download.has_expiring_fields();
        self.has_pinned_collections |= download.has_pinned_collections();
        let slots = download
            .slots()
            .or_else(|| (shard < self.founding).then(|| Slots::even(shard, self.founding)));
        let recency = download.take_recency();
        let unlocked_index = download.unlocked_index();
        download.close().await;
        match written {
            Ok(()) if !self.moves.finish(shard, slots, unlocked_index) => return Err(Failure::Moved),
            Ok(()) => {
                (self.progress, self.keys, self.collections) = (progress, keys, collections);
                self.copied.extend(slots);
            }
            Err(error) if has_failed => return Err(Failure::Node(error, progressed_at)),
            Err(error) => return Err(Failure::Destination(error)),
        }
        if let Some(recency) = recency {
            self.store_recency(upload, shard, recency).await;
        }
        Ok(Image { index, node, contents })
    }

    /// Stores a shard's recency levels. They are optional, so a failure only leaves them out.
    async fn store_recency(&mut self, upload: &mut Writer, shard: u16, recency: Recency) {
        let summary = recency.summary();
        match upload.write_recency(shard, recency.into_bytes()).await {
            Ok(()) => self.recency.extend([(shard, summary)]),
            Err(error) => tracing::warn!(shard, %error, "the backup lacks the eviction order of a shard"),
        }
    }
}

/// Sends an image's entries, up to its end or an error, and then closes the channel. The image stays open however slow the receiver is.
async fn pump(
    download: &mut Download,
    limiter: &mut Limiter,
    timeout: Duration,
    sender: mpsc::Sender<Result<Item, Error>>,
) -> Infallible {
    'image: while let Some(next) = download.next(limiter, timeout).await.transpose() {
        let items: Vec<_> = next.map_or_else(|error| vec![Err(error)], |items| items.into_iter().map(Ok).collect());
        for item in items {
            let is_last = item.is_err();
            while tokio::time::timeout(KEEP_ALIVE, sender.reserve()).await.is_err() {
                download.keep_alive().await;
            }
            if sender.send(item).await.is_err() || is_last {
                break 'image;
            }
        }
    }
    drop(sender);
    std::future::pending().await
}
