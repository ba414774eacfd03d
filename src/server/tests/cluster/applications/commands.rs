//! Redis commands over the native protocol, on a node without a Redis listener.

use std::collections::BTreeMap;
use std::fs;

use futures_util::future::try_join_all;
use generation_client::command::{Command, CommandError, Event, FromValue, Subscription, Value};
use generation_client::{Client, ClientConfig};

use super::until;
use crate::backups::json;
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT};

fn words(line: &str) -> Command {
    Command::of_words(line.split(' ')).unwrap()
}

pub(super) async fn ask<T: FromValue>(client: &Client, line: &str) -> T {
    let reply = client.call(words(line)).timeout(WAIT_TIMEOUT).fetch().await;
    reply.unwrap_or_else(|error| panic!("{line}: {error}"))
}

async fn refusal(client: &Client, line: &str) -> String {
    client.call(words(line)).run().await.expect_err(line).to_string()
}

/// The next message. `None`: some may have been missed.
pub(super) async fn payload(subscription: &mut Subscription) -> Option<Vec<u8>> {
    match tokio::time::timeout(WAIT_TIMEOUT, subscription.recv())
        .await
        .unwrap()
        .unwrap()
    {
        Event::Message(message) => Some(message.payload.into()),
        _ => None,
    }
}

#[test]
fn every_kind_of_command_works_without_a_redis_listener() {
    let mut cluster = Cluster::start(&["--shards", "4", "--cores", "2"]);
    let path = cluster.data().join("node-1.toml");
    let config = fs::read_to_string(&path).unwrap();
    let (head, tail) = config.split_once("[redis]").unwrap();
    fs::write(
        path,
        head.to_owned() + tail.find("\n[").map_or("", |next| &tail[next..]),
    )
    .unwrap();
    cluster.restart_well(1);
    block_on(async {
        let client = connect(&cluster.config()).await;
        for client in [client.clone(), client.exactly_once().in_database(3)] {
            data(&client).await;
            scripts(&client).await;
            errors(&client).await;
        }
        long_values(&client.exactly_once()).await;
        waits(&client.exactly_once()).await;
        assert_eq!(ask::<u64>(&client, "DEL cart rank").await, 2);
        assert!(
            refusal(&client.exactly_once(), "DEL cart rank")
                .await
                .contains("same {tag}")
        );
    });
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let blocking = builder.timeout(WAIT_TIMEOUT).connect_blocking().unwrap();
    let mut news = blocking.subscribe("b").unwrap();
    assert_eq!(blocking.command("PUBLISH").key("b").arg(1).fetch(), Ok(1));
    assert!(matches!(news.recv_timeout(WAIT_TIMEOUT), Ok(Some(Event::Message(_)))));
}

async fn data(client: &Client) {
    try_join_all((0..200).map(|_| client.call(words("ZINCRBY rank 1 tea")).run()))
        .await
        .unwrap();
    assert_eq!(ask::<u64>(client, "ZSCORE rank tea").await, 200);
    let block = client.block(["HINCRBY cart tea 2", "SET {cart}:s v", "HGETALL cart"].map(words));
    assert_eq!(
        block.fetch().await,
        Ok((2, true, BTreeMap::from([("tea".to_owned(), 2)])))
    );
    assert_eq!(client.get("{cart}:s").await.unwrap().value().unwrap(), "v");
    let pipeline = client.pipeline(["INCR a", "INCR b", "INCR a", "MGET a b"].map(words));
    assert_eq!(pipeline.fetch().await, Ok((1, 1, 2, vec![2, 1])));
    assert_eq!(ask::<Vec<String>>(client, "KEYS *").await.len(), 5);
    assert!(ask::<String>(client, "INFO").await.contains("redis_version"));
}

async fn scripts(client: &Client) {
    let long = format!("return(redis.call('incr',KEYS[1]))--{}", "x".repeat(2_000));
    let digest: String = ask(client, &format!("SCRIPT LOAD {long}")).await;
    assert_eq!(ask::<u64>(client, &format!("EVALSHA {digest} 1 a")).await, 3);
    let library = "#!lua name=l\nredis.register_function('f', function(keys) return redis.call('incr', keys[1]) end)";
    client
        .command("FUNCTION")
        .args(["LOAD", "REPLACE", library])
        .run()
        .await
        .unwrap();
    assert_eq!(ask::<u64>(client, "FCALL f 1 a").await, 4);
}

async fn errors(client: &Client) {
    for (line, cause) in [
        ("LPOP cart", "WRONGTYPE"),
        ("RENAME a b", "CROSSSLOT"),
        ("WATCH a", "use a script"),
        ("SELECT 1", "choose the database"),
        ("AUTH x", "connection of its own"),
        ("MULTI", "EXEC together"),
        ("EXEC", "without MULTI"),
        ("SUBSCRIBE c", "Client::subscribe"),
        ("NOSUCH", "unknown command"),
    ] {
        let error = refusal(client, line).await;
        assert!(error.contains(cause), "{line}: {error}");
    }
    let aborted = client.block(["INCR a", "GET", "INCR a"].map(words)).run().await;
    assert!(aborted.unwrap_err().to_string().contains("'get'"));
    for first in ["SELECT 1", "multi"] {
        assert!(client.pipeline([first, "INCR a"].map(words)).run().await.is_err());
    }
    client
        .encoded(b"SELECT 1\r\nINCR a\r\n", None)
        .pipeline()
        .send()
        .await
        .unwrap();
    assert!(client.subscribe_with(words("INCR a")).await.is_err());
    let other = client.call(words("GET a")).fetch::<Vec<String>>().await;
    assert!(matches!(other, Err(CommandError::Type { reply: Value::Bytes(kept), .. }) if kept == "4"));
    for malformed in ["", "*2\r\n$3\r\nGET\r\n", "*x\r\n"] {
        let reply = client.encoded(malformed.as_bytes(), None).send().await.unwrap();
        assert!(matches!(Value::decode(&reply), Ok(Value::Error(_))), "{malformed:?}");
    }
}

async fn long_values(client: &Client) {
    let long: Vec<u8> = (0..9_500_000_u32).map(|at| (at % 251) as u8).collect();
    client.command("RPUSH").key("long").arg(&long).run().await.unwrap();
    assert!(ask::<(String, Vec<u8>)>(client, "BLPOP long 0").await.1 == long);
    let mut news = client.subscribe_pattern("n*").await.unwrap();
    for message in [&long[..700_000], b""] {
        assert_eq!(client.publish("news", message).await, Ok(1));
        assert!(payload(&mut news).await.unwrap() == message);
    }
    drop(news);
    until(async || client.publish("news", "").await == Ok(0)).await;
}

/// More clients wait than a session's window has numbers.
async fn waits(client: &Client) {
    assert_eq!(ask::<Value>(client, "BLPOP q 0.01").await, Value::Nil);
    let pop = |client: Client| tokio::spawn(async move { ask::<(String, u64)>(&client, "BLPOP q 0").await.1 });
    let mut waiters: Vec<_> = (0..1_200).map(|_| pop(client.clone())).collect();
    until(async || {
        ask::<String>(client, "INFO clients")
            .await
            .contains("blocked_clients:1200")
    })
    .await;
    waiters.drain(..200).for_each(|waiter| waiter.abort());
    client.command("RPUSH").key("q").args(0..1_001).run().await.unwrap();
    let mut popped = try_join_all(waiters).await.unwrap();
    popped.push(ask(client, "LPOP q").await);
    popped.sort_unstable();
    assert!(popped.into_iter().eq(0..1_001));
}

#[test]
fn commands_run_under_the_grants_of_their_client() {
    let cluster = Cluster::start(&[]);
    for line in [
        "access role set app --grant read,write,watch:app/",
        "access role set reader --grant read:app/",
        "access unbind client/*",
        "access bind client/web app",
        "access bind client/view reader",
    ] {
        json(&cluster, line);
    }
    block_on(async {
        let web = crate::access::client(&cluster, "web", "web").await;
        let view = crate::access::client(&cluster, "view", "view").await.exactly_once();
        until(async || web.call(words("GET other")).run().await.is_err()).await;
        assert_eq!(ask::<u64>(&web, "RPUSH app/q a").await, 1);
        assert_eq!(ask::<u64>(&view, "LLEN app/q").await, 1);
        assert!(refusal(&view, "LPOP app/q").await.contains("NOPERM"));
        let script = "EVAL return(redis.call('get','{app/q}')) 1 app/q";
        for line in [
            "HGET other f",
            "SET other v",
            "BLPOP other 0",
            "PUBLISH other m",
            "FLUSHALL",
            script,
        ] {
            let error = refusal(&web, line).await;
            assert!(error.contains("may not"), "{line}: {error}");
        }
        assert!(web.subscribe("other").await.unwrap_err().to_string().contains("NOPERM"));
        let mut news = web.subscribe("app/news").await.unwrap();
        json(&cluster, "access role set app --grant read:app/");
        assert!(tokio::time::timeout(WAIT_TIMEOUT, news.recv()).await.unwrap().is_err());
        assert!(refusal(&web, "RPUSH app/q a").await.contains("NOPERM"));
    });
}
