//! What the nodes use, over time.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;
use std::time::Duration;

use crate::load::Shared;
use crate::site::{NODES, Site};

const INTERVAL: Duration = Duration::from_secs(2);

/// How often the nodes are asked what holds their memory.
const PARTS_INTERVAL: Duration = Duration::from_secs(30);

/// The most that the records of a cache take in a data directory. The controller's journal has up to 8 MiB.
const RECORDS_MIB: f64 = 16.0;

pub(crate) const MIB: f64 = (1 << 20) as f64;

/// Something that a node uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    Memory,
    Disk,
    Descriptors,
}

impl Resource {
    pub(crate) const ALL: [Self; 3] = [Self::Memory, Self::Disk, Self::Descriptors];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Memory => "resident memory in MiB",
            Self::Disk => "disk in MiB",
            Self::Descriptors => "descriptors",
        }
    }
}

/// One node at one time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    pub(crate) at: Duration,
    pub(crate) node: usize,
    /// By [`Resource`].
    pub(crate) used: [f64; 3],
    /// The most memory that its process has ever had.
    pub(crate) peak_bytes: u64,
}

/// Samples the nodes that run, until the load is over.
pub(crate) fn watch(shared: &Shared<'_>) -> Vec<Sample> {
    let mut samples = Vec::new();
    while !shared.is_over() {
        samples.extend((0..NODES).filter_map(|node| sample(shared.site, node, shared.began.elapsed())));
        thread::sleep(INTERVAL);
    }
    samples
}

/// Logs what holds the nodes' memory, until the load is over. That shows which part grows.
pub(crate) fn log_memory_parts(shared: &Shared<'_>, path: &Path) -> io::Result<()> {
    let mut log = File::create(path)?;
    let mut due = Duration::ZERO;
    while !shared.is_over() {
        let at = shared.began.elapsed();
        if at >= due {
            let parts = shared.site.command("status --memory");
            let parts = parts.unwrap_or_else(|error| error.to_string());
            writeln!(log, "--- {} s\n{parts}", at.as_secs())?;
            due = at + PARTS_INTERVAL;
        }
        thread::sleep(INTERVAL);
    }
    Ok(())
}

fn sample(site: &Site, node: usize, at: Duration) -> Option<Sample> {
    let pid = site.pid(node)?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let bytes = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? << 10)
    };
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
    let disk = allocated(&site.data_dir(node));
    Some(Sample {
        at,
        node,
        used: [bytes("VmRSS:")? as f64 / MIB, disk as f64 / MIB, descriptors as f64],
        peak_bytes: bytes("VmHWM:")?,
    })
}

/// The bytes that a directory's files take. One that is removed meanwhile counts for nothing.
fn allocated(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// A line if a node of a cache has had more in its data directory than the cluster's records.
pub(crate) fn entries_on_disk(samples: &[Sample]) -> Option<String> {
    let disk = |sample: &Sample| sample.used[Resource::Disk as usize];
    let sample = samples.iter().find(|sample| disk(sample) > RECORDS_MIB)?;
    Some(format!(
        "node {} of a cache has had {:.0} MiB on its disk",
        sample.node + 1,
        disk(sample)
    ))
}

/// A line for each node that has had more memory than the limit.
pub(crate) fn over_limit(samples: &[Sample], limit_bytes: u64) -> impl Iterator<Item = String> {
    (0..NODES).filter_map(move |node| {
        let own = samples.iter().filter(|sample| sample.node == node);
        let peak = own
            .map(|sample| sample.peak_bytes)
            .max()
            .filter(|peak| *peak > limit_bytes)?;
        Some(format!(
            "node {} has had {:.0} MiB, over its limit",
            node + 1,
            peak as f64 / MIB
        ))
    })
}
