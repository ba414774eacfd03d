//! Finds the shard that holds a key, and the core of this node that is responsible for that shard.
//!
//! A key maps to a slot by its hash, or to the one home slot of its database if that is unsharded. The partition maps the slot to a shard,
//! and the assignment maps the shard to a core. All three mappings can change while the node runs. Each core therefore routes by its own
//! copy, which stays fixed for a turn and is read without synchronization.

use std::rc::Rc;

use generation_env::types::ids::CoreId;
use generation_env::types::splits::Partition;
use generation_proto::SlotTable;
use generation_proto::placement::Routing;

use crate::shard::assignment::Assignment;

/// One core's copy of the routing tables, which stays fixed for a turn.
#[derive(Debug)]
pub(super) struct Router {
    core: CoreId,
    cores: CoreId,
    /// A copy of the slot table of `partition`, which saves an indirection on every request.
    table: SlotTable,
    partition: Rc<Partition>,
    routing: Routing,
    /// The databases that were ever about to become unsharded, a bit for each.
    placed: u16,
    assignment: Assignment,
    /// The core of each shard, copied when the assignment had changed `moves` times.
    owners: Vec<CoreId>,
    moves: u64,
}

impl Router {
    pub(super) fn new(partition: Rc<Partition>, core: CoreId, cores: CoreId, assignment: Assignment) -> Self {
        Self {
            core,
            cores,
            table: partition.table.clone(),
            partition,
            routing: Routing::default(),
            placed: 0,
            owners: assignment.cores(),
            moves: assignment.changes(),
            assignment,
        }
    }

    /// Copies the assignment again if it has changed. Returns whether a shard has moved.
    #[inline]
    pub(super) fn refresh(&mut self) -> bool {
        let has_changed = self.moves != self.assignment.changes();
        if has_changed {
            (self.moves, self.owners) = (self.assignment.changes(), self.assignment.cores());
        }
        has_changed
    }

    /// Installs the placement of databases. Returns whether it differs from the previous one.
    pub(super) fn set_routing(&mut self, routing: Routing, placed: u16) -> bool {
        self.placed = placed;
        std::mem::replace(&mut self.routing, routing).placement != routing.placement
    }

    /// Whether a key does not belong to `shard`, in a database whose placement may have changed since a client routed the request.
    pub(super) fn has_left(&self, database: u8, key: &[u8], shard: u16) -> bool {
        self.placed >> database & 1 == 1
            && !self
                .partition
                .has_or_had(shard, self.routing.placement.slot_of(database, key))
    }

    pub(super) fn partition(&self) -> &Partition {
        &self.partition
    }

    pub(super) fn set_partition(&mut self, partition: Rc<Partition>) {
        (self.table, self.partition) = (partition.table.clone(), partition);
    }

    /// Whether a shard was created by a split, so that a client with an old map may send its keys to the parent shard.
    pub(super) fn is_split_off(&self, shard: u16) -> bool {
        shard >= self.partition.founding
    }

    /// How many shards the core's tables hold. That can be more than requests are routed to.
    pub(super) fn capacity(&self) -> usize {
        self.owners.len()
    }

    #[inline]
    pub(super) fn routing(&self) -> &Routing {
        &self.routing
    }

    #[inline]
    pub(super) fn shard_of(&self, database: u8, key: &[u8]) -> u16 {
        self.table.shard_of_slot(self.routing.placement.slot_of(database, key))
    }

    /// Whether a request's assumption that its database is sharded, or unsharded, is wrong, or the database's placement is changing.
    #[inline]
    pub(super) fn is_misplaced(&self, database: u8, is_unsharded: bool) -> bool {
        self.routing.changing >> database & 1 == 1 || self.routing.placement.home(database).is_some() != is_unsharded
    }

    #[inline]
    pub(super) fn shard_of_slot(&self, slot: u16) -> u16 {
        self.table.shard_of_slot(slot)
    }

    #[inline]
    pub(super) fn core_of(&self, shard: u16) -> CoreId {
        self.owners[usize::from(shard)]
    }

    #[inline]
    pub(super) fn is_local(&self, shard: u16) -> bool {
        self.core_of(shard) == self.core
    }

    pub(super) fn core(&self) -> CoreId {
        self.core
    }

    pub(super) fn cores(&self) -> CoreId {
        self.cores
    }

    pub(super) fn shards(&self) -> usize {
        self.partition.ranges.len()
    }
}
