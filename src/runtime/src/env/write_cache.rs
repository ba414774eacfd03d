//! Asks sysfs whether a disk can make a write durable without a separate flush of its write cache.
//!
//! It can if it supports FUA (force unit access, a flag that sends one write past the cache), or if its cache is write-through.

use std::fs;
use std::path::{Path, PathBuf};

/// Whether a durable write to the file system of `directory` needs a flush. That is assumed wherever sysfs does not say otherwise.
pub(super) fn needs_flush(directory: &Path) -> bool {
    let Ok(stat) = rustix::fs::stat(directory) else {
        return true;
    };
    let major = rustix::fs::major(stat.st_dev);
    let minor = rustix::fs::minor(stat.st_dev);
    device_needs_flush(&PathBuf::from(format!("/sys/dev/block/{major}:{minor}")))
}

fn device_needs_flush(device: &Path) -> bool {
    // A partition has the queue of its disk, which is the directory above it.
    let queue = if device.join("partition").exists() {
        device.join("../queue")
    } else {
        device.join("queue")
    };
    let shows = |name: &str, value: &str| fs::read_to_string(queue.join(name)).is_ok_and(|text| text.trim() == value);
    !shows("fua", "1") && !shows("write_cache", "write through")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fua_or_a_write_through_cache_spares_the_flush() {
        let disk = tempfile::tempdir().unwrap();
        let partition = disk.path().join("sda1");
        fs::create_dir(&partition).unwrap();
        fs::write(partition.join("partition"), "1\n").unwrap();
        assert!(device_needs_flush(disk.path()), "nothing is known");
        fs::create_dir(disk.path().join("queue")).unwrap();
        for (fua, cache, is_needed) in [
            ("0\n", "write back\n", true),
            ("1\n", "write back\n", false),
            ("0\n", "write through\n", false),
        ] {
            fs::write(disk.path().join("queue/fua"), fua).unwrap();
            fs::write(disk.path().join("queue/write_cache"), cache).unwrap();
            assert_eq!(device_needs_flush(disk.path()), is_needed);
            assert_eq!(device_needs_flush(&partition), is_needed);
        }
    }
}
