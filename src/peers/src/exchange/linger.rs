//! Messages that are not urgent wait briefly for other traffic to their peer, so that they share its packets.

use std::time::{Duration, Instant};

/// The longest time that such a message waits.
const LINGER: Duration = Duration::from_millis(5);

/// The connections, by key `K`, that have such messages. All are flushed when the oldest message is due.
#[derive(Debug)]
pub(super) struct Linger<K> {
    connections: Vec<K>,
    deadline: Option<Instant>,
}

impl<K> Default for Linger<K> {
    fn default() -> Self {
        Self {
            connections: Vec::new(),
            deadline: None,
        }
    }
}

impl<K> Linger<K> {
    pub(super) fn push(&mut self, key: K, now: Instant) {
        self.connections.push(key);
        self.deadline.get_or_insert(now + LINGER);
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Forgets the newest connections whose messages have left with other traffic, and with the last of them the deadline.
    #[inline]
    pub(super) fn forget_sent(&mut self, is_sent: impl Fn(&K) -> bool) {
        while self.connections.pop_if(|key| is_sent(key)).is_some() {}
        if self.connections.is_empty() {
            self.deadline = None;
        }
    }

    /// Takes the connections that must be written now.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<K> {
        match self.deadline.take_if(|deadline| *deadline <= now) {
            Some(_) => std::mem::take(&mut self.connections),
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_later_message_does_not_delay_an_earlier_one() {
        let mut linger = Linger::default();
        let now = test_origin();
        linger.push(1, now);
        linger.push(2, now + LINGER / 2);
        assert!(linger.take_due(now + LINGER / 2).is_empty());
        assert_eq!(linger.take_due(now + LINGER), [1, 2]);
        assert_eq!(linger.deadline(), None);
    }

    #[test]
    fn messages_that_have_left_need_no_timer() {
        let mut linger = Linger::default();
        let now = test_origin();
        linger.push(1, now);
        linger.push(2, now);
        linger.forget_sent(|key| *key == 2);
        assert_eq!(linger.deadline(), Some(now + LINGER));
        linger.forget_sent(|_| true);
        assert_eq!(linger.deadline(), None);
    }
}
