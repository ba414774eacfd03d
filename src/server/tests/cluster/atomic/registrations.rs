//! Registrations, as their owners and their followers see them.

use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use generation_client::{
    ChangeKind, Client, ClientBuilder, Error, Registration, RegistrationLost, Rejected, WatchEvent, WatchStream,
};

use super::{HOUR, builder, connect, discovery, soon};
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT};

/// Short enough to wait for a renewal, and long enough for a busy machine.
const TTL: Duration = Duration::from_secs(6);

/// The next change, as its kind, key and value.
async fn change(watch: &mut WatchStream) -> (ChangeKind, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    loop {
        if let WatchEvent::Change(change) = soon(watch.try_next()).await.unwrap().unwrap() {
            return (change.kind, text(&change.key), text(&change.value));
        }
    }
}

fn put(key: &str, value: &str) -> (ChangeKind, String, String) {
    (ChangeKind::Put, key.to_owned(), value.to_owned())
}

fn delete(key: &str) -> (ChangeKind, String, String) {
    (ChangeKind::Delete, key.to_owned(), String::new())
}

/// The version and the expiry of a key, which must exist.
async fn stamp(client: &Client, key: &[u8]) -> (u64, Option<u64>) {
    let entry = client.get(key).await.unwrap().entry.unwrap();
    (entry.version, entry.expires_at_ms)
}

async fn register(client: &Client, count: u32) -> Vec<Registration> {
    let each = (0..count).map(|number| client.register(format!("member:{number}"), "up").ttl(TTL).send());
    try_join_all(each).await.unwrap()
}

/// Waits until each has been renewed since this call, and requires it to have kept its version.
async fn await_renewals(client: &Client, members: &[Registration]) {
    let mut earlier = Vec::new();
    for member in members {
        earlier.push(stamp(client, member.key()).await);
    }
    for (member, (version, expiry)) in members.iter().zip(earlier) {
        while soon(stamp(client, member.key())).await == (version, expiry) {
            tokio::time::sleep(TTL / 100).await;
        }
        assert_eq!(stamp(client, member.key()).await.0, version);
    }
}

async fn the_key_follows_its_owner(cluster: &Cluster) {
    let client = connect(cluster).await.in_database(3);
    let mut watch = client.watch_key("own").start().await.unwrap();
    let refused = client.register("own", "").ttl(Duration::from_millis(999)).await;
    assert!(matches!(refused, Err(Error::Rejected(Rejected::InvalidArgument(_)))));

    let registration = client.register("own", "starting").ttl(HOUR).await.unwrap();
    registration.set("ready").await.unwrap();
    let too_long = registration.set(vec![0; 9 << 20]).await;
    assert!(matches!(too_long, Err(Error::Rejected(Rejected::ValueTooLarge { .. }))));
    assert!(registration.is_confirmed() && registration.error().is_none());
    registration.close().await.unwrap();
    drop(client.register("own", "dropped").ttl(HOUR).await.unwrap());
    for expected in [
        put("own", "starting"),
        put("own", "ready"),
        delete("own"),
        put("own", "dropped"),
        delete("own"),
    ] {
        assert_eq!(change(&mut watch).await, expected);
    }

    let other = connect(cluster).await.in_database(3);
    let replaced = client.register("own", "old").ttl(HOUR).await.unwrap();
    let successor = other.register("own", "new").ttl(HOUR).await.unwrap();
    replaced.close().await.unwrap();
    assert_eq!(client.get("own").await.unwrap().value().unwrap(), "new");
    other.close().await;
    assert_eq!(soon(successor.lost()).await, None);
    for expected in [put("own", "old"), put("own", "new"), delete("own")] {
        assert_eq!(change(&mut watch).await, expected);
    }
}

async fn a_lost_one_is_made_again(client: &Client) {
    let removed = client.register("lost:removed", "old").ttl(TTL).await.unwrap();
    let overwritten = client.register("lost:overwritten", "own").ttl(TTL).await.unwrap();
    removed.set("new").await.unwrap();
    let mut watch = client.watch("lost:").start().await.unwrap();
    client.delete("lost:removed").await.unwrap();
    client.put("lost:overwritten", "foreign").await.unwrap();
    assert_eq!(soon(removed.lost()).await, Some(RegistrationLost::Removed));
    assert_eq!(soon(overwritten.lost()).await, Some(RegistrationLost::Overwritten));
    let mut missing = vec![put("lost:removed", "new"), put("lost:overwritten", "own")];
    while !missing.is_empty() {
        let seen = change(&mut watch).await;
        missing.retain(|expected| *expected != seen);
    }
}

async fn renewals_are_few_and_wake_nobody(cluster: &Cluster, follower: &Client) {
    let owner = connect(cluster).await;
    let members = register(&owner, 200).await;
    let mut watch = follower.watch("member:").start().await.unwrap();
    let before = owner.metrics().requests;
    soon(await_renewals(follower, &members)).await;
    assert!(owner.metrics().requests - before < 50, "{:?}", owner.metrics());
    follower.put("member:last", "").await.unwrap();
    assert_eq!(change(&mut watch).await, put("member:last", ""));
}

#[test]
fn they_follow_their_owners_and_are_renewed_quietly() {
    let cluster = Cluster::start(&[
        "--nodes",
        "1",
        "--shards",
        "2",
        "--cores",
        "2",
        "--durability",
        "memory",
    ]);
    block_on(async {
        let client = connect(&cluster).await;
        tokio::join!(
            the_key_follows_its_owner(&cluster),
            a_lost_one_is_made_again(&client),
            renewals_are_few_and_wake_nobody(&cluster, &client),
        );
    });
    let client = builder(&cluster).connect_blocking().unwrap();
    let registration = client.register("blocking", "1").ttl(HOUR).send().unwrap();
    registration.set("2").unwrap();
    assert_eq!(registration.lost_within(Duration::from_millis(1)), Ok(None));
    assert_eq!(client.get("blocking").send().unwrap().value().unwrap(), "2");
    drop(registration);
    assert_eq!(client.get("blocking").send().unwrap().entry, None);
}

#[test]
fn they_outlast_an_outage_that_expires_other_pinned_keys() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    // Its threads go on renewing while the test waits for the nodes.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(connect(&cluster));
    let members = runtime.block_on(register(&client, 10));
    let versions = async || {
        let entries = client.entries().prefix("member:").stream();
        let mut versions: Vec<_> = entries
            .map_ok(|entry| (entry.key, entry.version))
            .try_collect()
            .await
            .unwrap();
        versions.sort_unstable();
        versions
    };
    let before = runtime.block_on(versions());
    runtime
        .block_on(client.put("lock", "").ttl(TTL).pinned().send())
        .unwrap();

    cluster.kill(&[1, 2]);
    // The time to live passes, as counted from any renewal.
    std::thread::sleep(TTL);
    assert!(!members.iter().any(Registration::is_confirmed));
    cluster.restart_well(1);

    runtime.block_on(soon(async {
        while !members.iter().all(Registration::is_confirmed) {
            tokio::time::sleep(TTL / 100).await;
        }
        assert_eq!((before.len(), versions().await), (10, before));
        assert_eq!(client.get("lock").await.unwrap().entry, None);
    }));
}

/// The example's backends are further processes that run this test.
#[test]
fn the_example_of_discovery_works() {
    if let Ok(address) = std::env::var(discovery::BACKEND) {
        return block_on(async {
            let client = ClientBuilder::from_env()
                .unwrap()
                .timeout(WAIT_TIMEOUT)
                .connect()
                .await
                .unwrap();
            discovery::backend(&client, &address).await.unwrap();
        });
    }
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "2"]);
    let program = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "atomic::registrations::the_example_of_discovery_works"]);
        command.env("GENERATION_CONFIG", cluster.config()).stdout(Stdio::null());
        command
    };
    block_on(async {
        soon(discovery::gateway(&connect(&cluster).await, program))
            .await
            .unwrap();
    });
}
