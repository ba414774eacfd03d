//! The order of one connection's writes across slots.
//!
//! The [pipeline](super::pipeline) orders the entries of each slot. Where writes must also become visible in their order across slots, a
//! write whose predecessor is in another slot is that write's *dependent*. It starts when the predecessor is done, or travels in its
//! [chain](super::chain) if both slots are in one shard.
//!
//! ```text
//! SET a ── SET a ─▶ HSET b ─▶ LPUSH c ── LLEN c        ── the list of a slot
//!                                                      ─▶ a dependent
//! GET d                                                   starts at once
//! ```
//!
//! # Invariants
//! - An entry waits only for earlier entries, so the first entry of a pipeline can always start.
//! - Only a change of slot makes a dependent. Writes to one slot, and all reads, are sent as they are without this order.
//! - Of a connection's chains, at most one that spans slots is in flight, because all later writes wait for it.

use std::collections::VecDeque;

/// A write, and the next write of its connection, which is in another slot.
#[derive(Debug, Clone, Copy)]
struct Link {
    write: u64,
    dependent: u64,
}

/// The writes of a pipeline that wait for another slot, by their sequence numbers.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    /// The latest write, or 0.
    last: u64,
    last_slot: u16,
    /// In ascending order.
    links: VecDeque<Link>,
    /// The entries of the chain that spans slots, while one is in flight.
    chain: Vec<u64>,
}

impl WriteOrder {
    /// Records the next write. Returns the previous one if that is in another slot.
    #[inline]
    pub(super) fn add(&mut self, seq: u64, slot: u16) -> Option<u64> {
        let previous = std::mem::replace(&mut self.last, seq);
        (std::mem::replace(&mut self.last_slot, slot) != slot).then_some(previous)
    }

    /// Makes the latest write the dependent of `write`.
    pub(super) fn link(&mut self, write: u64) {
        let dependent = self.last;
        self.links.push_back(Link { write, dependent });
    }

    /// Whether any write waits for another slot.
    #[inline]
    pub(super) fn has_dependents(&self) -> bool {
        !self.links.is_empty()
    }

    /// The write that waits for this one in another slot.
    pub(super) fn dependent(&self, write: u64) -> Option<u64> {
        self.position(write).map(|place| self.links[place].dependent)
    }

    /// Forgets a write that is done, and returns its dependent.
    pub(super) fn release(&mut self, write: u64) -> Option<u64> {
        self.links.remove(self.position(write)?).map(|link| link.dependent)
    }

    /// Records the entries of a chain that spans slots, which no slot's list connects.
    pub(super) fn begin_chain(&mut self, entries: Vec<u64>) {
        debug_assert!(self.chain.is_empty(), "invariant: one such chain is in flight");
        self.chain = entries;
    }

    /// Returns the entries of the chain that `first` leads, or none if that is within one slot.
    #[inline]
    pub(super) fn end_chain(&mut self, first: u64) -> Vec<u64> {
        if self.chain.first() == Some(&first) {
            std::mem::take(&mut self.chain)
        } else {
            Vec::new()
        }
    }

    /// Frees the memory that an idle connection does not need.
    pub(super) fn shrink(&mut self) {
        self.links.shrink_to_fit();
    }

    fn position(&self, write: u64) -> Option<usize> {
        self.links.binary_search_by_key(&write, |link| link.write).ok()
    }
}
