//! The processes below this one. A signal to a process group misses those that have left it, and a command that reads from a terminal has
//! no group of its own.

use std::time::Duration;
use std::{fs, io};

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// The pause in which killed processes can end.
const KILL_PAUSE: Duration = Duration::from_millis(2);

/// A process, as `/proc` describes it.
pub(super) struct Process {
    pid: Pid,
    pub(super) group: Option<Pid>,
    parent: Option<Pid>,
    is_zombie: bool,
}

/// Keeps the children of a descendant that ends below this process.
pub(super) fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Kills all descendants that this user may signal, and returns when they have ended. `reap` returns whether a child had ended.
///
/// A process can start another while it is looked for, so the search is repeated until nothing was running or has ended.
pub(super) fn kill(mut reap: impl FnMut() -> bool) {
    while signal(Signal::KILL, |_| true) | reap() {
        std::thread::sleep(KILL_PAUSE);
    }
}

/// Signals the descendants that are `chosen`, parents first. Returns whether one that was running has got the signal.
pub(super) fn signal(signal: Signal, chosen: impl Fn(&Process) -> bool) -> bool {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut others: Vec<Process> = entries
        .filter_map(|entry| read(entry.file_name().to_str()?.parse().ok()?))
        .collect();
    let mut parents = vec![getpid()];
    let mut is_delivered = false;
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == Some(parent)) {
            if chosen(&child) {
                is_delivered |= kill_process(child.pid, signal).is_ok() && !child.is_zombie;
            }
            parents.push(child.pid);
        }
    }
    is_delivered
}

fn read(pid: i32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The state, the parent and the group follow the name, which may hold any byte.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields = std::str::from_utf8(fields).ok()?.split_whitespace();
    let is_zombie = fields.next()? == "Z";
    let mut ids = fields.map(|field| Pid::from_raw(field.parse().ok().filter(|id| *id > 0)?));
    let parent = ids.next()?;
    let group = ids.next()?;
    Some(Process {
        pid: Pid::from_raw(pid)?,
        group,
        parent,
        is_zombie,
    })
}
