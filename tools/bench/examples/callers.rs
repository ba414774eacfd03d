//! Measures what a GET of 100 bytes costs an application whose tasks share one client. `benches/callers` runs it.
//!
//! ```text
//! callers THREADS TASKS SECONDS generation CLIENT_CONFIGURATION
//! callers THREADS TASKS SECONDS redis URL CA_FILE
//! ```
//!
//! Each task reads one key after another. With one thread the runtime is tokio's `current_thread`. The output is one JSON object.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use generation_client::{Client, ClientConfig};
use hdrhistogram::Histogram;
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::{AsyncCommands as _, TlsCertificates};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Builder;
use tokio::task::JoinSet;

const KEYS: usize = 1_000;
const VALUE: [u8; 100] = [b'v'; 100];
const WARM_UP: Duration = Duration::from_millis(300);
const USAGE: &str = "usage: callers THREADS TASKS SECONDS (generation CLIENT_CONFIGURATION | redis URL CA_FILE)";

/// A handle to the application's one client.
#[derive(Clone)]
enum Shared {
    Generation(Client),
    Redis(ClusterConnection),
}

impl Shared {
    async fn connect(arguments: &[&str]) -> Result<Self> {
        match *arguments {
            ["generation", path] => {
                let builder = Client::builder().config(ClientConfig::load(path)?);
                Ok(Self::Generation(builder.connect().await?))
            }
            ["redis", url, ca_file] => {
                let certificates = TlsCertificates {
                    client_tls: None,
                    root_cert: Some(std::fs::read(ca_file).with_context(|| format!("cannot read {ca_file}"))?),
                };
                let cluster = ClusterClient::builder([url]).certs(certificates).build()?;
                Ok(Self::Redis(cluster.get_async_connection().await?))
            }
            _ => bail!(USAGE),
        }
    }

    async fn put(&mut self, key: &str) -> Result<()> {
        match self {
            Self::Generation(client) => drop(client.put(key, &VALUE[..]).await?),
            Self::Redis(connection) => connection.set(key, &VALUE[..]).await?,
        }
        Ok(())
    }

    async fn get(&mut self, key: &str) -> Result<()> {
        let len = match self {
            Self::Generation(client) => client.get(key).await?.value().map_or(0, bytes::Bytes::len),
            Self::Redis(connection) => connection.get::<_, Vec<u8>>(key).await?.len(),
        };
        ensure!(len == VALUE.len(), "{key} has a value of {len} bytes");
        Ok(())
    }
}

/// Lets `tasks` tasks read for `duration`. Returns the latencies, in microseconds.
async fn read(client: &Shared, keys: &Arc<[String]>, tasks: usize, duration: Duration) -> Result<Histogram<u64>> {
    let end = Instant::now() + duration;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let mut client = client.clone();
        let keys = Arc::clone(keys);
        running.spawn(async move {
            let mut latencies = Histogram::<u64>::new(2)?;
            let mut began = Instant::now();
            for key in keys.iter().cycle().skip(task * KEYS / tasks) {
                client.get(key).await?;
                let now = Instant::now();
                latencies.record((now - began).as_micros() as u64)?;
                if now >= end {
                    break;
                }
                began = now;
            }
            anyhow::Ok(latencies)
        });
    }
    let mut all = Histogram::new(2)?;
    for latencies in running.join_all().await {
        all.add(latencies?)?;
    }
    Ok(all)
}

fn cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

async fn measure(target: &[&str], tasks: usize, duration: Duration) -> Result<()> {
    let keys: Arc<[String]> = (0..KEYS).map(|number| format!("key:{number:012}")).collect();
    let mut client = Shared::connect(target).await?;
    for key in keys.iter() {
        client.put(key).await?;
    }
    read(&client, &keys, tasks, WARM_UP).await?;
    let before = cpu_time()?;
    let latencies = read(&client, &keys, tasks, duration).await?;
    let cpu_us = cpu_time()?.saturating_sub(before).as_secs_f64() * 1e6 / latencies.len() as f64;
    let p50_us = latencies.value_at_quantile(0.5);
    println!(
        r#"{{"reads": {}, "cpu_us": {cpu_us:.3}, "p50_us": {p50_us}}}"#,
        latencies.len()
    );
    Ok(())
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [threads, tasks, seconds, ref target @ ..] = arguments[..] else {
        bail!(USAGE);
    };
    let threads: usize = threads.parse().context(USAGE)?;
    let tasks: usize = tasks.parse().context(USAGE)?;
    let duration = Duration::try_from_secs_f64(seconds.parse().context(USAGE)?)?;
    ensure!(threads > 0 && tasks > 0, USAGE);
    // redis-rs uses the process's default.
    let _ = generation_client::crypto_provider().install_default();
    let mut runtime = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let runtime = runtime.worker_threads(threads).enable_all().build()?;
    runtime.block_on(measure(target, tasks, duration))
}
