//! The lease of a job that this process has taken: its renewal, and its end.

use tokio::runtime::Handle;
use tokio::time::sleep;

use super::stream::{Stream, Taken};
use crate::core::command::CommandError;
use crate::front::lifetime::AbortOnDrop;

/// A job that has been taken. Its lease is renewed until this is dropped.
pub(super) struct Delivery {
    stream: Stream,
    pub(super) job: Taken,
    /// The application has received it. Until then, dropping it gives the job back as if it had not been taken.
    pub(super) is_received: bool,
    renewal: AbortOnDrop,
}

impl Delivery {
    pub(super) fn new(stream: Stream, job: Taken) -> Self {
        let renewal = AbortOnDrop(tokio::spawn(renew(stream.clone(), job.id.clone())));
        Self {
            stream,
            job,
            is_received: false,
            renewal,
        }
    }

    pub(super) async fn ack(self) -> Result<bool, CommandError> {
        self.stream.remove(&self.job.id).await
    }

    pub(super) async fn release(self) -> Result<(), CommandError> {
        self.renewal.0.abort();
        self.stream.release(&self.job.id, self.job.deliveries).await
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !self.is_received
            && let Ok(runtime) = Handle::try_current()
        {
            let (stream, id, deliveries) = (
                self.stream.clone(),
                std::mem::take(&mut self.job.id),
                self.job.deliveries - 1,
            );
            // If this fails, the lease expires.
            let release = async move { drop(stream.release(&id, deliveries).await) };
            runtime.spawn(self.stream.client.inner.cleanups.track(release));
        }
    }
}

async fn renew(stream: Stream, id: String) {
    let renewing = async {
        let mut delay = stream.lease / 3;
        loop {
            sleep(delay).await;
            delay = match Box::pin(stream.renew(&id)).await {
                Ok(true) => stream.lease / 3,
                Ok(false) => return,
                Err(error) => {
                    tracing::debug!(%error, id, "cannot renew the lease of a job");
                    stream.lease / 10
                }
            };
        }
    };
    tokio::select! {
        () = renewing => {}
        () = stream.client.inner.closing.raised() => {}
    }
}
