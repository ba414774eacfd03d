//! A follower's promise to help elect nobody for a short time, on which its leader's lease rests.
//!
//! # Invariants
//! - A promise is made only while the replica has its leader's vote.
//! - While one holds, neither a vote that the replica has granted nor its own request for votes leaves the node. They wait, so no
//!   election has to be repeated. The vote has changed by then, so no further promise is made.
//! - The target of a leadership transfer is exempt, because its leader has given the lease up.
//! - No promise is stored. A replica that resumes behaves as if it had just made one.

use std::cell::Cell;
use std::time::Duration;

use generation_mutants::mutants::{Mutant, active};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use crate::runtime::{CoreInstant, Runtime};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Promise {
    until: Cell<Option<CoreInstant>>,
}

impl Promise {
    /// The length of a promise, which is part of the peer protocol. No failure is detected sooner.
    pub(crate) const DURATION: Duration = Duration::from_millis(100);

    pub(crate) fn make(&self) {
        self.until.set(Some(CoreInstant::now() + Self::DURATION));
    }

    /// Waits until the promises that were made before this call are over.
    pub(crate) async fn expired(&self) {
        let holds = |until: &CoreInstant| CoreInstant::now() < *until && !active(Mutant::PromiseBroken);
        if let Some(until) = self.until.get().filter(holds) {
            Runtime::sleep_until(until).await;
        }
    }
}
