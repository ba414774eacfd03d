//! The client against a node in the same process that can be told to misbehave.

mod basics;
mod blocking;
mod chaos;
mod connecting;
#[allow(dead_code, reason = "the examples in the documentation use another part of it")]
#[path = "../fake/mod.rs"]
mod fake;
mod faults;
mod fills;
mod hedges;
mod leaders;
mod lifetimes;
mod links;
mod live;
mod once;
mod overload;
mod paused;
mod reachability;
mod replicas;
mod routing;
mod scans;
mod seeds;
mod spans;
mod watches;

use std::time::Duration;

/// Waits until `condition` holds; fails the test when it does not come to that.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(20), wait).await.is_ok(),
        "it did not come to this: {what}"
    );
}

/// Connects a client whose `connect_timeout` is so short that a busy machine can miss it.
async fn connect_in_time(builder: generation_client::ClientBuilder) -> generation_client::Client {
    for _ in 0..20 {
        if let Ok(client) = builder.clone().connect().await {
            return client;
        }
    }
    builder.connect().await.unwrap()
}
