//! Planned work on a cache, which may lose nothing that fits the remaining nodes.

use generation_cluster_load::LoadError;

use super::markers::Markers;
use super::{flush, join, restarts};
use crate::site::{CACHE, Site};

pub(super) fn restart_all(site: &Site) -> Result<(), LoadError> {
    with_room(site, || {
        let markers = Markers::write(site, "restart")?;
        restarts::restart_all(site)?;
        markers.expect_all()
    })
}

pub(super) fn add_node(site: &Site) -> Result<(), LoadError> {
    with_room(site, || join::add_node(site))
}

/// Keeps the applications' entries within a quarter of one node's limit during `work`, so that any node has room for the shards it gets.
fn with_room(site: &Site, work: impl FnOnce() -> Result<(), LoadError>) -> Result<(), LoadError> {
    site.command(&format!(
        "database set {CACHE} --quota {}B --allow-eviction",
        site.limit_bytes / 4
    ))?;
    let outcome = flush(site).and_then(|()| work());
    site.command(&format!("database set {CACHE} --quota none")).and(outcome)
}
