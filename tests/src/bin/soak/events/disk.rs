//! A disk that hangs. The other nodes must serve every shard meanwhile, and no write may be lost.

use std::thread;
use std::time::{Duration, Instant};

use generation_cluster_load::LoadError;

use super::markers::Markers;
use super::observe;
use crate::site::{NODE_WITH_DISK, Site};

/// The least time for which it hangs. It is below `replace_after`, so the node keeps its replicas.
const HANG: Duration = Duration::from_secs(30);

pub(super) fn hang(site: &Site) -> Result<(), LoadError> {
    let disk = site.disk.as_ref().expect("invariant: only a store has this event");
    let before = Markers::write(site, "sound disk")?;
    let during = disk.hang_during(|| {
        let began = Instant::now();
        observe::others_lead(site, NODE_WITH_DISK)?;
        let during = Markers::write(site, "hung disk")?;
        thread::sleep(HANG.saturating_sub(began.elapsed()));
        Ok(during)
    })?;
    // The node answers for some of them from its own replicas.
    observe::every_node_leads(site)?;
    before.expect_all()?;
    during.expect_all()
}
