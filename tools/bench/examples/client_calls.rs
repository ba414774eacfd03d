//! Repeats one call of the Rust client, so that `benches/counts.py client` can count what it costs.
//!
//! ```text
//! client_calls CLIENT_CONFIGURATION CALL CLIENTS TASKS ROUNDS
//! ```
//!
//! Each of the clients has that many tasks, and each task makes the call once in a round. The program prints how many requests they sent.

use std::convert::Infallible;
use std::future::ready;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use generation_client::cache::Raw;
use generation_client::{Client, ClientConfig, Error, Op};
use tokio::task::JoinSet;

const VALUE: Bytes = Bytes::from_static(&[b'v'; 100]);
const KEYS_IN_BATCH: usize = 100;
const USAGE: &str = "usage: client_calls CLIENT_CONFIGURATION CALL CLIENTS TASKS ROUNDS";

/// Makes the `call` so many times. No other task or run uses the key `own`.
async fn repeat(client: Client, config: ClientConfig, call: String, own: String, rounds: usize) -> Result<()> {
    let cache = client.cache::<Raw>("cache:");
    let load_all = |keys: Vec<&String>| ready(Ok::<_, Infallible>(vec![VALUE; keys.len()]));
    let batch = |round| -> Vec<String> { (0..KEYS_IN_BATCH).map(|key| format!("{own}:{round}:{key}")).collect() };
    match call.as_str() {
        "get" => {
            client.put(&own, VALUE).await?;
            for _ in 0..rounds {
                ensure!(client.get(&own).await?.is_found());
            }
        }
        "connect" => {
            for _ in 0..rounds {
                let client = Client::builder().config(config.clone()).connect().await?;
                client.close().await;
            }
        }
        "hget" => {
            client.command("HSET").key(&own).arg("field").arg("value").run().await?;
            for _ in 0..rounds {
                client.command("HGET").key(&own).arg("field").fetch::<String>().await?;
            }
        }
        "hset" => {
            for _ in 0..rounds {
                client.command("HSET").key(&own).arg("field").arg("value").run().await?;
            }
        }
        "miss" => {
            for round in 0..rounds {
                let load = || ready(Ok::<_, Infallible>(VALUE));
                cache.get_or_load(format!("{own}:{round}"), load).await?;
            }
        }
        "hits" => {
            let keys = batch(0);
            for _ in 0..rounds {
                cache.get_or_load_many(&keys, load_all).await?;
            }
        }
        "misses" => {
            for round in 0..rounds {
                cache.get_or_load_many(&batch(round), load_all).await?;
            }
        }
        "job" => {
            let queue = client.queue::<Raw>(&own).accept_loss();
            for _ in 0..rounds {
                queue.send(&VALUE).await?;
            }
            let mut worker = queue.worker();
            for _ in 0..rounds {
                ensure!(worker.recv().await?.ack().await?);
            }
        }
        "lock" => {
            for _ in 0..rounds {
                ensure!(client.lock("lock").acquire().await?.release().await?);
            }
        }
        "update" => {
            for _ in 0..rounds {
                let change = |_: &_, writes: &mut Vec<Op>| {
                    writes.push(Op::put("shared", VALUE));
                    Ok::<_, Error>(())
                };
                client.update(["shared"]).run(change).await?;
            }
        }
        _ => bail!("there is no call `{call}`"),
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path, call, clients, tasks, rounds] = &arguments[..] else {
        bail!(USAGE);
    };
    let number = |text: &String| text.parse::<usize>().context(USAGE);
    let config = ClientConfig::load(path)?;
    let mut connected = Vec::new();
    for _ in 0..number(clients)? {
        connected.push(Client::builder().config(config.clone()).connect().await?);
    }
    let mut running = JoinSet::new();
    for client in &connected {
        for _ in 0..number(tasks)? {
            let own = format!("{}:{}", std::process::id(), running.len());
            running.spawn(repeat(
                client.clone(),
                config.clone(),
                call.clone(),
                own,
                number(rounds)?,
            ));
        }
    }
    running.join_all().await.into_iter().collect::<Result<()>>()?;
    let mut requests = 0;
    for client in connected {
        requests += client.metrics().requests;
        client.close().await;
    }
    println!("{requests}");
    Ok(())
}
