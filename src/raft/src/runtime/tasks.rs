//! A core's handle to its [`Scheduler`]: the stages that its loop calls, and a way to run the tasks before and after that loop.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use generation_env::Env;

use super::ambient::{self, Ambient, Entered, within};
use super::scheduler::{Scheduler, Stage, Task};
use super::turn;

/// The tasks of a core. They end when this is dropped.
pub struct Tasks {
    ambient: Rc<dyn Ambient>,
    scheduler: Rc<Scheduler>,
    /// A task has left work for the service.
    is_turn_due: Rc<Cell<bool>>,
}

impl Tasks {
    /// Opens a scheduler over a core's environment.
    pub fn new(env: &Env) -> Self {
        let scheduler = Scheduler::open();
        Self::over(ambient::scheduled(env.clone(), Rc::clone(&scheduler)), scheduler)
    }

    pub(super) fn over(ambient: Rc<dyn Ambient>, scheduler: Rc<Scheduler>) -> Self {
        Self {
            ambient,
            scheduler,
            is_turn_due: Rc::default(),
        }
    }

    /// The environment whose tasks these are. The stages must be called [`within`] it.
    pub fn ambient(&self) -> &Rc<dyn Ambient> {
        &self.ambient
    }

    /// A function by which a task says that it has left work for the service. If this turn has yet to execute, that costs no other.
    pub fn turn_waker(&self) -> impl Fn() + 'static + use<> {
        let is_due = Rc::clone(&self.is_turn_due);
        let scheduler = Rc::clone(&self.scheduler);
        move || {
            is_due.set(true);
            scheduler.notify();
        }
    }

    /// Sets the time of the turn, and makes the tasks ready whose timers are due.
    #[inline]
    pub fn begin(&self, now: Instant) {
        self.scheduler.unpark();
        turn::begin(now);
        self.scheduler.fire(now);
    }

    /// Polls the replicas' tasks until they all wait.
    #[inline]
    pub fn step(&self) {
        self.scheduler.step();
    }

    /// The service is about to take all work that was left for it.
    #[inline]
    pub fn serve(&self) {
        self.is_turn_due.set(false);
    }

    /// Whether a journal has something to write, or a write has completed.
    #[inline]
    pub fn has_writes(&self) -> bool {
        self.scheduler.is_ready(Stage::Write)
    }

    /// Has each such journal write one frame of all that was queued, and acknowledge what is durable.
    pub fn write(&self) {
        self.scheduler.write();
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub fn has_work(&self) -> bool {
        self.is_turn_due.get() || self.scheduler.has_work()
    }

    /// When the first timer is due.
    #[inline]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.scheduler.next_deadline()
    }

    /// Waits for `park`, or until there [is work](Self::has_work).
    #[inline]
    pub fn until_work<'a>(&'a self, mut park: Pin<&'a mut impl Future<Output = ()>>) -> impl Future<Output = ()> {
        poll_fn(move |context| {
            if self.has_work() {
                return Poll::Ready(());
            }
            self.scheduler.park(context.waker());
            let poll = park.as_mut().poll(context);
            if poll.is_ready() {
                self.scheduler.unpark();
            }
            poll
        })
    }

    /// Runs `future` to its end, and the tasks beside it. It is for a core's start and stop, when there are no turns.
    pub async fn drive<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let mut timer: Option<(Instant, Task)> = None;
        let driving = poll_fn(|context| {
            self.begin(self.ambient.now());
            self.step();
            self.write();
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(output);
            }
            let deadline = self.scheduler.next_deadline();
            if deadline != timer.as_ref().map(|(at, _)| *at) {
                timer = deadline.map(|at| (at, self.ambient.sleep_until(at)));
            }
            let due = timer.take_if(|(_, sleep)| sleep.as_mut().poll(context).is_ready());
            if due.is_some() || self.scheduler.has_work() {
                context.waker().wake_by_ref();
            } else {
                self.scheduler.park(context.waker());
            }
            Poll::Pending
        });
        within(Rc::clone(&self.ambient), driving).await
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        let _entered = Entered::new(&self.ambient);
        self.scheduler.close();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::{Pin, pin};
    use std::task::Poll;
    use std::time::Duration;

    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt as _, StreamExt as _};
    use openraft_rt::{AsyncRuntime as _, Mpsc as _, MpscReceiver as _, MpscSender as _};

    use super::super::mpsc::MpscReceiver;
    use super::super::scheduler::{DEFERRAL, defer_wakes};
    use super::super::testing::Bench;
    use super::super::{LocalMpsc, Runtime, spawn, spawn_in, yield_now};
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    type Log = Rc<RefCell<Vec<u32>>>;

    /// Runs `test` as a core's loop would, with the time at which it starts.
    fn in_loop(test: impl FnOnce(&Tasks, Instant, Log)) {
        let tasks = Bench::new().tasks();
        let _entered = Entered::new(tasks.ambient());
        let now = tasks.ambient().now();
        tasks.begin(now);
        test(&tasks, now, Log::default());
    }

    #[test]
    fn a_step_follows_a_chain_and_leaves_a_journal_and_a_yield_for_later() {
        in_loop(|tasks, _, log| {
            let (sender, mut receiver) = LocalMpsc::channel(1);
            let logs = [(); 3].map(|()| Rc::clone(&log));
            let [first, second, journal] = logs;
            spawn_in(
                tasks.ambient(),
                Stage::Write,
                async move { journal.borrow_mut().push(9) },
            );
            spawn(tasks.ambient(), async move {
                let number = receiver.recv().await.unwrap();
                first.borrow_mut().push(number);
            });
            spawn(tasks.ambient(), async move {
                sender.send(1).await.unwrap();
                yield_now().await;
                second.borrow_mut().push(2);
            });
            tasks.step();
            assert_eq!(*log.borrow(), [1]);
            assert!(tasks.has_writes());
            tasks.write();
            assert!(tasks.has_work());
            tasks.step();
            assert_eq!(*log.borrow(), [1, 9, 2]);
            assert!(!tasks.has_work());
        });
    }

    #[test]
    fn a_timeout_that_has_ended_leaves_no_deadline() {
        in_loop(|tasks, now, log| {
            let (sender, mut receiver) = LocalMpsc::channel(1);
            let seen = Rc::clone(&log);
            spawn(tasks.ambient(), async move {
                let number = Runtime::timeout(MS, receiver.recv()).await;
                seen.borrow_mut().extend(number.unwrap());
                Runtime::sleep(5 * MS).await;
                seen.borrow_mut().push(2);
            });
            tasks.step();
            assert_eq!(tasks.next_deadline(), Some(now + MS));
            spawn(tasks.ambient(), async move { sender.send(1).await.unwrap() });
            tasks.step();
            assert_eq!(tasks.next_deadline(), Some(now + 5 * MS));
            for (at, expected) in [(4, &[1][..]), (5, &[1, 2])] {
                tasks.begin(now + at * MS);
                tasks.step();
                assert_eq!(*log.borrow(), expected);
            }
            assert_eq!(tasks.next_deadline(), None);
        });
    }

    #[test]
    fn a_deferred_wake_waits_for_other_input_or_its_deadline() {
        in_loop(|tasks, now, log| {
            let (sender, mut receiver) = LocalMpsc::channel(8);
            let seen = Rc::clone(&log);
            spawn(tasks.ambient(), async move {
                while let Some(number) = receiver.recv().await {
                    seen.borrow_mut().push(number);
                }
            });
            let send = |number, defers| {
                let sender = sender.clone();
                spawn(tasks.ambient(), async move {
                    defer_wakes(defers);
                    sender.send(number).await.unwrap();
                });
                tasks.step();
                log.borrow().len()
            };
            assert_eq!([send(1, true), send(2, false)], [0, 2]);
            assert_eq!(tasks.next_deadline(), None);
            assert_eq!(send(3, true), 2);
            assert_eq!(tasks.next_deadline(), Some(now + DEFERRAL));
            tasks.begin(now + DEFERRAL);
            tasks.step();
            assert_eq!(*log.borrow(), [1, 2, 3]);
        });
    }

    #[test]
    fn a_message_to_its_own_task_costs_a_turn_only_if_it_is_not_taken_at_once() {
        for is_received_first in [false, true] {
            in_loop(|tasks, _, log| {
                let (outer, mut input) = LocalMpsc::channel(8);
                let (inner, mut relayed) = LocalMpsc::channel(8);
                let seen = Rc::clone(&log);
                let mut stages: [Pin<Box<dyn Future<Output = ()>>>; 2] = [
                    Box::pin(async move {
                        while let Some(number) = input.recv().await {
                            inner.send(number).await.unwrap();
                        }
                    }),
                    Box::pin(async move {
                        while let Some(number) = relayed.recv().await {
                            seen.borrow_mut().push(number);
                        }
                    }),
                ];
                stages.rotate_left(usize::from(is_received_first));
                let [first, second] = stages;
                spawn(tasks.ambient(), async {
                    futures_util::future::join(first, second).await;
                });
                tasks.step();
                let sender = outer.clone();
                spawn(tasks.ambient(), async move { sender.send(1).await.unwrap() });
                tasks.step();
                assert_eq!(
                    (log.borrow().is_empty(), tasks.has_work()),
                    (is_received_first, is_received_first)
                );
                tasks.step();
                assert_eq!(*log.borrow(), [1]);
            });
        }
    }

    #[test]
    fn a_task_that_takes_an_older_message_of_its_own_is_woken_for_a_new_one() {
        in_loop(|tasks, _, log| {
            let seen = Rc::clone(&log);
            spawn(tasks.ambient(), async move {
                let (older, mut first) = LocalMpsc::channel(8);
                let (newer, mut second) = LocalMpsc::channel(8);
                let mut polls = 0;
                std::future::poll_fn(|context| {
                    let mut receive = |receiver: &mut MpscReceiver<_>| {
                        if let Poll::Ready(number) = pin!(receiver.recv()).poll(context) {
                            seen.borrow_mut().extend(number);
                        }
                    };
                    polls += 1;
                    receive(&mut second);
                    if polls == 2 {
                        newer.send(2).now_or_never().unwrap().unwrap();
                    }
                    receive(&mut first);
                    if polls == 1 {
                        older.send(1).now_or_never().unwrap().unwrap();
                    }
                    Poll::<()>::Pending
                })
                .await;
            });
            (0..3).for_each(|_| tasks.step());
            assert_eq!(*log.borrow(), [1, 2]);
            assert!(!tasks.has_work());
        });
    }

    #[test]
    fn work_left_for_the_service_costs_a_turn_only_after_it_has_executed() {
        in_loop(|tasks, _, _| {
            let wake = tasks.turn_waker();
            wake();
            tasks.serve();
            assert!(!tasks.has_work());
            wake();
            assert!(tasks.has_work());
        });
    }

    #[test]
    fn sleeps_under_other_wakers_end_in_order() {
        let bench = Bench::new();
        let tasks = bench.tasks();
        let order = bench.run(tasks.drive(async {
            let sleeping = Runtime::spawn(async {
                let sleeps = [3, 1, 2].map(async |ms| {
                    Runtime::sleep(ms * MS).await;
                    ms
                });
                FuturesUnordered::from_iter(sleeps).collect::<Vec<u32>>().await
            });
            sleeping.await.unwrap()
        }));
        assert_eq!(order, [1, 2, 3]);
    }

    #[test]
    fn tasks_end_with_their_core() {
        let tasks = Bench::new().tasks();
        let held = Rc::new(());
        let ambient = Rc::clone(tasks.ambient());
        let holding = Rc::clone(&held);
        spawn(tasks.ambient(), async move {
            let _held = (ambient, holding);
            std::future::pending::<()>().await;
        });
        drop(tasks);
        assert_eq!(Rc::strong_count(&held), 1);
    }
}
