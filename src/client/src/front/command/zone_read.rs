//! Sends commands that only read to a follower in the client's [zone](crate::core::zone).
//!
//! Any node executes any command, so the choice of the node affects only the cost. The exception is a database with session reads, which
//! the nodes leave out of their [advice](generation_proto::follower_reads).

use std::time::Duration;

use generation_proto::command::PIECE_BYTES;
use generation_proto::placement::Placement;
use tokio::time::Instant;

use crate::core::command::only_reads_keys;
use crate::core::routing::{Routes, Target};
use crate::core::zone::attempt_timeout;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::handle::Client;

/// The first attempt at commands that a follower could serve.
#[derive(Debug, Clone, Copy)]
pub(super) struct ZoneRead {
    /// `None`: it goes to the leader.
    pub(super) follower: Option<Target>,
    begun: Instant,
}

impl ZoneRead {
    /// Whether a follower could serve these commands in RESP.
    #[inline]
    pub(super) fn is_possible(client: &Client, placement: &Placement, commands: &[u8]) -> bool {
        client.inner.read_zone().is_some()
            && placement.follower_reads().covers_commands(client.database)
            && commands.len() <= PIECE_BYTES
            && only_reads_keys(commands)
    }

    pub(super) fn begin(client: &Client, routes: &Routes, shard: u16) -> Self {
        Self {
            follower: client.inner.zone_follower(routes, shard),
            begun: Instant::now(),
        }
    }

    /// The attempt's timeout, which would otherwise be `timeout`, for a command that is `allowed` this long.
    pub(super) fn shorten(&self, timeout: Duration, allowed: Duration) -> Duration {
        self.follower.map_or(timeout, |_| timeout.min(attempt_timeout(allowed)))
    }

    /// Records the result of the attempt, which `ended` then. A failure at the follower becomes a redirect that leaves nothing in doubt.
    pub(super) fn end(
        self,
        client: &Client,
        result: Result<Answer, Failure>,
        ended: Instant,
    ) -> Result<Answer, Failure> {
        match (result, self.follower) {
            (Ok(answer), _) => {
                // Other commands may write, so they are not measured. Without these samples a slow follower would go unnoticed.
                let health = &answer.connection.health;
                health
                    .load()
                    .measure(ended.saturating_duration_since(self.begun), health.now());
                Ok(answer)
            }
            (Err(failure), Some(follower)) => {
                Err(client.inner.leave_zone(follower, self.begun, failure.without_effect()))
            }
            (failure, None) => failure,
        }
    }
}
