//! Writers that note what was acknowledged to them, and the reader that asks for it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use generation_client::{Client, ClientConfig};

use crate::processes::{WAIT_TIMEOUT, wait_until};

/// Writers at once.
const WRITERS: usize = 16;
/// Reads at once.
const READERS: usize = 64;

/// Writers at work, each key written once.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    failures: Arc<Mutex<Vec<String>>>,
    thread: JoinHandle<Vec<String>>,
}

pub(crate) async fn connect(config: &Path) -> Client {
    let config = ClientConfig::load(config).unwrap();
    Client::builder()
        .config(config)
        .connect_timeout(Duration::from_secs(15))
        .connect()
        .await
        .unwrap()
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(work)
}

fn value_of(key: &str) -> String {
    format!("value of {key}")
}

impl Load {
    /// Begins to write keys that begin with `name`.
    pub(crate) fn start(config: PathBuf, name: &'static str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let failures: Arc<Mutex<Vec<String>>> = Arc::default();
        let stopped = Arc::clone(&stop);
        let count = Arc::clone(&acknowledged);
        let failed = Arc::clone(&failures);
        let thread = thread::spawn(move || {
            block_on(async {
                let client = connect(&config).await;
                let writers = (0..WRITERS).map(|writer| {
                    let client = &client;
                    let stopped = &stopped;
                    let count = &count;
                    let failed = &failed;
                    async move {
                        let mut keys = Vec::new();
                        for number in 0.. {
                            if stopped.load(Ordering::Relaxed) {
                                break;
                            }
                            let key = format!("{name}-{writer}-{number}");
                            match client.put(key.as_str(), value_of(&key)).await {
                                Ok(_) => {
                                    keys.push(key);
                                    count.fetch_add(1, Ordering::Relaxed);
                                }
                                // Nothing is promised of it.
                                Err(error) => failed.lock().unwrap().push(format!("{key}: {error}")),
                            }
                        }
                        keys
                    }
                });
                let keys = join_all(writers).await;
                client.close().await;
                keys.concat()
            })
        });
        Self {
            stop,
            acknowledged,
            failures,
            thread,
        }
    }

    /// Waits until so many more writes were acknowledged: service goes on.
    pub(crate) fn wait_for_more(&self, writes: usize) {
        let before = self.acknowledged.load(Ordering::Relaxed);
        wait_until("acknowledged writes", || {
            self.acknowledged.load(Ordering::Relaxed) >= before + writes
        });
    }

    /// The writes that were not acknowledged so far, and why.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap().clone()
    }

    /// Stops the writers; what was acknowledged.
    pub(crate) fn finish(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Reads every key and compares its value.
pub(crate) fn assert_all_there(config: &Path, keys: &[String]) {
    assert!(!keys.is_empty());
    block_on(async {
        let client = connect(config).await;
        let reads = futures_util::stream::iter(keys).map(|key| {
            let client = &client;
            async move {
                let read = client.get(key.as_str()).timeout(WAIT_TIMEOUT).await.unwrap();
                let value = read.value().map(|value| value.to_vec());
                assert_eq!(value, Some(value_of(key).into_bytes()), "{key} was acknowledged");
            }
        });
        reads.buffer_unordered(READERS).collect::<Vec<()>>().await;
        client.close().await;
    });
}
