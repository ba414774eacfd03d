//! Keeps a core's routing and tables in step with splits.
//!
//! The tables take on a child as soon as it is recorded. Keys are routed to it once the node knows that the parent has committed, which
//! needs no controller. Clients are shown it once it is published.

use generation_env::types::splits::Partition;
use generation_env::types::view::View;
use generation_placement::cluster::splits::Cut;

use super::Service;

impl Service {
    /// Routes by the splits of a new view.
    pub(super) fn follow_splits(&mut self, view: &View) {
        if view.splits.attempts == 0 && self.router.partition().cuts.is_empty() {
            return;
        }
        self.grow(view.targets.len() as u16);
        self.awaited_split.clone_from(&view.splits.unpublished);
        self.route_by(&view.splits.cuts);
        self.follow_commit();
    }

    /// Routes to the child of the split under way, if its parent has committed.
    #[cold]
    pub(super) fn follow_commit(&mut self) {
        let Some(context) = self.shards.context() else { return };
        if let Some(pending) = self
            .awaited_split
            .take_if(|pending| context.splitter.is_committed(pending))
        {
            let cuts = [&self.router.partition().cuts[..], &[pending.cut()]].concat();
            self.route_by(&cuts);
        }
    }

    /// Makes room for at least so many shards.
    pub(super) fn grow(&mut self, shards: u16) {
        if let Some(context) = self.shards.context() {
            context.assignment.grow(shards);
        }
        if self.router.refresh() {
            self.resize_tables();
        }
    }

    /// Follows the router's copy of the assignment.
    pub(super) fn resize_tables(&mut self) {
        let count = self.router.capacity();
        self.shards.reassign(count, |shard| self.router.is_local(shard));
        self.batcher.grow(count);
        self.clients.sticky.grow(count);
        self.watches.grow(count);
        self.map.grow(count);
    }

    fn route_by(&mut self, cuts: &[Cut]) {
        let current = self.router.partition();
        if current.cuts != cuts {
            self.databases.set_partition(Partition::new(current.founding, cuts));
            self.router.set_partition(self.databases.partition());
            self.follow_databases(None);
        }
    }
}
