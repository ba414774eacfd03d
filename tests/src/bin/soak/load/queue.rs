//! A queue whose worker blocks, and keeps each job in a second list until it is done. Every job that was acknowledged must reach it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redis::{Commands as _, Connection, Direction, RedisResult};

use super::{Redis, Shared, Tally};
use crate::site::QUEUES;

const WAITING: &str = "jobs";
const ACTIVE: &str = "jobs:active";

/// How long the worker goes on without an answer once the producer has ended.
const WAIT_TIMEOUT: Duration = Duration::from_mins(1);

/// A job is its number, with zeros up to this length.
const JOB_BYTES: usize = 200;

pub(super) fn run(shared: &Shared<'_>, tally: &mut Tally) {
    // The worker's answers count: it gets no job while the producer has no answer.
    let mut own_tally = tally.fork();
    let has_ended = AtomicBool::new(false);
    let mut acknowledged = Vec::new();
    let done = thread::scope(|scope| {
        scope.spawn(|| {
            let mut producer = Redis::new(shared.site, 0, QUEUES);
            for number in shared.ticks(40) {
                let job = format!("{number:0JOB_BYTES$}");
                let pushed = producer.with(&mut own_tally, |connection| connection.lpush::<_, _, ()>(WAITING, job));
                acknowledged.extend(pushed.map(|()| number));
            }
            has_ended.store(true, Ordering::Release);
        });
        work(shared, tally, &has_ended)
    });
    tally.join(own_tally);
    tally.check(!acknowledged.is_empty(), || "no job was acknowledged".to_owned());
    for number in acknowledged {
        tally.check(done.contains(&number), || {
            format!("lost a write: job {number} was never delivered")
        });
    }
}

/// Works until the producer `has_ended` and no job is left. Returns the jobs that it has got.
///
/// A job takes the worker three requests and the producer one, so a slow machine leaves a backlog. That is no loss.
fn work(shared: &Shared<'_>, tally: &mut Tally, has_ended: &AtomicBool) -> BTreeSet<u64> {
    let mut worker = Redis::new(shared.site, 1, QUEUES);
    let mut done = BTreeSet::new();
    let mut answered_at = Instant::now();
    loop {
        let is_draining = has_ended.load(Ordering::Acquire);
        match worker.with(tally, |connection| take(connection, &mut done)) {
            Some(0) if is_draining => return done,
            Some(_) => answered_at = Instant::now(),
            None if is_draining && answered_at.elapsed() > WAIT_TIMEOUT => return done,
            None => thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// Waits for a job, and does it and those that a failure has left active. Returns how many they were.
fn take(connection: &mut Connection, done: &mut BTreeSet<u64>) -> RedisResult<usize> {
    let _: Option<String> = connection.blmove(WAITING, ACTIVE, Direction::Right, Direction::Left, 1.0)?;
    let jobs: Vec<String> = connection.lrange(ACTIVE, 0, -1)?;
    for job in &jobs {
        done.extend(job.parse::<u64>());
        connection.lrem::<_, _, ()>(ACTIVE, 1, job)?;
    }
    Ok(jobs.len())
}
