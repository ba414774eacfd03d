//! The Rust client as applications use it: the typed cache, long values, a start without the cluster, and the fixture for tests.

mod adapter;
mod batches;
mod busy;
mod cache;
mod commands;
mod jobs;
mod link;
mod loaders;
mod outages;
mod paused;
mod pipelines;
mod processes;
mod queue;
mod queue_pins;
mod queue_prefetch;
mod refreshes;
mod releases;
mod retryable;
mod revisions;
mod service;
mod values;

use std::fs::{self, DirEntry};
use std::time::Duration;

use generation_client::cache::{LoadError, Utf8};
use generation_client::{Cache, Client, ClientBuilder, ClientConfig};
use generation_launch::TestCluster;
use generation_testkit::{WAIT_TIMEOUT, binary, setups, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A time that no test outlasts, so that no expiry can explain a result.
const HOUR: Duration = Duration::from_hours(1);

type Loaded = Result<String, LoadError<&'static str>>;

fn start(nodes: u16, options: &[&str]) -> TestCluster {
    let builder = TestCluster::builder()
        .program(binary())
        .parent_directory(env!("CARGO_TARGET_TMPDIR"));
    let mut options = setups::options(&[&["--nodes", &nodes.to_string(), "--shards", "2"], options].concat());
    let place = options.iter().position(|name| name == "--nodes").unwrap();
    let nodes = options.drain(place..place + 2).nth(1).unwrap().parse().unwrap();
    let cluster = builder.nodes(nodes).args(options).start().unwrap();
    setups::prepare(&cluster.client_config());
    cluster
}

fn start_in_memory() -> TestCluster {
    start(1, &["--durability", "memory"])
}

fn builder(cluster: &TestCluster) -> ClientBuilder {
    Client::builder()
        .config(ClientConfig::load(cluster.client_config()).unwrap())
        .timeout(WAIT_TIMEOUT)
}

async fn connect(cluster: &TestCluster) -> Client {
    builder(cluster).connect().await.unwrap()
}

fn cache_of(client: &Client) -> Cache<Utf8> {
    client.cache("c:").lease(HOUR).load_timeout(WAIT_TIMEOUT)
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, waiting)
        .await
        .expect("waited in vain");
}

/// A process that is stopped until this is dropped.
struct Stopped(Pid);

impl Stopped {
    /// Returns when none of its threads runs any more.
    fn new(pid: Pid) -> Self {
        kill_process(pid, Signal::STOP).unwrap();
        let is_stopped = |thread: DirEntry| {
            // A thread that has ended has no status.
            let status = fs::read_to_string(thread.path().join("status"));
            status.map_or(true, |status| status.contains("State:\tT"))
        };
        let threads = || fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).unwrap();
        wait_until("a process to stop", || threads().flatten().all(is_stopped));
        Self(pid)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        kill_process(self.0, Signal::CONT).unwrap();
    }
}

/// Calls `get_or_load` with a loader that returns `value`.
async fn load(cache: &Cache<Utf8>, key: &str, value: &str) -> Loaded {
    cache.get_or_load(key, || async { Ok(value.to_owned()) }).await
}

/// Starts a call in a task, and returns when it has missed.
async fn waiter(cache: &Cache<Utf8>, key: &'static str, value: &'static str) -> JoinHandle<Loaded> {
    let misses = cache.metrics().misses;
    let clone = cache.clone();
    let call = tokio::spawn(async move { load(&clone, key, value).await });
    until(async || cache.metrics().misses > misses).await;
    call
}

/// A call whose loader has started, and waits for its result. The loader panics if `result` is dropped.
struct Paused {
    result: oneshot::Sender<Result<String, &'static str>>,
    call: JoinHandle<Loaded>,
}

impl Paused {
    async fn start(cache: &Cache<Utf8>, key: &'static str) -> Self {
        Self::try_start(cache, key).await.expect("the loader is called")
    }

    /// Reads a key until it is this caller's turn to refresh it.
    async fn start_refresh(cache: &Cache<Utf8>, key: &'static str) -> Self {
        let mut started = None;
        until(async || {
            started = Self::try_start(cache, key).await;
            started.is_some()
        })
        .await;
        started.unwrap()
    }

    async fn try_start(cache: &Cache<Utf8>, key: &'static str) -> Option<Self> {
        let (result, awaited) = oneshot::channel();
        let (started, has_started) = oneshot::channel();
        let cache = cache.clone();
        let loader = || async {
            started.send(()).unwrap();
            awaited.await.expect("the test makes this loader panic")
        };
        let call = tokio::spawn(async move { cache.get_or_load(key, loader).await });
        has_started.await.ok().map(|()| Self { result, call })
    }

    async fn finish(self, value: &str) {
        self.result.send(Ok(value.to_owned())).unwrap();
        assert_eq!(self.call.await.unwrap().unwrap(), value);
    }
}
