//! Acknowledgements that take their worker's next job. All leases are an hour, so a job that is not given back stops its test.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt as _;
use generation_client::cache::Json;
use generation_client::command::Value;
use generation_client::queue::{Job, Worker};
use generation_client::{Client, ClientConfig, Queue};
use generation_testkit::WAIT_TIMEOUT;
use tokio::time::sleep;

use super::commands::ask;
use super::link::Link;
use super::queue::next;
use super::{HOUR, connect, start_in_memory, until};
use crate::site::{Site, free_ports};

fn queue_of(client: &Client) -> Queue<Json<u32>> {
    client.queue("q").lease(HOUR).max_deliveries(2)
}

/// The id of the newest job that has been taken, also if it was given back.
async fn last_taken(client: &Client) -> String {
    let mut groups: Vec<BTreeMap<String, Value>> = ask(client, "XINFO GROUPS q").await;
    groups[0].remove("last-delivered-id").unwrap().convert().unwrap()
}

/// Has a worker receive jobs until `ack` has prefetched one, which it need not on a slow machine. Returns the id of that job.
async fn prefetch(client: &Client, worker: &mut Worker<Json<u32>>, mut ack: impl AsyncFnMut(Job<u32>)) -> String {
    let queue = queue_of(client);
    for _ in 0..20 {
        let mut last = String::new();
        for job in 0..3 {
            last = queue.send(&job).await.unwrap();
        }
        // The client completes an acknowledgement that has timed out.
        drop(next(worker).await.ack().await);
        ack(next(worker).await).await;
        until(async || queue.backlog().await.unwrap() == 1).await;
        if last_taken(client).await == last {
            return last;
        }
        drop(next(worker).await.ack().await);
    }
    panic!("no acknowledgement has taken a job");
}

async fn acknowledge(job: Job<u32>) {
    assert!(job.ack().await.unwrap());
}

/// Asserts that the worker's next job has this id, and that no earlier delivery of it was counted.
async fn assert_first_delivery(worker: &mut Worker<Json<u32>>, id: &str) {
    let job = next(worker).await;
    assert_eq!((job.id(), job.deliveries()), (id, 1));
    acknowledge(job).await;
}

#[tokio::test]
async fn a_busy_worker_needs_one_request_for_a_job() {
    const JOBS: u32 = 300;
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = queue_of(&client);
    for job in 0..JOBS {
        queue.send(&job).await.unwrap();
    }
    let mut worker = queue.worker();
    let before = client.metrics().requests;
    for value in 0..JOBS {
        let job = next(&mut worker).await;
        assert_eq!((*job.value(), job.deliveries()), (value, 1));
        acknowledge(job).await;
    }
    // The others open a connection and a session, and check for expired jobs.
    let requests = client.metrics().requests - before;
    assert!(requests < u64::from(JOBS * 5 / 4), "{requests}");
    assert_eq!(queue.backlog().await.unwrap(), 0);
    drop(worker);
    until(async || ask::<Vec<Value>>(&client, "XINFO CONSUMERS q workers").await.len() <= 1).await;
}

#[tokio::test]
async fn a_prefetched_job_goes_back_uncounted_if_its_worker_stops() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = queue_of(&client);

    let mut idle = queue.worker();
    let id = prefetch(&client, &mut idle, acknowledge).await;
    assert_first_delivery(&mut queue.worker(), &id).await;

    let mut cancelled = queue.worker();
    let id = prefetch(&client, &mut cancelled, async |job| drop(job.ack().now_or_never())).await;
    assert_first_delivery(&mut queue.worker(), &id).await;

    let mut dropped = queue.worker();
    let id = prefetch(&client, &mut dropped, acknowledge).await;
    drop(dropped);
    assert_first_delivery(&mut queue.worker(), &id).await;

    let closed = connect(&cluster).await;
    let mut worker = queue_of(&closed).worker();
    let id = prefetch(&client, &mut worker, acknowledge).await;
    closed.close().await;
    assert_first_delivery(&mut queue.worker(), &id).await;
}

#[tokio::test]
async fn a_worker_that_is_late_keeps_the_order_of_jobs_and_stops_prefetching() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = queue_of(&client);
    let mut worker = queue.worker();
    let missed = prefetch(&client, &mut worker, acknowledge).await;
    let mut ids = vec![missed];
    for job in 0..3 {
        ids.push(queue.send(&job).await.unwrap());
    }
    for id in ids {
        sleep(Duration::from_millis(150)).await;
        assert_first_delivery(&mut worker, &id).await;
        assert_eq!(last_taken(&client).await, id);
    }
}

#[tokio::test]
async fn the_last_delivery_of_a_job_is_not_prefetched() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = queue_of(&client).max_deliveries(1);
    let mut ids = Vec::new();
    for job in 0..10 {
        ids.push(queue.send(&job).await.unwrap());
    }
    let mut worker = queue.worker();
    for id in &ids[..9] {
        assert_first_delivery(&mut worker, id).await;
    }
    assert_eq!(last_taken(&client).await, ids[8]);
}

#[tokio::test]
async fn a_lost_reply_neither_strands_nor_counts_a_prefetched_job() {
    let mut site = Site::new();
    let [advertised, real] = free_ports::<2>();
    let link = Link::start(vec![(advertised, real)], Duration::ZERO);
    let addr = format!("127.0.0.1:{advertised}");
    let text = format!("listen = \"127.0.0.1:{real}\"\nadvertise = \"{addr}\"\nshards = 1");
    site.configure(1, &text);
    site.start(1);
    let builder = Client::builder().config(ClientConfig::load(site.seeds(&[addr])).unwrap());
    let client = builder.clone().timeout(WAIT_TIMEOUT).connect().await.unwrap();

    // A repetition gets the logged reply.
    let mut worker = queue_of(&client).worker();
    let repeated = async |job| {
        link.set_loses_replies(true);
        let outage = sleep(Duration::from_secs(2)).map(|()| link.set_loses_replies(false));
        tokio::join!(acknowledge(job), outage);
    };
    let id = prefetch(&client, &mut worker, repeated).await;
    assert_first_delivery(&mut worker, &id).await;
    drop(worker);

    // The call times out, and nobody learns which job it has taken.
    let impatient = builder.timeout(Duration::from_secs(1)).connect_lazy().unwrap();
    let mut worker = queue_of(&impatient).worker();
    let in_doubt = async |job: Job<u32>| {
        link.set_loses_replies(true);
        job.ack().await.unwrap_err();
        link.set_loses_replies(false);
    };
    let id = prefetch(&client, &mut worker, in_doubt).await;
    assert_first_delivery(&mut queue_of(&client).worker(), &id).await;
}
