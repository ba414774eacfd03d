//! `generation cluster decommission` and `replace`, and the consent that they need if the other nodes have no room for all entries.

use std::time::Duration;

use bytesize::ByteSize;
use generation_client::Client;
use generation_placement::cluster::records::{Config, NodeState};
use generation_proto::cluster::{DRY_RUN, Verb, decode_nodes};
use serde_json::json;

use super::detection::{self, Detection};
use super::{
    Connection, Consent, Exit, Failure, Globals, OfNode, View, ask, block_on, change, done, show, split, wait_aloud,
};

/// How long a node that is to be replaced may take to show that it runs.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(super) struct Decommission {
    #[command(flatten)]
    of: OfNode,
    /// Only check the removal, and print how much it would evict.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Decommission {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let node = self.of.node;
        if !self.dry_run {
            let check = async |client: &Client| check(client, node, self.consent).await;
            return self.of.run_after(Verb::Decommission, globals, check);
        }
        let [stored, evicted] = block_on(async {
            let client = self.of.connection.connect().await?;
            let sizes = estimate(&client, node).await;
            client.close().await;
            sizes
        })?;
        let json = json!({ "node": node, "stored_bytes": stored, "evicted_bytes": evicted });
        done(globals, &json, &describe(node, [stored, evicted]))
    }
}

#[derive(Debug, clap::Args)]
pub(super) struct Replace {
    #[command(flatten)]
    connection: Connection,
    /// The dead node's id.
    dead: u64,
    /// The replacement node [default: chosen automatically].
    #[arg(long, value_name = "NODE", default_value_t = 0, hide_default_value = true)]
    with: u64,
    /// Maximum time to wait until the replicas are rebuilt; 0s does not wait. Up to 30 s of it are for the cluster to notice the
    /// failure. A node that answers is refused at once.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    consent: Consent,
}

impl Replace {
    pub(super) fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let dead = self.dead;
        block_on(async {
            let client = self.connection.connect().await?;
            let detection = Detection::begin(self.wait);
            let body = [dead, self.with].map(u64::to_le_bytes).concat();
            let mut is_checked = false;
            let mut replace = async || {
                if !is_checked {
                    check(&client, dead, self.consent).await?;
                    is_checked = true;
                }
                change::send(&client, None, Verb::Replace, &body).await
            };
            while let Err(failure) = replace().await {
                let ping = tokio::time::timeout(PING_TIMEOUT, client.ping_node(dead));
                if self.wait.is_zero() || matches!(ping.await, Ok(Ok(_))) {
                    return Err(failure);
                }
                detection.wait_out(failure, &[detection::ALIVE]).await?;
            }
            let rest = |view: &View| Some(format!("node {dead} has {} replicas left", view.held_by(dead)));
            wait_aloud(globals, &client, detection.left(), |view| view.is_gone(dead), rest).await?;
            client.close().await;
            Ok(())
        })?;
        let rebuilding = if self.wait.is_zero() { "rebuilding" } else { "rebuilt" };
        let text = format!("node {dead} is permanently removed; {rebuilding} its replicas on other nodes");
        done(globals, &json!({ "replace": dead, "with": self.with }), &text)
    }
}

/// Requires consent if removing a node evicts entries. Any other refusal is left to the removal itself.
async fn check(client: &Client, node: u64, consent: Consent) -> Result<(), Failure> {
    change::reach_controller(client, None).await?;
    let sizes = match estimate(client, node).await {
        Ok(sizes) if sizes[1] > 0 => sizes,
        Err(failure) if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt) => return Err(failure),
        Ok(_) | Err(_) => return Ok(()),
    };
    let records = split::newest_records(client).await?;
    // The command is being repeated, and changes nothing.
    if records.node(node).is_some_and(|node| node.state == NodeState::Leaving) {
        return Ok(());
    }
    let is_cache = records.config().is_some_and(Config::is_cache);
    consent.require(is_cache, &describe(node, sizes))
}

/// The bytes that the cluster stores, and those that removing a node evicts.
async fn estimate(client: &Client, node: u64) -> Result<[u64; 2], Failure> {
    let reply = ask(
        client,
        Verb::Decommission,
        &[node, DRY_RUN].map(u64::to_le_bytes).concat(),
    )
    .await?;
    decode_nodes(&reply).ok_or_else(|| show::unreadable("invalid estimate"))
}

fn describe(node: u64, [stored, evicted]: [u64; 2]) -> String {
    let iec = |bytes| ByteSize::b(bytes).display().iec();
    match evicted {
        0 => format!("removing node {node} evicts nothing: the other nodes have room"),
        _ => format!(
            "removing node {node} evicts about {} of {} stored",
            iec(evicted),
            iec(stored)
        ),
    }
}
