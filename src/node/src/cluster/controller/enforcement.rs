//! Brings the access policy to this node's cores whatever the state of its disk.
//!
//! Other records reach the cores only once they are persisted. A revocation cannot wait for that.
//!
//! # Invariants
//! - The cores get every new policy that this node has in memory. While a write of the records fails or hangs, newer ones are still fetched.
//! - A node that [may have known newer records](super::persisted::may_be_outdated) than it has stored gives its cores no policy after a
//!   start until it has one as new as the controller's leader. They serve only administrators meanwhile.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_access::messages::{self, Current, Versioned};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::Cluster;

use super::{Controller, Question};

/// How long records may wait for the disk before the controller's own periodic work, which waits with them, counts as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Whether the policy in this node's records may be enforced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Trust {
    #[default]
    Trusted,
    /// The controller's leader has to be asked for the current version.
    Unconfirmed,
    /// It may once it has this version.
    AtLeast(u64),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Enforcement {
    trust: Cell<Trust>,
    /// The version of the policy's record that the cores were sent last, which is 0 if there was none.
    sent_record: Cell<Option<u64>>,
    /// Since when there have been records that are not persisted.
    unsaved_since: Cell<Option<Instant>>,
    is_asking: Cell<bool>,
    is_pulling: Cell<bool>,
}

impl Controller {
    /// Withholds the stored policy until the controller's leader has confirmed it.
    pub(crate) fn doubt_policy(&self) {
        self.enforcement.trust.set(Trust::Unconfirmed);
    }

    /// The periodic work. Returns records whose policy the cores are to enforce from now on.
    pub(crate) fn poll_policy(self: &Rc<Self>, now: Instant) -> Option<Arc<Cluster>> {
        let state = &self.enforcement;
        self.pull_if_stalled(now);
        match state.trust.get() {
            Trust::Trusted => {}
            Trust::AtLeast(version) if has_policy(&self.group.records.get(), version) => {
                state.trust.set(Trust::Trusted);
            }
            Trust::AtLeast(_) => return None,
            Trust::Unconfirmed => {
                self.ask_for_version();
                return None;
            }
        }
        let records = self.group.records.get();
        let record = records.access_policy().map_or(0, |(_, record)| record);
        let is_new = state.sent_record.replace(Some(record)) != Some(record);
        (is_new && !active(Mutant::PolicyAwaitsDisk)).then(|| Arc::new(records.clone()))
    }

    fn pull_if_stalled(self: &Rc<Self>, now: Instant) {
        let state = &self.enforcement;
        let records = &self.group.records;
        let is_unsaved = records.version() > records.persisted_version();
        let since = is_unsaved.then(|| state.unsaved_since.get().unwrap_or(now));
        state.unsaved_since.set(since);
        let is_stalled = since.is_some_and(|since| now >= since + STALLED_AFTER);
        if !is_stalled || self.group.unproven().is_some() || state.is_pulling.replace(true) {
            return;
        }
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            this.pull(now).await;
            this.enforcement.is_pulling.set(false);
        });
    }

    fn ask_for_version(self: &Rc<Self>) {
        if self.enforcement.is_asking.replace(true) {
            return;
        }
        let this = Rc::clone(self);
        self.group.shards.spawn(async move {
            if let Ok(body) = this.admin.ask_controller(Question::ReadPolicy, Bytes::new()).await {
                // The reply is empty if the cluster has no policy.
                let version = messages::decode::<Current>(&body).map_or(0, |current| current.version);
                this.enforcement.trust.set(Trust::AtLeast(version));
            }
            this.enforcement.is_asking.set(false);
        });
    }
}

/// Whether the records have at least this version of the policy. An unreadable one counts, because the cores refuse clients under it.
fn has_policy(records: &Cluster, version: u64) -> bool {
    records.access_policy().map_or(version == 0, |(value, _)| {
        messages::decode::<Versioned>(value).map_or(true, |stored| stored.version >= version)
    })
}
