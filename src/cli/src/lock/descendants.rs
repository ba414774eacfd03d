//! The processes below this one. A signal to a process group misses those that have left it, and a command that reads from a terminal has
//! no group of its own.

use std::fs;

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// A process, as `/proc` describes it.
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) group: Option<Pid>,
    parent: Option<Pid>,
}

/// Keeps the children of a descendant that ends below this process.
pub(super) fn adopt_orphans() {
    // Without it, they are still reached through their group.
    let _ = set_child_subreaper(Some(getpid()));
}

/// Signals the descendants that are `chosen`.
pub(super) fn signal(signal: Signal, chosen: impl Fn(&Process) -> bool) {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<Process> = entries
        .filter_map(|entry| read(entry.file_name().to_str()?.parse().ok()?))
        .collect();
    let mut parents = vec![getpid()];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == Some(parent)) {
            if chosen(&child) {
                // It may have ended.
                let _ = kill_process(child.pid, signal);
            }
            parents.push(child.pid);
        }
    }
}

fn read(pid: i32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The state, the parent and the group follow the name, which may hold any byte.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let fields = std::str::from_utf8(fields).ok()?.split_whitespace().skip(1);
    let mut ids = fields.map(|field| Pid::from_raw(field.parse().ok().filter(|id| *id > 0)?));
    let (parent, group) = (ids.next()?, ids.next()?);
    Some(Process {
        pid: Pid::from_raw(pid)?,
        group,
        parent,
    })
}
