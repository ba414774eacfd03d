//! `cluster init` on a declared cache, which bootstraps itself. The command only waits, so a script that runs it works for any cluster.

use std::time::Duration;

use generation_client::Client;
use generation_health::survey::NOT_STARTED;
use tokio::time::{Instant, sleep};

use super::{Exit, Failure, Init, PAUSE, describe_node};

/// The least time to wait for the nodes to find each other.
const LEAST_WAIT: Duration = Duration::from_secs(30);

/// Waits until `node` is part of a cache that has started.
pub(super) async fn await_start(init: &Init, client: &Client, node: u64) -> Result<(), Failure> {
    let has_options = init.nodes.is_some()
        || init.shards.is_some()
        || init.replication_factor.is_some()
        || init.replace_after.is_some();
    if has_options {
        eprintln!(
            "warning: this cache takes its settings from the nodes' files, so --nodes, --shards, --replication-factor and \
             --replace-after are ignored"
        );
    }
    let until = Instant::now() + init.wait.max(LEAST_WAIT);
    loop {
        match describe_node(client, Some(node)).await {
            Ok(info) if info.records > 0 => return Ok(()),
            Err(failure) if failure.exit != Exit::Unavailable => return Err(failure),
            _ if Instant::now() < until => sleep(PAUSE).await,
            _ => return Err(Failure::new(Exit::Unavailable, NOT_STARTED)),
        }
    }
}
