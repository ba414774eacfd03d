//! Measures what a tunnel over TCP costs: the same requests over UDP and through one node's HTTP port, in alternating rounds.
//!
//! ```text
//! GENERATION_BIN=target/release/generation tunnel [SECONDS [ROUNDS]]
//! ```
//!
//! It starts a cache of three nodes on this machine. Each run lasts SECONDS, 1 by default, and the table has the medians of ROUNDS, 3 by
//! default. The CPU time is that of the client and all nodes together.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use generation_client::{Client, ClientConfig, Transport};
use generation_launch::TestCluster;
use tokio::task::JoinSet;

const NODES: u16 = 3;
const KEYS: usize = 64;
const USAGE: &str = "usage: tunnel [SECONDS [ROUNDS]]";

/// The operation, the bytes of a value, and the requests in flight.
const ROWS: [(&str, usize, usize); 5] = [
    ("get", 100, 1),
    ("get", 100, 256),
    ("put", 100, 256),
    ("get", 1 << 20, 4),
    ("put", 1 << 20, 4),
];

/// The CPU time so far of this process and of the nodes in the data directory of `generation dev`, in seconds.
fn cpu_seconds(data: &Path) -> Result<f64> {
    let mut pids = vec![std::process::id().to_string()];
    for node in 1..=NODES {
        pids.push(std::fs::read_to_string(data.join(format!("node-{node}/lock")))?);
    }
    let mut ticks = 0;
    for pid in pids {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()))?;
        let (_, fields) = stat.rsplit_once(')').context("unreadable /proc")?;
        // User time and system time.
        for field in fields.split_whitespace().skip(11).take(2) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns the operations in a second, and the CPU time of one in microseconds.
async fn run(client: &Client, row: (&'static str, usize, usize), duration: Duration, data: &Path) -> Result<[f64; 2]> {
    let (operation, len, tasks) = row;
    let began = Instant::now();
    let cpu_before = cpu_seconds(data)?;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let client = client.clone();
        let value = vec![b'v'; len];
        running.spawn(async move {
            let mut count = 0;
            while count == 0 || began.elapsed() < duration {
                let key = format!("{len}:{}", (task + count) % KEYS);
                match operation {
                    "put" => drop(client.put(key, &value).await?),
                    _ => ensure!(client.get(key).await?.is_found(), "a key is missing"),
                }
                count += 1;
            }
            Ok(count)
        });
    }
    let count = running.join_all().await.into_iter().sum::<Result<usize>>()? as f64;
    Ok([
        count / began.elapsed().as_secs_f64(),
        (cpu_seconds(data)? - cpu_before) * 1e6 / count,
    ])
}

fn median(runs: &[[f64; 2]], figure: usize) -> f64 {
    let mut figures: Vec<f64> = runs.iter().map(|run| run[figure]).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let argument = |place, default: &str| std::env::args().nth(place).unwrap_or_else(|| default.to_owned());
    let duration = Duration::try_from_secs_f64(argument(1, "1").parse().context(USAGE)?)?;
    let rounds: std::num::NonZeroUsize = argument(2, "3").parse().context(USAGE)?;
    let cluster = TestCluster::builder().nodes(NODES).args(["--as-cache"]).start()?;
    let path = cluster.client_config();
    let data = path.parent().context("the cluster has no directory")?;
    let builder = Client::builder().config(ClientConfig::load(&path)?);
    let url = std::fs::read_to_string(data.join("http-url"))?;
    let relay = url.trim().trim_start_matches("http://");
    let udp = builder.clone().transport(Transport::Udp).connect().await?;
    let tcp = builder.seeds([relay]).transport(Transport::Tcp).connect().await?;
    println!(
        "| request | value, bytes | in flight | UDP, op/s | TCP, op/s | ratio | UDP, CPU µs | TCP, CPU µs | ratio |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|--:|");
    for row @ (operation, len, tasks) in ROWS {
        for key in 0..KEYS {
            udp.put(format!("{len}:{key}"), vec![b'v'; len]).await?;
        }
        let mut runs = [Vec::new(), Vec::new()];
        // The first round warms up.
        for round in 0..=rounds.get() {
            for (client, runs) in [&udp, &tcp].into_iter().zip(&mut runs) {
                let figures = run(client, row, duration, data).await?;
                runs.extend((round > 0).then_some(figures));
            }
        }
        let [[udp_rate, tcp_rate], [udp_cpu, tcp_cpu]] =
            [0, 1].map(|figure| runs.each_ref().map(|runs| median(runs, figure)));
        let rate_ratio = tcp_rate / udp_rate;
        let cpu_ratio = tcp_cpu / udp_cpu;
        println!(
            "| {operation} | {len} | {tasks} | {udp_rate:.0} | {tcp_rate:.0} | {rate_ratio:.2} | {udp_cpu:.1} | {tcp_cpu:.1} | {cpu_ratio:.2} |"
        );
    }
    Ok(())
}
