//! Administrators' requests for a snapshot of the shard. Each is answered when its snapshot is durable or has failed.

use std::cell::RefCell;
use std::rc::Rc;

use generation_env::types::origin::Origin;
use generation_raft::replica::SnapshotError;

use super::Group;

/// Waiting snapshot requests of a shard, above which more are `Busy`.
const SNAPSHOTS_WAITING: usize = 64;

/// Completed snapshot requests, with their results.
pub(crate) type Snapshots = Vec<(Origin, Result<u64, SnapshotError>)>;

/// The unanswered snapshot requests of a shard.
#[derive(Default)]
pub(super) struct SnapshotRequests {
    /// Includes those in `completed`.
    unanswered: usize,
    completed: Rc<RefCell<Snapshots>>,
}

impl SnapshotRequests {
    pub(super) const fn is_empty(&self) -> bool {
        self.unanswered == 0
    }

    /// Registers a request, unless too many wait. Returns the function that completes it.
    fn admit(&mut self, origin: Origin) -> Option<impl FnOnce(Result<u64, SnapshotError>) + use<>> {
        if self.unanswered >= SNAPSHOTS_WAITING {
            return None;
        }
        self.unanswered += 1;
        let completed = Rc::clone(&self.completed);
        Some(move |result| completed.borrow_mut().push((origin, result)))
    }

    fn take_completed(&mut self) -> Snapshots {
        let completed = self.completed.take();
        self.unanswered -= completed.len();
        completed
    }
}

impl Group {
    /// Starts a snapshot, and answers `origin` when it is durable. The error says why it cannot start.
    pub(crate) fn take_snapshot(&mut self, origin: Origin) -> Result<(), &'static str> {
        let replica = self.replica().ok_or("this node has no replica of the shard yet")?;
        let complete = self
            .snapshots
            .admit(origin)
            .ok_or("too many requests are waiting for a snapshot of the shard")?;
        let wake = self.wake();
        self.context.shards.spawn(async move {
            // A follower first applies what has been acknowledged. Without a majority, the snapshot still saves what this replica has.
            let _ = replica.linearize().await;
            complete(replica.take_snapshot().await);
            wake();
        });
        Ok(())
    }

    /// Takes the completed snapshot requests.
    pub(crate) fn snapshots_taken(&mut self) -> Snapshots {
        self.snapshots.take_completed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_towards_the_limit_until_it_is_answered() {
        let origin = Origin::Gather { gather: 0, position: 0 };
        let mut requests = SnapshotRequests::default();
        let mut admitted: Vec<_> = std::iter::from_fn(|| requests.admit(origin)).take(1000).collect();
        assert_eq!(admitted.len(), SNAPSHOTS_WAITING);
        admitted.pop().unwrap()(Ok(7));
        assert!(requests.admit(origin).is_none());
        assert_eq!(requests.take_completed(), [(origin, Ok(7))]);
        admitted.push(requests.admit(origin).unwrap());
        for complete in admitted {
            complete(Err(SnapshotError::Stopped));
        }
        assert!(!requests.is_empty());
        assert_eq!(requests.take_completed().len(), SNAPSHOTS_WAITING);
        assert!(requests.is_empty());
    }
}
