//! Completes a *copying split* that a release before format 10 has begun. Its child is a copy of the parent, and serves nothing until its
//! leader has logged that the parent has committed the split.

use std::rc::Rc;

use generation_engine::split::Split;
use generation_raft::runtime::Runtime;
use openraft_rt::AsyncRuntime as _;

use super::message::{Ask, Reply};
use super::{PAUSE, Replica, Splitter};

impl Splitter {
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
