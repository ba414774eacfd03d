//! The memory limit of this process's control group, of version 1 or 2.
//!
//! `memory.high` counts as a limit. Above it the kernel stalls the process, which its peers take for a failure.

use std::fs;
use std::path::{Path, PathBuf};

use procfs_core::process::{MountInfo, MountInfos};
use procfs_core::{FromRead as _, ProcessCGroups};

/// The lowest limit of the process's group and of those above it, in bytes.
pub(super) fn memory_limit() -> Option<u64> {
    limit_within(|_| true)
}

/// The same for the groups that count the buffers of sockets, which are those of version 2.
pub(super) fn socket_memory_limit() -> Option<u64> {
    limit_within(|mount| mount.fs_type == "cgroup2")
}

fn limit_within(counts: impl Fn(&MountInfo) -> bool) -> Option<u64> {
    let groups = ProcessCGroups::from_file("/proc/self/cgroup").ok()?;
    let mut mounts = MountInfos::from_file("/proc/self/mountinfo").ok()?;
    mounts.0.retain(counts);
    lowest_limit(&groups, &mounts)
}

fn lowest_limit(groups: &ProcessCGroups, mounts: &MountInfos) -> Option<u64> {
    let files = mounts.iter().filter_map(|mount| limit_files(groups, mount)).flatten();
    // No limit is written as `max`, or as a huge number.
    files
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// The files with memory limits in a mounted file system, if it is one of control groups.
fn limit_files(groups: &ProcessCGroups, mount: &MountInfo) -> Option<Vec<PathBuf>> {
    let mut groups = groups.into_iter();
    let (group, names): (_, &[&str]) = match mount.fs_type.as_str() {
        "cgroup2" => (
            groups.find(|group| group.controllers.is_empty())?,
            &["memory.max", "memory.high"],
        ),
        "cgroup" if mount.super_options.contains_key("memory") => (
            groups.find(|group| group.controllers.iter().any(|name| name == "memory"))?,
            &["memory.limit_in_bytes"],
        ),
        _ => return None,
    };
    // A container may see only its own part of the hierarchy.
    let below = Path::new(&group.pathname)
        .strip_prefix(&mount.root)
        .unwrap_or(Path::new(""));
    let files = |group| names.iter().map(move |name| mount.mount_point.join(group).join(name));
    Some(below.ancestors().flat_map(files).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        let directory = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("system.slice/memory.max", "3000"),
            ("system.slice/a.service/memory.max", "max"),
            ("system.slice/b.service/memory.max", "2000"),
            ("system.slice/b.service/memory.high", "max"),
            ("system.slice/c.service/memory.max", "2000"),
            ("system.slice/c.service/memory.high", "1500"),
            ("memory.limit_in_bytes", "1000"),
        ] {
            let path = directory.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{limit}\n")).unwrap();
        }
        let lowest_limit = |groups: &str, mounts: &str| {
            let groups = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
            lowest_limit(&groups, &MountInfos::from_read(mounts.as_bytes()).unwrap())
        };
        let point = directory.path().display();
        let unified =
            format!("1 0 8:1 / / rw - ext4 /dev/a rw\n30 1 0:26 / {point} rw shared:4 - cgroup2 cgroup2 rw\n");
        assert_eq!(lowest_limit("0::/system.slice/a.service\n", &unified), Some(3000));
        assert_eq!(lowest_limit("0::/system.slice/b.service\n", &unified), Some(2000));
        assert_eq!(lowest_limit("0::/system.slice/c.service\n", &unified), Some(1500));
        assert_eq!(lowest_limit("0::/\n", &unified), None);
        let container = format!("30 1 0:26 /docker/1f {point} ro - cgroup cgroup rw,memory\n");
        assert_eq!(lowest_limit("5:cpu:/x\n4:memory:/docker/1f\n", &container), Some(1000));
    }
}
