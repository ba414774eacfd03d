//! The lease of a job that this process has taken: its renewal, and its end.
//!
//! The holder counts a lease from before it sent the request that began it, so it doubts its job before another worker can take that.

use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::owner::{FirstAttempt, Owner};
use super::stream::{Ending, Stream, Taken};
use crate::front::runtime::deferred::Deferred;

/// The part of a lease, as a divisor, by which the holder's count is shorter. It covers rounding, and clocks that run at different rates.
const MARGIN: u32 = 50;

/// The renewals in the time of one lease.
const RENEWALS: u32 = 3;

/// A job that has been taken. Its lease is renewed until this is dropped.
pub(super) struct Delivery {
    pub(super) owner: Owner,
    pub(super) job: Taken,
    /// The start of the last lease that was confirmed. The channel closes when the job is known to be lost.
    leased_at: watch::Receiver<Instant>,
    /// It starts with the first renewal, so a short job has no task.
    _renewal: Deferred,
}

impl Delivery {
    /// `leased_at` is a time before the job was taken.
    pub(super) fn new(owner: Owner, job: Taken, leased_at: Instant) -> Self {
        let stream = &owner.stream;
        let due = leased_at + stream.options.lease / RENEWALS;
        let (confirmed, leased_at) = watch::channel(leased_at);
        let renewal = renew(stream.clone(), owner.name.clone(), confirmed);
        let renewal = stream.client.inner.queues.deferred.spawn_at(due.into(), renewal);
        Self {
            owner,
            job,
            leased_at,
            _renewal: renewal,
        }
    }

    /// For how much longer no other worker can take the job. `None`: one may have taken it.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.leased_at.has_changed().ok()?;
        let lease = self.owner.stream.options.lease;
        lease
            .saturating_sub(lease / MARGIN)
            .checked_sub(self.leased_at.borrow().elapsed())
    }

    /// Completes when [`Delivery::time_left`] is `None`.
    pub(super) async fn lost(&self) {
        let mut leased_at = self.leased_at.clone();
        while let Some(left) = self.time_left() {
            drop(timeout(left, leased_at.changed()).await);
        }
    }

    /// Waits for a renewal if the lease may have ended while the job was on its way. Returns whether the job is still this owner's.
    pub(super) async fn confirm(&mut self) -> bool {
        self.time_left().is_some() || self.leased_at.changed().await.is_ok()
    }

    /// See [`Owner::end`].
    pub(super) fn end(mut self, ending: Ending) -> FirstAttempt {
        self.owner.end(ending)
    }

    /// The ending of a job that is done.
    pub(super) fn acknowledged(&self) -> Ending {
        Ending::Acknowledged(self.job.id.clone())
    }
}

/// It goes on after the lease has expired, because the job stays with its owner until another worker takes it.
async fn renew(stream: Stream, owner: String, confirmed: watch::Sender<Instant>) {
    let lease = stream.options.lease;
    let renewing = async {
        loop {
            let delay = (lease / RENEWALS).saturating_sub(confirmed.borrow().elapsed());
            sleep(delay).await;
            let sent_at = Instant::now();
            match Box::pin(stream.renew(&owner)).await {
                Ok(true) => _ = confirmed.send_replace(sent_at),
                Ok(false) => return,
                Err(error) => {
                    tracing::debug!(%error, "cannot renew the lease of a job");
                    sleep(lease / 10).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = confirmed.closed() => {}
        () = stream.client.inner.closing.raised() => {}
        () = renewing => {}
    }
}
