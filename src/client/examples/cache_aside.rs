//! Cache-aside without a stampede: of all callers that miss a key at once, one asks the database and the others wait for its result.
//!
//! With `generation dev` running: `cargo run -p generation-client --example cache_aside`

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use generation_client::{Client, ClientConfig, Error};

/// Returns the cached value of `key`, or loads and caches it.
async fn cached(client: &Client, key: &str, load: impl AsyncFnOnce() -> Vec<u8>) -> Result<Vec<u8>, Error> {
    let lock = client.lock(format!("loading:{key}"));
    loop {
        if let Some(value) = client.get(key).await?.value() {
            return Ok(value.to_vec());
        }
        let Some(guard) = lock.try_acquire().await? else {
            // All waiters wake when the loader releases the lock, or when it has died and the lock expires.
            let mut holders = lock.observe();
            if holders.changed().await?.is_some() {
                holders.changed().await?;
            }
            continue;
        };
        // Another loader may have finished between the miss and the lock.
        let value = if let Some(value) = client.get(key).await?.value() {
            value.to_vec()
        } else {
            let value = load().await;
            client.put(key, &value).ttl(Duration::from_mins(5)).await?;
            value
        };
        guard.release().await?;
        return Ok(value);
    }
}

pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    let (key, queries) = ("example:product:7", AtomicU32::new(0));
    let query = async || {
        queries.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(200)).await;
        b"a slow query's result".to_vec()
    };
    client.delete(key).await?;
    let values = try_join_all((0..100).map(|_| cached(client, key, query))).await?;
    let queries = queries.into_inner();
    println!("{} callers, {queries} database query", values.len());
    assert!(queries == 1 && values.iter().all(|value| value == b"a slow query's result"));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let config = std::env::var("GENERATION_CONFIG").unwrap_or_else(|_| ".generation/client.toml".to_owned());
    let client = Client::builder().config(ClientConfig::load(config)?).connect().await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}
