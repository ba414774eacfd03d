//! Whether the changes of a database's shards are followed.

use super::host::{Feed, FeedOrigin, Host};
use super::shared::Shared;
use crate::value::Error;

/// The worst state among some shards.
#[derive(Debug, Clone, Copy)]
pub(super) struct Coverage {
    all: Feed,
    /// Among those whose changes a client of the Redis Cluster port expects from this node.
    own: Feed,
}

impl Coverage {
    /// That of a database. Asking starts to follow its changes, and keeps that up for a while.
    pub(super) fn of(database: u8, origin: FeedOrigin, shared: &Shared, host: &mut dyn Host) -> Self {
        let mut all = Feed::Ready;
        let mut own = Feed::Ready;
        for shard in shared.shards_of(database) {
            let feed = host.feed(database, shard, origin);
            all = all.max(feed);
            // Cluster clients connect to any node that is listed, so one that is listed as a replica refuses none.
            if shared.discovery.announces(shard) || (feed == Feed::Starting && shared.is_of_own_group(database, shard))
            {
                own = own.max(feed);
            }
        }
        Self { all, own }
    }

    pub(super) const fn for_port(self, is_cluster: bool) -> Feed {
        if is_cluster { self.own } else { self.all }
    }

    /// The error for a client that needs what is [unavailable](Feed::Unavailable).
    pub(super) fn refusal(what: &str, database: u8) -> Error {
        format!(
            "ERR {what} of database {database} need a current replica of each of its shards, and this node cannot follow one: try \
             again, or see docs/pubsub.md"
        )
        .into()
    }
}
