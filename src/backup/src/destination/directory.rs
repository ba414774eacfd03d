//! Backups in a directory.
//!
//! A backup is written as `ID.partial/`, and is complete once that is renamed to `ID/`. Every file is synced before the rename, and
//! the parent after it. Removal renames it back first. Only names that this module gives are ever removed, and what it creates is
//! accessible to the owner alone, and ignored by Git. The empty file `ID/protected` protects a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use generation_health::BackupId;

use super::common::{
    BATCH_LEN, MAX_MANIFEST_LEN, MAX_RECENCY_LEN, already_exists, blocking, check_manifest, corrupt, file_name,
    is_file_name, no_such_backup, recency_file, removed_meanwhile, too_long,
};
use super::{Batches, Chunks, Destination, Items, Stored, Upload, shard_file};
use crate::{Error, gitignore};

/// How long one step on the file system may take. A network file system can hang for ever.
const IO_TIMEOUT: Duration = Duration::from_mins(5);
/// A file is synced whenever it has grown by this much, which bounds the dirty pages and the time of one sync.
const SYNC_LEN: usize = 64 << 20;
const PARTIAL_SUFFIX: &str = ".partial";
/// Marks a shard's file until all of it is written.
const TEMPORARY_SUFFIX: &str = ".tmp";
const PROTECTED_NAME: &str = "protected";

/// The directory that holds the backups.
#[derive(Clone)]
pub(super) struct Directory {
    root: Arc<Path>,
}

impl Directory {
    pub(super) fn new(root: &Path) -> Self {
        Self { root: root.into() }
    }

    fn complete(&self, id: &BackupId) -> PathBuf {
        self.root.join(id.as_str())
    }

    fn partial(&self, id: &BackupId) -> PathBuf {
        self.root.join(format!("{id}{PARTIAL_SUFFIX}"))
    }

    /// Runs blocking `work` off the runtime, within [`IO_TIMEOUT`].
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let this = self.clone();
        let result = tokio::time::timeout(IO_TIMEOUT, blocking(move || work(&this))).await;
        result.unwrap_or_else(|_| {
            Err(Error::Unavailable(format!(
                "{self} has not answered for {} s; check its disk or mount",
                IO_TIMEOUT.as_secs()
            )))
        })
    }

    /// Opens a file of a complete backup.
    fn open(&self, id: &BackupId, shard: Option<u16>) -> Result<(File, PathBuf), Error> {
        let directory = self.complete(id);
        let path = directory.join(file_name(shard));
        match File::open(&path) {
            Ok(file) => Ok((file, path)),
            Err(error) if !is_absent(&error) => Err(failed("open", &path)(error)),
            Err(_) if directory.is_dir() => Err(corrupt(path.display(), "the file is missing")),
            Err(_) => Err(no_such_backup(self, id)),
        }
    }

    /// Reads a file of a complete backup that has at most `limit_bytes`.
    async fn read_whole(&self, id: &BackupId, number: Option<u16>, limit_bytes: usize) -> Result<Vec<u8>, Error> {
        let id = id.clone();
        self.run(move |this| {
            let (file, path) = this.open(&id, number)?;
            let bytes = read_up_to(&file, limit_bytes + 1).map_err(failed("read", &path))?;
            if bytes.len() > limit_bytes {
                return Err(too_long(path.display(), limit_bytes));
            }
            Ok(bytes)
        })
        .await
    }

    fn list_blocking(&self) -> Result<Vec<Stored>, Error> {
        let mut backups = BTreeMap::<BackupId, bool>::new();
        for name in names(&self.root)? {
            let partial = name.strip_suffix(PARTIAL_SUFFIX);
            let Ok(id) = partial.unwrap_or(&name).parse() else {
                continue;
            };
            let path = self.root.join(&name);
            // A removed backup leaves its directory behind if someone else's files are in it.
            let only_foreign = |names: Vec<String>| !names.is_empty() && !names.iter().any(|name| is_ours(name));
            if is_directory(&path)? && !(partial.is_some() && names(&path).is_ok_and(only_foreign)) {
                *backups.entry(id).or_default() |= partial.is_none();
            }
        }
        Ok(backups
            .into_iter()
            .map(|(id, complete)| Stored { id, complete })
            .collect())
    }

    fn protected_blocking(&self) -> Result<BTreeSet<BackupId>, Error> {
        let mut protected = BTreeSet::new();
        for Stored { id, .. } in self.list_blocking()? {
            let path = self.complete(&id).join(PROTECTED_NAME);
            match fs::symlink_metadata(&path) {
                Ok(_) => protected.extend([id]),
                // Whoever cannot look into a backup cannot remove its files either.
                Err(error) if is_absent(&error) || error.kind() == ErrorKind::PermissionDenied => {}
                Err(error) => return Err(failed("inspect", &path)(error)),
            }
        }
        Ok(protected)
    }

    fn set_protected_blocking(&self, id: &BackupId, is_protected: bool) -> Result<(), Error> {
        let directory = self.complete(id);
        if !is_directory(&directory)? {
            return Err(no_such_backup(self, id));
        }
        let path = directory.join(PROTECTED_NAME);
        if is_protected {
            match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => drop(created.map_err(failed("create", &path))?),
            }
        } else {
            unless_absent(fs::remove_file(&path)).map_err(failed("remove", &path))?;
        }
        sync_directory(&directory)
    }

    fn remove_blocking(&self, id: &BackupId) -> Result<(), Error> {
        let complete = self.complete(id);
        let partial = self.partial(id);
        clear(&partial)?;
        if is_directory(&complete)? {
            // The rename needs no access to the backup itself, and would hide one that is not ours to remove.
            names(&complete)?;
            unless_absent(fs::rename(&complete, &partial)).map_err(failed("rename", &complete))?;
            sync_directory(&self.root)?;
            clear(&partial)?;
        }
        Ok(())
    }
}

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.root.display().fmt(f)
    }
}

#[async_trait]
impl Destination for Directory {
    async fn begin(&self, id: &BackupId) -> Result<Box<dyn Upload>, Error> {
        let id = id.clone();
        self.run(move |this| {
            create_directories(&this.root)?;
            let partial = this.partial(&id);
            let create = || gitignore::create_directory(&partial, 0o700).map_err(failed("create", &partial));
            if partial.exists() || this.complete(&id).exists() || !create()? {
                return Err(already_exists(this, &id));
            }
            Ok(Box::new(DirectoryUpload {
                directory: this.clone(),
                id,
                written: BTreeSet::new(),
            }) as Box<dyn Upload>)
        })
        .await
    }

    async fn list(&self) -> Result<Vec<Stored>, Error> {
        self.run(Self::list_blocking).await
    }

    async fn manifest(&self, id: &BackupId) -> Result<Vec<u8>, Error> {
        self.read_whole(id, None, MAX_MANIFEST_LEN).await
    }

    async fn read(&self, id: &BackupId, shard: u16) -> Result<Batches<'static>, Error> {
        let chunks = self.read_file(id, shard).await?;
        shard_file::decode(self.part(id, Some(shard)), id, shard, chunks).await
    }

    async fn read_file(&self, id: &BackupId, number: u16) -> Result<Chunks<'static>, Error> {
        let owned_id = id.clone();
        let (file, path) = self.run(move |this| this.open(&owned_id, Some(number))).await?;
        let chunks = stream::try_unfold((self.clone(), file, path), |(this, file, path)| async move {
            this.run(move |this| {
                let chunk = read_up_to(&file, BATCH_LEN).map_err(failed("read", &path))?;
                Ok((!chunk.is_empty()).then(|| (Bytes::from(chunk), (this.clone(), file, path))))
            })
            .await
        });
        Ok(chunks.boxed())
    }

    fn part(&self, id: &BackupId, shard: Option<u16>) -> String {
        self.complete(id).join(file_name(shard)).display().to_string()
    }

    async fn recency(&self, id: &BackupId, shard: u16) -> Result<Vec<u8>, Error> {
        self.read_whole(id, Some(recency_file(shard)), MAX_RECENCY_LEN).await
    }

    fn recency_part(&self, id: &BackupId, shard: u16) -> String {
        self.part(id, Some(recency_file(shard)))
    }

    async fn remove(&self, id: &BackupId) -> Result<(), Error> {
        let id = id.clone();
        self.run(move |this| this.remove_blocking(&id)).await
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.root)
    }

    async fn protected(&self) -> Result<BTreeSet<BackupId>, Error> {
        self.run(Self::protected_blocking).await
    }

    async fn set_protected(&self, id: &BackupId, is_protected: bool) -> Result<(), Error> {
        let id = id.clone();
        self.run(move |this| this.set_protected_blocking(&id, is_protected))
            .await
    }
}

struct DirectoryUpload {
    directory: Directory,
    id: BackupId,
    written: BTreeSet<u16>,
}

impl DirectoryUpload {
    /// Writes and syncs a new file.
    async fn write_new(&self, path: &Path, mut chunks: Chunks<'_>) -> Result<(), Error> {
        let directory = &self.directory;
        let path = Arc::<Path>::from(path);
        let created = Arc::clone(&path);
        let file = Arc::new(directory.run(move |_| create_file(&created)).await?);
        let mut unsynced_len = 0;
        let mut next = chunks.try_next().await?;
        while let Some(chunk) = next {
            unsynced_len += chunk.len();
            let sync = unsynced_len >= SYNC_LEN;
            unsynced_len %= SYNC_LEN;
            let file = Arc::clone(&file);
            let path = Arc::clone(&path);
            let write = directory.run(move |_| {
                (&*file).write_all(&chunk).map_err(failed("write", &path))?;
                if sync {
                    file.sync_data().map_err(failed("sync", &path))?;
                }
                Ok(())
            });
            ((), next) = tokio::try_join!(write, chunks.try_next())?;
        }
        directory
            .run(move |_| file.sync_all().map_err(failed("sync", &path)))
            .await
    }

    fn commit_blocking(&self, manifest: &[u8]) -> Result<(), Error> {
        let partial = self.directory.partial(&self.id);
        let complete = self.directory.complete(&self.id);
        let path = partial.join(file_name(None));
        let mut file = create_file(&path)?;
        file.write_all(manifest).map_err(failed("write", &path))?;
        file.sync_all().map_err(failed("sync", &path))?;
        sync_directory(&partial)?;
        self.check_files(&partial)?;
        fs::rename(&partial, &complete).map_err(failed("rename", &partial))?;
        // A removal may have taken files between the check and the rename. It finds none after it.
        if let Err(error) = self.check_files(&complete) {
            self.directory.remove_blocking(&self.id)?;
            return Err(error);
        }
        sync_directory(&self.directory.root)
    }

    fn check_files(&self, directory: &Path) -> Result<(), Error> {
        for shard in self.written.iter().copied().map(Some).chain([None]) {
            let path = directory.join(file_name(shard));
            fs::metadata(&path).map_err(failed("find", &path))?;
        }
        Ok(())
    }

    /// A file of a backup in progress is absent only if the backup was removed.
    fn explain(directory: &Directory, id: &BackupId, error: Error) -> Error {
        match error {
            Error::NotFound(_) => removed_meanwhile(directory, id),
            other => other,
        }
    }
}

#[async_trait]
impl Upload for DirectoryUpload {
    async fn write_items(&mut self, shard: u16, entries: Items<'_>) -> Result<(), Error> {
        let chunks = shard_file::encode(&self.id, shard, entries);
        self.write_file(shard, chunks).await
    }

    async fn write_file(&mut self, number: u16, chunks: Chunks<'_>) -> Result<(), Error> {
        let path = self.directory.partial(&self.id).join(file_name(Some(number)));
        let temporary = path.with_file_name(file_name(Some(number)) + TEMPORARY_SUFFIX);
        let mut source_failed = false;
        let chunks = chunks.inspect_err(|_| source_failed = true);
        let result = self.write_new(&temporary, chunks.boxed()).await;
        let keep = result.is_ok();
        let finish = self.directory.run(move |_| {
            if keep {
                fs::rename(&temporary, &path).map_err(failed("rename", &temporary))
            } else {
                fs::remove_file(&temporary).map_err(failed("remove", &temporary))
            }
        });
        match result.and(finish.await) {
            Ok(()) => {
                self.written.insert(number);
                Ok(())
            }
            Err(error) if source_failed => Err(error),
            Err(error) => Err(Self::explain(&self.directory, &self.id, error)),
        }
    }

    async fn write_recency(&mut self, shard: u16, levels: Vec<u8>) -> Result<(), Error> {
        let name = file_name(Some(recency_file(shard)));
        let path = self.directory.partial(&self.id).join(name);
        let written = self.write_new(&path, stream::iter([Ok(levels.into())]).boxed()).await;
        written.map_err(|error| Self::explain(&self.directory, &self.id, error))
    }

    async fn commit(self: Box<Self>, manifest: Vec<u8>) -> Result<(), Error> {
        check_manifest(&manifest)?;
        let directory = self.directory.clone();
        let commit = move |directory: &Directory| {
            self.commit_blocking(&manifest)
                .map_err(|error| Self::explain(directory, &self.id, error))
        };
        directory.run(commit).await
    }
}

/// Creates a file anew, so that a write of an abandoned attempt cannot reach it.
fn create_file(path: &Path) -> Result<File, Error> {
    unless_absent(fs::remove_file(path)).map_err(failed("replace", path))?;
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(failed("create", path))
}

/// Creates a directory and its missing ancestors, durably.
fn create_directories(path: &Path) -> Result<(), Error> {
    let path = std::path::absolute(path).map_err(failed("find", path))?;
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
    created.map_err(failed("create the directory", &path))?;
    path.ancestors().skip(1).take(missing).try_for_each(sync_directory)
}

fn sync_directory(path: &Path) -> Result<(), Error> {
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(failed("sync", path))
}

/// Removes our files from a directory, and then the directory if that leaves it empty.
fn clear(directory: &Path) -> Result<(), Error> {
    if !is_directory(directory)? {
        return Ok(());
    }
    for name in names(directory)?.iter().filter(|name| is_ours(name)) {
        let path = directory.join(name);
        unless_absent(fs::remove_file(&path)).map_err(failed("remove", &path))?;
    }
    match unless_absent(fs::remove_dir(directory)) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        result => result.map_err(failed("remove", directory)),
    }
}

fn is_ours(name: &str) -> bool {
    [PROTECTED_NAME, gitignore::FILE].contains(&name)
        || is_file_name(name.strip_suffix(TEMPORARY_SUFFIX).unwrap_or(name))
}

/// The names in a directory. One that does not exist has none.
fn names(directory: &Path) -> Result<Vec<String>, Error> {
    let names = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect()
        }),
    };
    names.map_err(failed("list", directory))
}

/// Whether `path` is a directory itself. A symbolic link is someone else's.
fn is_directory(path: &Path) -> Result<bool, Error> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => Ok(metadata.is_dir()),
        Err(error) if is_absent(&error) => Ok(false),
        Err(error) => Err(failed("inspect", path)(error)),
    }
}

fn read_up_to(file: &File, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len.min(BATCH_LEN));
    file.take(len as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn unless_absent(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_absent(&error) { Ok(()) } else { Err(error) })
}

fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Error + 'a {
    move |error| {
        let message = format!("cannot {action} {}: {error}", path.display());
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge => Error::Refused(format!(
                "{message}; make room, for example with `generation backup prune`"
            )),
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                Error::Refused(format!("{message}; check the owner, the permissions and the mount"))
            }
            ErrorKind::NotADirectory | ErrorKind::AlreadyExists | ErrorKind::InvalidFilename => {
                Error::Usage(format!("{message}; the destination must be a directory"))
            }
            ErrorKind::IsADirectory => corrupt(path.display(), "it is a directory, not a file"),
            ErrorKind::NotFound => Error::NotFound(message),
            _ => Error::Unavailable(message),
        }
    }
}
