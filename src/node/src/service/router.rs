//! From a key to its shard, and from a shard to its core on this node.

use std::rc::Rc;

use generation_env::types::ids::CoreId;
use generation_env::types::splits::Partition;
use generation_proto::SlotTable;
use generation_proto::placement::Routing;

use crate::shard::assignment::Assignment;

/// A copy of the assignment that stays fixed for a turn.
#[derive(Debug)]
pub(super) struct Router {
    core: CoreId,
    cores: CoreId,
    /// That of `partition`, without a further indirection.
    table: SlotTable,
    partition: Rc<Partition>,
    routing: Routing,
    /// The databases that were ever about to become unsharded, a bit for each.
    placed: u16,
    assignment: Assignment,
    /// By shard: its core, as of `moves` changes of the assignment.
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

    /// Catches up with the assignment. Returns whether a shard has moved.
    #[inline]
    pub(super) fn refresh(&mut self) -> bool {
        let has_changed = self.moves != self.assignment.changes();
        if has_changed {
            (self.moves, self.owners) = (self.assignment.changes(), self.assignment.cores());
        }
        has_changed
    }

    /// Returns whether a placement has changed.
    pub(super) fn set_routing(&mut self, routing: Routing, placed: u16) -> bool {
        self.placed = placed;
        std::mem::replace(&mut self.routing, routing).placement != routing.placement
    }

    /// Whether a key is elsewhere than in this shard, in a database whose placement a client may be wrong about.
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

    /// Whether a shard came from a split, so that a client may take its keys for the parent's.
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

    /// Whether a database is placed otherwise than a request says, or is about to be.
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
