//! The queue of a busy service, with jobs of every kind, and the checks of their deliveries.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::cache::Json;
use generation_client::queue::{Job, Worker};
use generation_client::{Client, Queue};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const LEASE: Duration = Duration::from_secs(2);
const MAX_DELIVERIES: u32 = 4;

/// How long one call of `recv` waits before it is cancelled.
const WAIT: Duration = Duration::from_millis(30);

/// Ends the lease of the job `ARGV[1]` if it is in its delivery `ARGV[2]`, as a long pause of its worker's process does.
const END_LEASE: &str = "
local row = redis.call('XPENDING', KEYS[1], 'workers', ARGV[1], ARGV[1], 1)[1]
if row and row[4] == tonumber(ARGV[2]) then redis.call('XCLAIM', KEYS[1], 'workers', 'worker', 0, ARGV[1], 'TIME', 1, 'JUSTID') end";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Plain,
    /// It is sent with a delay.
    Delayed,
    /// Its work always fails.
    Poison,
    /// Its work takes longer than the lease.
    Slow,
    /// Its first worker loses it, and releases it while the second works on it slowly.
    ReleasedLate,
}

impl Kind {
    const fn of(job: u64) -> Self {
        match job % 8 {
            0 => Self::Delayed,
            1 => Self::Poison,
            2 => Self::Slow,
            3 => Self::ReleasedLate,
            _ => Self::Plain,
        }
    }
}

pub(super) struct Jobs {
    client: Client,
    queue: Queue<Json<u64>>,
    last: Cell<u64>,
    sent: RefCell<BTreeSet<u64>>,
    /// The jobs that were received, with their ids.
    received: RefCell<BTreeMap<u64, String>>,
    /// The jobs whose work was done.
    done: RefCell<BTreeSet<u64>>,
    /// The deliveries that are being worked on, by job.
    holders: RefCell<BTreeMap<u64, Vec<Weak<Job<u64>>>>>,
    /// The releases that were made while another worker held the job.
    late_releases: Cell<usize>,
    /// The failure of a task, which nothing else would report.
    failure: RefCell<Option<String>>,
}

impl Jobs {
    pub(super) fn new(client: &Client) -> Rc<Self> {
        let queue = client.queue("jobs").lease(LEASE).backoff(LEASE / 20);
        Rc::new(Self {
            client: client.exactly_once(),
            queue: queue.max_deliveries(MAX_DELIVERIES),
            last: Cell::default(),
            sent: RefCell::default(),
            received: RefCell::default(),
            done: RefCell::default(),
            holders: RefCell::default(),
            late_releases: Cell::default(),
            failure: RefCell::default(),
        })
    }

    pub(super) async fn send(&self) {
        let job = self.last.get() + 1;
        self.last.set(job);
        if Kind::of(job) == Kind::Delayed {
            self.queue.send_after(&job, LEASE / 4).await.unwrap();
        } else {
            self.queue.send(&job).await.unwrap();
        }
        self.sent.borrow_mut().insert(job);
    }

    pub(super) async fn receive(self: &Rc<Self>) {
        self.work(&mut self.queue.worker()).await;
    }

    /// Works the queue off, and checks what has become of each job.
    pub(super) async fn check(self: &Rc<Self>) {
        let work = async |mut worker| {
            while self.queue.delayed().await.unwrap() + self.queue.backlog().await.unwrap() > 0 {
                self.work(&mut worker).await;
            }
        };
        join_all([(); 16].map(|()| work(self.queue.worker()))).await;
        let dead_letters = self.queue.dead_letters();
        let mut dead = BTreeSet::new();
        let mut worker = dead_letters.worker();
        while dead_letters.backlog().await.unwrap() > 0 {
            let job = worker.recv().await.unwrap();
            assert!(dead.insert(*job.value()), "{job:?} is a dead letter twice");
            job.ack().await.unwrap();
        }
        assert_eq!(self.failure.take(), None);
        for job in self.sent.borrow().iter() {
            // An outage may use up the deliveries of any job.
            assert!(
                dead.contains(job) || self.done.borrow().contains(job),
                "job {job} was lost"
            );
        }
        let kinds: BTreeSet<_> = self.done.borrow().iter().map(|job| Kind::of(*job)).collect();
        assert!(kinds.len() == 4 && !dead.is_empty() && self.late_releases.get() > 0);
        println!(
            "{} dead letters, {} late releases",
            dead.len(),
            self.late_releases.get()
        );
    }

    /// Begins one job if there is one, and cancels `recv` until then.
    async fn work(self: &Rc<Self>, worker: &mut Worker<Json<u64>>) {
        for _ in 0..10 {
            if let Ok(job) = timeout(WAIT, worker.recv()).await {
                return self.begin(job.unwrap()).await;
            }
        }
    }

    async fn begin(self: &Rc<Self>, job: Job<u64>) {
        let number = *job.value();
        let earlier = self.received.borrow_mut().insert(number, job.id().to_owned());
        assert!(earlier.is_none_or(|id| id == job.id()), "job {number} was added twice");
        assert!(job.deliveries() <= MAX_DELIVERIES.into());
        assert!(
            !(self.has_healthy_holder(number) && job.is_held()),
            "job {number} has two healthy holders"
        );
        match Kind::of(number) {
            Kind::Plain | Kind::Delayed => self.finish(job).await,
            Kind::Poison => job.release().await.unwrap(),
            // In a task, because a call that stays paused would hold its job for ever.
            Kind::ReleasedLate if job.deliveries() == 1 => self.spawn(Rc::clone(self).release_late(job)),
            Kind::Slow | Kind::ReleasedLate => {
                let job = Rc::new(job);
                self.holders
                    .borrow_mut()
                    .entry(number)
                    .or_default()
                    .push(Rc::downgrade(&job));
                let this = Rc::clone(self);
                self.spawn(async move {
                    sleep(LEASE * 3 / 2).await;
                    this.finish(Rc::into_inner(job).unwrap()).await;
                });
            }
        }
    }

    async fn finish(&self, job: Job<u64>) {
        self.done.borrow_mut().insert(*job.value());
        job.ack().await.unwrap();
    }

    async fn release_late(self: Rc<Self>, job: Job<u64>) {
        let end = self.client.command("EVAL").arg(END_LEASE).arg(1).key("jobs");
        end.arg(job.id()).arg(job.deliveries()).run().await.unwrap();
        job.lost().await;
        for _ in 0..100 {
            if self.has_healthy_holder(*job.value()) {
                self.late_releases.update(|count| count + 1);
                break;
            }
            sleep(LEASE / 20).await;
        }
        job.release().await.unwrap();
    }

    fn has_healthy_holder(&self, number: u64) -> bool {
        let holders = self.holders.borrow();
        let mut living = holders.get(&number).into_iter().flatten().filter_map(Weak::upgrade);
        living.any(|job| job.is_held())
    }

    fn spawn(self: &Rc<Self>, work: impl Future<Output = ()> + 'static) {
        let this = Rc::clone(self);
        let task = spawn_local(work);
        spawn_local(async move {
            if let Err(error) = task.await {
                this.failure.replace(Some(error.to_string()));
            }
        });
    }
}
