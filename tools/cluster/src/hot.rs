//! How fast one shard is read: through its leader alone, and from all its replicas.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::{Client, Consistency};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, builder};
use tokio::time::Instant;

/// Keys read, and how many with one request.
const KEYS: usize = 1_024;
const BATCH: usize = 64;
/// Clients, each on a thread of its own: one cannot ask as much as three replicas answer.
const CLIENTS: usize = 2;
/// Requests of each under way.
const DEPTH: usize = 24;
/// How long a request may take.
const ANSWER: Duration = Duration::from_secs(10);
/// Time before it is counted: the client learns which replicas answer soon.
const WARMUP: Duration = Duration::from_millis(500);

/// Reads keys of one shard for so long in each way, and says how that compares.
pub(crate) fn read(config: &Path, lasting: Duration) -> Result<String, LoadError> {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("{{hot}}-{number}")).collect();
    block_on(async {
        let client = builder(config, ANSWER)?.connect().await?;
        for written in client.multi_put(keys.iter().map(|key| (key, "a value"))).await {
            written.map_err(|error| LoadError::Client(error.to_string()))?;
        }
        client.close().await;
        Ok(())
    })?;
    let read = |from_all, consistency| together(config, from_all, &keys, consistency, lasting);
    let linearizable = read(false, &Consistency::Linearizable)?;
    let leader = read(false, &Consistency::ReadYourWrites)?;
    let all = read(true, &Consistency::ReadYourWrites)?;
    Ok(format!(
        "one shard served {all:.0} session reads per second from all its replicas and {leader:.0} from its leader alone: {:.2} times; linearizable reads: {linearizable:.0}",
        all / leader
    ))
}

/// Reads a second of [`CLIENTS`] clients.
fn together(
    config: &Path,
    from_all: bool,
    keys: &[String],
    consistency: &Consistency,
    lasting: Duration,
) -> Result<f64, LoadError> {
    let one = || {
        block_on(async {
            let client = builder(config, ANSWER)?.follower_reads(from_all).connect().await?;
            let rate = rate(&client, keys, consistency, lasting).await;
            client.close().await;
            rate
        })
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(one)).collect();
        let ended = clients.into_iter().map(std::thread::ScopedJoinHandle::join);
        ended
            .map(|rate| rate.expect("invariant: a client returns its errors"))
            .sum()
    })
}

/// Reads a second.
async fn rate(
    client: &Client,
    keys: &[String],
    consistency: &Consistency,
    lasting: Duration,
) -> Result<f64, LoadError> {
    let begin = Instant::now() + WARMUP;
    let until = begin + lasting;
    let read = AtomicU64::new(0);
    let reader = async |first: usize| {
        let mut batches = keys.chunks(BATCH).cycle().skip(first);
        while Instant::now() < until
            && let Some(batch) = batches.next()
        {
            for reply in client.multi_get(batch).consistency(consistency.clone()).await {
                let reply = reply.map_err(|error| LoadError::Client(error.to_string()))?;
                let counted = reply.value().is_some() && Instant::now() >= begin;
                read.fetch_add(counted.into(), Ordering::Relaxed);
            }
        }
        Ok(())
    };
    let ended: Result<Vec<()>, LoadError> = join_all((0..DEPTH).map(reader)).await.into_iter().collect();
    ended?;
    Ok(read.into_inner() as f64 / lasting.as_secs_f64())
}
