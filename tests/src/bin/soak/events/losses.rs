//! Failures of a cache's nodes. Entries may be lost, but no replaced or deleted value may return, and no operator helps.

use generation_cluster_load::LoadError;
use rustix::process::Signal;

use super::markers::Markers;
use super::observe;
use crate::site::Site;

pub(super) fn kill(site: &Site, node: usize) -> Result<(), LoadError> {
    lose(
        site,
        node,
        || site.stop_node(node, Signal::KILL),
        || site.start_node(node),
    )
}

/// Kills a node, and starts it with an empty directory.
pub(super) fn wipe(site: &Site, node: usize) -> Result<(), LoadError> {
    let restart = || site.wipe(node).and_then(|()| site.start_node(node));
    lose(site, node, || site.stop_node(node, Signal::KILL), restart)
}

/// Pauses a node, which returns with its old entries in memory.
pub(super) fn pause(site: &Site, node: usize) -> Result<(), LoadError> {
    lose(
        site,
        node,
        || site.signal(node, Signal::STOP),
        || site.signal(node, Signal::CONT),
    )
}

/// Cuts a node off from the other nodes, while clients still reach it.
pub(super) fn cut_off(site: &Site, node: usize) -> Result<(), LoadError> {
    let connect = |is_open| {
        site.network.connect(node, is_open);
        Ok(())
    };
    lose(site, node, || connect(false), || connect(true))
}

/// Kills all nodes at once. The cache must return with its access policy, or the applications' token would be refused.
pub(super) fn kill_all(site: &Site) -> Result<(), LoadError> {
    let markers = Markers::write(site, "all")?;
    markers.invalidate()?;
    (0..site.members()).try_for_each(|node| site.stop_node(node, Signal::KILL))?;
    (0..site.members()).try_for_each(|node| site.start_node(node))?;
    site.wait_until_whole()?;
    markers.expect_invalidated(0)
}

/// Invalidates entries while their node has failed, and reads them as soon as it is back.
fn lose(
    site: &Site,
    node: usize,
    fail: impl FnOnce() -> Result<(), LoadError>,
    repair: impl FnOnce() -> Result<(), LoadError>,
) -> Result<(), LoadError> {
    let markers = Markers::write(site, &format!("node {}", node + 1))?;
    fail()?;
    let invalidated = observe::others_lead(site, node).and_then(|()| markers.invalidate());
    repair()?;
    invalidated?;
    markers.expect_invalidated(node)
}
