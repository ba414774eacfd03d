//! A node that restarts with its wall clock hours ahead. No entry may expire early.

use std::time::Duration;

use generation_cluster_load::LoadError;
use generation_tests::clock::Clock;
use rustix::process::Signal;

use super::markers::{self, Markers};
use super::observe;
use crate::site::Site;

const AHEAD: Duration = Duration::from_hours(2);

const _: () = assert!(AHEAD.as_secs() > markers::TTL.as_secs());

/// Restarts `node` with a wrong clock, and sets that right while the node runs. In between `other` is stopped, so that every majority
/// needs the node whose clock is wrong.
pub(super) fn restart_ahead(site: &Site, node: usize, other: usize) -> Result<(), LoadError> {
    let library = Clock::find_library().map_err(LoadError::Program)?;
    let clock = Clock::new(library, site.program.directory.join("clock"));
    let set = |off_ms| clock.set(off_ms).map_err(LoadError::system("cannot set a clock"));
    let markers = Markers::write(site, "clock")?;
    set(i64::try_from(AHEAD.as_millis()).expect("invariant: hours fit"))?;
    site.stop_node(node, Signal::TERM)?;
    site.start_node_with(node, Some(clock.clone()))?;
    let meanwhile = || {
        observe::counter_is(site, node, "node.clock_wrong", 1)?;
        site.wait_until_whole()?;
        site.stop_node(other, Signal::TERM)?;
        // Writes carry the time into each shard's log.
        let written = Markers::write(site, "two clocks");
        site.start_node(other)?;
        site.wait_until_whole().and(written)
    };
    let written = meanwhile();
    set(0)?;
    let written = written?;
    observe::counter_is(site, node, "node.clock_wrong", 0)?;
    observe::every_node_leads(site)?;
    markers.expect_all()?;
    written.expect_all()
}
