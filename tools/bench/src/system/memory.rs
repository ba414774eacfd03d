//! How much more memory this process can take.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// The least of what the machine has available, what the process's control groups leave, and what its limit of address space leaves.
pub fn available_memory_bytes() -> u64 {
    let machine = field("/proc/meminfo", "MemAvailable:").map(|kib| kib << 10);
    let mapped = field("/proc/self/status", "VmSize:").unwrap_or(0) << 10;
    let address_space = getrlimit(Resource::As).current;
    let address_space = address_space.map(|limit| limit.saturating_sub(mapped));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let groups = left_in_groups(Path::new("/sys/fs/cgroup"), &groups);
    let limits = [machine, address_space, groups];
    limits.into_iter().flatten().min().unwrap_or(u64::MAX)
}

/// The number after `name` on the first line that starts with it.
fn field(path: impl AsRef<Path>, name: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

/// The least room in the process's group and those above it, of either version. Cached files count as room.
fn left_in_groups(root: &Path, membership: &str) -> Option<u64> {
    let left = |line: &str| {
        let (_, line) = line.split_once(':')?;
        let (directory, limit, used, group) = match line.split_once(":/")? {
            ("", group) => ("", "memory.max", "anon ", group),
            ("memory", group) => ("memory", "memory.limit_in_bytes", "total_rss ", group),
            _ => return None,
        };
        let left_in = |group: &Path| {
            let group = root.join(directory).join(group);
            let used = field(group.join("memory.stat"), used).unwrap_or(0);
            Some(field(group.join(limit), "")?.saturating_sub(used))
        };
        Path::new(group).ancestors().filter_map(left_in).min()
    };
    membership.lines().filter_map(left).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tightest_group_above_the_process_decides() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("pod/own")).unwrap();
        for (file, text) in [
            ("pod/own/memory.max", "max\n"),
            ("pod/memory.max", "1000\n"),
            ("pod/memory.stat", "anon_thp 5\nanon 300\nfile 600\n"),
        ] {
            fs::write(root.path().join(file), text).unwrap();
        }
        assert_eq!(left_in_groups(root.path(), "0::/pod/own\n"), Some(700));
        assert_eq!(left_in_groups(root.path(), "3:cpu:/pod\n0::/\n"), None);
    }
}
