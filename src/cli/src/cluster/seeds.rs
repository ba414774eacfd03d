//! `generation cluster init --join-seeds`: one command from started nodes to a cluster.

use std::time::Duration;

use generation_client::{Client, ClientConfig};
use generation_proto::cluster::NodeInfo;
use generation_proto::map::NodeState;
use tokio::time::{Instant, sleep};

use super::change::{unfinished, unfinished_if};
use super::show::warn_after_join;
use super::{Init, PAUSE, Preset, View, connect_to, describe_node, join, wait_aloud};
use crate::{Exit, Failure, Globals};

/// Bootstraps on the first seed unless one is in a cluster already, and adds the others. Returns all nodes, that one first.
///
/// Nothing is done before every seed has answered: one that is silent may belong to a cluster, and a second one would split it.
pub(super) async fn form(init: &Init, preset: &Preset, globals: &Globals) -> Result<Vec<NodeInfo>, Failure> {
    let config = init.connection.config()?;
    let until = Instant::now() + init.wait;
    let mut seeds = Vec::new();
    let mut has_removed = false;
    for addr in &config.seeds {
        let (client, info) = reach(&config, addr, until).await?;
        let own = client.known_map().node(info.node).map(|node| node.state);
        if own == Some(NodeState::Down) {
            eprintln!(
                "warning: skipped the seed {addr}: node {} was removed from the cluster",
                info.node
            );
            has_removed = true;
        } else if seeds
            .iter()
            .any(|(_, _, known): &(_, _, NodeInfo)| (known.node, known.addr) == (info.node, info.addr))
        {
            // A name for several nodes leads to one that is also named by itself.
            client.close().await;
        } else {
            seeds.push((addr, client, info));
        }
    }
    let member = seeds.iter().position(|(_, _, info)| info.records > 0);
    if has_removed && member.is_none() {
        let message = "a cluster exists, and no seed is a member of it; put its members into `seeds`";
        return Err(Failure::usage(message));
    }
    if seeds.is_empty() {
        return Err(Failure::usage("the client configuration has no `seeds`"));
    }
    let count = seeds.len();
    let (_, mut client, mut first) = seeds.remove(member.unwrap_or(0));
    if member.is_none() {
        client = init.bootstrap(client, count, preset).await?;
        first = describe_node(&client, Some(first.node)).await.map_err(unfinished)?;
    }
    let mut nodes = vec![first];
    for (addr, other, _) in seeds {
        other.close().await;
        let has_changed = member.is_none() || nodes.iter().any(|info| info.records == 0);
        let info = join(&client, &config, addr).await;
        nodes.push(info.map_err(|failure| unfinished_if(has_changed, failure))?);
    }
    let is_done = |view: &View| nodes.iter().all(|info| view.responds(info.node)) && view.is_settled();
    wait_aloud(globals, &client, init.wait, is_done, |_| None).await?;
    preset.apply(&client).await.map_err(unfinished)?;
    warn_after_join(&client).await;
    client.close().await;
    Ok(nodes)
}

/// Connects to a node that may still be starting.
async fn reach(config: &ClientConfig, addr: &str, until: Instant) -> Result<(Client, NodeInfo), Failure> {
    const RETRY: Duration = PAUSE.saturating_mul(5);
    loop {
        match connect_to(config, addr).await {
            Ok((client, node)) => {
                let info = describe_node(&client, Some(node)).await?;
                return Ok((client, info));
            }
            Err(failure) if failure.exit == Exit::Unavailable && Instant::now() < until => sleep(RETRY).await,
            Err(failure) => {
                let message = format!(
                    "every seed must be running, and nothing was changed: {}",
                    failure.message
                );
                return Err(Failure { message, ..failure });
            }
        }
    }
}
