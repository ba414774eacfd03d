//! The state of pub/sub, keyspace notifications and client-side caching on one core.
//!
//! These Redis features send a client messages that are not replies to its commands. The cause of a message, such as a `PUBLISH` or a
//! write, may occur on any core of any node, while only the core that owns a connection knows its subscriptions. [`Messages`] holds what
//! one core needs to send messages to the other cores, and to decide which of its own connections receive a message.
//!
//! | module | responsibility |
//! |---|---|
//! | `registry` | the subscriptions of this core's connections |
//! | `patterns` | finding the subscribed patterns that a channel can match |
//! | `audiences` | the channels and patterns with the most subscribers, for diagnostics |
//! | `backlog` | the messages that a subscriber has not been sent yet |
//! | `outbox` | the messages and queries that this core broadcasts to other cores |
//! | `tracking` | the keys that clients may have cached, and the invalidations that are due to them |
//! | `changes` | turning changes of keys into invalidations and keyspace events |
//! | `sequencer` | putting keyspace events into the order of their shard's log |
//! | `gate` | the conditions under which a command must wait before it starts |
//! | `hold` | pausing writes during a planned change of master, for Sentinel clients |
//! | `silence` | a core's promise to give notice before it publishes, so that the failure of its node need not count as lost messages |
//! | `notices` | the broadcasts that start and end those pauses and promises |
//!
//! A replica reports that a key has changed, but not which command changed it. The core that ran the command therefore broadcasts a
//! *label*, which names the keyspace events of the change.
//!
//! Nothing here writes to a connection. The gateway's `delivery` module does that.

pub(super) mod audiences;
pub(super) mod backlog;
mod changes;
pub(super) mod gate;
mod hold;
pub(super) mod notices;
pub(super) mod outbox;
mod patterns;
pub(super) mod registry;
mod sequencer;
mod silence;
pub(super) mod tracking;

use std::collections::BTreeSet;

use generation_commands::procedure::program::put_string;

use self::changes::UnfollowedDatabases;
use self::gate::Gate;
use self::notices::Preparation;
use self::outbox::{Outbox, REDIRECT, REDIRECT_REMOTE, Scope};
use self::registry::Registry;
use self::sequencer::{Announcement, Sequencer};
use self::silence::Promises;
use self::tracking::Tracking;
use crate::config::{Config, Node};
use crate::notifications::Switches;
use crate::scheduler::ConnectionId;
use crate::shared_state::SharedState;

/// Decides which connections of a core receive which messages, and which commands must wait. It knows connections only by their ids.
pub(super) struct Messages {
    node: Node,
    shared_state: SharedState,
    registry: Registry,
    outbox: Outbox,
    gate: Gate,
    promises: Promises,
    tracking: Tracking,
    events: Switches,
    sequencer: Sequencer,
    unfollowed: UnfollowedDatabases,
    /// The connections to which clients of other nodes redirect their invalidations.
    remote_targets: BTreeSet<ConnectionId>,
    /// The planned leader transfers whose preparation has made progress, each with its shard.
    preparations: Vec<(u16, Preparation)>,
}

impl Messages {
    pub(super) fn new(config: &Config, node: &Node) -> Self {
        let mut gate = Gate::default();
        if node.is_replicated {
            gate.silence.start();
            gate.update();
        }
        Self {
            node: node.clone(),
            shared_state: config.shared_state.clone(),
            registry: Registry::default(),
            outbox: Outbox::default(),
            gate,
            promises: Promises::default(),
            tracking: Tracking::default(),
            events: Switches::new(config.keyspace_events),
            sequencer: Sequencer::new(node.peer_timeout),
            unfollowed: UnfollowedDatabases::default(),
            remote_targets: BTreeSet::new(),
            preparations: Vec::new(),
        }
    }

    /// Starts a turn. `is_placing` is true while the placement of some database is changing.
    #[inline]
    pub(super) const fn begin(&mut self, is_placing: bool) {
        self.gate.set_placing(is_placing);
    }

    /// Whether this core broadcasts the keyspace events (labels) of its clients' writes.
    #[inline]
    pub(crate) const fn is_labelling(&self) -> bool {
        self.events.labelled.0 != 0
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
        self.shared_state.set_subscribed(self.node.core, has_subscribers);
    }

    /// Returns the recipients and the prefix of a broadcast to the client `target` of `CLIENT TRACKING REDIRECT`.
    ///
    /// If nothing is appended to the prefix, the request only asks whether that client exists.
    pub(crate) fn redirect_request(&self, target: u64, identity: &str) -> (Scope, Vec<u8>) {
        let is_remote = self.node.is_replicated && !Scope::Client(target).includes(self.node.id);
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

    /// Registers a connection to be woken when its command no longer has to wait.
    pub(super) fn add_waiter(&mut self, id: ConnectionId) {
        self.gate.waiters.insert(id);
    }

    /// Takes the connections to wake after a pause of writes or a promise not to publish has ended.
    pub(super) fn take_waiters(&mut self) -> BTreeSet<ConnectionId> {
        self.gate.update();
        std::mem::take(&mut self.gate.waiters)
    }

    /// Whether a node has promised not to publish without notice, so that its failure cannot have lost a message.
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

    /// Drops the keyspace events that await delivery if there are too many. Returns whether it dropped them.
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
