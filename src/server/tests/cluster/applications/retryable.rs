//! The errors of calls that a node receives and does not answer.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::cache::Utf8;
use generation_client::command::{Command, CommandError};
use generation_client::{Client, ClientConfig, Error, Retryable, State};
use generation_redis_rs::Connection;
use generation_testkit::processes::Cluster;
use redis::{AsyncCommands as _, ErrorKind, ServerErrorKind};

use super::{Stopped, until};

const TIMEOUT: Duration = Duration::from_secs(1);

fn words(line: &str) -> Command {
    Command::of_words(line.split(' ')).unwrap()
}

/// The state of a failed command, and whether it is retryable.
fn outcome(result: Result<(), CommandError>) -> (State, bool) {
    match result {
        Err(CommandError::Request(error)) => (error.state(), error.is_retryable()),
        other => panic!("{other:?}"),
    }
}

fn assert_retryable(result: &Result<impl Debug, impl Retryable + Debug>) {
    assert!(result.as_ref().is_err_and(Retryable::is_retryable), "{result:?}");
}

async fn reads(client: &Client) {
    let queue = client.queue::<Utf8>("{t}jobs");
    let two = || ["HGET {t}h f", "LLEN {t}l"].map(words);
    let mut redis = Connection::new(client.clone());
    let (alone, script, block, pipeline, subscription, backlog, delayed, adapted, dry_run) = tokio::join!(
        client.call(words("HGET {t}h f")).run(),
        client.command("EVAL_RO").args(["return 1", "1"]).key("{t}h").run(),
        client.block(two()).run(),
        client.pipeline(two()).run(),
        client.subscribe("{t}news"),
        queue.backlog(),
        queue.delayed(),
        redis.hlen::<_, u64>("{t}h"),
        client.delete_prefix("{t}").dry_run().send(),
    );
    for result in [alone, script, block, pipeline, subscription.map(drop)] {
        assert_eq!(outcome(result), (State::NotSent, true));
    }
    assert_retryable(&backlog);
    assert_retryable(&delayed);
    assert_eq!(
        adapted.unwrap_err().kind(),
        ErrorKind::Server(ServerErrorKind::TryAgain)
    );
    assert_eq!(dry_run.unwrap_err().error.state(), State::NotSent);
}

async fn writes(client: &Client) {
    let cache = client.cache::<Utf8>("{t}cache:");
    let (alone, block, invalidation) = tokio::join!(
        client.call(words("HSET {t}h f v")).run(),
        client.block(["HGET {t}h f", "DEL {t}h"].map(words)).run(),
        cache.invalidate("k"),
    );
    assert_eq!([alone, block].map(outcome), [(State::InDoubt, false); 2]);
    assert_eq!(invalidation.as_ref().map_err(Error::state), Err(State::InDoubt));
    assert_retryable(&invalidation);
}

#[tokio::test]
async fn only_a_write_that_is_not_idempotent_is_unsafe_to_repeat() {
    let cluster = Cluster::start(&["--shards", "1", "--cores", "1"]);
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let plain = builder.timeout(TIMEOUT).connect_lazy().unwrap();
    let clients = [plain.exactly_once(), plain];
    // The connection and the session are open, and the keys of these commands are known, so each call is sent at once.
    until(async || {
        let pipeline = clients[0].pipeline(["HGET {t}h f", "LLEN {t}l"].map(words));
        pipeline.run().await.is_ok()
    })
    .await;
    let _stopped = Stopped::new(cluster.pid(1));
    let calls = clients
        .iter()
        .map(async |client| tokio::join!(writes(client), reads(client)));
    join_all(calls).await;
}
