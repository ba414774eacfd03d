//! The memory limit of this process's control group, of version 1 or 2.
//!
//! `memory.high` counts as a limit. Above it the kernel stalls the process, which its peers take for a failure.

use std::fs;
use std::path::{Path, PathBuf};

/// The lowest limit of the process's group and of those above it, in bytes.
pub(super) fn memory_limit() -> Option<u64> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    lowest_limit(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
}

fn lowest_limit(groups: &str, mounts: &str) -> Option<u64> {
    let files = mounts.lines().filter_map(|mount| limit_files(groups, mount)).flatten();
    // No limit is written as `max`, or as a huge number.
    files
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
        .min()
}

/// The files with memory limits in the file system that a line of `mountinfo` describes (proc(5)).
fn limit_files(groups: &str, mount: &str) -> Option<Vec<PathBuf>> {
    let (own, system) = mount.split_once(" - ")?;
    let mut fields = own.split(' ').skip(3);
    let (root, point) = (fields.next()?, Path::new(fields.next()?));
    let has = |list: &str, name: &str| list.split(',').any(|item| item == name);
    let (controller, names): (_, &[&str]) = match system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"]),
        ["cgroup", _, options] if has(options, "memory") => ("memory", &["memory.limit_in_bytes"]),
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        has(controllers, controller).then_some(Path::new(path))
    })?;
    // A container may see only its own part of the hierarchy.
    let below = group.strip_prefix(root).unwrap_or(Path::new(""));
    let files = |group| names.iter().map(move |name| point.join(group).join(name));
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
