//! Applications of several processes. Each test runs itself again as its children.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use futures_util::future::{join, join_all};
use generation_client::Client;
use generation_launch::TestCluster;
use generation_testkit::{Process, WAIT_TIMEOUT, wait_until};

use super::{Paused, builder, cache_of, connect, start_in_memory, until, waiter};

const CHILD: &str = "APPLICATION_TEST_CHILD";

fn is_child() -> bool {
    std::env::var_os(CHILD).is_some()
}

fn child(test: &str, cluster: &TestCluster) -> Process {
    let name = format!("{}::{test}", module_path!().split_once("::").unwrap().1);
    let mut command = Command::new(std::env::current_exe().unwrap());
    Process::start(
        command
            .args(["--exact", "--nocapture", &name])
            .env(CHILD, "1")
            .env("GENERATION_CONFIG", cluster.client_config()),
    )
}

#[tokio::test]
async fn a_thousand_callers_cause_one_load() {
    const CALLERS_EACH: u64 = 334;
    if !is_child() {
        let cluster = start_in_memory();
        for mut child in [(); 3].map(|()| child("a_thousand_callers_cause_one_load", &cluster)) {
            assert_eq!(child.end().0, 0);
        }
        assert_eq!(
            connect(&cluster).await.get("loads").await.unwrap().value().unwrap(),
            "1"
        );
        return;
    }
    let client = Client::from_env().await.unwrap();
    let cache = cache_of(&client).timeout(WAIT_TIMEOUT);
    let add = async |key, delta| client.incr(key, delta).timeout(WAIT_TIMEOUT).await.unwrap().counter;
    let loader = async || {
        until(async || add("processes that have missed", 0).await == 3).await;
        Ok::<_, ()>(add("loads", 1).await.to_string())
    };
    let report = async {
        until(async || cache.metrics().misses == CALLERS_EACH).await;
        add("processes that have missed", 1).await;
    };
    let (values, ()) = join(
        join_all((0..CALLERS_EACH).map(|_| cache.get_or_load("k", loader))),
        report,
    )
    .await;
    assert!(values.into_iter().all(|value| value.unwrap() == "1"));
}

#[tokio::test]
async fn a_waiter_replaces_a_loader_that_dies() {
    if is_child() {
        let cache = cache_of(&Client::from_env().await.unwrap()).lease(Duration::from_secs(2));
        let _paused = Paused::start(&cache, "k").await;
        return tokio::time::sleep(WAIT_TIMEOUT).await;
    }
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let child = child("a_waiter_replaces_a_loader_that_dies", &cluster);
    until(async || client.get("c:k").await.unwrap().is_found()).await;
    let next = waiter(&cache_of(&client), "k", "next").await;
    drop(child);
    assert_eq!(next.await.unwrap().unwrap(), "next");
    assert_eq!(client.get("c:k").await.unwrap().value().unwrap(), "next");
}

#[test]
fn a_fixture_ends_with_its_process() {
    let cluster = start_in_memory();
    if is_child() {
        let client = generation_client::blocking::Client::from_env().unwrap();
        client
            .put("path", cluster.client_config().to_str().unwrap())
            .send()
            .unwrap();
        return std::thread::sleep(WAIT_TIMEOUT);
    }
    let client = builder(&cluster).connect_blocking().unwrap();
    let child = child("a_fixture_ends_with_its_process", &cluster);
    let reported = || client.get("path").send().unwrap().into_value();
    wait_until("the child's cluster", || reported().is_some());
    let path = PathBuf::from(str::from_utf8(&reported().unwrap()).unwrap());
    assert!(path.exists());
    drop(child);
    wait_until("its removal", || !path.exists());

    let path = cluster.client_config();
    drop(cluster);
    assert!(!path.exists());
    let missing = TestCluster::builder().program(path).start().unwrap_err();
    assert!(missing.to_string().contains("GENERATION_BIN"), "{missing}");
}
