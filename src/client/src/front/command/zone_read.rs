//! Sends commands that only read to a follower in the client's [zone](crate::core::zone).
//!
//! Any node executes any command, so the choice of the node affects only the cost. The exception is a database with session reads, which
//! the nodes leave out of their [advice](generation_proto::follower_reads).

use std::time::Duration;

use generation_proto::command::PIECE_BYTES;
use generation_proto::placement::Placement;
use tokio::time::Instant;

use crate::core::command::Value;
use crate::core::routing::Target;
use crate::core::zone::attempt_timeout;
use crate::front::connections::answer::{Answer, Failure};
use crate::front::handle::Client;

/// `COMMAND` in RESP.
const LIST_COMMANDS: &[u8] = b"*1\r\n$7\r\nCOMMAND\r\n";

/// The first attempt at commands that a follower could serve.
#[derive(Debug, Clone, Copy)]
pub(super) struct ZoneRead {
    /// `None`: it goes to the leader.
    pub(super) follower: Option<Target>,
    begun: Instant,
}

impl ZoneRead {
    /// Whether a follower could serve these commands in RESP. None can until the client has learned, in the background, which ones only
    /// read.
    #[inline]
    pub(super) fn is_possible(client: &Client, placement: &Placement, commands: &[u8]) -> bool {
        let inner = &client.inner;
        inner.read_zone().is_some()
            && placement.follower_reads().covers_commands(client.database)
            && commands.len() <= PIECE_BYTES
            && inner.read_commands.contains_all(commands).unwrap_or_else(|| {
                learn_commands(client);
                false
            })
    }

    pub(super) fn begin(client: &Client, shard: u16) -> Self {
        Self {
            follower: client.inner.zone_follower(&client.inner.read_routes(), shard),
            begun: Instant::now(),
        }
    }

    /// The end of the attempt, which would otherwise be `until`, for a command with this timeout.
    pub(super) fn until(&self, until: Instant, allowed: Duration) -> Instant {
        self.follower
            .map_or(until, |_| until.min(self.begun + attempt_timeout(allowed)))
    }

    /// Records the attempt's result. A failure at the follower becomes a redirect that leaves nothing in doubt.
    pub(super) fn end(self, client: &Client, result: Result<Answer, Failure>) -> Result<Answer, Failure> {
        match (result, self.follower) {
            (Ok(answer), _) => {
                // Other commands may write, so they are not measured. Without these samples a slow follower would go unnoticed.
                let health = &answer.connection.health;
                health.load().measure(self.begun.elapsed(), health.now());
                Ok(answer)
            }
            (Err(failure), Some(follower)) => {
                Err(client.inner.leave_zone(follower, self.begun, failure.without_effect()))
            }
            (failure, None) => failure,
        }
    }
}

#[cold]
fn learn_commands(client: &Client) {
    if !client.inner.read_commands.begin_asking(client.inner.now()) {
        return;
    }
    let client = client.clone();
    tokio::spawn(async move {
        // A pipeline opens no session.
        let reply = client.encoded(LIST_COMMANDS, None).pipeline().send().await;
        match reply.as_deref().map(Value::decode) {
            Ok(Ok(Value::Array(infos))) => client.inner.read_commands.learn(&infos),
            reply => tracing::debug!(?reply, "the nodes did not list their commands"),
        }
    });
}
