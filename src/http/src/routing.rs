//! How this node treats the databases, as a core has last told the HTTP threads. Neither side takes a lock.

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering::Relaxed};

use generation_proto::keyspace::DATABASES;
use generation_proto::placement::{Placement, Routing};

/// A copy of [`Routing`]. A reader may see some databases before a change and others after it.
#[derive(Debug, Default)]
pub(crate) struct SharedRouting {
    /// For each database, one more than its slot, or 0 if it is sharded.
    homes: [AtomicU16; DATABASES as usize],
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
    }

    /// It names no database as changing: the node answers `Busy` for those.
    pub(crate) fn get(&self) -> Routing {
        let homes = self.homes.each_ref().map(|home| home.load(Relaxed).checked_sub(1));
        Routing {
            placement: Placement::new(homes),
            changing: 0,
            session_reads: self.session_reads.load(Relaxed),
            node: self.node.load(Relaxed),
        }
    }
}
