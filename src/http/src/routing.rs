//! How this node treats the databases, as a core has last told the HTTP threads. Neither side takes a lock.

use std::sync::atomic::{
    AtomicU16, AtomicU64,
    Ordering::{Acquire, Relaxed, Release},
};

use generation_proto::keyspace::DATABASES;
use generation_proto::placement::{Placement, Routing};

/// A copy of [`Routing`]. A reader may see some databases before a change and others after it.
#[derive(Debug, Default)]
pub(crate) struct SharedRouting {
    /// For each database, one more than its slot, or 0 if it is sharded.
    homes: [AtomicU16; DATABASES as usize],
    /// The databases whose placement is known and is not changing, a bit for each. None is until a core has set the routing.
    settled: AtomicU16,
    session_reads: AtomicU16,
    node: AtomicU64,
}

impl SharedRouting {
    pub(crate) fn set(&self, routing: &Routing) {
        for (database, home) in (0..).zip(&self.homes) {
            home.store(routing.placement.home(database).map_or(0, |slot| slot + 1), Relaxed);
        }
        self.node.store(routing.node, Relaxed);
        self.session_reads.store(routing.session_reads, Relaxed);
        self.settled.store(!routing.changing, Release);
    }

    /// While the node starts, every database counts as changing.
    pub(crate) fn get(&self) -> Routing {
        let changing = !self.settled.load(Acquire);
        let homes = self.homes.each_ref().map(|home| home.load(Relaxed).checked_sub(1));
        Routing {
            placement: Placement::new(homes),
            changing,
            session_reads: self.session_reads.load(Relaxed),
            node: self.node.load(Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_placement_is_settled_until_a_core_has_set_the_routing() {
        let shared = SharedRouting::default();
        assert_eq!(shared.get().changing, u16::MAX);
        let routing = Routing {
            placement: Placement::new(std::array::from_fn(|number| (number == 3).then_some(77))),
            changing: 0b10,
            session_reads: 0b100,
            node: 2,
        };
        shared.set(&routing);
        assert_eq!(shared.get(), routing);
    }
}
