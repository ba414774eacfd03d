//! The snapshots in the data directory of a stopped node. Nothing is written there, and whatever is not a snapshot is ignored.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, stream};
use generation_access::Policy;
use generation_access::messages::{self, Versioned};
use generation_engine::Catalog;
use generation_engine::databases::Databases;
use generation_engine::machine::Head;
use generation_engine::slots::Slots;
use generation_engine::split::Ownership;
use generation_placement::cluster::Cluster;
use tokio::io::AsyncReadExt as _;

use crate::destination::Batches;
use crate::recency::Recency;
use crate::snapshot::Parser;
use crate::{Entry, Error};

/// Bytes that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// The newest snapshot of each shard that a node has one of.
#[derive(Debug)]
pub struct DataDirectory {
    pub(crate) path: PathBuf,
    pub(crate) snapshots: BTreeMap<u16, Snapshot>,
    /// Keeps the node from starting.
    _lock: Option<File>,
}

#[derive(Debug)]
pub(crate) struct Snapshot {
    path: PathBuf,
    epoch: u32,
    pub(crate) head: Head,
    pub(crate) databases: Databases,
    pub(crate) catalog: Catalog,
    ownership: Ownership,
    /// The slots that were split off it later, and come from their own shards' snapshots.
    taken: Vec<Slots>,
}

impl DataDirectory {
    /// The directories of a node's cores; none if `path` is not a data directory.
    pub fn cores(path: &Path) -> Vec<PathBuf> {
        let is_core = |core: &PathBuf| {
            let number = core.file_name().and_then(|name| name.to_str()?.strip_prefix("core-"));
            number.is_some_and(|number| number.parse::<u16>().is_ok()) && core.is_dir()
        };
        entries(path).unwrap_or_default().into_iter().filter(is_core).collect()
    }

    /// Whether a file is named as a node names its snapshots.
    pub fn is_snapshot(path: &Path) -> bool {
        shard_of(path).is_some()
    }

    /// Finds the snapshots, and reads their headers. It fails while a node uses the directory.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let lock = File::open(path.join("lock")).ok();
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(Error::Usage(format!(
                "{} is in use by a node: stop the node, or take a backup with `generation backup create`",
                path.display()
            )));
        }
        let mut files = Vec::new();
        for core in Self::cores(path) {
            let directory = core.join("snapshots");
            let mut newest = BTreeMap::new();
            // Names sort by index.
            for file in entries(&directory).map_err(|error| unreadable(&directory, &error))? {
                if let Some(shard) = shard_of(&file) {
                    newest.insert(shard, file);
                }
            }
            files.extend(newest);
        }
        let mut snapshots: BTreeMap<u16, Snapshot> = BTreeMap::new();
        let mut cluster = None;
        for (shard, file) in files {
            let (its_cluster, snapshot) = Snapshot::open(file, shard)?;
            if *cluster.get_or_insert(its_cluster) != its_cluster {
                return Err(Error::Usage(format!(
                    "{} has snapshots of two clusters, such as {}: move one cluster's away",
                    path.display(),
                    snapshot.path.display()
                )));
            }
            // A shard that was moving between cores has a snapshot on both.
            let age = |snapshot: &Snapshot| (snapshot.epoch, snapshot.head.index);
            if snapshots.get(&shard).is_none_or(|other| age(other) < age(&snapshot)) {
                snapshots.insert(shard, snapshot);
            }
        }
        // The copy that a split begins with is its parent's state.
        snapshots.retain(|_, snapshot| snapshot.ownership.following.is_none());
        let mut later = Vec::new();
        for snapshot in snapshots.values_mut().rev() {
            snapshot.taken.clone_from(&later);
            later.extend(snapshot.ownership.slots.filter(|_| snapshot.ownership.born > 0));
        }
        if snapshots.is_empty() {
            return Err(Error::NotFound(format!(
                "{} has no snapshots: its entries are only in its journal. Start the node and take a backup",
                path.display()
            )));
        }
        Ok(Self {
            path: path.to_owned(),
            snapshots,
            _lock: lock,
        })
    }

    /// The access policy in the node's copy of the cluster's records: a u32 length, then the records.
    pub(crate) fn policy(&self) -> Result<Option<Policy>, Error> {
        let path = self.path.join("core-0/cluster/records");
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| unreadable(&path, &error))?,
        };
        let corrupt = |problem: &dyn std::fmt::Display| Error::Corrupt {
            part: path.display().to_string(),
            problem: format!("{problem}; pass --policy keep to restore the entries without the access policy"),
        };
        let records = bytes
            .split_first_chunk()
            .and_then(|(len, rest)| rest.get(..u32::from_le_bytes(*len) as usize));
        let cluster = Cluster::decode(records.unwrap_or_default()).map_err(|error| corrupt(&error))?;
        let stored = cluster
            .access_policy()
            .map(|(value, _)| messages::decode::<Versioned>(value));
        Ok(stored
            .transpose()
            .map_err(|error| corrupt(&error))?
            .map(|stored| stored.policy))
    }

    /// The shards that have a snapshot.
    pub fn shards(&self) -> impl Iterator<Item = u16> {
        self.snapshots.keys().copied()
    }
}

impl Snapshot {
    /// Reads the file's first two chunks. Also returns the identity of its cluster.
    fn open(path: PathBuf, shard: u16) -> Result<(u128, Self), Error> {
        let mut parser = Parser::new(path.display().to_string());
        let mut file = File::open(&path).map_err(|error| unreadable(&path, &error))?;
        let mut block = [0; 4096];
        loop {
            if let Some((header, head)) = parser.heads() {
                if header.shard != u32::from(shard) {
                    return Err(Error::Corrupt {
                        part: path.display().to_string(),
                        problem: format!("it belongs to shard {}", header.shard),
                    });
                }
                let epoch = header.epoch;
                let head = *head;
                return Ok((
                    header.cluster,
                    Self {
                        path,
                        epoch,
                        head,
                        databases: parser.databases,
                        catalog: parser.catalog.clone(),
                        ownership: parser.ownership,
                        taken: Vec::new(),
                    },
                ));
            }
            let len = file.read(&mut block).map_err(|error| unreadable(&path, &error))?;
            parser.feed(&block[..len], None)?;
        }
    }

    pub(crate) async fn read(&self) -> Result<Batches<'static>, Error> {
        let batches = stream::try_unfold(Reading::begin(self).await?, async |mut reading| {
            Ok(reading.next_batch().await?.map(|entries| (entries, reading)))
        });
        Ok(batches.boxed())
    }

    /// Reads the file for the recency levels of its keys. `None`: its shard evicts nothing.
    pub(crate) async fn recency(&self) -> Result<Option<Recency>, Error> {
        let mut reading = Reading::begin(self).await?;
        while reading.next_batch().await?.is_some() {
            if reading.parser.heads().is_some() && reading.parser.recency.is_none() {
                break;
            }
        }
        Ok(reading.parser.recency)
    }
}

/// A snapshot file that is being read.
struct Reading {
    path: PathBuf,
    file: tokio::fs::File,
    parser: Parser,
    buffer: Vec<u8>,
}

impl Reading {
    async fn begin(snapshot: &Snapshot) -> Result<Self, Error> {
        let path = snapshot.path.clone();
        let file = tokio::fs::File::open(&path)
            .await
            .map_err(|error| unreadable(&path, &error))?;
        let mut parser = Parser::new(path.display().to_string());
        parser.taken.clone_from(&snapshot.taken);
        let buffer = vec![0; READ_BYTES];
        Ok(Self {
            path,
            file,
            parser,
            buffer,
        })
    }

    /// The next entries; `None` after the last.
    async fn next_batch(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        if self.parser.is_complete() {
            return Ok(None);
        }
        let read = self.file.read(&mut self.buffer).await;
        let len = read.map_err(|error| unreadable(&self.path, &error))?;
        self.parser.feed(&self.buffer[..len], None).map(Some)
    }
}

/// What is in a directory, by name. One that does not exist is empty.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = match fs::read_dir(directory) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    paths.sort();
    Ok(paths)
}

/// The shard of a file that is named as a complete snapshot: `SHARD-INDEX-ID.snapshot`.
fn shard_of(path: &Path) -> Option<u16> {
    let name = path.file_name()?.to_str()?.strip_suffix(".snapshot")?;
    let [shard, index, id] = name.split('-').collect::<Vec<_>>()[..] else {
        return None;
    };
    let is_number = |text: &str, len| text.len() == len && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_ours = is_number(shard, 5) && is_number(index, 12) && is_number(id, 32) && path.is_file();
    shard.parse().ok().filter(|_| is_ours)
}

fn unreadable(path: &Path, error: &io::Error) -> Error {
    Error::Refused(format!("cannot read {}: {error}", path.display()))
}
