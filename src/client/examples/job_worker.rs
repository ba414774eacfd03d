//! A job queue whose jobs survive the failure of any node, and of their worker.
//!
//! A worker moves a job to a list of its own, and removes it from there in the block that stores its result. One that starts again
//! finds the job that it had taken.
//!
//! With `generation dev` running: `cargo run -p generation-client --example job_worker`

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use generation_client::Client;
use generation_client::command::{Command, CommandError};

/// The tag puts the keys of a queue in one slot. In production they belong in a database that does not evict.
const WAITING: &str = "example:{squares}:waiting";
const RESULTS: &str = "example:{squares}:results";

const JOBS: u64 = 30;

/// Works until the queue has been empty for half a second. Returns how many jobs it has done.
async fn work(client: &Client, name: &str) -> Result<u64, CommandError> {
    let taken = format!("example:{{squares}}:taken:{name}");
    let mut unfinished: Option<u64> = client.command("LINDEX").key(&taken).arg(0).fetch().await?;
    let mut done = 0;
    loop {
        if let Some(job) = unfinished {
            let store = Command::new("HSET").key(RESULTS).arg(job).arg(job * job);
            client.block([store, Command::new("LPOP").key(&taken)]).run().await?;
            done += 1;
        }
        let take = client
            .command("BLMOVE")
            .key(WAITING)
            .key(&taken)
            .args(["LEFT", "RIGHT"]);
        unfinished = take.arg(0.5).fetch().await?;
        if unfinished.is_none() {
            return Ok(done);
        }
    }
}

pub(crate) async fn run(client: &Client) -> Result<(), CommandError> {
    let client = client.exactly_once();
    client.command("DEL").key(RESULTS).run().await?;
    client.command("RPUSH").key(WAITING).args(1..=JOBS).run().await?;
    let done = try_join_all(["a", "b", "c"].map(|name| work(&client, name))).await?;
    let results: BTreeMap<u64, u64> = client.command("HGETALL").key(RESULTS).fetch().await?;
    println!("the workers did {done:?} jobs");
    assert_eq!(results, (1..=JOBS).map(|job| (job, job * job)).collect());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env().await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}
