//! What a node reports of its backup schedule, and which node is responsible by those reports. The schedule itself is in
//! `generation-backup`.

use std::time::Duration;

use generation_client::Client;
use generation_proto::backup::Backup;
use serde::{Deserialize, Serialize};

use crate::BackupId;

/// After so many failures in a row, a node lets the others try.
const MAX_FAILURES: u32 = 2;

/// How long a node may take to report its state before it counts as down.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// What a node knows of the cluster's scheduled backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The destination, without secrets.
    pub destination: String,
    /// The interval.
    pub interval_ms: u64,
    /// Whether this node encrypts its backups.
    pub is_encrypted: bool,
    /// Whether this node is taking a backup.
    pub is_running: bool,
    /// The newest complete backup that this node has seen.
    pub last_good: Option<BackupId>,
    /// When this node last failed, in milliseconds since the Unix epoch, and why.
    pub last_error: Option<(u64, String)>,
    /// Attempts that have failed since this node last took a backup.
    pub failures: u32,
}

impl Report {
    /// Asks a node. `None`: it has no schedule.
    pub async fn of(client: &Client, node: u64) -> Result<Option<Self>, generation_client::Error> {
        match client.ask_backup(Some(node), Backup::Schedule, ASK_TIMEOUT).await {
            Ok((_, body)) => Ok(serde_json::from_slice(&body).ok()),
            Err(generation_client::Error::Rejected(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// When the node last failed, if it keeps failing.
    pub fn failing_at_ms(&self) -> Option<u64> {
        let (at_ms, _) = self.last_error.as_ref()?;
        (self.failures >= MAX_FAILURES).then_some(*at_ms)
    }
}

/// The node that takes the backups: the lowest that does not keep failing, or else the one whose last attempt is the oldest.
pub fn responsible(reports: &[(u64, Report)]) -> Option<&(u64, Report)> {
    reports
        .iter()
        .min_by_key(|(node, report)| (report.failing_at_ms(), *node))
}
