//! What a restore asks the cluster about its shards and numbered databases.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use generation_client::{Client, Error as ClientError, Rejected};
use generation_proto::keyspace::KeyCounts;
use generation_proto::{Condition, Map, Operation, RequestOptions, SlotTable};

use super::RestoreOptions;
use crate::Error;
use crate::cluster::{malformed, persist, shard_count};

/// The table of slots of a map.
pub(super) fn slot_table(map: &Map) -> Result<SlotTable, Error> {
    SlotTable::new(&map.ranges, map.shards.len()).map_err(|_| malformed())
}

/// The pairs of shard and database in which some shards have keys. Afterwards the client's map shows every split that they have had.
pub(super) async fn occupied(client: &Client, shards: Range<u16>, timeout: Duration) -> Result<Vec<(u16, u8)>, Error> {
    let mut occupied = Vec::new();
    for shard in shards {
        let count = Operation::Count {
            shard,
            databases: u16::MAX,
        };
        let ask = async || match client.ask_shard(shard, count, RequestOptions::default()).await {
            Err(error) if is_unsupported(&error) => Ok(None),
            Err(error) => Err(error),
            Ok((meta, body)) => client.catch_up_with(&meta).await.map(|()| Some(body)),
        };
        let Some(body) = persist(timeout, ask).await? else {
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

/// The databases that have keys. It needs the permission to read all of them.
pub async fn occupied_databases(client: &Client, timeout: Duration) -> Result<BTreeSet<u8>, Error> {
    let (mut databases, mut rounds) = (BTreeSet::new(), Rounds::default());
    while let Some(shards) = rounds.next(client)? {
        databases.extend(
            occupied(client, shards, timeout)
                .await?
                .into_iter()
                .map(|(_, database)| database),
        );
    }
    Ok(databases)
}

/// Those of [`occupied`] that the restore may change.
pub(super) async fn covered(
    client: &Client,
    shards: Range<u16>,
    options: &RestoreOptions,
) -> Result<Vec<(u16, u8)>, Error> {
    let mut occupied = occupied(client, shards, options.timeout).await?;
    occupied.retain(|(_, database)| options.covers(*database));
    Ok(occupied)
}

/// Hands out all shards in rounds: first those of the map, then those that were split off while the round before was worked on.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    passed: u16,
}

impl Rounds {
    /// The work on each shard must end with a scan or with [`occupied`], so that the client knows of its splits.
    pub(super) fn next(&mut self, client: &Client) -> Result<Option<Range<u16>>, Error> {
        let shards = self.passed..shard_count(client)?;
        self.passed = shards.end;
        Ok(Some(shards).filter(|shards| !shards.is_empty()))
    }
}

/// Whether the cluster accepts writes to numbered databases, and so pins. It asks with a deletion whose condition cannot hold.
pub(super) async fn are_supported(client: &Client, timeout: Duration) -> Result<bool, Error> {
    let key = b"restore";
    let placement = client.placement();
    let shard = slot_table(&client.known_map())?.shard_of_slot(placement.slot_of(1, key));
    let options = RequestOptions {
        condition: Condition::IfVersion(u64::MAX),
        database: placement.option(1),
        ..RequestOptions::default()
    };
    let ask = async || match client.ask_shard(shard, Operation::Delete { key }, options).await {
        Err(error) if is_unsupported(&error) => Ok(false),
        Ok(_) | Err(ClientError::Rejected(Rejected::ConditionFailed { .. })) => Ok(true),
        // The shard has been split, which takes a later format.
        Err(ClientError::Rejected(Rejected::Other { status, .. })) if status == "Misrouted" => Ok(true),
        Err(error) => Err(error),
    };
    persist(timeout, ask).await
}

pub(super) fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected(Rejected::Other { status, .. }) if status == "UnknownOperation" || status == "UnsupportedOption")
}
