//! The wait of a command that the cluster refuses until it has noticed a failure.
//!
//! A destructive command must not be repeated until it succeeds: given a healthy node, it would succeed at that node's next restart. So
//! only a refusal that the failure detector will end is waited out, and only for as long as that takes.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{Exit, Failure};

/// The longest wait, whatever `--wait` is: for an election of the controller, and then the 10 s after which a node or a shard is lost.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// The `--wait` of one command.
pub(super) struct Detection {
    began: Instant,
    wait: Duration,
}

impl Detection {
    pub(super) fn begin(wait: Duration) -> Self {
        Self {
            began: Instant::now(),
            wait,
        }
    }

    /// Pauses before another attempt. Returns `false` at once if the time for those is over.
    pub(super) async fn pause(&self) -> bool {
        let has_time = self.began.elapsed() + PAUSE <= self.wait.min(MAX_WAIT);
        if has_time {
            sleep(PAUSE).await;
        }
        has_time
    }

    /// Returns after a pause if the change was not sent, or was refused for one of the `passing` reasons, and there is time left. Those
    /// are parts of the controller's messages, which have no codes.
    pub(super) async fn wait_out(&self, failure: Failure, passing: &[&str]) -> Result<(), Failure> {
        let is_passing = match failure.exit {
            Exit::Unavailable => true,
            Exit::Rejected => passing.iter().any(|reason| failure.message.contains(reason)),
            _ => false,
        };
        if is_passing && self.pause().await {
            Ok(())
        } else {
            Err(failure)
        }
    }

    /// What is left of `--wait` for the change to complete. It is zero only if `--wait` is.
    pub(super) fn left(&self) -> Duration {
        self.wait.saturating_sub(self.began.elapsed()).max(self.wait.min(PAUSE))
    }
}

/// A node that the controller still hears from.
pub(super) const ALIVE: &str = "is alive";
/// A node whose id the controller still sees in use with its lost directory.
pub(super) const OTHER_DIRECTORY: &str = "is registered with directory";
/// Nodes that a survivor still hears from.
pub(super) const OTHERS_RUNNING: &str = "are running";
/// A node that has not been silent for long.
pub(super) const MAY_BE_RESTARTING: &str = "may be restarting";
/// A shard that has not been without a leader for long.
pub(super) const MAY_ELECT: &str = "may still elect";
/// A shard whose last leader has not given up yet.
pub(super) const LED: &str = "needs no recovery";
/// A shard with a node that counts as down, as one does for a moment after a stall.
pub(super) const NEEDS_ITS_NODES: &str = "needs all its nodes";

#[cfg(test)]
mod tests {
    use generation_placement::cluster::preflight::Refusal;
    use generation_placement::cluster::survivor::SurvivorError;

    use super::*;

    #[test]
    fn the_passing_reasons_are_those_that_the_nodes_give() {
        let node = 1;
        let shard = 2;
        let for_ms = 3;
        for (message, reason) in [
            (Refusal::Alive { node }.to_string(), ALIVE),
            (
                Refusal::OtherDirectory {
                    node,
                    known: 1,
                    found: 2,
                }
                .to_string(),
                OTHER_DIRECTORY,
            ),
            (Refusal::LeaderlessLately { shard, for_ms }.to_string(), MAY_ELECT),
            (Refusal::Led { shard, leader: node }.to_string(), LED),
            (
                SurvivorError::OthersAlive { nodes: vec![node] }.to_string(),
                OTHERS_RUNNING,
            ),
            (
                SurvivorError::RecentlyAlive { node, for_ms }.to_string(),
                MAY_BE_RESTARTING,
            ),
        ] {
            assert!(message.contains(reason), "{message}");
        }
    }
}
