//! The state that a client's commands build.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use super::asked_role::AskedRole;
use super::labels::Preferences;
use super::modes::Modes;
use super::transaction::Transaction;
use crate::command::Command;
use crate::config::Config;
use crate::gateway::barrier::Barrier;
use crate::gateway::blocked::Streak;
use crate::gateway::gather::Gathers;
use crate::gateway::introspection::clients::Interruption;
use crate::gateway::native::Native;
use crate::gateway::subscriber::{Publications, Subscriptions};
use crate::scheduler::ConnectionId;
use crate::topology::Port;
use crate::value::Error;

/// What has been asked for on behalf of a client's next command.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::gateway) struct Fetched {
    /// Its scripts, of other nodes.
    pub(in crate::gateway) scripts: bool,
    /// The libraries of functions.
    pub(in crate::gateway) libraries: bool,
}

/// The state that commands see of their connection. What outlasts a command is in its [`Settings`], or [keeps it on its core](Client::has_only_settings).
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(in crate::gateway) struct Client {
    pub(in crate::gateway) id: ConnectionId,
    /// Its id in replies, which is unique in the cluster.
    pub(in crate::gateway) number: u64,
    pub(in crate::gateway) remote: SocketAddr,
    pub(in crate::gateway) since: Instant,
    pub(in crate::gateway) modes: Modes,
    /// Its current or last exchange, if it serves a native client.
    pub(in crate::gateway) native: Option<Box<Native>>,
    pub(in crate::gateway) identity: Option<Rc<str>>,
    pub(in crate::gateway) anonymous_since: Instant,
    pub(in crate::gateway) subscriptions: Subscriptions,
    pub(in crate::gateway) publications: Publications,
    pub(in crate::gateway) transaction: Transaction,
    pub(in crate::gateway) gathers: Gathers,
    pub(in crate::gateway) barrier: Barrier,
    /// `CLIENT UNBLOCK` has asked to end its barrier, which it does once no attempt is in flight.
    pub(in crate::gateway) interruption: Option<Interruption>,
    pub(in crate::gateway) streak: Streak,
    pub(in crate::gateway) database: u8,
    /// The command that is being timed, the end of its entries, and its start.
    pub(in crate::gateway) timed: Option<(Command, u64, Instant)>,
    /// A broadcast has started and is not yet in its connection's `pending`.
    pub(in crate::gateway) has_asked: bool,
    pub(in crate::gateway) fetched: Fetched,
    /// Why its last read of the libraries of functions has failed, if it has.
    pub(in crate::gateway) libraries_failure: Option<Box<Error>>,
    /// Its next command waits until all earlier ones are answered.
    pub(in crate::gateway) awaits_idle: bool,
    /// Its next command waits for the next tick: its credentials were refused, its database's placement is changing, or the nodes'
    /// addresses are not known yet.
    pub(in crate::gateway) is_throttled: bool,
    /// Since when its next command has waited at the [gate](crate::gateway::messages::gate).
    pub(in crate::gateway) held_since: Option<Instant>,
    /// It has sent `READONLY`, so its reads are not redirected.
    pub(super) reads_anywhere: bool,
    /// The one that its user name asks for.
    pub(super) asked_role: AskedRole,
    pub(in crate::gateway) preferences: Preferences,
    pub(super) last_command: Option<Command>,
    /// What `CLIENT SETNAME` and `CLIENT SETINFO` set: its name, and its library's name and version.
    pub(in crate::gateway) labels: [String; 3],
}

/// What a client takes along to another core.
#[derive(Debug)]
pub(in crate::gateway) struct Settings {
    pub(in crate::gateway) number: u64,
    pub(in crate::gateway) remote: SocketAddr,
    since: Instant,
    port: Port,
    identity: Option<Box<str>>,
    has_asked_sentinel: bool,
    streak: Streak,
    database: u8,
    reads_anywhere: bool,
    asked_role: AskedRole,
    preferences: Preferences,
    last_command: Option<Command>,
    labels: [String; 3],
}

impl Client {
    /// The slot of its write, if it is a native client whose write has to be one procedure.
    #[inline]
    pub(super) fn written_slot(&self) -> Option<u16> {
        self.native.as_ref()?.written_slot()
    }

    pub(in crate::gateway) fn new(id: ConnectionId, number: u64, remote: SocketAddr, now: Instant) -> Self {
        Self {
            id,
            number,
            remote,
            since: now,
            modes: Modes::new(),
            native: None,
            identity: None,
            anonymous_since: now,
            subscriptions: Subscriptions::default(),
            publications: Publications::default(),
            transaction: Transaction::default(),
            gathers: Gathers::default(),
            barrier: Barrier::None,
            interruption: None,
            streak: Streak::default(),
            database: 0,
            timed: None,
            has_asked: false,
            fetched: Fetched::default(),
            libraries_failure: None,
            awaits_idle: false,
            is_throttled: false,
            held_since: None,
            reads_anywhere: false,
            asked_role: AskedRole::None,
            preferences: Preferences::default(),
            last_command: None,
            labels: Default::default(),
        }
    }

    /// Whether it has authenticated, and its [settings](Self::settings) are all the state that it has between commands.
    pub(in crate::gateway) fn has_only_settings(&self) -> bool {
        self.identity.is_some()
            && !(self.modes.any_own() || self.subscriptions.any() || self.is_throttled)
            && self.publications.is_empty()
            && self.gathers.is_empty()
            && self.transaction.block().is_none()
            && self.transaction.watches().is_empty()
    }

    pub(in crate::gateway) fn settings(&self) -> Settings {
        Settings {
            number: self.number,
            remote: self.remote,
            since: self.since,
            port: self.modes.port(),
            identity: self.identity.as_deref().map(Box::from),
            has_asked_sentinel: self.subscriptions.has_asked_sentinel(),
            streak: self.streak,
            database: self.database,
            reads_anywhere: self.reads_anywhere,
            asked_role: self.asked_role,
            preferences: self.preferences,
            last_command: self.last_command,
            labels: self.labels.clone(),
        }
    }

    /// Gives a new client the settings that it had on another core.
    pub(in crate::gateway) fn restore(&mut self, settings: Settings) {
        self.modes.set_port(settings.port);
        if settings.has_asked_sentinel {
            self.subscriptions.note_sentinel_command();
        }
        (self.since, self.identity) = (settings.since, settings.identity.map(Rc::from));
        (self.streak, self.database) = (settings.streak, settings.database);
        (self.reads_anywhere, self.asked_role) = (settings.reads_anywhere, settings.asked_role);
        (self.last_command, self.labels) = (settings.last_command, settings.labels);
        self.preferences = settings.preferences;
    }

    /// Whether it is connected to the Redis Cluster port.
    #[inline]
    pub(in crate::gateway) const fn is_cluster(&self) -> bool {
        matches!(self.modes.port(), Port::Cluster)
    }

    /// Whether it has said that it means to read from a replica.
    pub(in crate::gateway) fn reads_replica(&self) -> bool {
        self.reads_anywhere || self.asked_role == AskedRole::Replica
    }

    /// Whether it has authenticated, or need not.
    pub(in crate::gateway) fn is_admitted(&self, config: &Config) -> bool {
        self.identity.is_some() || (self.modes.port() == Port::Sentinel && !config.sentinel_auth)
    }

    /// Whether it takes this node for a Sentinel.
    pub(super) fn is_at_sentinel(&self) -> bool {
        self.modes.port() == Port::Sentinel || self.asked_role == AskedRole::Sentinel
    }

    /// Whether a barrier is running.
    #[inline]
    pub(in crate::gateway) const fn is_busy(&self) -> bool {
        !matches!(self.barrier, Barrier::None)
    }

    /// The memory that it holds, in bytes.
    #[inline]
    pub(in crate::gateway) fn size(&self) -> usize {
        self.transaction.size()
            + self.gathers.size()
            + self.barrier.size()
            + self.subscriptions.size()
            + self.modes.tracked_bytes()
    }
}
