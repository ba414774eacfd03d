//! A node's data directory: held by one process, and remembering who it was made for.
//!
//! Files of one line: `lock` (the process that holds it), `durability`, `identity`, `epoch`, `generation`, `secret`, `layout`, `address`. What cores keep lies in
//! directories of their own beside them and says itself whose it is.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use generation_env::types::host::Layout;
use rustix::fs::Access;

use generation_backup::gitignore;

use crate::config::Durability;

/// Patterns of the names that hold entries or a secret: the directories of cores, also removed and discarded ones, and one file.
const PRIVATE: [&str; 3] = ["core-[0-9]*", "*-core-[0-9]*", "secret"];

/// Name of the file with the last epoch taken.
const EPOCH: &str = "epoch";

/// The last epoch that a node in this directory took, whoever holds it; `None` where that cannot be said.
pub fn epoch_taken(directory: &Path) -> Option<u32> {
    read(&directory.join(EPOCH)).ok()??.parse().ok()
}

/// The identity of a directory, whoever holds it; `None` where that cannot be said.
pub fn identity_of(directory: &Path) -> Option<u128> {
    u128::from_str_radix(&read(&directory.join("identity")).ok()??, 16).ok()
}

/// The layout that the node in this directory has adopted from its cluster, if it has.
pub fn layout_of(directory: &Path) -> Result<Option<Layout>, DirectoryError> {
    let path = directory.join("layout");
    if !path.exists() {
        return Ok(None);
    }
    let text = read(&path)?.unwrap_or_default();
    let layout = text.split_once(' ').and_then(|(shards, epoch)| {
        let shards = shards.parse().ok()?;
        let epoch = epoch.parse().ok()?;
        (shards > 0 && epoch > 0).then_some(Layout { shards, epoch })
    });
    layout.map(Some).ok_or(DirectoryError::Layout { path, text })
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process serves from it.
    #[error("{} is in use by the process with id {pid}; stop that process, or use another directory", .path.display())]
    Held {
        /// The directory.
        path: PathBuf,
        /// The process, as it wrote itself down.
        pid: String,
    },
    /// It cannot be written.
    #[error("{}: {error}; the user that runs the server must be able to write there, or set another data directory", .path.display())]
    NotWritable {
        /// The directory or the file in it.
        path: PathBuf,
        /// What the system said.
        error: io::Error,
    },
    /// It was made for another durability.
    #[error(
        "{} was created with durability = \"{}\", but \"{}\" is configured; change it back, or use another data directory", .path.display(),
        .made.name(), .asked.name()
    )]
    Durability {
        /// The directory.
        path: PathBuf,
        /// What it was made with.
        made: Durability,
        /// What is configured.
        asked: Durability,
    },
    /// The durability's file holds something else.
    #[error("{}: `{text}` is neither sync nor memory; restore the file", .path.display())]
    UnknownDurability {
        /// The file.
        path: PathBuf,
        /// What it holds.
        text: String,
    },
    /// The identity's file holds something else.
    #[error("{}: `{text}` is not an identity of 32 hexadecimal digits; restore the file, or remove the whole directory", .path.display())]
    Identity {
        /// The file.
        path: PathBuf,
        /// What it holds.
        text: String,
    },
    /// The generation's file holds something else.
    #[error("{}: `{text}` is not a generation; restore the file, or remove it if this machine's clock was never set back", .path.display())]
    Generation {
        /// The file.
        path: PathBuf,
        /// What it holds.
        text: String,
    },
    /// The layout's file holds something else.
    #[error("{}: `{text}` is not a shard count and an epoch; restore the file, or rejoin with an empty directory", .path.display())]
    Layout {
        /// The file.
        path: PathBuf,
        /// What it holds.
        text: String,
    },
    /// The epoch's file holds something else.
    #[error("{}: `{text}` is not an epoch; restore the file, or remove it if no client has seen this node", .path.display())]
    Epoch {
        /// The file.
        path: PathBuf,
        /// What it holds.
        text: String,
    },
}

/// A data directory that this process holds. Let go when dropped, and by the system when the process dies.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    /// `None` in a dry run, which writes nothing.
    lock: Option<File>,
}

impl DataDirectory {
    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the directory if it does not exist, for this user alone, and locks it. Git ignores the data in it.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |error| DirectoryError::NotWritable { path, error }
        };
        gitignore::create_directory(path, 0o700).map_err(at(path))?;
        // A member must be able to restart on a full disk.
        if let Err(error) = gitignore::add(path, &PRIVATE) {
            tracing::warn!(path = %path.display(), %error, "Git does not ignore the data directory");
        }
        let file = path.join("lock");
        let mut lock = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&file)
            .map_err(at(&file))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(held(path)),
            Err(TryLockError::Error(error)) => return Err(at(&file)(error)),
        }
        lock.set_len(0).map_err(at(&file))?;
        writeln!(lock, "{}", std::process::id()).map_err(at(&file))?;
        Ok(Self {
            path: path.to_owned(),
            lock: Some(lock),
        })
    }

    /// Fails where [`DataDirectory::open`] would, but creates nothing. The methods of the result check and answer as usual, and write nothing.
    pub fn dry_run(path: &Path) -> Result<Self, DirectoryError> {
        let lock = path.join("lock");
        let exists = |path: &&Path| path.symlink_metadata().is_ok();
        let nearest = path.ancestors().find(exists).unwrap_or(Path::new("."));
        let not_writable = |path: &Path, error| DirectoryError::NotWritable {
            path: path.to_owned(),
            error,
        };
        // The dot makes a plain file fail too.
        rustix::fs::access(nearest.join("."), Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|error| not_writable(path, error.into()))?;
        match File::options().read(true).write(true).open(&lock) {
            Ok(file) if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) => Err(held(path)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(not_writable(&lock, error)),
            _ => Ok(Self {
                path: path.to_owned(),
                lock: None,
            }),
        }
    }

    /// Remembers what acknowledged means here, and refuses a directory that was made for something else: what lies in it would
    /// be passed over in silence, or taken for more than it is.
    pub fn made_for(&self, asked: Durability) -> Result<(), DirectoryError> {
        let path = self.path.join("durability");
        let Some(text) = read(&path)? else {
            return self.keep(&path, asked.name());
        };
        let known = [Durability::Sync, Durability::Memory, Durability::Cache];
        match known.into_iter().find(|durability| durability.name() == text) {
            Some(made) if made == asked => Ok(()),
            Some(made) => {
                let path = self.path.clone();
                Err(DirectoryError::Durability { path, made, asked })
            }
            None => Err(DirectoryError::UnknownDurability { path, text }),
        }
    }

    /// Deletes the directories of cores that the node has no more, whose shards have moved to the others.
    pub fn delete_removed_cores(&self) {
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let is_removed = entry
                .file_name()
                .to_string_lossy()
                .starts_with(generation_env::types::paths::REMOVED_CORE_PREFIX);
            if is_removed && let Err(error) = fs::remove_dir_all(entry.path()) {
                tracing::warn!(path = %entry.path().display(), %error, "cannot delete the directory of a removed core");
            }
        }
    }

    /// Takes the next epoch: larger than any before and at least `least`, durably. A node that keeps nothing begins with empty
    /// shards, and clients must not take its map for the one they know.
    pub fn next_epoch(&self, least: u32) -> Result<u32, DirectoryError> {
        let next = self.last_epoch()?.map_or(1, |last| last.saturating_add(1));
        let epoch = next.max(now_s()).max(least);
        self.keep(&self.path.join(EPOCH), &epoch.to_string())?;
        Ok(epoch)
    }

    /// The epoch taken when the directory was made: of a node whose shards outlive it.
    pub fn first_epoch(&self) -> Result<u32, DirectoryError> {
        match self.last_epoch()? {
            Some(epoch) => Ok(epoch),
            None => self.next_epoch(1),
        }
    }

    fn last_epoch(&self) -> Result<Option<u32>, DirectoryError> {
        let path = self.path.join(EPOCH);
        let Some(text) = read(&path)? else {
            return Ok(None);
        };
        match text.parse() {
            Ok(epoch) => Ok(Some(epoch)),
            Err(_) => Err(DirectoryError::Epoch { path, text }),
        }
    }

    /// Takes the next generation: larger than any before, durably, and larger than the clock if that is right. A thousand are left free
    /// behind each, for what starts again within the process.
    pub fn next_generation(&self) -> Result<u64, DirectoryError> {
        let path = self.path.join("generation");
        let last = match read(&path)? {
            None => 0,
            Some(text) => match text.parse::<u64>() {
                Ok(last) => last,
                Err(_) => return Err(DirectoryError::Generation { path, text }),
            },
        };
        let generation = last.saturating_add(1_000).max(now_ms());
        self.keep(&path, &generation.to_string())?;
        Ok(generation)
    }

    /// The directory's own identity, drawn when it was made. Other nodes see by it that a node has lost what it had.
    pub fn identity(&self) -> Result<u128, DirectoryError> {
        let path = self.path.join("identity");
        if let Some(text) = read(&path)? {
            let identity = u128::from_str_radix(&text, 16).ok().filter(|_| text.len() == 32);
            return identity.ok_or(DirectoryError::Identity { path, text });
        }
        let identity = draw(&path)?;
        self.keep(&path, &format!("{identity:032x}"))?;
        Ok(identity)
    }

    /// Key material that outlives the process, readable by its user alone. By it a node that was started again can tell those who were
    /// connected before that it knows nothing of their connections (RFC 9000, section 10.3), instead of letting them wait for an answer.
    pub fn secret(&self) -> Result<[u8; 32], DirectoryError> {
        let path = self.path.join("secret");
        let kept = read(&path)?.and_then(|text| {
            let (low, high) = text.split_at_checked(32)?;
            let half = |text: &str| u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
            Some([half(low)?, half(high)?])
        });
        let halves = if let Some(halves) = kept {
            halves
        } else {
            // One that cannot be read is worth no more than none: all that is lost with it is that haste.
            let halves = [draw(&path)?, draw(&path)?];
            self.keep(&path, &halves.map(|half| format!("{half:032x}")).concat())?;
            halves
        };
        let mut secret = [0; 32];
        for (bytes, half) in secret.as_chunks_mut::<16>().0.iter_mut().zip(halves) {
            *bytes = half.to_le_bytes();
        }
        Ok(secret)
    }

    /// Stores the layout that the node starts with from now on.
    pub fn keep_layout(&self, Layout { shards, epoch }: Layout) -> Result<(), DirectoryError> {
        self.keep(&self.path.join("layout"), &format!("{shards} {epoch}"))
    }

    /// Removes the stored layout.
    pub fn forget_layout(&self) -> Result<(), DirectoryError> {
        let path = self.path.join("layout");
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DirectoryError::NotWritable { path, error }),
            _ => Ok(()),
        }
    }

    /// The address that the node's advertised name last resolved to.
    pub fn last_address(&self) -> Option<SocketAddr> {
        read(&self.path.join("address")).ok()??.parse().ok()
    }

    /// Stores it.
    pub fn keep_address(&self, addr: SocketAddr) -> Result<(), DirectoryError> {
        self.keep(&self.path.join("address"), &addr.to_string())
    }

    /// Writes a file of one line durably, in place of the one before. Only this process's user can read it.
    fn keep(&self, path: &Path, line: &str) -> Result<(), DirectoryError> {
        if self.lock.is_none() {
            return Ok(());
        }
        let text = format!("{line}\n");
        let written = self.replace(path, &text).or_else(|error| match error.kind() {
            // A member must be able to restart on a full disk, because it may be needed for a majority.
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => overwrite(path, &text).map_err(|_| error),
            _ => Err(error),
        });
        written.map_err(|error| DirectoryError::NotWritable {
            path: path.to_owned(),
            error,
        })
    }

    fn replace(&self, path: &Path, text: &str) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.path)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(&self.path)?.sync_all()
    }
}

/// Overwrites a file of the same length, which takes no new block. It is atomic because the text is shorter than a sector.
fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    if file.metadata()?.len() != text.len() as u64 {
        return Err(io::ErrorKind::StorageFull.into());
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn held(directory: &Path) -> DirectoryError {
    let pid = fs::read_to_string(directory.join("lock")).unwrap_or_default();
    let pid = pid.trim();
    DirectoryError::Held {
        path: directory.to_owned(),
        pid: if pid.is_empty() { "unknown" } else { pid }.to_owned(),
    }
}

/// A random number for the file at `path`.
fn draw(path: &Path) -> Result<u128, DirectoryError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| DirectoryError::NotWritable {
        path: path.to_owned(),
        error: io::Error::other(error.to_string()),
    })?;
    Ok(u128::from_le_bytes(bytes))
}

/// Reads a file of one line; `None` if there is none.
fn read(path: &Path) -> Result<Option<String>, DirectoryError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DirectoryError::NotWritable {
            path: path.to_owned(),
            error,
        }),
    }
}

/// Seconds since the Unix epoch: a floor for epochs, so that a directory that was thrown away and made again does not start over.
fn now_s() -> u32 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| u32::try_from(since.as_secs()).unwrap_or(u32::MAX - 1))
}

/// Milliseconds since the Unix epoch: a floor for generations.
fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn generations_grow_though_the_clock_is_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let held = DataDirectory::open(directory.path()).unwrap();
        let before = now_ms();
        let first = held.next_generation().unwrap();
        assert!(first >= before);
        assert!(held.next_generation().unwrap() >= first + 1_000);
        let ahead = first + (1 << 40);
        fs::write(directory.path().join("generation"), ahead.to_string()).unwrap();
        assert_eq!(held.next_generation().unwrap(), ahead + 1_000);
        fs::write(directory.path().join("generation"), "x").unwrap();
        assert!(matches!(held.next_generation(), Err(DirectoryError::Generation { .. })));
    }

    #[test]
    fn a_directory_is_held_by_one_and_its_epochs_grow() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new");
        let held = DataDirectory::open(&path).unwrap();
        let epochs: Vec<u32> = (0..3).map(|_| held.next_epoch(0).unwrap()).collect();
        assert!(epochs.is_sorted_by(|a, b| a < b), "{epochs:?}");
        let error = DataDirectory::open(&path).unwrap_err().to_string();
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        drop(held);
        let held = DataDirectory::open(&path).unwrap();
        assert!(held.next_epoch(0).unwrap() > epochs[2]);
        let last = held.first_epoch().unwrap();
        assert_eq!(held.first_epoch().unwrap(), last);
        assert_eq!(held.next_epoch(last + 1000).unwrap(), last + 1000);
        let identity = held.identity().unwrap();
        assert_eq!(held.identity().unwrap(), identity);
        let other = DataDirectory::open(&directory.path().join("other")).unwrap();
        assert_ne!(other.identity().unwrap(), identity);
        fs::write(path.join("identity"), "12").unwrap();
        assert!(matches!(held.identity(), Err(DirectoryError::Identity { .. })));
        fs::write(path.join("epoch"), "x").unwrap();
        assert!(matches!(held.next_epoch(0), Err(DirectoryError::Epoch { .. })));
    }

    #[test]
    fn a_secret_outlives_the_process_and_is_its_users_alone() {
        let directory = tempfile::tempdir().unwrap();
        let held = DataDirectory::open(directory.path()).unwrap();
        let secret = held.secret().unwrap();
        drop(held);
        let held = DataDirectory::open(directory.path()).unwrap();
        assert_eq!(held.secret().unwrap(), secret);
        let file = directory.path().join("secret");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        for damaged in ["", "12", "\u{e9}"] {
            fs::write(&file, damaged.repeat(32)).unwrap();
            let other = held.secret().unwrap();
            assert_ne!(other, secret);
            assert_eq!(held.secret().unwrap(), other, "it was drawn again and kept");
        }
    }

    #[test]
    fn a_directory_serves_the_durability_it_was_made_for() {
        let directory = tempfile::tempdir().unwrap();
        let held = DataDirectory::open(directory.path()).unwrap();
        held.made_for(Durability::Sync).unwrap();
        held.made_for(Durability::Sync).unwrap();
        let error = held.made_for(Durability::Memory).unwrap_err().to_string();
        assert!(error.contains("durability = \"sync\", but \"memory\""), "{error}");
        fs::write(directory.path().join("durability"), "tape").unwrap();
        let error = held.made_for(Durability::Sync).unwrap_err().to_string();
        assert!(error.contains("`tape`"), "{error}");
    }
}
