//! The health of a cluster, judged from the counters of its nodes. The command line, `/v1/status` and the console share it.
//!
//! It reaches nodes only as a client, and needs one live node, not a majority.

mod backup_id;
pub mod capacity;
mod catch_up;
pub mod databases;
pub mod diagnostics;
mod evicted_queues;
mod eviction_orders;
pub mod following;
pub mod formats;
mod fullness;
mod hit_curve;
mod losses;
mod memory;
pub mod monitor;
mod quotas;
mod records;
pub mod redundancy;
pub mod revocations;
pub mod schedule_report;
mod schedules;
mod status;
pub mod stops;
pub mod survey;
pub mod warnings;
pub mod zones;

pub use self::backup_id::{BackupId, InvalidBackupId};
pub use self::schedules::Schedules;
pub use self::status::Status;

/// Milliseconds since the Unix epoch.
fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
