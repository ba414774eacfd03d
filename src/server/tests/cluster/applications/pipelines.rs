//! Pipelines of an exactly-once client.

use generation_client::command::{Command, Value};
use generation_client::{Client, State};
use generation_redis_rs::Connection;

use super::commands::ask;
use super::{connect, start_in_memory};

async fn replies(client: &Client, lines: &[&str]) -> Vec<String> {
    let commands = lines.iter().map(|line| Command::of_words(line.split(' ')).unwrap());
    let replies: Vec<Value> = client.pipeline(commands).fetch().await.unwrap();
    let show = |reply| match reply {
        Value::Error(error) => error.code().to_owned(),
        Value::Array(_) => reply.convert::<Vec<String>>().unwrap().join(","),
        other => other.convert().unwrap(),
    };
    replies.into_iter().map(show).collect()
}

#[tokio::test]
async fn the_commands_of_a_slot_share_a_request_and_keep_their_order() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await.exactly_once();
    let mut pipeline = redis::pipe();
    for n in 0..100 {
        let key = format!("n{}", n % 4);
        let script = "return redis.call('incr', KEYS[1])";
        pipeline
            .incr(&key, 1)
            .cmd("EVAL")
            .arg(script)
            .arg(1)
            .arg(&key)
            .get(&key);
    }
    for (round, mut redis) in (0..).zip([Connection::new(client.clone()), Connection::new(client.clone()).resp3()]) {
        let before = client.metrics().requests;
        let counts: Vec<u64> = pipeline.query_async(&mut redis).await.unwrap();
        // Sessions, questions about keys and a block for each slot; on a busy machine also some repetitions.
        assert!(client.metrics().requests - before < 50);
        let expected = (0..100).flat_map(|n| [1, 2, 2].map(|more| round * 50 + n / 4 * 2 + more));
        assert!(counts.into_iter().eq(expected));
    }
}

#[tokio::test]
async fn a_command_that_fits_no_block_keeps_its_place_and_a_refused_one_fails_alone() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await.exactly_once();
    let steps = [
        ("INCR a", "1"),
        ("INCR b", "1"),
        ("MGET a b", "1,1"),
        ("INCR a", "2"),
        ("GET a b", "ERR"),
        ("LPOP a", "WRONGTYPE"),
        ("INCR a", "3"),
        ("NOSUCH a", "ERR"),
        ("DEL a b", "CROSSSLOT"),
        ("SET {b}x 1", "OK"),
        ("BITOP OR b {b}x", "1"),
        ("RPUSH q 7", "1"),
        ("BLPOP q 0", "q,7"),
        ("FLUSHDB", "OK"),
        ("INCR a", "1"),
    ];
    assert_eq!(
        replies(&client, &steps.map(|step| step.0)).await,
        steps.map(|step| step.1)
    );
    let cut_short = client.encoded(b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n*2\r\n", None);
    assert_eq!(cut_short.send_pipeline().await.unwrap_err().state(), State::Rejected);
    let subscribing =
        client.pipeline(["INCR a", "SUBSCRIBE c"].map(|line| Command::of_words(line.split(' ')).unwrap()));
    assert!(
        subscribing
            .run()
            .await
            .unwrap_err()
            .to_string()
            .contains("1 of the pipeline's 2 commands")
    );
    assert_eq!(ask::<u64>(&client, "GET a").await, 2);
}
