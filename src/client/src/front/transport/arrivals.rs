//! Reports that a datagram has arrived on a UDP socket, which shows that UDP passes before any handshake has ended.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The arrivals on all UDP sockets of a client. While nobody waits for one, it costs a socket one load.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    is_awaited: AtomicBool,
    arrived: Notify,
}

impl Arrivals {
    /// Records that datagrams were received.
    #[inline]
    pub(super) fn note(&self) {
        if self.is_awaited.load(Ordering::Relaxed) && self.is_awaited.swap(false, Ordering::AcqRel) {
            self.arrived.notify_waiters();
        }
    }

    /// Completes once a datagram is received after this call, even if that is before the first poll.
    pub(crate) fn next(&self) -> Notified<'_> {
        let arrived = self.arrived.notified();
        self.is_awaited.store(true, Ordering::Release);
        arrived
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn every_waiter_learns_of_a_later_datagram_and_of_no_earlier_one() {
        let arrivals = Arrivals::default();
        for _ in 0..2 {
            arrivals.note();
            assert!(arrivals.next().now_or_never().is_none());
            let waiters = [arrivals.next(), arrivals.next()];
            arrivals.note();
            assert!(waiters.into_iter().all(|waiter| waiter.now_or_never().is_some()));
        }
    }
}
