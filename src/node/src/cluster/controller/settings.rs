//! The controller's check of a setting against what the nodes have announced.

use generation_engine::settings::Key;
use generation_env::types::view::View;
use generation_placement::cluster::preflight::Setting;
use generation_proto::Status;

use super::refusal::refused;
use crate::cluster::agreement::Agreement;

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
