//! Notices that the file system of a schedule's directory is no longer mounted.
//!
//! The directory's path then leads to the disk below the mount point, on which a backup would succeed. So each node records the file
//! system in its own data directory, also while another node takes the backups. It records the mount point and the type, because the
//! number of a device can change with every mount. The type shows the loss in a container, whose mount points stay.

use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::destination::common::blocking;

/// The name of the record in the data directory.
const RECORD: &str = "backup-volume";

/// How long a check may take. A network file system can hang for ever.
const TIMEOUT: Duration = Duration::from_mins(5);

/// The file system that holds a directory, or would hold it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Volume {
    directory: PathBuf,
    mount_point: PathBuf,
    /// The `f_type` of `statfs`, in hexadecimal.
    kind: String,
}

impl Volume {
    fn of(directory: &Path) -> io::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let mut nearest = PathBuf::from("/");
        for ancestor in directory.ancestors() {
            if ancestor.try_exists()? {
                nearest = ancestor.canonicalize()?;
                break;
            }
        }
        // First, because it starts an automatic mount.
        let kind = format!("{:x}", rustix::fs::statfs(&nearest)?.f_type);
        let device = nearest.metadata()?.dev();
        let is_on_device = |path: &&Path| path.metadata().is_ok_and(|metadata| metadata.dev() == device);
        let mount_point = nearest.ancestors().take_while(is_on_device).last().unwrap_or(&nearest);
        Ok(Self {
            mount_point: mount_point.to_owned(),
            directory,
            kind,
        })
    }

    /// Whether the directory has lost the file system `recorded`. One that is mounted below that is a new place for the backups.
    fn has_lost(&self, recorded: &Self) -> bool {
        let is_below = self.mount_point != recorded.mount_point && self.mount_point.starts_with(&recorded.mount_point);
        self.directory == recorded.directory && self != recorded && !is_below
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(data_dir)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.as_file().sync_all()?;
        file.persist(data_dir.join(RECORD))?;
        std::fs::File::open(data_dir)?.sync_all()
    }
}

/// Fails if `directory` has lost the file system that `data_dir` records. Otherwise records the one that it has.
pub(crate) async fn check(directory: &Path, data_dir: &Path) -> Result<(), Error> {
    let paths = [directory, data_dir].map(Path::to_owned);
    let checked = tokio::time::timeout(TIMEOUT, blocking(move || check_blocking(&paths[0], &paths[1]))).await;
    checked.unwrap_or_else(|_| Err(unavailable(directory, &io::ErrorKind::TimedOut.into())))
}

fn check_blocking(directory: &Path, data_dir: &Path) -> Result<(), Error> {
    let current = Volume::of(directory).map_err(|error| unavailable(directory, &error))?;
    let path = data_dir.join(RECORD);
    let recorded = std::fs::read(&path).ok();
    match recorded.and_then(|bytes| serde_json::from_slice::<Volume>(&bytes).ok()) {
        Some(recorded) if recorded == current => {}
        Some(recorded) if current.has_lost(&recorded) => {
            return Err(Error::Unavailable(format!(
                "the file system of {} is no longer mounted at {}; mount it, or if the directory has moved on purpose, delete {} on \
                 each node",
                directory.display(),
                recorded.mount_point.display(),
                path.display()
            )));
        }
        // A node whose own disk is full can still take backups.
        _ => {
            if let Err(error) = current.write(data_dir) {
                tracing::warn!(path = %path.display(), %error, "cannot record the file system of the backups");
            }
        }
    }
    Ok(())
}

fn unavailable(directory: &Path, error: &io::Error) -> Error {
    Error::Unavailable(format!(
        "cannot inspect {}: {error}; check the path, its permissions and the mount",
        directory.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_mount_or_a_new_directory_changes_the_volume_without_a_loss() {
        let volume = |directory: &str, mount_point: &str, kind: &str| Volume {
            directory: directory.into(),
            mount_point: mount_point.into(),
            kind: kind.to_owned(),
        };
        let recorded = volume("/nas/backups", "/nas", "6969");
        assert!(volume("/nas/backups", "/", "6969").has_lost(&recorded));
        assert!(volume("/nas/backups", "/nas", "ef53").has_lost(&recorded));
        assert!(!recorded.has_lost(&recorded));
        assert!(!volume("/nas/backups", "/nas/backups", "ef53").has_lost(&recorded));
        assert!(!volume("/var/backups", "/", "ef53").has_lost(&recorded));
    }
}
