//! What the task of a watch hands to its consumer.
//!
//! Only events make the task wait. Progress is merged while the consumer does not read, so that an idle watch goes on following its
//! leaders. It would otherwise resume from a position that the nodes have long dropped, and report a gap although nothing has changed.

use tokio::sync::mpsc;

use crate::core::events::Update;

/// The most updates that are kept for a consumer that does not read.
const MAX_UNSENT: usize = 1024;

/// The task's end of the channel.
pub(super) struct Outbox {
    sender: mpsc::Sender<Vec<Update>>,
    unsent: Vec<Update>,
}

impl Outbox {
    pub(crate) const fn new(sender: mpsc::Sender<Vec<Update>>) -> Self {
        Self {
            sender,
            unsent: Vec::new(),
        }
    }

    pub(crate) const fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends updates, or keeps them for [`Outbox::flush`]. `false`: the consumer has gone.
    pub(crate) async fn send(&mut self, updates: Vec<Update>) -> bool {
        let must_wait = updates
            .iter()
            .any(|update| matches!(update, Update::Event(_) | Update::Failed(_)));
        if self.has_unsent() {
            for update in updates {
                self.merge(update);
            }
        } else {
            self.unsent = updates;
        }
        let is_kept = !must_wait && self.unsent.len() <= MAX_UNSENT && self.sender.capacity() == 0;
        is_kept || self.flush().await
    }

    /// Waits for room, and sends what was kept. Cancelling it loses nothing. `false`: the consumer has gone.
    pub(crate) async fn flush(&mut self) -> bool {
        let permit = self.sender.reserve().await;
        permit
            .map(|permit| permit.send(std::mem::take(&mut self.unsent)))
            .is_ok()
    }

    /// A position replaces the last one of its shard, if only positions lie between them.
    fn merge(&mut self, update: Update) {
        let shard_of = |update: &Update| match update {
            Update::At { shard, .. } => Some(*shard),
            _ => None,
        };
        let mut positions = self.unsent.iter_mut().rev().take_while(|kept| shard_of(kept).is_some());
        match positions.find(|kept| shard_of(kept) == shard_of(&update)) {
            Some(kept) => *kept = update,
            None => self.unsent.push(update),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::core::events::WatchEvent;

    #[test]
    fn progress_never_waits_and_passes_no_event() {
        let at = |shard, version| Update::At {
            shard,
            epoch: 1,
            version,
        };
        let event = || Update::Event(WatchEvent::Listed { shard: 0 });
        let (sender, mut receiver) = mpsc::channel(1);
        let mut outbox = Outbox::new(sender);
        for version in 0..=5_000 {
            assert_eq!(
                outbox.send(vec![at(0, version), at(1, version)]).now_or_never(),
                Some(true)
            );
        }
        assert_eq!(outbox.send(vec![event(), at(0, 5_001)]).now_or_never(), None);
        receiver.try_recv().unwrap();
        assert_eq!(outbox.flush().now_or_never(), Some(true));
        let expected = [at(0, 5_000), at(1, 5_000), event(), at(0, 5_001)];
        assert_eq!(format!("{:?}", receiver.try_recv().unwrap()), format!("{expected:?}"));
    }
}
