//! A disk that can hang.
//!
//! The node's file system is in a file of a second one. Freezing the second makes writes hang below the node's file system, as a device
//! does. A process that waits for a frozen file system cannot be killed, so `tests/faults/soak` thaws it if this program is killed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use generation_cluster_load::LoadError;
use generation_tests::disk::Disk;

/// See the module.
pub(crate) struct HangingDisk {
    /// The node's file system, and then the one that holds its image. They are unmounted in this order.
    _mounts: [Disk; 2],
    device: PathBuf,
}

impl HangingDisk {
    /// Mounts a new disk at `at`. Its files are in `directory`.
    pub(super) fn new(directory: &Path, at: &Path, len_bytes: u64) -> Result<Self, LoadError> {
        // `tests/faults/soak` knows this name.
        let device = directory.join("device");
        let lower = Disk::new(directory.join("device.ext4"), device.clone(), len_bytes + len_bytes / 4);
        let lower = lower.map_err(LoadError::Program)?;
        let upper = Disk::new(device.join("disk.ext4"), at.to_owned(), len_bytes).map_err(LoadError::Program)?;
        let private = fs::set_permissions(at, fs::Permissions::from_mode(0o700));
        private.map_err(LoadError::system(&at.display().to_string()))?;
        Ok(Self {
            _mounts: [upper, lower],
            device,
        })
    }

    /// Makes the disk hang for as long as `work` takes.
    pub(crate) fn hang_during<T>(&self, work: impl FnOnce() -> Result<T, LoadError>) -> Result<T, LoadError> {
        self.fsfreeze("--freeze")?;
        let outcome = work();
        self.fsfreeze("--unfreeze").and(outcome)
    }

    fn fsfreeze(&self, option: &str) -> Result<(), LoadError> {
        let output = Command::new("fsfreeze").arg(option).arg(&self.device).output();
        let output = output.map_err(LoadError::system("cannot run fsfreeze"))?;
        if output.status.success() {
            return Ok(());
        }
        Err(LoadError::Program(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        ))
    }
}
