//! Gives a node its cluster's shard count, before it bootstraps or joins that cluster.

use std::time::{Duration, SystemTime};

use bytes::BytesMut;
use generation_client::{Client, ClientConfig};
use generation_placement::cluster::Cluster;
use generation_proto::cluster::{NodeInfo, Sizing, SizingReply, Verb};
use tokio::time::{Instant, sleep};

use super::{PAUSE, connect_to};
use crate::connection::administrative;
use crate::{Exit, Failure};

/// How long a node may take to restart.
const RESTART_TIMEOUT: Duration = Duration::from_mins(1);

/// The epoch of a cluster that the node of `client` is about to bootstrap, or 0 if the node keeps its own: a configured one, or that of
/// its data.
///
/// It is the time in seconds, and so above that of an earlier cluster of the same nodes. Clients tell the two clusters apart by that.
pub(super) async fn first_epoch(client: &Client) -> u32 {
    if client.known_map().shards.first().is_some_and(|shard| shard.epoch > 1) {
        return 0;
    }
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // That second ends first, so that no later cluster can take it too.
    sleep(Duration::from_millis((1000 - now.subsec_millis()).into())).await;
    u32::try_from(now.as_secs()).unwrap_or(0)
}

/// What a node must run with to join the cluster of `records`.
pub(super) fn of_cluster(records: &Cluster) -> Option<Sizing> {
    let first = records.shard(0)?;
    let recoveries = first.recovery.map_or(0, |recovery| recovery.times);
    Some(Sizing {
        nodes: 0,
        shards: records.config()?.shards,
        epoch: first.epoch.saturating_sub(recoveries.into()),
    })
}

/// Has the node of `info` run as `sizing` says, and returns a client of it. `client` is connected to it, and is replaced if it restarts.
pub(super) async fn apply(
    mut client: Client,
    config: &ClientConfig,
    info: &NodeInfo,
    sizing: Sizing,
) -> Result<Client, Failure> {
    if info.records > 0 || !info.is_managed {
        return Ok(client);
    }
    match ask(&client, info.node, sizing).await {
        Ok(reply) if reply.restarts => {}
        Ok(_) => return Ok(client),
        // The reply may have been lost in the restart.
        Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt) => {}
        Err(failure) => return Err(failure),
    }
    let addr = client.detours().through_seeds.remove(&info.node).unwrap_or(info.addr);
    client.close().await;
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        sleep(PAUSE).await;
        let reason = match connect_to(config, &addr.to_string()).await {
            Ok((connected, _)) => {
                client = connected;
                let reply = ask(&client, info.node, sizing).await;
                if reply.as_ref().is_ok_and(|reply| !reply.restarts) {
                    return Ok(client);
                }
                client.close().await;
                match reply {
                    Err(failure) if failure.exit == Exit::Rejected => return Err(failure),
                    Err(failure) => failure.message,
                    Ok(_) => "it is still stopping".to_owned(),
                }
            }
            Err(failure) => failure.message,
        };
        if Instant::now() >= deadline {
            let message = format!(
                "node {} did not come back from its restart with the cluster's shard count ({reason})",
                info.node
            );
            return Err(Failure::new(Exit::InDoubt, message).in_doubt("check its log, and repeat the command"));
        }
    }
}

async fn ask(client: &Client, node: u64, sizing: Sizing) -> Result<SizingReply, Failure> {
    let mut body = BytesMut::new();
    sizing.encode(&mut body);
    let reply = client.ask_cluster(Some(node), Verb::Found, &body).await;
    let reply = reply.map_err(administrative)?;
    SizingReply::decode(&reply).ok_or_else(|| Failure::new(Exit::Rejected, "cannot decode the node's reply"))
}
