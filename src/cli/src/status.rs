//! `generation status`: the cluster's map and what its nodes say of their shards.

use generation_health::Status;
use generation_health::warnings::of_expiry;
use generation_host::tls::check::facts;

use super::connection::{Connection, block_on};
use super::{Exit, Failure, Globals, serve};

/// Options of `generation status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation status\n  \
    generation status --json | jq '.shards[] | {id, leader}'\n\n\
    Lag is the number of entries in the leader's log that a replica has not applied. A learner does not vote yet; use \
    `generation cluster can-stop` before you stop a node. One live node is enough for an answer, which names the \
    nodes that do not respond and the shards without a majority. The exit code is 5 if no node responds.")]
pub struct Args {
    /// Also show each part of the nodes' memory, with its limit.
    #[arg(long)]
    memory: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Runs `generation status`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let status = block_on(async {
        let client = args.connection.connect().await?;
        let status = Status::of(&client).await?;
        if let Some(relay) = client.detours().over_tcp.values().next().filter(|_| !globals.json) {
            eprintln!("note: UDP does not get through, so the nodes are reached over TCP through {relay}");
        }
        if let Some(advice) = crate::access::guard::revoked_nodes(&client).filter(|_| !globals.json) {
            eprintln!("warning: {advice}");
        }
        client.close().await;
        Ok(status)
    })?;
    let own = args.connection.config()?.certificates().unwrap_or_default();
    let expires_s = own
        .iter()
        .filter_map(|der| facts(der))
        .map(|facts| facts.expires_ms / 1000);
    if let Some(warning) = expires_s
        .min()
        .and_then(|expiry| of_expiry("client", expiry))
        .filter(|_| !globals.json)
    {
        eprintln!("warning: {warning}");
    }
    serve::print(&if globals.json {
        format!("{}\n", status.json())
    } else if args.memory {
        status.text_with_memory()
    } else {
        status.text()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[test]
    fn the_status_and_the_log_recommend_the_same_heartbeat() {
        for round_trip in [1, 401, 900, 2_345].map(Duration::from_millis) {
            assert_eq!(
                generation_health::warnings::heartbeat_for(round_trip),
                generation_env::types::config::Timing::heartbeat_for(round_trip)
            );
        }
    }
}
