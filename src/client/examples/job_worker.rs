//! A job queue whose jobs survive the failure of any node, and of their worker.
//!
//! A job is delivered until it is acknowledged, so its work has to be safe to repeat. Here that is storing its result.
//!
//! With `generation dev` running: `cargo run -p generation-client --example job_worker`

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use generation_client::cache::Utf8;
use generation_client::queue::QueueError;
use generation_client::{Client, Queue};
use tokio::time::timeout;

const WORDS: &str = "example:words";
const LENGTHS: &str = "example:lengths";

const JOBS: &str = "every job is delivered until one of these three workers has acknowledged it";

/// Works until no job is left. Returns how many it has done.
async fn work(client: &Client, words: &Queue<Utf8>) -> Result<u64, QueueError> {
    let mut worker = words.worker();
    let mut done = 0;
    loop {
        // Giving up on `recv` loses no job.
        match timeout(Duration::from_millis(500), worker.recv()).await {
            Ok(job) => {
                let job = job?;
                let word = job.value();
                client
                    .command("HSET")
                    .key(LENGTHS)
                    .arg(word)
                    .arg(word.len())
                    .run()
                    .await?;
                // In an outage the client goes on acknowledging it in the background, so the worker goes on too.
                match job.ack().await {
                    Ok(is_first) => done += u64::from(is_first),
                    Err(error) => eprintln!("{error}"),
                }
            }
            Err(_) if words.backlog().await? == 0 => return Ok(done),
            Err(_) => {}
        }
    }
}

pub(crate) async fn run(client: &Client) -> Result<(), QueueError> {
    let client = client.exactly_once();
    let words = client.queue::<Utf8>(WORDS).lease(Duration::from_secs(2));
    client.command("DEL").key(LENGTHS).run().await?;
    for word in JOBS.split(' ') {
        words.send(&word.to_owned()).await?;
    }
    // This worker dies with its job. Another gets that job when its lease has expired.
    drop(words.worker().recv().await?);

    let done = try_join_all([(); 3].map(|()| work(&client, &words))).await?;
    println!("the workers did {done:?} jobs");
    let lengths: BTreeMap<String, usize> = client.command("HGETALL").key(LENGTHS).fetch().await?;
    assert_eq!(
        lengths,
        JOBS.split(' ').map(|word| (word.to_owned(), word.len())).collect()
    );
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}
