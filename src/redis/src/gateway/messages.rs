//! Pub/sub, keyspace events and client-side caching on one core.

pub(super) mod audiences;
pub(super) mod backlog;
mod changes;
pub(super) mod gate;
mod hold;
pub(super) mod notices;
pub(super) mod outbox;
pub(super) mod registry;
mod sequencer;
mod silence;
pub(super) mod tracking;

use std::collections::BTreeSet;

use generation_proto::format::{self, Feature};

use self::changes::Blindness;
use self::gate::Gate;
use self::notices::Preparation;
use self::outbox::{Outbox, REDIRECT, REDIRECT_REMOTE, Scope};
use self::registry::Registry;
use self::sequencer::{Announcement, Sequencer};
use self::silence::Promises;
use self::tracking::Tracking;
use super::requests::calls::ConnectionId;
use crate::board::Board;
use crate::config::{Config, Node};
use crate::notifications::Switches;
use crate::procedure::program::put_string;

/// Decides which connections of a core get which messages, and what has to wait for them. It writes to no connection.
pub(super) struct Messages {
    node: Node,
    board: Board,
    /// The cluster's format.
    format: u8,
    registry: Registry,
    outbox: Outbox,
    gate: Gate,
    promises: Promises,
    tracking: Tracking,
    events: Switches,
    sequencer: Sequencer,
    blindness: Blindness,
    /// The connections to which clients of other nodes redirect their invalidations.
    remote_targets: BTreeSet<ConnectionId>,
    /// The planned moves of shards that have advanced.
    preparations: Vec<(u16, Preparation)>,
}

impl Messages {
    pub(super) fn new(config: &Config, node: &Node) -> Self {
        Self {
            node: node.clone(),
            board: config.board.clone(),
            format: format::FIRST,
            registry: Registry::default(),
            outbox: Outbox::default(),
            gate: Gate::default(),
            promises: Promises::default(),
            tracking: Tracking::default(),
            events: Switches::new(config.keyspace_events),
            sequencer: Sequencer::default(),
            blindness: Blindness::default(),
            remote_targets: BTreeSet::new(),
            preparations: Vec::new(),
        }
    }

    /// Starts a turn. `is_placing`: the placement of some database is changing.
    #[inline]
    pub(super) fn begin(&mut self, format: u8, is_placing: bool) {
        self.gate.set_placing(is_placing);
        if std::mem::replace(&mut self.format, format) != format && self.has_notices() {
            self.gate.silence.start();
            self.gate.update();
        }
    }

    const fn supports(&self, feature: Feature) -> bool {
        format::supports(self.format, feature)
    }

    const fn has_notices(&self) -> bool {
        self.node.is_replicated && self.supports(Feature::ListenerNotices)
    }

    /// Whether the writes of this core's clients get labels with their keyspace events.
    #[inline]
    pub(crate) const fn is_labelling(&self) -> bool {
        self.events.labelled.0 != 0 && self.supports(Feature::KeyspaceEvents)
    }

    /// The databases whose keyspace notifications are on and may have subscribers, a bit for each.
    pub(crate) const fn notified_databases(&self) -> u16 {
        if self.events.current.is_on() {
            self.registry.notified()
        } else {
            0
        }
    }

    /// Tells the other cores whether this one has subscribers.
    pub(crate) fn show_subscribers(&self) {
        let has_subscribers = !self.registry.subscribers().is_empty() || !self.remote_targets.is_empty();
        self.board.set_subscribed(self.node.core, has_subscribers);
    }

    /// Who is asked for the target of a redirect, and the start of the request. By itself that only asks whether the
    /// target exists.
    pub(crate) fn redirect_request(&self, target: u64, identity: &str) -> (Scope, Vec<u8>) {
        let is_remote = self.has_notices() && !Scope::Client(target).includes(self.node.id);
        let (scope, verb) = if is_remote {
            (Scope::Client(target), REDIRECT_REMOTE)
        } else {
            (Scope::Node, REDIRECT)
        };
        let mut request = [&[verb][..], &target.to_le_bytes()].concat();
        put_string(&mut request, identity.as_bytes());
        (scope, request)
    }

    /// Notes that a client of another node redirects its invalidations to a connection.
    pub(super) fn add_remote_target(&mut self, id: ConnectionId) {
        if self.remote_targets.insert(id) {
            self.show_subscribers();
        }
    }

    /// Forgets a connection that has ended.
    pub(super) fn release(&mut self, id: ConnectionId) {
        self.tracking.stop(id);
        if self.remote_targets.remove(&id) | self.registry.subscribers().contains_key(&id) {
            self.registry.forget(id);
            self.show_subscribers();
        }
    }

    /// Has a connection woken when the gate opens.
    pub(super) fn add_waiter(&mut self, id: ConnectionId) {
        self.gate.waiters.insert(id);
    }

    /// The connections to wake after a hold or a promise has ended.
    pub(super) fn take_waiters(&mut self) -> BTreeSet<ConnectionId> {
        self.gate.update();
        std::mem::take(&mut self.gate.waiters)
    }

    /// Whether a node has promised that it owes no message.
    pub(super) fn is_silent(&self, node: u64) -> bool {
        self.promises.is_silent(node)
    }

    #[inline]
    pub(super) fn has_due_events(&self) -> bool {
        self.sequencer.has_due()
    }

    pub(super) fn next_event(&mut self) -> Option<Announcement> {
        self.sequencer.next_due()
    }

    /// Drops the events that are due if there are too many, and returns whether it has.
    pub(super) fn shed_events(&mut self) -> bool {
        self.sequencer.shed()
    }

    pub(super) const fn remote_targets(&self) -> &BTreeSet<ConnectionId> {
        &self.remote_targets
    }

    pub(super) const fn events(&self) -> &Switches {
        &self.events
    }

    pub(super) const fn gate(&self) -> &Gate {
        &self.gate
    }

    pub(super) const fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(super) const fn registry_mut(&mut self) -> &mut Registry {
        &mut self.registry
    }

    pub(super) const fn tracking(&self) -> &Tracking {
        &self.tracking
    }

    pub(super) const fn tracking_mut(&mut self) -> &mut Tracking {
        &mut self.tracking
    }

    pub(super) const fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    pub(super) const fn outbox_mut(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}
