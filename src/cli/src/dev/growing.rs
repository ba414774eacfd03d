//! What turns nodes that have just been started into one cluster: what an administrator would type.

use std::path::Path;
use std::time::Duration;

use generation_client::{Client, ClientConfig};
use generation_engine::settings::Key;
use generation_proto::cluster::Founding;

use super::interrupt::Interrupt;
use crate::Failure;
use crate::cluster::{self, Preset, View, configure, describe, found, is_formed, is_settled, join, wait_until};
use crate::connection::block_on;
use crate::eviction::Consent;

/// How long it may take until every shard has its leader and its replicas.
const SETTLED: Duration = Duration::from_mins(1);

/// How long it may take then until leaders are where they belong.
const SPREAD: Duration = Duration::from_secs(10);

/// Has the nodes at `addrs` be one cluster, the first of them founding it if none belongs to one, and waits until each shard has its
/// leader and its replicas. A cluster that exists is given `settings`; a new one takes them from its first node's file.
/// Returns whether it existed.
pub(super) fn grow(
    client_config: &Path,
    addrs: &[String],
    (kept, are_shards_chosen): (&super::founding::Founding, bool),
    settings: &[(Key, String)],
    interrupt: &Interrupt,
) -> Result<bool, Failure> {
    let config = ClientConfig::load(client_config).map_err(|error| Failure::usage(error.to_string()))?;
    interrupt.block_on(async {
        let mut settled = None;
        for addr in addrs {
            let there = connect(of(&config, addr)).await?;
            // One that does not answer may belong to a cluster: nothing is founded beside it.
            if is_formed(&there).await? {
                settled = Some(there);
                break;
            }
            there.close().await;
        }
        let existed = settled.is_some();
        let first = if let Some(settled) = settled {
            // Others may have lost what they knew of it, the first of them too.
            settled
        } else {
            let first = connect(of(&config, &addrs[0])).await?;
            let founding = Founding {
                replication_factor: kept.replication_factor,
                ..cluster::default_founding(kept.is_cache())
            };
            found(&first, &founding).await?;
            // The nodes' files name the count in either case.
            cluster::set_automatic_splits(&first, !are_shards_chosen).await?;
            first
        };
        for addr in addrs {
            add_to_cluster(&first, &config, addr).await?;
        }
        let settled = wait_until(&first, SETTLED, is_settled).await;
        if let Err(failure) = settled {
            // It serves what it can, and goes on.
            tracing::warn!("{}", failure.message);
        }
        if existed && let Err(failure) = apply(&first, settings).await {
            tracing::warn!("cannot apply --memory, --max-records and --evict: {}", failure.message);
        }
        let preset = Preset {
            as_redis: kept.as_redis,
            password_sha256: None,
        };
        preset.apply(&first).await?;
        // Nobody has to wait for that, but who begins to write is not to meet leaders that are handed over.
        let _ = wait_until(&first, SPREAD, View::is_at_home).await;
        first.close().await;
        Ok(existed)
    })
}

/// Sets cluster settings, except those that would evict entries.
async fn apply(client: &Client, settings: &[(Key, String)]) -> Result<(), Failure> {
    for (key, value) in settings {
        let name = key.name();
        if let Err(refusal) = Consent::default().check_setting(client, (name, value), None).await {
            let command = format!("generation cluster config set {name} {value}");
            tracing::warn!("{name} stays as it is: {} to `{command}`", refusal.message);
            continue;
        }
        configure(client, name, value).await?;
    }
    Ok(())
}

/// Takes the node at `addr` into the cluster that the nodes at `others` belong to, if it does not belong to it yet.
pub(super) fn add(client_config: &Path, addr: &str, others: &[String], interrupt: &Interrupt) -> Result<(), Failure> {
    let config = ClientConfig::load(client_config).map_err(|error| Failure::usage(error.to_string()))?;
    let seeds: Vec<String> = others.iter().filter(|other| *other != addr).cloned().collect();
    if seeds.is_empty() {
        return Ok(());
    }
    let of_others = ClientConfig {
        seeds,
        ..config.clone()
    };
    interrupt.block_on(async {
        let client = connect(of_others).await?;
        add_to_cluster(&client, &config, addr).await?;
        client.close().await;
        Ok(())
    })
}

/// What to do about nodes that the shards cannot use, if there are any and the cluster answers.
pub(super) fn advice(client_config: &Path) -> Option<String> {
    let config = ClientConfig::load(client_config).ok()?;
    let asked = block_on(async {
        let client = connect(config).await?;
        let advice = cluster::advice(&client).await;
        client.close().await;
        Ok(advice)
    });
    asked.ok()?
}

/// The configuration of a client that knows this node alone.
fn of(config: &ClientConfig, addr: &str) -> ClientConfig {
    ClientConfig {
        seeds: vec![addr.to_owned()],
        ..config.clone()
    }
}

async fn connect(config: ClientConfig) -> Result<Client, Failure> {
    let client = Client::builder()
        .config(config)
        .name("generation-dev")
        // The nodes are known to run, and may be slow to answer while they all start on one busy machine.
        .connect_timeout(Duration::from_secs(15))
        .timeout(Duration::from_secs(15))
        .connect()
        .await?;
    Ok(client)
}

async fn add_to_cluster(client: &Client, config: &ClientConfig, addr: &str) -> Result<(), Failure> {
    let there = connect(of(config, addr)).await?;
    let info = describe(&there).await?;
    there.close().await;
    if info.records == 0 {
        join(client, config, addr).await?;
    }
    Ok(())
}
