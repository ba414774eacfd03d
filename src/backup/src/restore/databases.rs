//! What a restore asks the cluster about numbered databases.

use std::time::Duration;

use generation_client::{Client, Error as ClientError, Rejected};
use generation_proto::keyspace::KeyCounts;
use generation_proto::{Condition, Operation, RequestOptions, SlotTable};

use crate::Error;
use crate::cluster::{malformed, persist, shard_count};

/// The cluster's table of slots.
pub(super) fn slot_table(client: &Client) -> Result<SlotTable, Error> {
    let map = client.known_map();
    SlotTable::new(&map.ranges, map.shards.len()).map_err(|_| malformed())
}

/// The pairs of shard and database in which the cluster has keys.
pub(super) async fn occupied(client: &Client, patience: Duration) -> Result<Vec<(u16, u8)>, Error> {
    let mut occupied = Vec::new();
    for shard in 0..shard_count(client)? {
        let count = Operation::Count {
            shard,
            databases: u16::MAX,
        };
        let ask = async || match client.ask_shard(shard, count, RequestOptions::default()).await {
            Err(error) if is_unsupported(&error) => Ok(None),
            result => result.map(|(_, body)| Some(body)),
        };
        let Some(body) = persist(patience, ask).await? else {
            // A release that cannot count has database 0 alone.
            occupied.push((shard, 0));
            continue;
        };
        let counts = (0..).zip(KeyCounts::decode(&body).ok_or_else(malformed)?.0);
        occupied.extend(
            counts
                .filter(|(_, count)| count.keys > 0)
                .map(|(database, _)| (shard, database)),
        );
    }
    Ok(occupied)
}

/// Whether the cluster accepts writes to numbered databases, and so pins. It asks with a deletion whose condition cannot hold.
pub(super) async fn are_supported(client: &Client, patience: Duration) -> Result<bool, Error> {
    let key = b"restore";
    let placement = client.placement();
    let shard = slot_table(client)?.shard_of_slot(placement.slot_of(1, key));
    let options = RequestOptions {
        condition: Condition::IfVersion(u64::MAX),
        database: placement.option(1),
        ..RequestOptions::default()
    };
    let ask = async || match client.ask_shard(shard, Operation::Delete { key }, options).await {
        Err(error) if is_unsupported(&error) => Ok(false),
        Ok(_) | Err(ClientError::Rejected(Rejected::ConditionFailed { .. })) => Ok(true),
        Err(error) => Err(error),
    };
    persist(patience, ask).await
}

pub(super) fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected(Rejected::Other { status, .. }) if status == "UnknownOperation" || status == "UnsupportedOption")
}
