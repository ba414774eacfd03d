//! The requests of one connection on one slot, or in an unsharded database, take effect in the order in which they were sent, pipelined or not.
//!
//! A write has a higher version than everything that earlier requests wrote or read. A read finds a state that none of that had
//! replaced.
//!
//! Not seen: operations whose [versions](super::versions) are unknown, and reads that found nothing.

use std::collections::BTreeMap;

use generation_proto::slot::slot_of;

use super::Report;
use super::versions::{Changes, Stamp, requests};
use crate::history::{History, database_of};

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let operations = history.operations();
    let requests = requests(history, &operations);
    if requests.is_empty() {
        return;
    }
    let changes = Changes::of(history, &operations);
    // By connection and slot: the highest version so far, and its operation.
    let mut floors: BTreeMap<(u32, Option<u16>), (Stamp, u64)> = BTreeMap::new();
    for (connection, request) in requests {
        let Some(key) = request[0].op.key() else { continue };
        let is_unsharded = history.header.unsharded && database_of(key).0 == 0;
        let slot = (!is_unsharded).then(|| slot_of(key.as_bytes()));
        let floor = floors.entry((connection, slot)).or_default();
        let (reached, by) = *floor;
        for operation in request {
            let (Some(key), Some(stamp)) = (operation.op.key(), changes.stamp(operation)) else {
                continue;
            };
            report.judged();
            let end = if operation.op.is_write() {
                Some(stamp)
            } else {
                changes.next(key, stamp)
            };
            if end.is_some_and(|end| end <= reached) {
                report.violation(format!(
                    "connection {connection}: operation {} took effect before operation {by}, which was sent earlier",
                    operation.id
                ));
            }
            *floor = (*floor).max((stamp, operation.id));
        }
    }
}
