//! For unit tests: an executor on virtual time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use generation_env::types::time::test_origin;

use super::{Ambient, Driver, Scheduler, Tasks, within};

type Task = Pin<Box<dyn Future<Output = ()>>>;

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Flag {
    fn new() -> Arc<Self> {
        Arc::new(Self(AtomicBool::new(true)))
    }
}

struct World {
    now: Instant,
    start: Instant,
    dice: u64,
    spawned: Vec<Task>,
    sequence: u64,
    timers: BTreeMap<(Instant, u64), Waker>,
}

/// A core without a node.
#[derive(Clone)]
pub struct Bench(Rc<RefCell<World>>, Option<Rc<Scheduler>>);

impl Bench {
    /// An executor without tasks, at an arbitrary time.
    #[expect(clippy::new_without_default, reason = "tests name it")]
    pub fn new() -> Self {
        let start = test_origin();
        let world = World {
            now: start,
            start,
            dice: 1,
            spawned: Vec::new(),
            sequence: 0,
            timers: BTreeMap::new(),
        };
        Self(Rc::new(RefCell::new(world)), None)
    }

    /// Tasks on this core's clock that a loop would poll.
    pub fn tasks(&self) -> Tasks {
        let scheduler = Scheduler::open();
        Tasks::over(
            Rc::new(Self(Rc::clone(&self.0), Some(Rc::clone(&scheduler)))),
            scheduler,
        )
    }

    /// The executor as openraft sees it.
    pub fn ambient(&self) -> Rc<dyn Ambient> {
        Rc::new(self.clone())
    }

    /// Time passes while whoever runs works.
    pub fn pass(&self, time: Duration) {
        self.0.borrow_mut().now += time;
    }

    /// Runs a future, and whatever it spawns, until it ends.
    ///
    /// # Panics
    /// If it waits for something that never comes.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut output = None;
        {
            let mut future = std::pin::pin!(async { output = Some(future.await) });
            self.drive(future.as_mut());
        }
        output.unwrap()
    }
}

impl Ambient for Bench {
    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    fn since_boot(&self) -> Duration {
        let world = self.0.borrow();
        world.now - world.start
    }

    fn origin(&self) -> Instant {
        self.0.borrow().start
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut world = self.0.borrow_mut();
        for byte in bytes {
            world.dice = world
                .dice
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            *byte = (world.dice >> 56) as u8;
        }
    }

    fn scheduler(&self) -> Option<&Scheduler> {
        self.1.as_deref()
    }

    fn spawn(&self, task: Task) {
        self.0.borrow_mut().spawned.push(task);
    }

    fn sleep_until(&self, deadline: Instant) -> Task {
        let bench = self.clone();
        // One timer, however often it is polled.
        let mut key = None;
        Box::pin(std::future::poll_fn(move |context| {
            let mut world = bench.0.borrow_mut();
            if world.now >= deadline {
                return Poll::Ready(());
            }
            let key = *key.get_or_insert_with(|| {
                world.sequence += 1;
                (deadline, world.sequence)
            });
            world.timers.insert(key, context.waker().clone());
            Poll::Pending
        }))
    }
}

impl Driver for Bench {
    fn drive(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        let mut future = within(self.ambient(), future);
        let mut future = Pin::new(&mut future);
        let main = Flag::new();
        let mut tasks: Vec<Option<(Arc<Flag>, Task)>> = Vec::new();
        loop {
            let mut progress = false;
            if main.0.swap(false, Ordering::Relaxed) {
                progress = true;
                let waker = Waker::from(Arc::clone(&main));
                if future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    return;
                }
            }
            let spawned = std::mem::take(&mut self.0.borrow_mut().spawned);
            tasks.extend(spawned.into_iter().map(|task| Some((Flag::new(), task))));
            for entry in &mut tasks {
                let Some((flag, task)) = entry else { continue };
                if flag.0.swap(false, Ordering::Relaxed) {
                    progress = true;
                    let waker = Waker::from(Arc::clone(flag));
                    if task.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                        *entry = None;
                    }
                }
            }
            if progress || !self.0.borrow().spawned.is_empty() {
                continue;
            }
            let mut world = self.0.borrow_mut();
            let ((at, _), waker) = world.timers.pop_first().expect("nothing is left to happen");
            world.now = world.now.max(at);
            waker.wake();
        }
    }
}
