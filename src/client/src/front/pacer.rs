//! Keeps a connection's reads, or its writes, within a [`Window`] while its core is overloaded.
//!
//! A request that has been handed to QUIC cannot be taken back, and the node does not see how long it waits there. One that waits here
//! can still fail as not sent. Without overload, a request only reads a flag.
//!
//! Whoever makes room admits all the requests that fit. If each passed the turn to the next, a busy runtime would admit one in each pass
//! over its tasks, and leave the node idle.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use generation_proto::overload::{REQUEST_BYTES, Sample, Window, latest_start, target_of};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

#[derive(Debug, Default)]
struct State {
    window: Window<Instant>,
    /// The bytes of all [`Place`]s.
    in_flight_bytes: usize,
    queue: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    since: Instant,
    deadline: Instant,
    admit: oneshot::Sender<()>,
}

impl State {
    /// Admits the requests that fit, and refuses those before them whose answers would be late by the present delay.
    fn advance(&mut self) {
        let now = Instant::now();
        while let Some(first) = self.queue.pop_front() {
            if first.admit.is_closed() || latest_start(first.since, first.deadline, self.window.delay()) < now {
                continue;
            }
            if !self.window.admits(now, self.in_flight_bytes) {
                return self.queue.push_front(first);
            }
            self.in_flight_bytes += first.admit.send(()).map_or(0, |()| first.bytes);
        }
    }
}

/// The window of one kind of request, and the tasks that wait for it.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The window is not idle, and it has a limit.
    is_observing: AtomicBool,
    is_active: AtomicBool,
    state: Mutex<State>,
}

/// A request's room in the window.
pub(super) struct Place {
    pacer: Arc<Pacer>,
    bytes: usize,
    /// `None` once it is known to be admitted.
    admission: Option<oneshot::Receiver<()>>,
}

impl Pacer {
    /// Whether requests have to [enter](Self::enter).
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Waits for room for a request that has been `allowed` the time up to `deadline`. `None`: its answer would be late.
    pub(super) async fn enter(
        self: &Arc<Self>,
        len_bytes: usize,
        deadline: Instant,
        allowed: Duration,
    ) -> Option<Place> {
        let (bytes, since, (admit, admission)) = (len_bytes + REQUEST_BYTES, deadline - allowed, oneshot::channel());
        let mut place = Place {
            pacer: Arc::clone(self),
            bytes,
            admission: None,
        };
        let until = {
            let state = &mut *self.lock();
            if state.queue.is_empty() && state.window.admits(Instant::now(), state.in_flight_bytes) {
                state.in_flight_bytes += bytes;
                return Some(place);
            }
            state.queue.push_back(Waiter {
                bytes,
                since,
                deadline,
                admit,
            });
            latest_start(since, deadline, state.window.delay())
        };
        timeout_at(until, place.admission.insert(admission)).await.ok()?.ok()?;
        place.admission = None;
        Some(place)
    }

    /// Sets a limit before any answer is late, because so much is unanswered that more might not be answered in time.
    pub(super) fn engage(&self, allowed: Duration) {
        if !self.is_active() {
            self.observe(0, Duration::ZERO, allowed, true);
        }
    }

    /// Learns from an attempt that has had so many bytes executed after `delay`, or was refused for overload.
    #[inline]
    pub(super) fn observe(&self, len_bytes: usize, delay: Duration, allowed: Duration, is_refused: bool) {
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
    pub(super) fn timed_out(&self, delay: Duration, allowed: Duration) {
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
        state.advance();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.pacer.lock();
        if self
            .admission
            .take()
            .is_none_or(|mut admission| admission.try_recv().is_ok())
        {
            state.in_flight_bytes -= self.bytes;
        }
        state.advance();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn after_a_refusal_a_request_waits_for_room_and_gives_up_before_its_deadline() {
        let (pacer, start) = (Arc::<Pacer>::default(), Instant::now());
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
        use futures_util::FutureExt as _;
        let pacer = Arc::<Pacer>::default();
        pacer.engage(SECOND);
        let enter = |len| Box::pin(pacer.enter(len, Instant::now() + SECOND, SECOND));
        let (first, mut waiting) = (enter(1 << 20).await, [0; 8].map(enter));
        assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        drop(first);
        assert!(matches!((&mut waiting[7]).now_or_never(), Some(Some(_))));
        drop(waiting);
        assert_eq!(pacer.lock().in_flight_bytes, 0);
    }
}
