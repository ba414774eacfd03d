//! A busy service: 1,000 tasks make every kind of call to full nodes, on a link with delay and through outages, and drop and pause their
//! futures at random.
//!
//! Some futures stay paused until all tasks have ended, and requests have no timeout that the test could reach. So a task that waited for
//! a paused one would never end. `TEST_SEED` chooses the calls and the faults; their timing still varies.

mod calls;
mod jobs;

use std::cell::RefCell;
use std::fs;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::{FutureExt as _, LocalBoxFuture, try_join_all};
use generation_client::{Client, ClientConfig};
use generation_proto::splitmix;
use generation_testkit::WAIT_TIMEOUT;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use self::calls::{BUDGET_BYTES, KINDS, Service};
use super::HOUR;
use super::link::Link;
use crate::load::block_on;
use crate::site::{MANAGED, Site, free_ports};

const TASKS: usize = 1_000;
const CALLS_PER_TASK: usize = 6;

/// The delay in each direction.
const DELAY: Duration = Duration::from_millis(1);
const OUTAGE: Duration = Duration::from_millis(1_500);

/// The settings of the database of the queue and the pages.
const EVICTION: &str = "[[databases]]\nnumber = 1\npolicy = \"evict\"\n";

/// The calls that have begun.
static BEGUN: AtomicUsize = AtomicUsize::new(0);

/// The futures that stay paused.
type Paused = Rc<RefCell<Vec<LocalBoxFuture<'static, ()>>>>;

struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        splitmix::next(&mut self.0) as usize % bound
    }

    fn ms_below(&mut self, bound: usize) -> Duration {
        Duration::from_millis(self.below(bound) as u64)
    }
}

/// Starts three nodes that clients and peers reach only over the link.
fn start() -> (Site, Link, ClientConfig) {
    let mut site = Site::new();
    let ports = free_ports::<6>();
    let ports: Vec<_> = ports.chunks(2).map(|pair| (pair[0], pair[1])).collect();
    let link = Link::start(ports.clone(), DELAY);
    let addrs: Vec<_> = ports.iter().map(|(port, _)| format!("127.0.0.1:{port}")).collect();
    let nodes = (1..)
        .zip(&addrs)
        .map(|(id, addr)| format!("{{ id = {id}, addr = \"{addr}\", cores = 1 }}"));
    let nodes = nodes.collect::<Vec<_>>().join(", ");
    for ((id, addr), (_, port)) in (1..).zip(&addrs).zip(ports) {
        let text =
            format!("listen = \"127.0.0.1:{port}\"\nadvertise = \"{addr}\"\nshards = 2\n{MANAGED}nodes = [{nodes}]");
        site.configure(id, &text);
        let file = format!("node-{id}.toml");
        let text = site.read(&file).replace("16KiB", "128KiB") + EVICTION;
        fs::write(
            site.path(&file),
            text.replace("64MiB", &format!("{}KiB", BUDGET_BYTES >> 10)),
        )
        .unwrap();
        site.start(id);
    }
    let config = ClientConfig::load(site.seeds(&addrs)).unwrap();
    (site, link, config)
}

/// Causes three outages as the calls go on, unless `ended` closes before.
fn cause_outages(site: &mut Site, link: &Link, mut dice: Dice, ended: &mpsc::Receiver<()>) {
    let start = Instant::now();
    for round in 1..=3 {
        while BEGUN.load(Ordering::Relaxed) < TASKS * CALLS_PER_TASK * round / 5 {
            if ended.recv_timeout(Duration::from_millis(10)) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
        println!("outage {round} begins after {:?}", start.elapsed());
        let first = dice.below(3) as u64;
        link.lose_replies(if round == 1 { OUTAGE } else { OUTAGE / 5 });
        // No node, one node, and then a majority.
        let killed: Vec<_> = (1..round as u64).map(|n| (first + n) % 3 + 1).collect();
        for id in &killed {
            site.kill(*id);
        }
        std::thread::sleep(OUTAGE);
        for id in killed {
            site.start(id);
        }
    }
}

/// Returns when no call has begun for a long time. A slow machine only takes longer.
async fn stalled() {
    let mut begun = 0;
    let mut since = Instant::now();
    while since.elapsed() < WAIT_TIMEOUT {
        sleep(Duration::from_secs(2)).await;
        if std::mem::replace(&mut begun, BEGUN.load(Ordering::Relaxed)) != begun {
            since = Instant::now();
        }
        println!("{begun} calls have begun");
    }
}

async fn task(service: Rc<Service>, paused: Paused, mut dice: Dice) {
    for _ in 0..CALLS_PER_TASK {
        sleep(dice.ms_below(500)).await;
        BEGUN.fetch_add(1, Ordering::Relaxed);
        let mut call = Box::pin(Rc::clone(&service).call(dice.below(KINDS.len()), dice.below(1 << 30)));
        let fate = dice.below(16);
        let polls = 1 + dice.below(4) * dice.below(3);
        let pause = dice.ms_below(1_000);
        if fate >= 4 {
            call.await;
        } else if !ends_within(polls, &mut call).await {
            match fate {
                0 => paused.borrow_mut().push(call),
                1 => {
                    sleep(pause).await;
                    call.await;
                }
                2 => sleep(pause / 20).await,
                _ => drop(call),
            }
        }
    }
}

/// Polls a call at most so often. Unlike a timeout, that stops it as far in on a slow machine as on a fast one.
async fn ends_within(mut polls: usize, call: &mut (impl Future<Output = ()> + Unpin)) -> bool {
    poll_fn(|cx| {
        polls -= 1;
        match call.poll_unpin(cx) {
            Poll::Pending if polls > 0 => Poll::Pending,
            poll => Poll::Ready(poll.is_ready()),
        }
    })
    .await
}

#[test]
fn no_job_is_lost_nothing_is_stale_and_no_task_waits_for_a_paused_one() {
    let seed = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("TEST_SEED={seed}");
    let (mut site, link, config) = start();
    let mut seeds = seed;
    let mut dice = || Dice(splitmix::next(&mut seeds));
    let faults = dice();
    let paused = Paused::default();
    let application = async {
        let builder = Client::builder().config(config).timeout(HOUR);
        let service = Rc::new(Service::new(builder).await);
        let tasks = (0..TASKS).map(|_| spawn_local(task(Rc::clone(&service), Rc::clone(&paused), dice())));
        tokio::select! {
            ended = try_join_all(tasks) => drop(ended.unwrap()),
            () = stalled() => panic!("tasks wait: {}", service.report()),
        }
        timeout(WAIT_TIMEOUT, service.check())
            .await
            .expect("the queue is worked off");
        println!("{} futures stayed paused; {}", paused.take().len(), service.report());
    };
    std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel();
        let site = &mut site;
        let link = &link;
        scope.spawn(move || cause_outages(site, link, faults, &ended));
        block_on(LocalSet::new().run_until(Box::pin(application)));
    });
}
