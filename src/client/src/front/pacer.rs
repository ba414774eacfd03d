//! Keeps a connection's reads, or its writes, within a [`Window`] while its core is overloaded.
//!
//! A request that has been handed to QUIC cannot be taken back, and the node does not see how long it waits there. One that waits here
//! can still fail as not sent. Without overload, a request only reads a flag.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use generation_proto::overload::{REQUEST_BYTES, Sample, Window, latest_start, target_of};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

#[derive(Debug, Default)]
struct State {
    window: Window<Instant>,
    /// The bytes of all [`Place`]s.
    in_flight_bytes: usize,
}

/// The window of one kind of request, and the tasks that wait for it.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The window is not idle, and it has a limit.
    is_observing: AtomicBool,
    is_active: AtomicBool,
    state: Mutex<State>,
    /// Tasks queue for it, and the one that holds it waits for `changed`.
    turn: tokio::sync::Mutex<()>,
    changed: Notify,
}

/// A request's room in the window.
pub(super) struct Place<'p> {
    pacer: &'p Pacer,
    bytes: usize,
}

impl Pacer {
    /// Whether requests have to [enter](Self::enter).
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Waits for room for a request that has been `allowed` the time up to `deadline`. `None`: its answer would be late.
    pub(super) async fn enter(&self, len_bytes: usize, deadline: Instant, allowed: Duration) -> Option<Place<'_>> {
        let delay = self.lock().window.delay();
        let until = latest_start(deadline - allowed, deadline, delay);
        let entered = async {
            let (_turn, bytes) = (self.turn.lock().await, len_bytes + REQUEST_BYTES);
            while !self.take(bytes) {
                self.changed.notified().await;
            }
            Place { pacer: self, bytes }
        };
        timeout_at(until, entered).await.ok()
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
        self.changed.notify_one();
    }

    fn take(&self, bytes: usize) -> bool {
        let state = &mut *self.lock();
        let is_admitted = state.window.admits(Instant::now(), state.in_flight_bytes);
        state.in_flight_bytes += if is_admitted { bytes } else { 0 };
        is_admitted
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.pacer.lock().in_flight_bytes -= self.bytes;
        self.pacer.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn after_a_refusal_a_request_waits_for_room_and_gives_up_before_its_deadline() {
        let (pacer, start) = (Pacer::default(), Instant::now());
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
}
