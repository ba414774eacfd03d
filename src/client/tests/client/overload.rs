//! Thousands of writers that repeat every failure, on a saturated thread that also runs their connections.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use generation_client::Client;
use generation_proto::{Opcode, ReplyOptions, Status, overload};

use crate::fake::{self, Act, Authority, FakeNode};

const WRITERS: u32 = 4_096;
const TIMEOUT: Duration = Duration::from_secs(1);
static VALUE: [u8; 16 << 10] = [7; 16 << 10];

/// How long a writer blocks the thread after each write. One write of each takes longer than the timeout, on any machine.
const WORK: Duration = Duration::from_micros(250);

/// Results count only once the overload has lasted for a while.
const SETTLED: Duration = Duration::from_secs(3);
const END: Duration = Duration::from_secs(7);

/// The node executes one write in this time, and saves up for at most a burst.
const WRITE_MS: u32 = 5;
const BURST: u32 = 20;

#[derive(Debug, Default)]
struct Counts {
    written: u32,
    failed: u32,
}

/// Has a node refuse the writes beyond its capacity.
fn limit_capacity(node: &FakeNode) {
    let began = Instant::now();
    let used = AtomicU32::new(0);
    node.script(move |seen| {
        let earned = began.elapsed().as_millis() as u32 / WRITE_MS;
        let next = used.load(Ordering::Relaxed).max(earned.saturating_sub(BURST));
        if seen.opcode != Opcode::Put {
            Act::Serve
        } else if next <= earned {
            used.store(next + 1, Ordering::Relaxed);
            Act::Delay(Duration::from_millis(10))
        } else {
            Act::Refuse(Status::Busy, ReplyOptions::message(overload::OVERLOADED))
        }
    });
}

async fn write(client: Client, writer: u32, began: Instant) -> Counts {
    let mut counts = Counts::default();
    tokio::time::sleep(TIMEOUT * writer / WRITERS).await;
    while began.elapsed() < END {
        let pause = tokio::time::sleep(Duration::from_millis(100));
        let result = client.put(format!("k{}", writer % 64), &VALUE).await;
        if (SETTLED..END).contains(&began.elapsed()) {
            counts.written += u32::from(result.is_ok());
            counts.failed += u32::from(result.is_err());
        }
        std::thread::sleep(WORK);
        pause.await;
    }
    counts
}

/// Checks that writes go on succeeding. `run` runs all writers to their end.
fn check(run: impl AsyncFnOnce(Client) -> Vec<Counts>) {
    let authority = Authority::new();
    let (_runtime, node) = fake::beside(&authority);
    limit_capacity(&node);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let connecting = crate::connect_in_time(authority.builder(&[&node]).timeout(TIMEOUT));
    let counts = runtime.unwrap().block_on(async { run(connecting.await).await });
    let written: u32 = counts.iter().map(|counts| counts.written).sum();
    let failed: u32 = counts.iter().map(|counts| counts.failed).sum();
    assert!(written > 0 && failed > written, "{written} written, {failed} failed");
}

#[test]
fn writers_in_one_task_leave_time_for_their_connections() {
    check(async |client| {
        let began = Instant::now();
        let writers = (0..WRITERS).map(|writer| write(client.clone(), writer, began));
        writers.collect::<FuturesUnordered<_>>().collect().await
    });
}

#[test]
fn writers_with_a_task_each_leave_time_for_their_connections() {
    check(async |client| {
        let began = Instant::now();
        let writers = (0..WRITERS).map(|writer| tokio::spawn(write(client.clone(), writer, began)));
        try_join_all(writers).await.unwrap()
    });
}

#[test]
fn exactly_once_writers_leave_time_for_their_connections() {
    check(async |client| {
        let began = Instant::now();
        let client = client.exactly_once();
        let writers = (0..WRITERS).map(|writer| tokio::spawn(write(client.clone(), writer, began)));
        try_join_all(writers).await.unwrap()
    });
}
