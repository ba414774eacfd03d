//! The CPU time, the age and the memory of this process.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::param::page_size;
use rustix::time::{ClockId, clock_gettime};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns a function that reads both. The age counts from the first call of this one.
pub(crate) fn clock() -> fn() -> [Duration; 2] {
    LazyLock::force(&START);
    || {
        let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
        [cpu.unwrap_or_default(), START.elapsed()]
    }
}

/// The resident size of this process with its page tables, which a control group counts too; 0 if the system does not say. It takes one
/// system call, also when no more files can be opened.
pub fn resident_bytes() -> u64 {
    // Each page has an entry of eight bytes. The kernel sets a table of them aside for each huge page too.
    let pages_bytes = statm_bytes(1);
    pages_bytes + pages_bytes / (page_size() as u64 / 8)
}

/// The resident size of mapped files, which are the program and its libraries; 0 if the system does not say.
pub fn program_bytes() -> u64 {
    statm_bytes(2)
}

fn statm_bytes(column: usize) -> u64 {
    static SIZES: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/statm").ok());
    let mut text = [0; 128];
    let len = SIZES.as_ref().and_then(|file| file.read_at(&mut text, 0).ok());
    let sizes = len.and_then(|len| str::from_utf8(&text[..len]).ok());
    let pages = sizes.and_then(|sizes| sizes.split(' ').nth(column)?.parse::<u64>().ok());
    pages.unwrap_or(0) * page_size() as u64
}
