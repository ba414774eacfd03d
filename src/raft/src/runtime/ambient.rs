//! Which environment the code that runs now belongs to.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use generation_env::Env;
use generation_env::types::failpoints;

use super::scheduler::{Scheduler, Stage, Task};
use super::turn;

/// What openraft needs of an [`Env`]. Unit tests implement it alone.
pub trait Ambient {
    /// As [`Environment::now`](generation_env::Environment::now).
    fn now(&self) -> Instant;

    /// As [`Environment::since_boot`](generation_env::Environment::since_boot).
    fn since_boot(&self) -> Duration;

    /// A moment of this core's past that does not change.
    fn origin(&self) -> Instant;

    /// As [`Environment::fill_random`](generation_env::Environment::fill_random).
    fn fill_random(&self, bytes: &mut [u8]);

    /// As [`Env::spawn`].
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()>>>);

    /// As [`Environment::sleep_until`](generation_env::Environment::sleep_until).
    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Future<Output = ()>>>;

    /// As [`Environment::point`](generation_env::Environment::point).
    fn point(&self, _point: &'static str) {}

    /// What runs its tasks, if a core's loop does that and not the environment.
    fn scheduler(&self) -> Option<&Scheduler> {
        None
    }
}

struct Of {
    env: Env,
    origin: Instant,
    scheduler: Option<Rc<Scheduler>>,
}

impl Ambient for Of {
    fn now(&self) -> Instant {
        self.env.now()
    }

    fn since_boot(&self) -> Duration {
        self.env.since_boot()
    }

    fn origin(&self) -> Instant {
        self.origin
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.env.fill_random(bytes);
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()>>>) {
        self.env.spawn_task(task);
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Future<Output = ()>>> {
        self.env.sleep_until(deadline)
    }

    fn point(&self, point: &'static str) {
        self.env.point(point);
    }

    fn scheduler(&self) -> Option<&Scheduler> {
        self.scheduler.as_deref()
    }
}

/// An environment as openraft sees it, for replicas that run without a core's loop. Their tasks are the environment's.
pub fn ambient(env: Env) -> Rc<dyn Ambient> {
    let origin = env.now();
    let scheduler = None;
    Rc::new(Of { env, origin, scheduler })
}

/// An environment whose tasks `scheduler` runs.
pub(super) fn scheduled(env: Env, scheduler: Rc<Scheduler>) -> Rc<dyn Ambient> {
    let origin = env.now();
    let scheduler = Some(scheduler);
    Rc::new(Of { env, origin, scheduler })
}

/// Runs `task` within an environment until it ends. It is not polled within this call.
pub fn spawn(ambient: &Rc<dyn Ambient>, task: impl Future<Output = ()> + 'static) {
    spawn_in(ambient, Stage::Step, task);
}

/// As [`spawn`], in a stage of the turn.
#[inline]
pub fn spawn_in(ambient: &Rc<dyn Ambient>, stage: Stage, task: impl Future<Output = ()> + 'static) {
    spawn_boxed(ambient, stage, Box::pin(task));
}

fn spawn_boxed(ambient: &Rc<dyn Ambient>, stage: Stage, task: Task) {
    match ambient.scheduler().filter(|scheduler| !scheduler.is_closed()) {
        Some(scheduler) => scheduler.spawn(stage, task),
        None => ambient.spawn(Box::pin(within(Rc::clone(ambient), task))),
    }
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<dyn Ambient>>> = const { RefCell::new(None) };
    static DRIVER: RefCell<Option<Rc<dyn Driver>>> = const { RefCell::new(None) };
}

/// The environment of the task that runs.
///
/// # Panics
/// Outside [`within`].
pub fn current() -> Rc<dyn Ambient> {
    let current = CURRENT.with_borrow(Clone::clone);
    current.expect("invariant: what reaches openraft runs within an environment")
}

/// Passes a failpoint of the environment of the task that runs, if it has one.
#[inline]
pub fn pass(point: &'static str) {
    if failpoints::are_armed() {
        pass_armed(point);
    }
}

#[cold]
fn pass_armed(point: &'static str) {
    if let Some(current) = CURRENT.with_borrow(Clone::clone) {
        current.point(point);
    }
}

/// Makes an environment current while it lives.
pub(super) struct Entered {
    before: Option<Rc<dyn Ambient>>,
    times_before: turn::Times,
}

impl Entered {
    pub(super) fn new(ambient: &Rc<dyn Ambient>) -> Self {
        Self {
            before: CURRENT.replace(Some(Rc::clone(ambient))),
            times_before: turn::Times::of(ambient.origin()).install(),
        }
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.before.take());
        self.times_before.install();
    }
}

/// A future that is polled and dropped with an environment current.
pub struct Within<F> {
    ambient: Rc<dyn Ambient>,
    /// `None` once it has ended.
    future: Option<Pin<Box<F>>>,
}

/// Runs `future` with an environment current.
pub fn within<F: Future>(ambient: Rc<dyn Ambient>, future: F) -> Within<F> {
    let future = Some(Box::pin(future));
    Within { ambient, future }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { ambient, future } = &mut *self;
        let _entered = Entered::new(ambient);
        let running = future.as_mut().expect("a future is not polled after its end");
        let poll = running.as_mut().poll(context);
        if poll.is_ready() {
            *future = None;
        }
        poll
    }
}

impl<F> Drop for Within<F> {
    fn drop(&mut self) {
        let _entered = Entered::new(&self.ambient);
        self.future = None;
    }
}

impl<F> fmt::Debug for Within<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Within").finish_non_exhaustive()
    }
}

/// Runs futures to their end for those who block, which are conformance suites.
pub trait Driver {
    /// Runs `future` to its end, within an environment of the driver's.
    fn drive(&self, future: Pin<&mut dyn Future<Output = ()>>);
}

/// Runs `run` with a driver for whatever blocks in it on this thread.
pub fn with_driver<T>(driver: Rc<dyn Driver>, run: impl FnOnce() -> T) -> T {
    struct Restore(Option<Rc<dyn Driver>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            DRIVER.set(self.0.take());
        }
    }
    let _restore = Restore(DRIVER.replace(Some(driver)));
    run()
}

pub(super) fn drive(future: Pin<&mut dyn Future<Output = ()>>) {
    let driver = DRIVER.with_borrow(Clone::clone);
    driver
        .expect("a node never blocks on a future; a conformance suite brings a driver")
        .drive(future);
}
