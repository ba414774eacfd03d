//! Service discovery: each backend is a process that registers its address, and a gateway follows them with a live map.
//!
//! With `generation dev` running: `cargo run -p generation-client --example discovery`. The gateway starts the backends itself.

use std::error::Error;
use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use generation_client::cache::Utf8;
use generation_client::{Client, LiveMap};

const PREFIX: &str = "example:backends/";

/// The variable that makes a process a backend. Its value is the backend's address.
pub(crate) const BACKEND: &str = "EXAMPLE_BACKEND";

/// Stays registered until its standard input is closed.
pub(crate) async fn backend(client: &Client, address: &str) -> Result<(), Box<dyn Error>> {
    let key = format!("{PREFIX}{address}");
    let registration = client.register(key, "starting").ttl(Duration::from_secs(3)).await?;
    registration.set("ready").await?;

    let mut stopped = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            // The key is written again without our help.
            Some(lost) = registration.lost() => eprintln!("{address}: {lost}"),
        }
    }
    registration.close().await?;
    Ok(())
}

/// Starts three backends with `program`, and follows them while one stops and one dies.
pub(crate) async fn gateway(client: &Client, program: impl Fn() -> Command) -> Result<(), Box<dyn Error>> {
    let mut backends = client.live_map::<Utf8>(PREFIX).start().await?;
    let start = |address| program().env(BACKEND, address).stdin(Stdio::piped()).spawn();
    let addresses = ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"];
    let mut processes: Vec<Child> = addresses.into_iter().map(start).collect::<Result<_, _>>()?;
    follow(&mut backends, &addresses).await?;

    println!("{} stops, and removes its key", addresses[0]);
    drop(processes[0].stdin.take());
    follow(&mut backends, &addresses[1..]).await?;

    println!("{} dies, and its key expires", addresses[1]);
    processes[1].kill()?;
    follow(&mut backends, &addresses[2..]).await?;

    for process in &mut processes {
        // This closes its standard input first.
        process.wait()?;
    }
    follow(&mut backends, &[]).await
}

/// Prints the backends that are ready, until they are the expected ones. A real gateway would read the map for each request.
async fn follow(backends: &mut LiveMap<String>, expected: &[&str]) -> Result<(), Box<dyn Error>> {
    loop {
        let ready = backends.entries().into_iter().filter(|(_, state)| **state == "ready");
        let ready: Vec<_> = ready.map(|(address, _)| address).collect();
        println!("ready: {ready:?}");
        if ready == expected {
            return Ok(());
        }
        backends.changed().await?;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env().await?;
    if let Ok(address) = std::env::var(BACKEND) {
        backend(&client, &address).await?;
    } else {
        let program = std::env::current_exe()?;
        gateway(&client, || Command::new(&program)).await?;
    }
    client.close().await;
    Ok(())
}
