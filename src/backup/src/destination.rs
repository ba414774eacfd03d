//! Where backups are kept.
//!
//! A destination stores, for each backup, the entries of each shard, optionally their recency levels, and a manifest. It interprets
//! neither the levels nor the manifest. A backup is complete exactly when its manifest is stored, and that happens atomically, after all
//! entries are durable. Every call fails after a stated time without progress, and holds a bounded amount of memory.
//!
//! An encrypted backup has numbered *files* in place of entries and levels, which a destination does not interpret either.

mod address;
pub(crate) mod common;
mod directory;
mod postgres;
mod s3;
pub(crate) mod shard_file;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use generation_health::BackupId;

use self::address::Address;
pub use self::common::MAX_RECENCY_LEN;
use crate::{Entry, Error, Item};

/// A shard's entries, in batches of up to about a mebibyte, or of one longer entry.
pub type Batches<'a> = BoxStream<'a, Result<Vec<Entry>, Error>>;

/// A shard's entries, of which the long ones need not be in memory.
pub type Items<'a> = BoxStream<'a, Result<Item, Error>>;

/// A file's bytes, in pieces of any length.
pub type Chunks<'a> = BoxStream<'a, Result<Bytes, Error>>;

/// A backup that a destination has, whole or in part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// Its name.
    pub id: BackupId,
    /// Whether its manifest is stored.
    pub complete: bool,
}

/// A place that holds backups. It displays as its address, without any secret.
#[async_trait]
pub trait Destination: Display + Send + Sync {
    /// Starts a backup, and creates the directory or schema if it is missing.
    async fn begin(&self, id: &BackupId) -> Result<Box<dyn Upload>, Error>;

    /// All backups, oldest first. Whatever else is there is ignored, and a place that was never written to has none.
    async fn list(&self) -> Result<Vec<Stored>, Error>;

    /// The bytes that [`Upload::commit`] was given, or [`Error::NotFound`].
    async fn manifest(&self, id: &BackupId) -> Result<Vec<u8>, Error>;

    /// The entries of a shard of a complete backup, in the order in which they were written.
    async fn read(&self, id: &BackupId, shard: u16) -> Result<Batches<'static>, Error>;

    /// The bytes that [`Upload::write_file`] was given for a complete backup, or [`Error::Corrupt`] if there are none.
    async fn read_file(&self, id: &BackupId, number: u16) -> Result<Chunks<'static>, Error>;

    /// What messages call the place of a shard's entries or of a file, or of the manifest for `None`: a path, an object or a table.
    fn part(&self, id: &BackupId, shard: Option<u16>) -> String;

    /// The bytes that [`Upload::write_recency`] was given for a shard of a complete backup, or [`Error::Corrupt`] if there are none.
    async fn recency(&self, id: &BackupId, shard: u16) -> Result<Vec<u8>, Error>;

    /// What messages call the place of a shard's recency levels.
    fn recency_part(&self, id: &BackupId, shard: u16) -> String;

    /// Removes a backup, complete or not. It stops being complete before any entry is removed. One that is absent is no error.
    ///
    /// Pruning goes through [`catalog::remove`](crate::catalog::remove), which respects protection.
    async fn remove(&self, id: &BackupId) -> Result<(), Error>;

    /// Its path, if it is a directory.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// The backups that no prune may remove.
    async fn protected(&self) -> Result<BTreeSet<BackupId>, Error> {
        Ok(BTreeSet::new())
    }

    /// Protects a complete backup, or releases it. Both can be repeated. Any other backup is [`Error::NotFound`].
    async fn set_protected(&self, id: &BackupId, _is_protected: bool) -> Result<(), Error> {
        Err(Error::Usage(format!("{self} cannot protect backup {id}")))
    }
}

/// A backup that is being written. Dropped without a commit, it never becomes complete.
#[async_trait]
pub trait Upload: Send {
    /// Stores a shard's entries. If `entries` yields an error, that error is returned, nothing of this attempt counts, and the shard
    /// can be written again.
    async fn write_items(&mut self, shard: u16, entries: Items<'_>) -> Result<(), Error>;

    /// [`Upload::write_items`] for entries that are all in memory.
    async fn write(&mut self, shard: u16, entries: Batches<'_>) -> Result<(), Error> {
        self.write_items(shard, entries.map_ok(Item::Batch).boxed()).await
    }

    /// Stores a shard's recency levels, of at most [`MAX_RECENCY_LEN`] bytes. After an error the backup can go on without them.
    async fn write_recency(&mut self, shard: u16, levels: Vec<u8>) -> Result<(), Error>;

    /// Stores a file of an encrypted backup, from pieces of a few mebibytes at most. After an error, also of `chunks`, the file can be
    /// written again or left out.
    async fn write_file(&mut self, number: u16, chunks: Chunks<'_>) -> Result<(), Error>;

    /// Stores the manifest, which is UTF-8 JSON, and so completes the backup. It fails if the backup was removed meanwhile.
    async fn commit(self: Box<Self>, manifest: Vec<u8>) -> Result<(), Error>;
}

/// Parses a directory, `postgres://…` or `s3://…`, and reads the environment variables that belong to it. Nothing is contacted.
pub fn open(address: &str) -> Result<Arc<dyn Destination>, Error> {
    open_with(address, &|name| std::env::var(name).ok())
}

/// Like [`open`], with `env` in place of the process's environment variables.
pub fn open_with(address: &str, env: &dyn Fn(&str) -> Option<String>) -> Result<Arc<dyn Destination>, Error> {
    // An empty variable counts as unset.
    let env = &|name: &str| env(name).filter(|value| !value.is_empty());
    Ok(match Address::parse(address)? {
        Address::Directory(path) => Arc::new(directory::Directory::new(path.as_ref())),
        Address::Postgres(url) => Arc::new(postgres::Postgres::new(url, env)?),
        Address::S3(url) => Arc::new(s3::S3::new(url, env)?),
    })
}
