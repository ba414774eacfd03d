//! What a node tells by gossip of what it leads and of the records it knows, and what it makes of what others tell: hints.
//!
//! So is who lives, of nodes that this one does not keep an eye on itself (`peers`): it says whom to send a client to, and nothing is decided by
//! it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use super::Controller;
use super::report::Led;
use crate::env::CoreId;
use crate::env::disk::Disk;
use crate::peers::PeerId;
use crate::types::gossip::{Change, Event, Fact, Gossip, LeaderHint, Update};
use crate::types::view::CONTROLLER;

/// What is led by each core.
type Leads = BTreeMap<CoreId, Vec<LeaderHint>>;

/// What another node has told.
#[derive(Debug, Default)]
struct Told {
    generation: u64,
    alive: bool,
    leads: Leads,
    records: u64,
}

/// A node's part in the gossip, if it takes one.
pub(super) struct Gossiping {
    gossip: Option<Arc<dyn Gossip>>,
    /// What was told last.
    told: RefCell<(Leads, u64)>,
    heard: RefCell<BTreeMap<u64, Told>>,
    /// Counts what was heard of who leads what.
    heard_of: Cell<u64>,
    events: RefCell<Vec<Event>>,
}

impl Gossiping {
    pub(super) fn new(gossip: Option<Arc<dyn Gossip>>) -> Self {
        Self {
            gossip,
            told: RefCell::default(),
            heard: RefCell::default(),
            heard_of: Cell::new(0),
            events: RefCell::default(),
        }
    }

    pub(super) const fn is_on(&self) -> bool {
        self.gossip.is_some()
    }

    /// Tells what this node leads and which records it knows, where that has changed.
    fn tell(&self, led: &[Led], cores: CoreId, records: u64) {
        let Some(gossip) = &self.gossip else { return };
        let mut leads: Leads = (0..cores).map(|core| (core, Vec::new())).collect();
        for led in led.iter().filter(|led| led.shard != CONTROLLER) {
            leads.entry(led.core).or_default().push(led.hint());
        }
        let mut told = self.told.borrow_mut();
        for (core, leads) in &leads {
            if told.0.get(core) != Some(leads) {
                let fact = Fact::Leaders {
                    core: *core,
                    leads: leads.clone(),
                };
                gossip.publish(Update::Tell(fact));
            }
        }
        if told.1 != records {
            gossip.publish(Update::Tell(Fact::RecordsVersion(records)));
        }
        *told = (leads, records);
    }

    /// Takes in what the others tell; of whom it says now that they live, or do not. `all`: of everybody.
    fn listen(&self, all: bool) -> Vec<(u64, bool)> {
        let Some(gossip) = &self.gossip else { return Vec::new() };
        let mut changed = Vec::new();
        let mut events = self.events.borrow_mut();
        gossip.poll(&mut events);
        let mut heard = self.heard.borrow_mut();
        for Event {
            node,
            generation,
            change,
        } in events.drain(..)
        {
            let told = heard.entry(node).or_default();
            if told.generation != generation {
                self.heard_of.set(self.heard_of.get() + 1);
                *told = Told {
                    generation,
                    ..Told::default()
                };
            }
            match change {
                Change::Told(Fact::Leaders { core, leads }) => {
                    told.leads.insert(core, leads);
                    self.heard_of.set(self.heard_of.get() + 1);
                }
                Change::Told(Fact::RecordsVersion(version)) => told.records = version,
                Change::Liveness(alive) => {
                    told.alive = alive;
                    changed.push((node, alive));
                }
                Change::Told(_) => {}
            }
        }
        if all {
            return heard.iter().map(|(node, told)| (*node, told.alive)).collect();
        }
        changed
    }

    /// The highest version of records that anybody has told of.
    pub(super) fn newest_records(&self) -> u64 {
        self.heard.borrow().values().map(|told| told.records).max().unwrap_or(0)
    }

    /// Appends who leads what, as they have told.
    pub(super) fn hints(&self, hints: &mut Vec<(LeaderHint, PeerId)>) {
        for (node, told) in self.heard.borrow().iter() {
            for (core, leads) in &told.leads {
                let (node, core) = (*node, *core);
                hints.extend(leads.iter().map(|hint| (*hint, PeerId { node, core })));
            }
        }
    }
}

impl<D: Disk> Controller<D> {
    pub(super) fn gossip(&self) {
        if !self.gossiping.is_on() {
            return;
        }
        let led = self.led.borrow();
        self.gossiping.tell(&led, self.own.info.cores, self.told.get());
        drop(led);
        // Nodes are heard of before they belong to the cluster.
        let version = self.views.with(|view| view.version);
        let is_new = self.retold.replace(version) != version;
        let heard = self.gossiping.heard_of.get();
        let lives = self.gossiping.listen(is_new);
        if self.gossiping.heard_of.get() != heard {
            self.has_hints.set(true);
        }
        for (node, alive) in lives {
            self.peers.hear_say(node, alive);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::gossip::Board;

    fn led(shard: u16, term: u64) -> Led {
        Led {
            shard,
            core: shard % 2,
            epoch: 1,
            term,
            record: 0,
            bytes: 0,
            load: None,
            changing: false,
            voters: BTreeSet::new(),
            learners: BTreeMap::new(),
        }
    }

    #[test]
    fn who_leads_what_reaches_the_others_and_is_taken_back() {
        let board = Board::default();
        let member = |node| Gossiping::new(Some(Arc::new(board.join(node, 1))));
        let (first, second) = (member(1), member(2));
        board.set_alive(1, true);
        first.tell(&[led(0, 3), led(5, 4), led(CONTROLLER, 1)], 2, 7 << 16);
        assert_eq!(second.listen(false), [(1, true)]);
        assert_eq!(second.listen(false), []);
        assert_eq!(second.listen(true), [(1, true)]);
        let hints = |of: &Gossiping| {
            let mut hints = Vec::new();
            of.hints(&mut hints);
            let plain = |(hint, leader): &(LeaderHint, PeerId)| (hint.shard, hint.term, *leader);
            hints.iter().map(plain).collect::<Vec<_>>()
        };
        let on = |core| PeerId { node: 1, core };
        assert_eq!(hints(&second), [(0, 3, on(0)), (5, 4, on(1))]);
        assert_eq!(second.newest_records(), 7 << 16);
        first.tell(&[led(5, 4)], 2, 7 << 16);
        second.listen(false);
        assert_eq!(hints(&second), [(5, 4, on(1))]);
        // What an earlier start has told is nothing.
        let again = Gossiping::new(Some(Arc::new(board.join(1, 2))));
        board.set_alive(1, true);
        again.tell(&[led(2, 9)], 2, 8 << 16);
        second.listen(false);
        assert_eq!(hints(&second), [(2, 9, on(0))]);
    }

    #[test]
    fn who_does_not_gossip_hears_nothing() {
        let silent = Gossiping::new(None);
        silent.tell(&[led(0, 1)], 1, 1);
        assert_eq!(silent.listen(true), []);
        assert!(!silent.is_on() && silent.newest_records() == 0);
    }
}
