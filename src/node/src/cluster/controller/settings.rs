//! The controller's part in upgrades and settings that depends on what the nodes have announced.

use generation_engine::settings::Key;
use generation_env::types::view::View;
use generation_peers::Peers;
use generation_placement::cluster::preflight::Setting;
use generation_placement::cluster::records::{Config, Record};
use generation_placement::cluster::{Cluster, Step};
use generation_proto::Status;

use super::refusal::refused;
use crate::cluster::agreement::Agreement;

/// The change that raises the cluster's format, once every node supports a newer one.
pub(super) fn upgrade(cluster: &Cluster, view: &View, agreement: &Agreement, peers: &Peers) -> Option<Step> {
    let config = cluster.config()?;
    // The view names the members, and may lag behind the records.
    if config.format >= generation_engine::format::NEWEST || view.version != cluster.version() {
        return None;
    }
    let format = agreement.supported_by_all(view, peers);
    let record = (format > config.format).then(|| {
        Record::Config(Config {
            format,
            ..config.clone()
        })
    })?;
    Step::new(
        cluster,
        &record,
        format!("format raised to {format}: every node supports it"),
    )
    .ok()
}

/// Refuses a `max_value` that some node's journal cannot hold. Other mistakes are left to the preflight check.
pub(super) fn check_capacity(
    agreement: &Agreement,
    view: &View,
    name: &str,
    value: &str,
) -> Result<(), (Status, String)> {
    let (Ok(Setting::Shared(Key::MaxValue)), Ok(bytes)) = (Setting::find(name), Key::MaxValue.parse(value, 1)) else {
        return Ok(());
    };
    let (node, capacity) = agreement.least_value_capacity(view);
    if bytes <= capacity {
        return Ok(());
    }
    Err(refused(format!(
        "the journal of node {node} holds values of at most {capacity} bytes: raise `limits.max_value` and \
         `journal.segment` in its configuration file and restart it first"
    )))
}
