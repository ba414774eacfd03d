//! A core's periodic work on what the cluster has agreed on: announcements, the journal's format mark, and audits of its replicas.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::format::Feature;
use generation_engine::journal::identity::Mark;
use generation_env::types::mesh::Agreed;
use generation_peers::Peers;
use generation_raft::audit::Auditor;

use crate::shard::group::GroupContext;

/// Retry delay for marking the journal.
const MARK_RETRY: Duration = Duration::from_secs(10);

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Upkeep {
    auditor: Auditor,
    /// The journal's mark; `None` while one is being written.
    marked: Rc<Cell<Option<Mark>>>,
    next_mark: Instant,
}

impl Upkeep {
    /// `marked` is the mark of the core's journal.
    pub(crate) fn new(now: Instant, marked: Mark) -> Self {
        Self {
            auditor: Auditor::new(now),
            marked: Rc::new(Cell::new(Some(marked))),
            next_mark: now,
        }
    }

    /// Does what is due. On core 0 it returns the agreed state for the other cores, if that has changed.
    pub(crate) fn tick(&mut self, context: &GroupContext, peers: &Peers, now: Instant) -> Option<Agreed> {
        let (agreement, view) = (&context.agreement, context.views.get());
        let mut has_changed = false;
        if context.core == 0 {
            agreement.collect(&view, peers, now);
            has_changed = agreement.update(&view, peers);
        }
        let agreed = agreement.get();
        self.mark(context, Mark::new(agreed.format, agreed.provenance), now);
        context.shards.legacy_leases().follow(agreed.format);
        context
            .shards
            .follow_peers(agreed.format, &context.leadership.fitness().impaired);
        if agreed.supports(Feature::EvictionOrders) {
            let is_paged = agreed.supports(Feature::PagedEvictionOrders);
            context.shards.fetch_eviction_orders(is_paged);
        }
        if let Some(round) = self.auditor.due(now) {
            // In the first round the other nodes have not announced their files yet.
            if context.core == 0 && round > 1 {
                let replicas = context.shards.replicas();
                let mut heads = replicas
                    .iter()
                    .map(|(_, replica)| replica.machine().with(|machine| machine.head()));
                let configured = heads.find(|head| head.time_ms > 0);
                agreement.compare(configured.map(|head| head.configuration), &view);
            }
            if agreed.supports(Feature::Audits) {
                context.shards.audit(round);
                if let Some(controller) = &context.controller {
                    controller.group.shards.audit(round);
                }
            }
        }
        has_changed.then_some(agreed)
    }

    fn mark(&mut self, context: &GroupContext, mark: Mark, now: Instant) {
        let Some(before) = self
            .marked
            .get()
            .filter(|marked| *marked < mark && self.next_mark <= now)
        else {
            return;
        };
        self.marked.set(None);
        self.next_mark = now + MARK_RETRY;
        let (journal, marked) = (context.shards.journal().clone(), Rc::clone(&self.marked));
        context.shards.spawn(async move {
            let result = journal.set_mark(mark).await;
            if let Err(error) = &result {
                tracing::warn!(%error, format = mark.format(), "cannot mark the journal with the cluster's format; retrying");
            }
            marked.set(Some(if result.is_ok() { mark } else { before }));
        });
    }
}
