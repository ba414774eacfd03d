//! The typed queue.

use std::time::Duration;

use futures_util::FutureExt as _;
use generation_client::cache::{Json, Utf8};
use generation_client::command::Value;
use generation_client::queue::{Job, QueueError, Worker};
use generation_testkit::PATIENCE;
use tokio::time::{sleep, timeout};

use super::commands::ask;
use super::{HOUR, builder, connect, start_in_memory, until};

async fn next(worker: &mut Worker<Json<u32>>) -> Job<u32> {
    timeout(PATIENCE, worker.recv()).await.unwrap().unwrap()
}

#[tokio::test]
async fn cancelling_recv_loses_no_job() {
    let cluster = start_in_memory();
    let queue = connect(&cluster).await.queue::<Json<u32>>("q").lease(HOUR);
    let sending = async {
        for job in 0..200 {
            queue.send(&job).await.unwrap();
        }
    };
    let receiving = async {
        let (mut worker, mut jobs) = (queue.worker(), Vec::new());
        while jobs.len() < 200 {
            let Some(job) = worker.recv().now_or_never() else {
                sleep(Duration::from_millis(1)).await;
                continue;
            };
            let job = job.unwrap();
            jobs.push(*job.value());
            assert!(job.ack().await.unwrap());
        }
        jobs
    };
    let mut jobs = tokio::join!(sending, timeout(PATIENCE, receiving)).1.unwrap();
    jobs.sort_unstable();
    assert!(jobs.into_iter().eq(0..200));
    assert_eq!(queue.backlog().await.unwrap(), 0);
}

#[tokio::test]
async fn a_job_that_nobody_has_received_goes_back_to_the_queue() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(HOUR);
    let mut idle = queue.worker();
    queue.send(&0).await.unwrap();
    next(&mut idle).await.ack().await.unwrap();
    queue.send(&1).await.unwrap();
    assert!(idle.recv().now_or_never().is_none());
    until(async || ask::<Vec<Value>>(&client, "XPENDING q workers - + 1").await.len() == 1).await;
    let job = next(&mut queue.worker()).await;
    assert_eq!((*job.value(), job.deliveries()), (1, 1));
}

#[tokio::test]
async fn a_job_comes_again_when_its_worker_has_died_and_not_while_it_works() {
    const LEASE: Duration = Duration::from_secs(3);
    let cluster = start_in_memory();
    let (dying, living) = (connect(&cluster).await, connect(&cluster).await);
    let [first, second] = [&dying, &living].map(|client| client.queue::<Json<u32>>("q").lease(LEASE));
    let id = first.send(&7).await.unwrap();
    let held = next(&mut first.worker()).await;
    let mut worker = second.worker();
    assert!(timeout(LEASE * 2, worker.recv()).await.is_err());
    dying.close().await;
    let job = next(&mut worker).await;
    assert_eq!(
        (job.id(), *job.value(), job.deliveries(), held.deliveries()),
        (&id[..], 7, 2, 1)
    );
    assert!(job.ack().await.unwrap());
    assert!(first.worker().recv().await.unwrap_err().to_string().contains("closed"));
}

#[tokio::test]
async fn failing_and_foreign_jobs_hold_up_no_other() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(Duration::from_millis(300));
    let mut worker = queue.worker();
    client.queue::<Utf8>("q").send(&"text".to_owned()).await.unwrap();
    ask::<()>(&client, "XADD q * other field").await;
    for stored in ["text", ""] {
        let Err(QueueError::Decode { job, .. }) = worker.recv().await else {
            panic!("`{stored}` was decoded");
        };
        assert_eq!(job.value(), stored);
        assert!(job.ack().await.unwrap());
    }

    queue.send(&1).await.unwrap();
    next(&mut worker).await.release().await.unwrap();
    let again = next(&mut worker).await;
    assert_eq!((*again.value(), again.deliveries()), (1, 2));
    queue.send(&2).await.unwrap();
    again.release().await.unwrap();
    let deleted = next(&mut worker).await;
    assert_eq!(*deleted.value(), 2);

    ask::<()>(&client, &format!("XDEL q {}", deleted.id())).await;
    deleted.release().await.unwrap();
    let last = next(&mut worker).await;
    ask::<()>(&client, "DEL q").await;
    assert!(!last.ack().await.unwrap());
    queue.send(&3).await.unwrap();
    assert_eq!(*next(&mut worker).await.value(), 3);

    ask::<()>(&client, "SET text x").await;
    let wrong = client.queue::<Utf8>("text").worker().recv().await.unwrap_err();
    assert!(wrong.to_string().contains("WRONGTYPE"), "{wrong}");
    assert!(
        queue
            .lease(Duration::ZERO)
            .worker()
            .recv()
            .await
            .unwrap_err()
            .to_string()
            .contains("100 ms")
    );
}

#[test]
fn the_blocking_client_has_queues_too() {
    let cluster = start_in_memory();
    let queue = builder(&cluster)
        .connect_blocking()
        .unwrap()
        .queue::<Json<u32>>("q")
        .lease(HOUR);
    let mut worker = queue.worker();
    assert!(worker.recv_timeout(Duration::from_millis(10)).unwrap().is_none());
    queue.send(&7).unwrap();
    let job = worker.recv().unwrap();
    assert_eq!((*job.value(), queue.backlog().unwrap()), (7, 1));
    assert!(job.ack().unwrap());
}
