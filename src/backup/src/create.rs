//! Takes a backup: copies one shard after another from a replica to the destination, then commits the manifest.
//!
//! A shard whose replica fails or stalls is copied again from another, from its start, so every image is of one index. The next pieces
//! are downloaded while one is written. Memory holds a few pieces of one image and its [recency levels](crate::recency), whatever the size
//! of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt as _, stream};
use generation_client::{Client, Map};
use generation_engine::Catalog;
use generation_engine::databases::Databases;
use generation_engine::slots::{SLOTS, Slots};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::cluster::{Clock, RETRY_PAUSE, Shard, named};
use crate::destination::Destination;
use crate::destination::common::blocking;
use crate::download::Download;
use crate::encryption::Recipients;
use crate::entry::count_keys;
use crate::manifest::{Contents, Image, KeyCounts, Manifest, Section};
use crate::origin::{self, Origin};
use crate::progress::{Limiter, Observer, Progress, Stage};
use crate::recency::{self, Recency, Summary};
use crate::restore::settings;
use crate::storage::Writer;
use crate::survey::Survey;
use crate::{BackupId, Error, Item, access, dating, libraries};

/// Shards whose snapshots are written while an earlier one is copied, unless the rate is limited.
const LOOK_AHEAD: u16 = 3;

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
}

/// Takes a backup of `client`'s cluster. After an error the backup is not complete, and is removed if the destination answers.
pub async fn create(
    client: &Client,
    destination: &dyn Destination,
    options: CreateOptions,
    observer: Observer<'_>,
) -> Result<Manifest, Error> {
    let shards = Shard::describe_all(client, options.timeout).await?;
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
    let Subject { id, shards, survey, .. } = subject;
    let path = options.recipients_file.clone();
    let recipients = blocking(move || path.as_deref().map(Recipients::read).transpose()).await?;
    let upload = Writer::begin(destination, id, recipients).await?;
    let mut copier = Copier {
        client,
        survey,
        options,
        observer,
        spool_directory: subject.spool_directory,
        limiter: Limiter::new(options.rate),
        progress: Progress {
            stage: Stage::Copying,
            entries: 0,
            total: shards.iter().map(|shard| shard.records).sum(),
        },
        started: BTreeMap::new(),
        failed_nodes: BTreeSet::new(),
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
    let result = copier.run(upload, subject).await;
    for download in copier.started.into_values() {
        download.close().await;
    }
    if result.is_err()
        && let Err(error) = destination.remove(id).await
    {
        tracing::debug!(%id, %error, "cannot remove an incomplete backup");
    }
    result
}

struct Copier<'a> {
    client: &'a Client,
    survey: &'a Survey,
    options: &'a CreateOptions,
    observer: Observer<'a>,
    spool_directory: Option<&'a Path>,
    limiter: Limiter,
    progress: Progress,
    /// Images that were started ahead of their turn.
    started: BTreeMap<u16, Download>,
    /// Nodes that are asked last.
    failed_nodes: BTreeSet<u64>,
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
}

impl Copier<'_> {
    async fn run(&mut self, mut upload: Writer, subject: &Subject<'_>) -> Result<Manifest, Error> {
        let shards = subject.shards;
        let count = shards.len() as u16;
        let mut images = Vec::new();
        for shard in 0..count {
            if self.options.rate.is_none() {
                self.start(shard..count.min(shard + 1 + LOOK_AHEAD)).await;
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
        upload.commit(manifest).await
    }

    fn lacks_slots(&self) -> bool {
        let mut copied = self.copied.clone();
        copied.sort_unstable_by_key(|slots| slots.first);
        let reach = |end: u16, slots: &Slots| if slots.first <= end { end.max(slots.end) } else { end };
        copied.iter().fold(0, reach) < SLOTS
    }

    /// Has nodes start on images, or keep those that they have started.
    async fn start(&mut self, shards: std::ops::Range<u16>) {
        let map = self.client.known_map();
        for shard in shards {
            let download = self.started.remove(&shard).or_else(|| {
                let node = *sources(&map, shard, self.survey, &self.failed_nodes).first()?;
                Some(Download::new(self.client, node, shard))
            });
            let Some(download) = download.filter(|download| !self.failed_nodes.contains(&download.node)) else {
                continue;
            };
            if download.start(self.options.timeout).await.is_ok() {
                self.started.insert(shard, download);
            } else {
                self.failed_nodes.insert(download.node);
            }
        }
    }

    /// Copies a shard from the first replica that delivers it whole.
    async fn copy(&mut self, upload: &mut Writer, shard: u16) -> Result<Image, Error> {
        let mut failing_since = None;
        let mut problems = BTreeMap::new();
        loop {
            let nodes = sources(&self.client.known_map(), shard, self.survey, &self.failed_nodes);
            let started = self.started.remove(&shard);
            let started = started.filter(|download| !self.failed_nodes.contains(&download.node));
            let first = started.as_ref().map(|download| download.node);
            let others = nodes.into_iter().filter(|node| Some(*node) != first);
            let fresh = others.map(|node| Download::new(self.client, node, shard));
            let downloads: Vec<Download> = started.into_iter().chain(fresh).collect();
            let timeout = match downloads.len() {
                1 => self.options.timeout,
                _ => self.options.timeout.min(STALL_TIMEOUT),
            };
            for download in downloads {
                let node = download.node;
                match self.copy_from(upload, shard, download, timeout).await {
                    Ok(image) => return Ok(image),
                    Err(Failure::Destination(error)) => return Err(error),
                    Err(Failure::Node(error, since)) => {
                        tracing::debug!(shard, node, %error, "cannot read an image");
                        failing_since.get_or_insert(since);
                        self.failed_nodes.insert(node);
                        problems.insert(node, format!("; node {node}: {error}"));
                    }
                }
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= self.options.timeout {
                let problems: String = problems.into_values().collect();
                return Err(Error::Unavailable(format!(
                    "no replica delivers shard {shard}{problems}"
                )));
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
        let (mut progress, mut contents, mut has_failed) = (self.progress, Contents::default(), false);
        let mut keys = self.keys;
        if shard >= self.founding {
            download.leave_out(self.copied.clone());
        }
        download.spool_in(self.spool_directory);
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
        let (index, node, progressed_at) = (download.index(), download.node, download.progressed_at);
        settings::merge(&mut self.databases, download.databases());
        self.catalog = libraries::newer(&self.catalog, download.catalog()).clone();
        let collections = self.collections + download.collections();
        self.has_expiring_fields |= download.has_expiring_fields();
        self.has_pinned_collections |= download.has_pinned_collections();
        let slots = download
            .slots()
            .or_else(|| (shard < self.founding).then(|| Slots::even(shard, self.founding)));
        let recency = download.take_recency();
        download.close().await;
        match written {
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

/// The nodes with a replica of a shard, in the order in which they are asked: healthy followers, in turn by shard; a healthy leader;
/// unhealthy replicas; nodes that have failed.
fn sources(map: &Map, number: u16, survey: &Survey, failed: &BTreeSet<u64>) -> Vec<u64> {
    let Some(shard) = map.shards.get(usize::from(number)) else {
        return Vec::new();
    };
    let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
    let turn = usize::from(number) % nodes.len().max(1);
    nodes.rotate_left(turn);
    nodes.sort_by_key(|node| {
        (
            failed.contains(node),
            !survey.is_fit(*node, number),
            *node == shard.leader,
        )
    });
    nodes
}

#[cfg(test)]
mod tests {
    use generation_proto::map::{Replica, Shard};

    use super::*;

    #[test]
    fn followers_are_asked_in_turn_then_the_leader_then_unhealthy_nodes() {
        let shard = Shard {
            epoch: 1,
            term: 1,
            leader: 3,
            replicas: (1..=3)
                .map(|node| Replica {
                    id: node,
                    node,
                    core: 0,
                })
                .collect(),
        };
        let map = Map {
            epoch: 1,
            cluster: String::new(),
            ranges: Map::even_ranges(2),
            shards: vec![shard; 2],
            nodes: Vec::new(),
        };
        let survey = |answers: &[(u64, &str, u64)]| {
            let mut survey = Survey::default();
            for &(node, name, value) in answers {
                let counters = [("shard.0.used_bytes".to_owned(), 500), (name.to_owned(), value)];
                survey.add(node, &counters.into());
            }
            survey
        };
        let (well, none) = ([(1, "", 0), (2, "", 0), (3, "", 0)], BTreeSet::new());
        assert_eq!(sources(&map, 0, &survey(&well), &none), [1, 2, 3]);
        assert_eq!(sources(&map, 1, &survey(&well), &none), [2, 1, 3]);
        assert_eq!(sources(&map, 1, &survey(&well), &BTreeSet::from([2])), [1, 3, 2]);
        assert_eq!(sources(&map, 0, &survey(&well[1..]), &none), [2, 3, 1]);
        for symptom in [
            (1, "node.disk_available_bytes", 499),
            (1, "node.journal_failed", 1),
            (1, "shard.0.ended", 2),
            (3, "shard.0.follower.1.lag", 101),
        ] {
            let survey = survey(&[&well[..], &[symptom]].concat());
            assert_eq!(sources(&map, 0, &survey, &none), [2, 3, 1], "{symptom:?}");
        }
    }
}
