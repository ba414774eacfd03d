//! What a restore asks the cluster about its shards and numbered databases.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use generation_client::Client;
use generation_proto::keyspace::KeyCounts;
use generation_proto::{Operation, RequestOptions};

use super::RestoreOptions;
use crate::Error;
use crate::cluster::{malformed, persist, shard_count};

/// The pairs of shard and database in which some shards have keys. Afterwards the client's map shows every split that they have had.
pub(super) async fn occupied(client: &Client, shards: Range<u16>, timeout: Duration) -> Result<Vec<(u16, u8)>, Error> {
    let mut occupied = Vec::new();
    for shard in shards {
        let count = Operation::Count {
            shard,
            databases: u16::MAX,
        };
        let ask = async || {
            let (meta, body) = client.ask_shard(shard, count, RequestOptions::default()).await?;
            client.catch_up_with(&meta).await.map(|()| body)
        };
        let body = persist(timeout, ask).await?;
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
    let mut databases = BTreeSet::new();
    let mut rounds = Rounds::default();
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
