//! Sets the write cache mode of a loop device, which decides how a node on that device makes its journal's writes durable.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// A guard that gives a loop device a write-through cache. Dropping it sets write-back, because the kernel would otherwise keep the setting
/// for the device's next user.
#[derive(Debug)]
pub struct WriteThrough {
    setting: PathBuf,
    /// What the device had before.
    previous: String,
}

impl WriteThrough {
    /// Changes the loop device that is mounted at `mount_point`.
    pub fn new(mount_point: &Path) -> io::Result<Self> {
        let device = fs::metadata(mount_point)?.dev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let device = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        if !device.join("loop").exists() {
            return Err(io::Error::other(format!("{} is no loop device", device.display())));
        }
        let setting = device.join("queue/write_cache");
        let previous = fs::read_to_string(&setting)?;
        fs::write(&setting, "write through")?;
        Ok(Self { setting, previous })
    }
}

impl Drop for WriteThrough {
    fn drop(&mut self) {
        let _ = fs::write(&self.setting, &self.previous);
    }
}
