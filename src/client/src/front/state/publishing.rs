//! Sends the messages that a client publishes at the same time to the same core.
//!
//! A core sends each batch of messages to every other node and awaits their answers, which costs about as much for one message as for
//! hundreds. Any core takes a message of any channel. So a message joins the *group* of those that are under way, and goes where they went.

use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The messages of a group, which fill one batch of a core. The limit spreads a client that never pauses over the cores of its channels,
/// so that it does not stay with a node that is slow or refuses its messages.
const GROUP_MESSAGES: usize = 256;

/// The group that a client's next message may join.
#[derive(Debug, Default)]
pub(crate) struct Publishing(Mutex<Group>);

#[derive(Debug, Default)]
struct Group {
    /// The slot whose leader gets its messages. Those that are under way keep it alive.
    slot: Weak<u16>,
    /// How many messages have joined it.
    messages: usize,
}

impl Publishing {
    /// The slot for a message, to be held while that is under way. It is `own_slot` if the message begins a group.
    pub(crate) fn join(&self, own_slot: u16) -> Arc<u16> {
        let mut group = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(slot) = group.slot.upgrade().filter(|_| group.messages < GROUP_MESSAGES) {
            group.messages += 1;
            return slot;
        }
        let slot = Arc::new(own_slot);
        *group = Group {
            slot: Arc::downgrade(&slot),
            messages: 1,
        };
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_follows_only_those_that_are_under_way() {
        let publishing = Publishing::default();
        let first = publishing.join(1);
        let second = publishing.join(2);
        drop(first);
        assert_eq!([*second, *publishing.join(3)], [1, 1]);
        drop(second);
        assert_eq!(*publishing.join(4), 4);
    }

    #[test]
    fn a_client_that_never_pauses_does_not_stay_with_one_slot() {
        let publishing = Publishing::default();
        let under_way: Vec<_> = (0..600).map(|slot| publishing.join(slot)).collect();
        let mut slots: Vec<u16> = under_way.iter().map(|slot| **slot).collect();
        slots.dedup();
        assert_eq!(slots, [0, 256, 512]);
    }
}
