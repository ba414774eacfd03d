//! Keeps a connection's reads, or its writes, within a [`Window`] while its core is overloaded.
//!
//! A request that has been handed to QUIC cannot be taken back, and the node does not see how long it waits there. One that waits here
//! can still fail as not sent. Without overload, a request only reads a flag.
//!
//! A waiting request ends in one of two ways. Either it is *offered* a place in the window, which it loses unless its caller takes it
//! within the [`GRACE`], or it is *refused*, because its answer would be late.
//!
//! Callers share their runtime with the connection's tasks, and a runtime serves its ready tasks in order. So:
//!
//! - Whoever makes room admits all the requests that fit. If each passed the turn to the next, a busy runtime would admit one in each pass
//!   over its tasks, and leave the node idle.
//! - Refused callers are woken in small batches, one in each pass. If thousands were ready at once and repeated their requests, every step
//!   of an admitted request would wait behind all of them, and no answer would arrive in time.
//! - A waiting request has no task and no timer. [`Pacer::run`] keeps the time for all of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use generation_proto::overload::{REQUEST_BYTES, Sample, Window, latest_start, target_of};
use tokio::sync::{Notify, oneshot};
use tokio::task::{unconstrained, yield_now};
use tokio::time::{Instant, timeout_at};

use crate::front::runtime::lifetime::OnDrop;
use crate::front::runtime::tasks::GRACE;

/// The refused callers that one pass wakes: this many, or this fraction of them as a divisor if that is more. The fraction keeps them from
/// piling up, however fast new requests come.
const REFUSALS_PER_PASS: usize = 16;
const REFUSED_SHARE: usize = 64;

#[derive(Debug, Default)]
struct State {
    window: Window<Instant>,
    /// The bytes of all [`Place`]s and offers.
    in_flight_bytes: usize,
    /// The last ticket. Tickets number the waits in the order in which they began.
    ticket: u64,
    queue: BTreeMap<u64, Waiter>,
    offers: BTreeMap<u64, Offer>,
    /// The end of each wait and each offer, with its ticket.
    ends: BTreeSet<(Instant, u64)>,
    /// The refused requests whose callers have not been woken. Dropping a sender wakes its caller.
    refused: VecDeque<oneshot::Sender<()>>,
    /// When [`Pacer::run`] wakes by itself.
    wakes_at: Option<Instant>,
    /// [`Pacer::run`] has ended, so no request waits any more.
    is_closed: bool,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    since: Instant,
    deadline: Instant,
    /// When it is refused at the latest.
    until: Instant,
    /// How long its offer will last.
    grace: Duration,
    admit: oneshot::Sender<()>,
}

#[derive(Debug)]
struct Offer {
    bytes: usize,
    until: Instant,
}

impl State {
    /// Offers places to the requests that fit, and refuses those before them whose answers would be late by the present delay.
    fn advance(&mut self, now: Instant) {
        while let Some(first) = self.queue.first_entry() {
            let is_late = latest_start(first.get().since, first.get().deadline, self.window.delay()) < now;
            if !is_late && !self.window.admits(now, self.in_flight_bytes) {
                return;
            }
            let (ticket, waiter) = first.remove_entry();
            self.ends.remove(&(waiter.until, ticket));
            if is_late {
                self.refused.push_back(waiter.admit);
            } else if waiter.admit.send(()).is_ok() {
                let bytes = waiter.bytes;
                let until = now + waiter.grace;
                self.in_flight_bytes += bytes;
                self.offers.insert(ticket, Offer { bytes, until });
                self.ends.insert((until, ticket));
            }
        }
    }

    /// Removes a ticket's offer. Its bytes still count as in flight.
    fn take_offer(&mut self, ticket: u64) -> Option<Offer> {
        let offer = self.offers.remove(&ticket)?;
        self.ends.remove(&(offer.until, ticket));
        Some(offer)
    }

    /// Gives back a ticket's offer, or ends its wait and returns that.
    fn withdraw(&mut self, ticket: u64) -> Option<Waiter> {
        self.in_flight_bytes -= self.take_offer(ticket).map_or(0, |offer| offer.bytes);
        let waiter = self.queue.remove(&ticket)?;
        self.ends.remove(&(waiter.until, ticket));
        Some(waiter)
    }

    /// Ends the waits and offers whose time is over, and takes the next batch of refused requests.
    fn expire(&mut self, now: Instant) -> Vec<oneshot::Sender<()>> {
        while let Some((_, ticket)) = self.ends.first().copied().filter(|(until, _)| *until <= now) {
            let waiter = self.withdraw(ticket);
            self.refused.extend(waiter.map(|waiter| waiter.admit));
        }
        self.advance(now);
        let count = REFUSALS_PER_PASS.max(self.refused.len() / REFUSED_SHARE);
        self.refused.drain(..count.min(self.refused.len())).collect()
    }

    fn next_end(&self) -> Option<Instant> {
        self.ends.first().map(|(until, _)| *until)
    }
}

/// The window of one kind of request, and the requests that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// The window is not idle, and it has a limit.
    is_observing: AtomicBool,
    is_active: AtomicBool,
    state: Mutex<State>,
    /// Wakes [`Pacer::run`].
    changed: Notify,
}

/// A request's room in the window.
pub(crate) struct Place {
    pacer: Arc<Pacer>,
    bytes: usize,
}

impl Pacer {
    /// Whether requests have to [enter](Self::enter).
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Waits for room for a request that has been `allowed` the time up to `deadline`. `None`: its answer would be late.
    ///
    /// A caller that stops polling holds up the others for at most the [`GRACE`], and queues again when it is back.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        len_bytes: usize,
        deadline: Instant,
        allowed: Duration,
    ) -> Option<Place> {
        let bytes = len_bytes + REQUEST_BYTES;
        let since = deadline - allowed;
        let mut grace = GRACE;
        loop {
            let (admit, admission) = oneshot::channel();
            let ticket = {
                let state = &mut *self.lock();
                let now = Instant::now();
                if state.is_closed || (state.queue.is_empty() && state.window.admits(now, state.in_flight_bytes)) {
                    state.in_flight_bytes += bytes;
                    break;
                }
                let until = latest_start(since, deadline, state.window.delay());
                let waiter = Waiter {
                    bytes,
                    since,
                    deadline,
                    until,
                    grace,
                    admit,
                };
                state.ticket += 1;
                state.queue.insert(state.ticket, waiter);
                state.ends.insert((until, state.ticket));
                self.advance(state);
                state.ticket
            };
            let cancelled = OnDrop::new(|| {
                let state = &mut *self.lock();
                state.withdraw(ticket);
                self.advance(state);
            });
            // A task that polls thousands of requests uses up its cooperative budget, and would miss the offer.
            let answer = unconstrained(admission).await;
            cancelled.cancel();
            answer.ok()?;
            if self.lock().take_offer(ticket).is_some() {
                break;
            }
            grace = grace.saturating_mul(2);
        }
        let pacer = Arc::clone(self);
        Some(Place { pacer, bytes })
    }

    /// Ends waits and offers in time, and wakes the refused callers. It never completes. Once it is dropped, with its connection or its
    /// runtime, all requests pass.
    pub(crate) fn run(self: Arc<Self>) -> impl Future<Output = ()> {
        let pacer = Arc::clone(&self);
        let closing = OnDrop::new(move || pacer.close());
        async move {
            let _closing = closing;
            loop {
                let (refused, wakes_at) = {
                    let state = &mut *self.lock();
                    let refused = state.expire(Instant::now());
                    state.wakes_at = state.next_end();
                    (refused, state.wakes_at)
                };
                if !refused.is_empty() {
                    drop(refused);
                    yield_now().await;
                } else if let Some(at) = wakes_at {
                    let _ = timeout_at(at, self.changed.notified()).await;
                } else {
                    self.changed.notified().await;
                }
            }
        }
    }

    /// Sets a limit before any answer is late, because so much is unanswered that more might not be answered in time.
    pub(crate) fn engage(&self, allowed: Duration) {
        if !self.is_active() {
            self.observe(0, Duration::ZERO, allowed, true);
        }
    }

    /// Learns from an attempt that has had so many bytes executed after `delay`, or was refused for overload.
    #[inline]
    pub(crate) fn observe(&self, len_bytes: usize, delay: Duration, allowed: Duration, is_refused: bool) {
        let sample = Sample {
            bytes: len_bytes + REQUEST_BYTES,
            delay,
            target: target_of(allowed),
            is_refused,
        };
        if !sample.is_timely() || self.is_observing.load(Ordering::Relaxed) {
            self.adapt(sample);
        }
    }

    /// Learns from an attempt that has timed out after `delay`.
    pub(crate) fn timed_out(&self, delay: Duration, allowed: Duration) {
        let target = target_of(allowed.min(delay));
        self.adapt(Sample {
            bytes: 0,
            delay,
            target,
            is_refused: false,
        });
    }

    #[cold]
    fn adapt(&self, sample: Sample) {
        let mut state = self.lock();
        state.window.observe(Instant::now(), sample);
        self.is_observing.store(!state.window.is_idle(), Ordering::Relaxed);
        self.is_active
            .store(state.window.limit_bytes().is_some(), Ordering::Relaxed);
        self.advance(&mut state);
    }

    /// Offers the room that there is, and wakes [`Pacer::run`] if it would be too late for something.
    fn advance(&self, state: &mut State) {
        state.advance(Instant::now());
        let is_sooner = |end: Instant| state.wakes_at.is_none_or(|at| end < at);
        if !state.refused.is_empty() || state.next_end().is_some_and(is_sooner) {
            self.changed.notify_one();
        }
    }

    /// Wakes all callers. Those that were waiting find no offer, and pass when they try again.
    fn close(&self) {
        let state = &mut *self.lock();
        state.is_closed = true;
        state.refused.clear();
        for waiter in std::mem::take(&mut state.queue).into_values() {
            let _ = waiter.admit.send(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let state = &mut *self.pacer.lock();
        state.in_flight_bytes -= self.bytes;
        self.pacer.advance(state);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use futures_util::FutureExt as _;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn running() -> Arc<Pacer> {
        let pacer = Arc::<Pacer>::default();
        tokio::spawn(Arc::clone(&pacer).run());
        pacer
    }

    /// Takes all of a pacer's window.
    async fn fill(pacer: &Arc<Pacer>) -> Place {
        pacer.engage(SECOND);
        pacer.enter(1 << 20, Instant::now() + SECOND, SECOND).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_refusal_a_request_waits_for_room_and_gives_up_before_its_deadline() {
        let pacer = running();
        let start = Instant::now();
        pacer.observe(100, SECOND / 10, SECOND, false);
        assert!(!pacer.is_active());
        pacer.observe(100, Duration::ZERO, SECOND, true);
        let enter = || pacer.enter(1 << 20, Instant::now() + SECOND, SECOND);
        let first = enter().await.unwrap();
        assert!(pacer.is_active() && enter().await.is_none());
        assert!(start.elapsed() < SECOND);
        let (next, ()) = tokio::join!(enter(), async { drop(first) });
        assert!(next.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn room_goes_to_all_that_fit_without_their_tasks_and_comes_back_if_they_have_gone() {
        let pacer = Arc::<Pacer>::default();
        pacer.engage(SECOND);
        let enter = |len| Box::pin(pacer.enter(len, Instant::now() + SECOND, SECOND));
        let first = enter(1 << 20).await;
        let mut waiting = [0; 8].map(enter);
        assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        drop(first);
        assert!(matches!((&mut waiting[7]).now_or_never(), Some(Some(_))));
        drop(waiting);
        let state = pacer.lock();
        assert_eq!((state.in_flight_bytes, state.ends.len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_offer_that_a_paused_caller_has_not_taken_goes_to_the_next_one() {
        let pacer = running();
        let enter = || Box::pin(pacer.enter(1 << 20, Instant::now() + SECOND, SECOND));
        let first = fill(&pacer).await;
        let mut paused = enter();
        assert!((&mut paused).now_or_never().is_none());
        drop(first);
        let next = tokio::time::timeout(GRACE * 2, enter()).await.unwrap();
        assert!(next.is_some() && (&mut paused).now_or_never().is_none());
        drop(next);
        assert!(paused.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_timeout_is_kept_behind_a_long_one() {
        let pacer = running();
        let _full = fill(&pacer).await;
        let start = Instant::now();
        let mut long = Box::pin(pacer.enter(1, start + 60 * SECOND, 60 * SECOND));
        assert!((&mut long).now_or_never().is_none());
        yield_now().await;
        assert!(pacer.enter(1, start + SECOND, SECOND).await.is_none());
        assert!(start.elapsed() < SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_refused_callers_do_not_run_between_two_steps_of_another_task() {
        const CALLERS: usize = 4_096;
        let pacer = running();
        let _full = fill(&pacer).await;
        let deadline = Instant::now() + SECOND;
        let refused = Arc::new(AtomicUsize::new(0));
        let first = Arc::new(Notify::new());
        for _ in 0..CALLERS {
            let pacer = Arc::clone(&pacer);
            let refused = Arc::clone(&refused);
            let first = Arc::clone(&first);
            tokio::spawn(async move {
                assert!(pacer.enter(1, deadline, SECOND).await.is_none());
                refused.fetch_add(1, Ordering::Relaxed);
                first.notify_one();
            });
        }
        let other = tokio::spawn(async move {
            first.notified().await;
            let mut seen = 0;
            while seen < CALLERS {
                let before = std::mem::replace(&mut seen, refused.load(Ordering::Relaxed));
                assert!(seen - before <= 2 * CALLERS / REFUSED_SHARE, "from {before} to {seen}");
                yield_now().await;
            }
        });
        other.await.unwrap();
        assert!(Instant::now() < deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_waits_once_the_connection_has_ended() {
        let pacer = Arc::<Pacer>::default();
        let run = Arc::clone(&pacer).run();
        let _full = fill(&pacer).await;
        let mut waiting = Box::pin(pacer.enter(1, Instant::now() + SECOND, SECOND));
        assert!((&mut waiting).now_or_never().is_none());
        drop(run);
        assert!(matches!(waiting.now_or_never(), Some(Some(_))));
    }
}
