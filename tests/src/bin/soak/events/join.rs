//! Growth by `cluster join` alone.

use generation_cluster_load::LoadError;

use super::markers::Markers;
use super::observe;
use crate::site::Site;

/// Adds a node, whose cores must come to lead shards. No entry may be lost.
pub(super) fn add_node(site: &Site) -> Result<(), LoadError> {
    let markers = Markers::write(site, "join")?;
    // With the default delay of ten minutes, the splits for the new cores would fall into the calm.
    site.command("cluster config set auto_split 5s")?;
    site.add_node()?;
    observe::every_core_leads(site)?;
    site.command("cluster rebalance --wait 5m")?;
    markers.expect_all()
}
