//! Nodes that are killed, restarted in turn, or lose their data.

use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;
use rustix::process::Signal;

use super::TIMEOUT;
use crate::site::{Site, address};

/// How long a killed node stays down.
const DOWN: Duration = Duration::from_secs(10);

pub(super) fn kill(site: &Site, node: usize) -> Result<(), LoadError> {
    site.stop_node(node, Signal::KILL)?;
    thread::sleep(DOWN);
    site.start_node(node)
}

pub(super) fn restart_all(site: &Site) -> Result<(), LoadError> {
    (0..site.members()).try_for_each(|node| {
        site.stop_node(node, Signal::TERM)?;
        site.start_node(node)?;
        site.wait_until_whole()
    })
}

pub(super) fn wipe(site: &Site, node: usize) -> Result<(), LoadError> {
    site.stop_node(node, Signal::KILL)?;
    site.wipe(node)?;
    site.start_node(node)?;
    // It is refused until the cluster has noticed that the node's former self is gone.
    let join = format!("cluster join {}:7400 --wait 3m", address(node));
    let began = Instant::now();
    loop {
        match site.command(&join) {
            Err(_) if began.elapsed() < TIMEOUT => thread::sleep(Duration::from_secs(1)),
            outcome => return outcome.map(drop),
        }
    }
}
