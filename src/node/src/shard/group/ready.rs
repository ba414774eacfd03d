//! The shards of a core that have work for the reactor. A shard is listed once, however often it is marked.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use generation_mutants::mutants::{Mutant, active};

/// The shards that have work for the reactor, and its waker.
pub(crate) struct ReadySet {
    shards: RefCell<Vec<u16>>,
    /// Some replica has seen a leader change.
    leaders: Cell<bool>,
    /// Elections that this core's replicas have won.
    elections: Cell<u64>,
    wake: Box<dyn Fn()>,
}

impl ReadySet {
    pub(crate) fn new(wake: impl Fn() + 'static) -> Rc<Self> {
        Rc::new(Self {
            shards: RefCell::default(),
            leaders: Cell::new(false),
            elections: Cell::new(0),
            wake: Box::new(wake),
        })
    }

    /// Marks a shard, and wakes the reactor.
    pub(crate) fn mark(&self, shard: u16) {
        self.insert(shard);
        (self.wake)();
    }

    /// Marks a shard from within the reactor's turn, which needs no waking.
    pub(crate) fn insert(&self, shard: u16) {
        let mut shards = self.shards.borrow_mut();
        if !shards.contains(&shard) {
            shards.push(shard);
        }
    }

    /// Wakes the reactor.
    pub(crate) fn wake(&self) {
        (self.wake)();
    }

    pub(super) fn mark_leader_change(&self) {
        self.leaders.set(true);
        (self.wake)();
    }

    /// Whether some replica has seen a leader change since the last call.
    pub(crate) fn take_leader_change(&self) -> bool {
        self.leaders.take()
    }

    pub(super) fn count_election(&self) {
        self.elections.update(|count| count + 1);
    }

    pub(crate) fn elections(&self) -> u64 {
        self.elections.get()
    }

    /// Takes the ready shards.
    pub(crate) fn take(&self, into: &mut Vec<u16>) {
        into.append(&mut self.shards.borrow_mut());
        if active(Mutant::ShardSkipped) && into.len() > 1 {
            into.pop();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.borrow().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_listed_once_and_only_marking_wakes() {
        let wakes = Rc::new(Cell::new(0));
        let counter = Rc::clone(&wakes);
        let ready = ReadySet::new(move || counter.update(|count| count + 1));
        ready.insert(7);
        assert_eq!(wakes.get(), 0);
        ready.mark(3);
        ready.mark(7);
        assert_eq!(wakes.get(), 2);
        let mut shards = Vec::new();
        ready.take(&mut shards);
        assert_eq!(shards, [7, 3]);
        assert!(ready.is_empty());
    }

    #[test]
    fn a_leader_change_is_reported_once() {
        let ready = ReadySet::new(|| ());
        ready.mark_leader_change();
        assert!(ready.take_leader_change());
        assert!(!ready.take_leader_change());
    }
}
