//! Refuses a request that was routed otherwise than its database is placed on this node, or to a shard that this node does not know.

use std::time::Duration;

use generation_env::types::view::View;
use generation_proto::limits::MAX_SHARDS;
use generation_proto::request::Scope;
use generation_proto::watch::Watch;
use generation_proto::{Operation, Status};

use super::{Admitted, Dispatcher};
use crate::service::clients::Frontend;
use crate::service::inbox::Source;
use crate::service::parts::Parts;

/// How long a client waits for this node to learn of a split.
const RECORDS_RETRY: Duration = Duration::from_millis(10);

impl Dispatcher<'_, '_> {
    /// Whether a request for keys may go on. If not, it has been refused.
    #[inline]
    pub(super) fn is_routed(&mut self, admitted: &Admitted<'_>) -> bool {
        match (admitted.request.operation.scope(), admitted.incoming.source) {
            // Another core's keys are answered one by one.
            (Scope::Multi(_), Source::Mesh { .. }) => true,
            (Scope::Key(_) | Scope::Multi(_), _) if self.is_misplaced(admitted) => {
                self.refuse_misplaced(admitted);
                false
            }
            _ => true,
        }
    }

    /// Whether a watch that was routed by its key or prefix names the shard of that. If not, it has been refused.
    pub(super) fn is_watch_routed(&mut self, admitted: &Admitted<'_>, watch: &Watch<'_>) -> bool {
        let database = admitted.request.options.database;
        let mut shards = watch.places.iter().map(|place| place.shard);
        let is_routed = !shards.all(|shard| self.router.has_left(database, watch.prefix, shard));
        if !is_routed {
            let message = format!(
                "the placement of database {database} is not the one that this watch was routed by: start it again"
            );
            self.reject(admitted.origin, Status::Misrouted, &message);
        }
        is_routed
    }

    /// Whether a native client asks for keys of a shard that was split off and that another node leads.
    ///
    /// Such a request is forwarded: the client may have sent it to the parent, and would take a redirect for news of that shard.
    pub(super) fn is_for_child(&self, admitted: &Admitted<'_>) -> bool {
        let (Source::Channel(channel), false) = (admitted.incoming.source, self.router.partition().cuts.is_empty())
        else {
            return false;
        };
        let is_elsewhere = |key: &[u8]| {
            let shard = self.router.shard_of(admitted.request.options.database, key);
            self.router.is_split_off(shard) && !self.map.leads(shard)
        };
        let mut is_for_child = matches!(admitted.request.operation.scope(), Scope::Key(key) if is_elsewhere(key));
        if let Some(parts) = Parts::of(&admitted.request) {
            parts.for_each(|_, key, _| is_for_child = is_for_child || is_elsewhere(key));
        }
        is_for_child
            && self
                .replies
                .channels()
                .get(channel)
                .is_some_and(|channel| channel.frontend() == Frontend::Quic)
    }

    /// Refuses a request for a shard that this core does not route to.
    #[cold]
    pub(super) fn refuse_unknown_shard(&mut self, shard: u16, admitted: &Admitted<'_>) {
        let last = self.router.shards() - 1;
        if self.may_be_new(shard, admitted) {
            let message = format!("this node has not learnt of shard {shard}; it knows shards 0 to {last}");
            self.replies
                .retry_after(shard, admitted.origin, RECORDS_RETRY, &message);
        } else {
            let message = format!("there is no shard {shard}; shards are 0 to {last}");
            self.reject(admitted.origin, Status::InvalidArgument, &message);
        }
    }

    /// Whether such a shard may exist all the same.
    ///
    /// Clients and other nodes take a shard's number from their maps, which may be any number of splits ahead of this node's records. An
    /// administrator's number may be a mistake, and so may that of an HTTP cursor, whose request has waited for this node's records.
    fn may_be_new(&self, shard: u16, admitted: &Admitted<'_>) -> bool {
        let is_of_http = matches!(admitted.incoming.source, Source::Channel(channel)
            if self.replies.channels().get(channel).is_some_and(|channel| channel.frontend() == Frontend::Bridge));
        let is_of_administrator = matches!(
            admitted.request.operation,
            Operation::TakeSnapshot { .. } | Operation::MoveShard { .. }
        );
        let may_be_new = |view: &View| {
            if is_of_http || is_of_administrator {
                view.splits.attempts > 0 && usize::from(shard) <= view.targets.len()
            } else {
                view.managed && usize::from(shard) < MAX_SHARDS
            }
        };
        self.shards
            .context()
            .is_some_and(|context| context.views.with(may_be_new))
    }

    /// Whether its database is placed otherwise than the request says, or is about to be.
    #[inline]
    pub(super) fn is_misplaced(&self, admitted: &Admitted<'_>) -> bool {
        self.router.is_misplaced(
            admitted.request.options.database,
            admitted.incoming.request.is_unsharded(),
        )
    }

    #[cold]
    fn refuse_misplaced(&mut self, admitted: &Admitted<'_>) {
        let routing = self.router.routing();
        let database = admitted.request.options.database;
        let channel = match admitted.incoming.source {
            Source::Channel(channel) => self.replies.channels().get(channel),
            Source::Mesh { .. } => None,
        };
        // Where another node or core has routed it, either of the two is behind.
        if routing.changing >> database & 1 == 1
            || channel.is_none_or(|channel| channel.frontend() == Frontend::Forwarder)
        {
            return self.replies.misplaced(admitted.origin);
        }
        let message = if routing.placement.home(database).is_some() {
            format!("database {database} is unsharded, and the client has routed by key")
        } else {
            format!("database {database} is sharded, and the client has routed as if it were not")
        };
        self.reject(admitted.origin, Status::Misrouted, &message);
    }
}
