//! Writes every key of the load before it begins, as an application would: through the client, which tries again what a busy cluster refuses.
//! A write that an election has left in doubt is repeated too, since it has the same value.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use generation_bench::workload::{KeyBuffer, ValueSource};
use generation_client::{Item, State};
use generation_cluster_load::LoadError;
use generation_cluster_load::client::block_on;
use tokio::time::Instant;

use crate::keyspace::Keyspace;
use crate::script::Load;

/// Keys of a request, and how many requests are under way.
const BATCH: u64 = 64;
const DEPTH: usize = 32;
/// How long a request may take, with what the client tries again.
const ANSWER: Duration = Duration::from_secs(10);
/// How long the cluster may refuse what one request writes.
const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// Writes every key of `load` once.
pub(crate) fn write(keyspace: &Keyspace, load: &Load, stop: &AtomicBool) -> Result<(), LoadError> {
    let workload = keyspace.workload(load);
    let bytes = load.value;
    let values = ValueSource::new(bytes as usize, workload.seed);
    block_on(async {
        let client = keyspace.connect(ANSWER).await?;
        let next = Cell::new(0);
        let writer = async |_| {
            let mut keys = KeyBuffer::of(&workload, BATCH as usize);
            while !stop.load(Ordering::Relaxed) && next.get() < workload.keys {
                let first = next.replace(next.get() + BATCH);
                keys.clear();
                let numbers = first..workload.keys.min(first + BATCH);
                numbers.clone().for_each(|number| keys.push(number));
                let keys = keys.as_bytes().chunks(workload.key_len);
                let mut left: Vec<_> = keys.zip(numbers.map(|number| values.value(number, bytes))).collect();
                let begun = Instant::now();
                while !left.is_empty() && !stop.load(Ordering::Relaxed) {
                    let ttl = keyspace.ttl;
                    let written = client
                        .multi_put(left.iter().map(|&(key, value)| Item { key, value, ttl }))
                        .await;
                    let mut failed = Vec::new();
                    for (item, result) in left.iter().zip(written) {
                        match result {
                            Err(error) if error.state() == State::Rejected || begun.elapsed() > WAIT_TIMEOUT => {
                                return Err(LoadError::Client(format!("cannot load the keys: {error}")));
                            }
                            Err(_) => failed.push(*item),
                            Ok(_) => {}
                        }
                    }
                    left = failed;
                }
            }
            Ok(())
        };
        let ended: Result<Vec<()>, LoadError> = join_all((0..DEPTH).map(writer)).await.into_iter().collect();
        client.close().await;
        ended.map(drop)
    })
}
