//! Ends a *copying split* that the stored data of formats 6 to 9 has left unfinished.
//!
//! In such a split the child is a copy of the parent. The parent is *sealed*, and takes no writes, while the copy is completed. The child
//! serves nothing until its leader has logged that the parent has committed the split. A committed split is finished, and any other is
//! cancelled.

use std::rc::Rc;

use generation_engine::split::{Attempt, Split};
use generation_raft::runtime::Runtime;
use openraft_rt::AsyncRuntime as _;

use super::message::{Ask, Reply};
use super::{PAUSE, Replica, Splitter};

impl Splitter {
    /// The reason to cancel an attempt, if it is that of a copying split.
    pub(super) fn refusal_to_copy(&self, attempt: Attempt) -> Option<String> {
        self.pending(attempt)?.founder?;
        Some("a release before 0.7.0 has begun it, and would copy the shard: split it again".to_owned())
    }

    /// Cancels the attempt that has sealed a parent.
    pub(super) async fn unseal(&self, shard: u16, replica: &Replica, attempt: Attempt) {
        self.log(shard, replica, Split::Cancel(attempt)).await;
    }

    /// Activates the child of a copying split once its parent has committed the split. Returns early if this replica stops leading the
    /// child.
    pub(super) async fn finish_copy(self: &Rc<Self>, shard: u16, replica: &Replica) {
        while replica.leads()
            && let Some((attempt, _)) = replica.ownership().following
        {
            let is_committed = if let Some(pending) = self.pending(attempt) {
                let reply = self.ask_leader(pending.parent, attempt, &Ask::Status).await;
                matches!(reply, Some((_, Reply::Committed)))
            } else {
                let views = &self.parts.placement.views;
                views.with(|view| usize::from(shard) < view.splits.ranges.len() && view.recoveries(shard) == attempt)
            };
            if is_committed && self.log(shard, replica, Split::Activate(attempt)).await {
                return self.parts.signals.note_committed(attempt);
            }
            Runtime::sleep(PAUSE * 10).await;
        }
    }
}
