//! Backups in an S3 bucket.
//!
//! A backup is the objects `PREFIX/ID/started`, `shard-NNNNN.gbk` and, last, `manifest.json`. S3 has no transactions, so a commit and
//! a removal exclude each other by their order: a removal deletes `started` before the manifest, and a commit looks for `started`
//! after it has stored the manifest. Either the removal deletes that manifest, or the commit notices and withdraws it.
//!
//! The empty object `PREFIX/ID.protected` protects a backup. It lies beside the backup, so that one listing shows all of them.

mod client;
mod transport;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::{StreamExt, TryStreamExt, stream};
use generation_health::BackupId;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use super::common::{
    Env, MAX_MANIFEST_LEN, MAX_RECENCY_LEN, already_exists, check_manifest, corrupt, file_name, is_file_name, joined,
    no_such_backup, recency_file, removed_meanwhile, too_long,
};
use super::{Batches, Chunks, Destination, Items, Stored, Upload, shard_file};
use crate::Error;

/// The empty object that exists from a backup's start to its removal.
const STARTED_NAME: &str = "started";
const PROTECTED_SUFFIX: &str = ".protected";
/// An object is read in ranges of this length, each one request, so that no time limit depends on its size or on the reader.
const RANGE_LEN: usize = 8 << 20;
const RANGES_IN_FLIGHT: usize = 2;
const LISTINGS_IN_FLIGHT: usize = 8;

/// A prefix in a bucket.
#[derive(Clone)]
pub(super) struct S3 {
    store: AmazonS3,
    bucket: Arc<str>,
    prefix: Path,
}

impl S3 {
    /// `url` is without its scheme.
    pub(super) fn new(url: &str, env: Env<'_>) -> Result<Self, Error> {
        let (bucket, prefix) = url.split_once('/').unwrap_or((url, ""));
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let valid = bucket.starts_with(char::is_alphanumeric) && bucket.bytes().all(is_name) && !prefix.contains('?');
        // The URL is not repeated, because it may have been given credentials.
        let prefix = Path::parse(prefix).ok().filter(|_| valid).ok_or_else(|| {
            Error::Usage(
                "an S3 destination is s3://BUCKET or s3://BUCKET/PREFIX, without empty, . or .. segments; credentials, region \
                 and endpoint come from the AWS_* variables"
                    .to_owned(),
            )
        })?;
        Ok(Self {
            store: client::build(bucket, env)?,
            bucket: bucket.into(),
            prefix,
        })
    }

    fn directory(&self, id: &BackupId) -> Path {
        self.prefix.clone().join(id.as_str())
    }

    fn path(&self, id: &BackupId, name: &str) -> Path {
        self.directory(id).join(name)
    }

    fn url(&self, path: &Path) -> String {
        format!("s3://{}/{path}", self.bucket)
    }

    fn failed(&self, action: &str, path: &Path, error: &object_store::Error) -> Error {
        client::classify(action, &self.url(path), error)
    }

    /// The names and lengths of a backup's objects, without anyone else's.
    async fn objects(&self, id: &BackupId) -> Result<BTreeMap<String, u64>, Error> {
        let directory = self.directory(id);
        let listing = self.store.list_with_delimiter(Some(&directory)).await;
        let listing = listing.map_err(|error| self.failed("list", &directory, &error))?;
        let ours = listing.objects.iter().filter_map(|object| {
            let name = object.location.filename()?;
            (name == STARTED_NAME || is_file_name(name)).then(|| (name.to_owned(), object.size))
        });
        Ok(ours.collect())
    }

    /// The length of an object, if it exists.
    async fn len(&self, path: &Path) -> Result<Option<u64>, Error> {
        match self.store.head(path).await {
            Ok(object) => Ok(Some(object.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", path, &error)),
        }
    }

    async fn manifest_len(&self, id: &BackupId) -> Result<u64, Error> {
        let len = self.len(&self.path(id, &file_name(None))).await?;
        len.ok_or_else(|| no_such_backup(self, id))
    }

    fn download(&self, path: Path, len: u64) -> Chunks<'static> {
        let this = self.clone();
        let ranges = stream::iter((0..len).step_by(RANGE_LEN)).map(move |start| {
            let this = this.clone();
            let path = path.clone();
            // A task of its own finishes the request while the reader is busy.
            joined(tokio::spawn(async move {
                match this
                    .store
                    .get_range(&path, start..len.min(start + RANGE_LEN as u64))
                    .await
                {
                    Err(object_store::Error::NotFound { .. }) => Err(corrupt(this.url(&path), "the object is missing")),
                    result => result.map_err(|error| this.failed("read", &path, &error)),
                }
            }))
        });
        ranges.buffered(RANGES_IN_FLIGHT).boxed()
    }

    async fn put(&self, path: &Path, payload: PutPayload) -> Result<(), Error> {
        let result = self.store.put(path, payload).await;
        result.map(drop).map_err(|error| self.failed("write", path, &error))
    }

    async fn delete(&self, id: &BackupId, names: impl IntoIterator<Item = String>) -> Result<(), Error> {
        let paths: Vec<_> = names.into_iter().map(|name| Ok(self.path(id, &name))).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("remove", &self.directory(id), &error)),
            }
        }
        Ok(())
    }
}

impl fmt::Display for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url(&self.prefix).trim_end_matches('/'))
    }
}

#[async_trait]
impl Destination for S3 {
    async fn begin(&self, id: &BackupId) -> Result<Box<dyn Upload>, Error> {
        if !self.objects(id).await?.is_empty() {
            return Err(already_exists(self, id));
        }
        self.put(&self.path(id, STARTED_NAME), PutPayload::new()).await?;
        Ok(Box::new(S3Upload {
            place: self.clone(),
            id: id.clone(),
            written: BTreeMap::from([(STARTED_NAME.to_owned(), 0)]),
        }))
    }

    async fn list(&self) -> Result<Vec<Stored>, Error> {
        let listing = self.store.list_with_delimiter(Some(&self.prefix)).await;
        let directories = listing
            .map_err(|error| self.failed("list", &self.prefix, &error))?
            .common_prefixes;
        let mut ids: Vec<BackupId> = directories
            .iter()
            .filter_map(|path| path.filename()?.parse().ok())
            .collect();
        ids.sort();
        let backups = stream::iter(ids).map(|id| async move {
            let objects = self.objects(&id).await?;
            let complete = objects.contains_key(&file_name(None));
            Ok::<_, Error>((!objects.is_empty()).then_some(Stored { id, complete }))
        });
        let backups: Vec<_> = backups.buffered(LISTINGS_IN_FLIGHT).try_collect().await?;
        Ok(backups.into_iter().flatten().collect())
    }

    async fn manifest(&self, id: &BackupId) -> Result<Vec<u8>, Error> {
        let len = self.manifest_len(id).await?;
        if len > MAX_MANIFEST_LEN as u64 {
            return Err(too_long(self.part(id, None), MAX_MANIFEST_LEN));
        }
        let chunks = self.download(self.path(id, &file_name(None)), len);
        chunks.map_ok(Vec::from).try_concat().await
    }

    async fn read(&self, id: &BackupId, shard: u16) -> Result<Batches<'static>, Error> {
        let chunks = self.read_file(id, shard).await?;
        shard_file::decode(self.part(id, Some(shard)), id, shard, chunks).await
    }

    async fn read_file(&self, id: &BackupId, number: u16) -> Result<Chunks<'static>, Error> {
        let path = self.path(id, &file_name(Some(number)));
        let part = self.part(id, Some(number));
        let (_, len) = tokio::try_join!(self.manifest_len(id), self.len(&path))?;
        let len = len.ok_or_else(|| corrupt(&part, "the object is missing"))?;
        Ok(self.download(path, len))
    }

    fn part(&self, id: &BackupId, shard: Option<u16>) -> String {
        self.url(&self.path(id, &file_name(shard)))
    }

    async fn recency(&self, id: &BackupId, shard: u16) -> Result<Vec<u8>, Error> {
        let path = self.path(id, &file_name(Some(recency_file(shard))));
        let (_, len) = tokio::try_join!(self.manifest_len(id), self.len(&path))?;
        let len = len.ok_or_else(|| corrupt(self.url(&path), "the object is missing"))?;
        if len > MAX_RECENCY_LEN as u64 {
            return Err(too_long(self.url(&path), MAX_RECENCY_LEN));
        }
        self.download(path, len).map_ok(Vec::from).try_concat().await
    }

    fn recency_part(&self, id: &BackupId, shard: u16) -> String {
        self.part(id, Some(recency_file(shard)))
    }

    async fn remove(&self, id: &BackupId) -> Result<(), Error> {
        self.delete(id, [STARTED_NAME.to_owned()]).await?;
        self.delete(id, [file_name(None)]).await?;
        self.delete(id, self.objects(id).await?.into_keys()).await
    }

    async fn protected(&self) -> Result<BTreeSet<BackupId>, Error> {
        let listing = self.store.list_with_delimiter(Some(&self.prefix)).await;
        let listing = listing.map_err(|error| self.failed("list", &self.prefix, &error))?;
        let names = listing.objects.iter().filter_map(|object| object.location.filename());
        Ok(names
            .filter_map(|name| name.strip_suffix(PROTECTED_SUFFIX)?.parse().ok())
            .collect())
    }

    async fn set_protected(&self, id: &BackupId, is_protected: bool) -> Result<(), Error> {
        let path = self.prefix.clone().join(format!("{id}{PROTECTED_SUFFIX}"));
        if is_protected {
            self.manifest_len(id).await?;
            return self.put(&path, PutPayload::new()).await;
        }
        match self.store.delete(&path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => self.manifest_len(id).await.map(drop),
            Err(error) => Err(self.failed("remove", &path, &error)),
        }
    }
}

struct S3Upload {
    place: S3,
    id: BackupId,
    /// The names and lengths of the objects so far.
    written: BTreeMap<String, u64>,
}

impl S3Upload {
    async fn is_intact(&self) -> Result<bool, Error> {
        let objects = self.place.objects(&self.id).await?;
        Ok(self.written.iter().all(|(name, len)| objects.get(name) == Some(len)))
    }
}

#[async_trait]
impl Upload for S3Upload {
    async fn write_items(&mut self, shard: u16, entries: Items<'_>) -> Result<(), Error> {
        let chunks = shard_file::encode(&self.id, shard, entries);
        self.write_file(shard, chunks).await
    }

    async fn write_file(&mut self, number: u16, chunks: Chunks<'_>) -> Result<(), Error> {
        let name = file_name(Some(number));
        let len = writer::write(&self.place, &self.place.path(&self.id, &name), chunks).await?;
        self.written.insert(name, len);
        Ok(())
    }

    async fn write_recency(&mut self, shard: u16, levels: Vec<u8>) -> Result<(), Error> {
        let path = self.place.path(&self.id, &file_name(Some(recency_file(shard))));
        let chunks = stream::iter([Ok(levels.into())]).boxed();
        writer::write(&self.place, &path, chunks).await.map(drop)
    }

    async fn commit(self: Box<Self>, manifest: Vec<u8>) -> Result<(), Error> {
        check_manifest(&manifest)?;
        let place = &self.place;
        let id = &self.id;
        if self.is_intact().await? {
            place.put(&place.path(id, &file_name(None)), manifest.into()).await?;
            if self.is_intact().await? {
                return Ok(());
            }
            place.delete(id, [file_name(None)]).await?;
        }
        Err(removed_meanwhile(place, id))
    }
}
