//! The changes of the records that raise the cluster's format.

use generation_env::types::view::View;
use generation_peers::Peers;
use generation_placement::cluster::records::{Config, Record};
use generation_placement::cluster::{Cluster, Step};

use crate::cluster::agreement::Agreement;

/// The change that raises the cluster's format, once every node supports a newer one.
pub(super) fn when_supported(cluster: &Cluster, view: &View, agreement: &Agreement, peers: &Peers) -> Option<Step> {
    let config = cluster.config()?;
    // The view names the members, and may lag behind the records.
    if config.format >= generation_proto::format::NEWEST || view.version != cluster.version() {
        return None;
    }
    raise(
        cluster,
        agreement.supported_by_all(view, peers),
        "every node supports it",
    )
}

/// The change that raises the cluster's format to `format`, unless it has that or a newer one.
pub(super) fn raise(cluster: &Cluster, format: u8, reason: &str) -> Option<Step> {
    let config = cluster.config().filter(|config| config.format < format)?;
    let record = Record::Config(Config {
        format,
        ..config.clone()
    });
    Step::new(cluster, &record, format!("format raised to {format}: {reason}")).ok()
}
