//! Tells which of the nodes that ask to join a cache cannot have published, so that their loss closes no subscriber.
//!
//! A *guest* is a peer that this node's records do not list. It goes down at least once in a healthy join, because its connection is
//! replaced when the records list it.
//!
//! # Invariant
//! A process publishes only after each node has confirmed its first withdrawal, or has been named as one that misses messages. The
//! withdrawal of a silent guest is refused, and repeated until the guest is listed. So a guest is silent until this core learns that it
//! has missed messages, or gets some from that guest.

use std::collections::BTreeSet;

use generation_peers::Liveness;

/// The guests that are up and cannot have published.
#[derive(Debug, Default)]
pub(super) struct SilentGuests(BTreeSet<u64>);

impl SilentGuests {
    pub(super) fn contains(&self, node: u64) -> bool {
        self.0.contains(&node)
    }

    /// Follows a node's state. Returns whether it is a silent guest, or was one until this change.
    pub(super) fn note(&mut self, node: u64, change: Liveness, is_guest: bool) -> bool {
        match change {
            Liveness::Up if is_guest => {
                self.0.insert(node);
                true
            }
            Liveness::Up | Liveness::Down => self.0.remove(&node),
            Liveness::Restarted => self.contains(node),
        }
    }

    /// Notes that a node has sent messages.
    pub(super) fn note_messages(&mut self, node: u64) {
        self.0.remove(&node);
    }

    /// Notes that this core has missed messages, which may be those of any guest.
    pub(super) fn note_gap(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_guest_is_harmless_only_until_it_may_have_published() {
        let is_harmless = |event: fn(&mut SilentGuests)| {
            let mut guests = SilentGuests::default();
            guests.note(4, Liveness::Up, true);
            event(&mut guests);
            // The records list it by the time that its connection is replaced.
            [Liveness::Restarted, Liveness::Down].map(|change| guests.note(4, change, false))
        };
        assert_eq!(is_harmless(|guests| guests.note_messages(5)), [true; 2]);
        assert_eq!(is_harmless(|guests| guests.note_messages(4)), [false; 2]);
        assert_eq!(is_harmless(SilentGuests::note_gap), [false; 2]);
        assert_eq!(
            is_harmless(|guests| _ = guests.note(4, Liveness::Up, false)),
            [false; 2]
        );
    }
}
