//! A core's periodic work on what the cluster has agreed on: announcements, the journal's format mark, and audits of its replicas.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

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
    marked: Rc<Cell<Option<u8>>>,
    next_mark: Instant,
    is_first_tick: bool,
}

impl Upkeep {
    /// `marked` is the mark of the core's journal.
    pub(crate) fn new(now: Instant, marked: u8) -> Self {
        Self {
            auditor: Auditor::new(now),
            marked: Rc::new(Cell::new(Some(marked))),
            next_mark: now,
            is_first_tick: true,
        }
    }

    /// Does what is due. On core 0 it returns the agreed state for the other cores, if that has changed.
    pub(crate) fn tick(&mut self, context: &GroupContext, peers: &Peers, now: Instant) -> Option<Agreed> {
        let agreement = &context.agreement;
        let view = context.views.get();
        agreement.inherit(context.core, &context.shards, &view);
        let mut has_changed = false;
        if context.core == 0 {
            agreement.collect(&view, peers, now);
            // Each core has begun with the stored policy as far as it was known at that core's start.
            let is_first = std::mem::take(&mut self.is_first_tick) && agreement.inherits();
            has_changed = agreement.update(&view, peers) || is_first;
        }
        let agreed = agreement.get();
        self.mark(context, agreed.format, now);
        context.shards.set_impaired(&context.leadership.fitness().impaired);
        context.shards.fetch_eviction_orders();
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
            context.shards.audit(round);
            if let Some(controller) = &context.controller {
                controller.group.shards.audit(round);
            }
        }
        has_changed.then_some(agreed)
    }

    fn mark(&mut self, context: &GroupContext, mark: u8, now: Instant) {
        if !context.agreement.get().is_confirmed {
            // At the next start, the mark would count as proof that the cluster has this format.
            return;
        }
        let Some(before) = self
            .marked
            .get()
            .filter(|marked| *marked < mark && self.next_mark <= now)
        else {
            return;
        };
        self.marked.set(None);
        self.next_mark = now + MARK_RETRY;
        let journal = context.shards.journal().clone();
        let marked = Rc::clone(&self.marked);
        context.shards.spawn(async move {
            let result = journal.set_mark(mark).await;
            if let Err(error) = &result {
                tracing::warn!(%error, format = mark, "cannot mark the journal with the cluster's format; retrying");
            }
            marked.set(Some(if result.is_ok() { mark } else { before }));
        });
    }
}
