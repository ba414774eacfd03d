//! The typed queue.

use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use generation_client::cache::{Json, Utf8};
use generation_client::command::Value;
use generation_client::queue::{Job, QueueError, Worker};
use generation_client::{Client, ClientConfig};
use generation_testkit::WAIT_TIMEOUT;
use generation_testkit::processes::Cluster;
use tokio::time::{sleep, timeout};

use super::commands::ask;
use super::{HOUR, builder, connect, start, start_in_memory, until};
use crate::backups::json;

pub(super) async fn next(worker: &mut Worker<Json<u32>>) -> Job<u32> {
    timeout(WAIT_TIMEOUT, worker.recv()).await.unwrap().unwrap()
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
        let mut worker = queue.worker();
        let mut jobs = Vec::new();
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
    let mut jobs = tokio::join!(sending, timeout(WAIT_TIMEOUT, receiving)).1.unwrap();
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
    // The search runs on another thread, which may be done before the first poll is.
    while let Some(job) = idle.recv().now_or_never() {
        job.unwrap().ack().await.unwrap();
        queue.send(&1).await.unwrap();
    }
    until(async || ask::<Vec<Value>>(&client, "XPENDING q workers - + 1").await.len() == 1).await;
    let job = next(&mut queue.worker()).await;
    assert_eq!((*job.value(), job.deliveries()), (1, 1));
}

#[tokio::test]
async fn a_job_comes_again_when_its_worker_has_died_and_not_while_it_works() {
    const LEASE: Duration = Duration::from_secs(3);
    let cluster = start_in_memory();
    let dying = connect(&cluster).await;
    let living = connect(&cluster).await;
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
    let text = client.queue::<Utf8>("text").accept_loss();
    let wrong = [
        text.worker().recv().await.map(drop),
        text.send(&String::new()).await.map(drop),
        text.send_after(&String::new(), HOUR).await,
    ];
    for wrong in wrong.map(Result::unwrap_err) {
        assert!(wrong.to_string().starts_with("WRONGTYPE"), "{wrong}");
    }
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

/// The consumers of the queue `q`.
async fn consumers(client: &Client) -> usize {
    ask::<Vec<Value>>(client, "XINFO CONSUMERS q workers").await.len()
}

#[tokio::test]
async fn a_worker_learns_that_it_has_lost_its_job_and_cannot_release_it() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").backoff(Duration::ZERO);
    let id = queue.send(&7).await.unwrap();
    let first = next(&mut queue.clone().lease(Duration::from_secs(1)).worker()).await;
    // A worker of 0.7.0 takes it over, and releases it.
    ask::<()>(&client, &format!("XCLAIM q workers worker 0 {id} TIME 1")).await;
    let second = next(&mut queue.lease(HOUR).worker()).await;
    timeout(WAIT_TIMEOUT, first.lost()).await.unwrap();
    assert_eq!(
        (first.is_held(), second.is_held(), second.deliveries()),
        (false, true, 3)
    );
    first.release().await.unwrap();
    assert_eq!(
        ask::<Vec<Value>>(&client, "XPENDING q workers IDLE 3600000 - + 1").await,
        []
    );
    assert!(second.ack().await.unwrap());
    assert_eq!(consumers(&client).await, 1, "only the old worker's is left");
}

#[tokio::test]
async fn a_failing_job_pauses_and_becomes_a_dead_letter() {
    const PAUSE: Duration = Duration::from_millis(400);
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client
        .queue::<Json<u32>>("q")
        .lease(PAUSE * 4)
        .backoff(PAUSE)
        .max_deliveries(3);
    let mut worker = queue.worker();
    let dead = queue.dead_letters();
    queue.send(&7).await.unwrap();
    let began = Instant::now();
    for delivery in 1..=3 {
        let job = next(&mut worker).await;
        assert_eq!(job.deliveries(), delivery);
        job.release().await.unwrap();
    }
    assert!(began.elapsed() + Duration::from_millis(5) >= PAUSE * 3 / 2);
    assert_eq!((queue.backlog().await.unwrap(), dead.backlog().await.unwrap()), (0, 1));

    // The second job's worker dies.
    let mut worker = queue.clone().max_deliveries(1).worker();
    queue.send(&8).await.unwrap();
    drop(next(&mut worker).await);
    tokio::select! {
        job = worker.recv() => panic!("{job:?} was delivered again"),
        () = until(async || dead.backlog().await.unwrap() == 2) => {}
    }
    for value in [7, 8] {
        let job = next(&mut dead.worker()).await;
        assert!(*job.value() == value && job.ack().await.unwrap());
    }
}

/// Ends the pauses of the queue `q` that are longer than its lease.
pub(super) async fn end_pauses(client: &Client) {
    let ids: Vec<String> = ask(client, "ZRANGE q:paused:{q} 0 -1").await;
    let due = ids.iter().flat_map(|id| ["0", id]);
    let end = client.command("ZADD").key("q:paused:{q}").arg("XX").args(due);
    end.run().await.unwrap();
}

#[tokio::test]
async fn a_backoff_longer_than_the_lease_is_kept_with_the_id_and_the_deliveries() {
    const LEASE: Duration = Duration::from_secs(1);
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").accept_loss().lease(LEASE);
    let queue = queue.backoff(LEASE * 3).max_deliveries(3);
    let id = queue.send(&7).await.unwrap();
    let job = next(&mut queue.worker()).await;
    let began = Instant::now();
    job.release().await.unwrap();

    let mut worker = queue.clone().backoff(HOUR).worker();
    let job = next(&mut worker).await;
    assert!(began.elapsed() >= LEASE * 3 / 2);
    assert_eq!((job.id(), job.deliveries()), (&id[..], 2));
    job.release().await.unwrap();
    assert!(timeout(LEASE * 2, worker.recv()).await.is_err());
    assert_eq!((queue.backlog().await.unwrap(), queue.delayed().await.unwrap()), (1, 0));
    // An older worker finds neither a pending job nor a new one.
    assert_eq!(ask::<Vec<Value>>(&client, "XPENDING q workers - + 1").await, []);
    let old: Option<Vec<Value>> = ask(&client, "XREADGROUP GROUP workers worker STREAMS q >").await;
    assert_eq!(old, None);

    end_pauses(&client).await;
    let job = next(&mut worker).await;
    assert_eq!((job.id(), *job.value(), job.deliveries()), (&id[..], 7, 3));
    job.release().await.unwrap();
    assert_eq!(queue.dead_letters().backlog().await.unwrap(), 1);
    assert_eq!(ask::<u64>(&client, "EXISTS q:paused:{q}").await, 0);
}

#[tokio::test]
async fn a_late_acknowledgement_removes_a_job_that_another_worker_has_paused() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(HOUR).backoff(HOUR * 24);
    let id = queue.send(&1).await.unwrap();
    let late = next(&mut queue.worker()).await;
    ask::<()>(&client, &format!("XCLAIM q workers worker 0 {id} TIME 1 JUSTID")).await;
    next(&mut queue.worker()).await.release().await.unwrap();
    assert!(late.ack().await.unwrap());

    queue.send(&2).await.unwrap();
    next(&mut queue.worker()).await.release().await.unwrap();
    end_pauses(&client).await;
    let job = next(&mut queue.worker()).await;
    assert_eq!((*job.value(), job.deliveries()), (2, 2));
    assert_eq!(ask::<u64>(&client, "EXISTS q:paused:{q}").await, 0);
}

#[tokio::test]
async fn delayed_jobs_come_when_they_are_due_and_no_old_worker_sees_them_before() {
    const DELAY: Duration = Duration::from_millis(300);
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q");
    let began = Instant::now();
    for (job, delay) in [(1, HOUR), (2, DELAY), (2, DELAY)] {
        queue.send_after(&job, delay).await.unwrap();
    }
    assert_eq!((queue.delayed().await.unwrap(), queue.backlog().await.unwrap()), (3, 0));
    for _ in 0..2 {
        let job = next(&mut queue.worker()).await;
        assert!(*job.value() == 2 && began.elapsed() >= DELAY && job.ack().await.unwrap());
    }
    assert_eq!(queue.delayed().await.unwrap(), 1);
    let old: Option<Vec<Value>> = ask(&client, "XREADGROUP GROUP workers worker STREAMS q >").await;
    assert_eq!(old, None);
}

#[tokio::test]
async fn a_job_longer_than_a_frame_is_sent_and_delivered_again() {
    let cluster = start(1, &["--durability", "memory", "--memory", "512MiB"]);
    let queue = connect(&cluster).await.queue::<Utf8>("q").backoff(Duration::ZERO);
    let long = "j".repeat(9 << 20);
    queue.send(&long).await.unwrap();
    for _ in 0..2 {
        let job = timeout(WAIT_TIMEOUT, queue.worker().recv()).await.unwrap().unwrap();
        assert!(*job.value() == long);
        job.release().await.unwrap();
    }
}

#[tokio::test]
async fn a_job_that_is_too_long_for_a_dead_letter_stays_and_holds_up_no_other() {
    const LONG: usize = 33 << 20;
    let cluster = start(1, &["--durability", "memory", "--memory", "1GiB"]);
    let client = connect(&cluster).await;
    let producer = client.queue::<Utf8>("q").lease(HOUR);
    let queue = producer.clone().backoff(Duration::ZERO).max_deliveries(1);
    let receive = async |worker: &mut Worker<Utf8>| timeout(WAIT_TIMEOUT, worker.recv()).await.unwrap().unwrap();
    let mut worker = queue.worker();
    let long = "j".repeat(LONG);
    assert!(producer.send_after(&long, HOUR).await.is_err());
    let expired = producer.send(&"expired".to_owned()).await.unwrap();
    producer.send(&long).await.unwrap();
    drop(receive(&mut worker).await);
    receive(&mut worker).await.release().await.unwrap();

    // One check finds both jobs past their last delivery.
    ask::<()>(&client, &format!("XCLAIM q workers worker 0 {expired} TIME 1 JUSTID")).await;
    producer.send(&"later".to_owned()).await.unwrap();
    let mut worker = queue.worker();
    let mut jobs = Vec::new();
    for _ in 0..2 {
        jobs.push(receive(&mut worker).await);
    }
    jobs.sort_by_key(|job| job.value().len());
    let received: Vec<_> = jobs.iter().map(|job| (job.value().len(), job.deliveries())).collect();
    assert_eq!(received, [("later".len(), 1), (LONG, 2)]);
    for job in jobs {
        assert!(job.ack().await.unwrap());
    }
    let dead = queue.dead_letters();
    assert_eq!((queue.backlog().await.unwrap(), dead.backlog().await.unwrap()), (0, 1));
    assert_eq!(receive(&mut dead.worker()).await.value(), "expired");
}

#[tokio::test]
async fn a_waiting_worker_gets_what_its_client_has_released_or_delayed_when_it_is_due() {
    const ROUNDS: u32 = 8;
    const PAUSE: Duration = Duration::from_millis(50);
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(HOUR).backoff(PAUSE);
    let mut worker = queue.worker();
    let mut delayed = Duration::ZERO;
    let mut released = Duration::ZERO;
    for round in 0..ROUNDS {
        let send = async {
            until(async || {
                ask::<String>(&client, "INFO clients")
                    .await
                    .contains("blocked_clients:1")
            })
            .await;
            queue.send_after(&round, PAUSE).await.unwrap();
            Instant::now()
        };
        let (job, sent_at) = tokio::join!(next(&mut worker), send);
        delayed += sent_at.elapsed();
        job.release().await.unwrap();
        let released_at = Instant::now();
        let job = next(&mut worker).await;
        released += released_at.elapsed();
        assert!(*job.value() == round && job.ack().await.unwrap());
    }
    // The regular check would take 2 s in each round.
    let limit = Duration::from_secs(1) * ROUNDS;
    assert!(delayed < limit && released < limit, "{delayed:?}, {released:?}");
}

#[tokio::test]
async fn a_job_stays_with_a_worker_whose_thread_is_blocked() {
    const LEASE: Duration = Duration::from_secs(3);
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(LEASE);
    queue.send(&7).await.unwrap();
    let job = next(&mut queue.worker()).await;
    let other = builder(&cluster);
    let receive = move || {
        let queue = other.connect_blocking().unwrap().queue::<Json<u32>>("q").lease(LEASE);
        queue.worker().recv_timeout(LEASE * 2).unwrap().is_some()
    };
    assert!(!std::thread::spawn(receive).join().unwrap());
    assert!(job.ack().await.unwrap());
}

#[tokio::test]
async fn an_acknowledgement_outlasts_its_timeout() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let patient = builder
        .clone()
        .timeout(WAIT_TIMEOUT)
        .connect()
        .await
        .unwrap()
        .queue::<Json<u32>>("q");
    patient.send(&7).await.unwrap();
    let client = builder.timeout(Duration::from_secs(1)).connect().await.unwrap();
    let job = next(&mut client.queue("q").lease(Duration::from_secs(5)).worker()).await;
    cluster.stop();
    assert!(job.ack().await.is_err());
    cluster.start_again();
    until(async || patient.backlog().await.unwrap() == 0).await;
}

#[tokio::test]
async fn an_orderly_stop_gives_back_every_job_that_nobody_has_begun() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;
    let queue = client.queue::<Json<u32>>("q").lease(HOUR);
    for job in 0..40 {
        queue.send(&job).await.unwrap();
    }
    let mut workers: Vec<_> = (0..20).map(|_| queue.worker()).collect();
    let first_jobs = join_all(workers.iter_mut().map(next)).await;
    join_all(first_jobs.into_iter().map(Job::ack)).await;
    // All have a request under way. Half of them are dropped, and the others outlive the client.
    let begun: Vec<_> = workers
        .iter_mut()
        .filter_map(|worker| worker.recv().now_or_never())
        .collect();
    workers.truncate(10);
    client.close().await;
    let mut worker = other.queue::<Json<u32>>("q").lease(HOUR).worker();
    for _ in begun.len()..20 {
        let job = next(&mut worker).await;
        assert!(job.deliveries() == 1 && job.ack().await.unwrap());
    }
}

#[tokio::test]
async fn a_producer_needs_only_to_write_and_a_worker_to_read_and_write() {
    let cluster = Cluster::start(&["--shards", "1"]);
    for line in [
        "access role set producer --grant write:q",
        "access role set worker --grant read,write:q",
        "access unbind client/*",
        "access bind client/web producer",
        "access bind client/view worker",
    ] {
        json(&cluster, line);
    }
    let producer = crate::access::client(&cluster, "web", "web").await;
    let worker = crate::access::client(&cluster, "view", "view").await;
    until(async || producer.get("q").await.is_err()).await;
    producer.queue::<Json<u32>>("q").send(&7).await.unwrap();
    let queue = worker.queue::<Json<u32>>("q");
    for backoff in [Duration::ZERO, HOUR] {
        let mut worker = queue.clone().backoff(backoff).worker();
        next(&mut worker).await.release().await.unwrap();
    }
    end_pauses(&worker).await;
    assert!(next(&mut queue.worker()).await.ack().await.unwrap());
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
