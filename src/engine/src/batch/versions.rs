//! The version byte of a log entry: the highest of the formats that first had each of its parts.
//!
//! The byte keeps a release from applying an entry that it would misread. It does not say which format the cluster used, so a plain `Put`
//! has version 1 in every cluster. These values are stored and sent, and never change.

use generation_proto::format;

use super::Operation;
use crate::atomic::{Request, Stage};
use crate::session::KeyShare;
use crate::split::Split;

/// The version of an entry that is [marked](super::BatchWriter::mark_page_edits) to edit strings page by page.
pub(super) const PAGE_EDITS: u8 = format::PAGES;

/// The version of an entry that writes or renews a registration, or gives a grace.
pub(super) const REGISTRATIONS: u8 = format::SAFE_DEFAULTS;

/// Returns the version that an operation needs, not counting its [idempotency key](of_share) or a command on a [registration](REGISTRATIONS).
#[inline]
pub(super) const fn of_operation(operation: &Operation<'_>) -> u8 {
    match operation {
        Operation::Command { database: 0, .. }
        | Operation::OpenSession { .. }
        | Operation::ExpireSession { .. }
        | Operation::CloseSession { .. }
        | Operation::Configure(_)
        | Operation::AllocateReplicaId => format::FIRST,
        Operation::Reconfigure(_) | Operation::SetClockOffset(0..) => format::SETTINGS,
        Operation::RaiseIndex(_) => format::RESTORE,
        Operation::Command { .. } => format::ATOMIC,
        Operation::Atomic(atomic) => match &atomic.request {
            Request::DeletePrefix(step) if step.found.is_some() => format::SAFE_DEFAULTS,
            Request::DeletePrefix(step) if step.is_confined => format::PAGES,
            Request::Txn(_) | Request::DeletePrefix(_) => format::ATOMIC,
            Request::Effects(effects) => match effects.stage {
                Stage::Checked => format::JOBS,
                Stage::Whole | Stage::First(_) | Stage::Part(_) | Stage::End | Stage::Abort => format::QUEUES,
                Stage::Catalog => format::PAGES,
                Stage::Moves => format::LEASES,
            },
        },
        Operation::Split(Split::Divide(_)) => format::CACHES,
        Operation::SetDatabase(_, rule) if rule.database.is_ordered => format::SAFE_DEFAULTS,
        Operation::ClaimKey(_) | Operation::ExpireKeys | Operation::SetDatabase(..) | Operation::Split(_) => {
            format::JOBS
        }
        Operation::SetClockOffset(..0) => format::PINS,
        Operation::Grace { .. } => REGISTRATIONS,
    }
}

/// Returns the version that a claim or a write under an idempotency key needs.
pub(super) const fn of_share(share: KeyShare) -> u8 {
    if share.is_dated() {
        format::SAFE_DEFAULTS
    } else {
        format::JOBS
    }
}
