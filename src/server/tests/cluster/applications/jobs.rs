//! Jobs and messages of native clients while nodes die and freeze.

#[path = "../../../../client/examples/job_worker.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod example;

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::Client;
use generation_client::command::Value;
use rustix::process::{Signal, kill_process};
use tokio::sync::Semaphore;

use super::commands::{ask, payload};
use super::until;
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

const JOBS: usize = 10_000;
const WORKERS: usize = 50;

/// Pushes a job for each permit of `allowed`, and pops all.
async fn work(client: &Client, allowed: &Semaphore, popped: &Mutex<Vec<usize>>) {
    let push = async |worker| {
        for job in (worker..JOBS).step_by(WORKERS) {
            allowed.acquire().await.unwrap().forget();
            ask::<u64>(client, &format!("RPUSH jobs {job}")).await;
        }
    };
    let pop = async |_| {
        for _ in 0..JOBS / WORKERS {
            let (_, job): (String, usize) = ask(client, "BLPOP jobs 120").await;
            popped.lock().unwrap().push(job);
        }
    };
    tokio::join!(join_all((0..WORKERS).map(push)), join_all((0..WORKERS).map(pop)));
}

#[test]
fn jobs_arrive_once_and_a_subscription_resumes_while_leaders_fail() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    let config = cluster.config();
    let allowed = Semaphore::new(0);
    let popped = Mutex::new(Vec::new());
    let application = async {
        let client = connect(&config).await.exactly_once();
        example::run(&client).await.unwrap();
        let mut news = client.subscribe("news").await.unwrap();
        work(&client, &allowed, &popped).await;
        assert_eq!(ask::<u64>(&client, "LLEN jobs").await, 0);
        assert_eq!(payload(&mut news).await, None);
        until(async || {
            client.publish("news", "again").await.is_ok_and(|count| count > 0) && payload(&mut news).await.is_some()
        })
        .await;
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..4 {
                cluster.wait_until_alike(3);
                let leader = cluster.leader(0);
                allowed.add_permits(JOBS / 4);
                wait_until("jobs", || popped.lock().unwrap().len() > round * JOBS / 4 + 200);
                if round == 1 {
                    kill_process(cluster.pid(leader), Signal::STOP).unwrap();
                    std::thread::sleep(Duration::from_secs(2));
                    kill_process(cluster.pid(leader), Signal::CONT).unwrap();
                } else {
                    cluster.kill(&[leader]);
                    cluster.restart_well(leader);
                }
            }
        });
        block_on(Box::pin(application));
    });
    let mut popped = popped.into_inner().unwrap();
    popped.sort_unstable();
    assert!(popped.into_iter().eq(0..JOBS));
}

#[test]
fn a_pop_goes_on_waiting_through_an_outage_that_is_longer_than_its_requests_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        ask::<()>(&client, "DEL q").await;
        let pop = client.command("BLPOP").key("q").arg(120).timeout(TIMEOUT).fetch();
        let outage = async {
            until(async || {
                ask::<String>(&client, "INFO clients")
                    .await
                    .contains("blocked_clients:1")
            })
            .await;
            let leader = cluster.leader(0);
            cluster.kill(&[leader, leader % 3 + 1]);
            tokio::time::sleep(TIMEOUT * 3 / 2).await;
            cluster.restart_well(leader);
            ask::<()>(&client.exactly_once(), "RPUSH q 7").await;
        };
        assert_eq!(tokio::join!(pop, outage).0, Ok(("q".to_owned(), 7)));
    });
}

#[test]
fn a_reader_of_new_entries_gets_one_that_is_added_before_it_reaches_the_new_leader() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    let config = cluster.config();
    // A runtime that is not run stands for a reader that is slow to fail over.
    let reader = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client = reader.block_on(connect(&config)).exactly_once();
    let mut reads = Box::pin(join_all(
        ["XREAD BLOCK 0 STREAMS {s}a $", "XREAD BLOCK 0 STREAMS {s}b {s}a $ $"]
            .map(|line| ask::<Vec<(String, Vec<(String, Value)>)>>(&client, line)),
    ));
    reader.block_on(async {
        ask::<()>(&client, "XADD {s}a 1-0 n 1").await;
        let waiting = until(async || {
            ask::<String>(&client, "INFO clients")
                .await
                .contains("blocked_clients:2")
        });
        tokio::select! {
            replies = &mut reads => panic!("{replies:?}"),
            () = waiting => {}
        }
    });
    cluster.kill(&[cluster.leader(0)]);
    block_on(async { ask::<()>(&connect(&config).await.exactly_once(), "XADD {s}a 2-0 n 2").await });
    let replies = reader.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, reads).await });
    for streams in replies.unwrap() {
        assert_eq!((&streams[0].0[..], &streams[0].1[0].0[..]), ("{s}a", "2-0"));
    }
}
