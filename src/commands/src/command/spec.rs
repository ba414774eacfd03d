//! The rules of one command, as its [row](super::table) states them.

use super::events::Event;
use super::keys::{Keys, Permission};
use super::tips::{Subcommand, Tips};
use crate::collections::Handler;
use crate::collections::waiting::Blocking;
use crate::parser::Args;

/// Where a command runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It only reads keys.
    Read,
    /// It may write keys.
    Write,
    /// It runs Lua.
    Script,
    /// It needs no data and no connection.
    Constant,
    /// It is about the connection, the server or a whole database. Scripts and blocks may hold it only if its flags say so.
    Server,
}

/// What the work of a command grows with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Price {
    /// Only its arguments: each costs a few searches and edits.
    Short,
    /// Also the count that may follow its key.
    Counted,
    /// What its keys hold.
    Long,
}

/// A set of the properties below.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flags(u16);

impl Flags {
    /// A script may call it. Reads, writes and constants have this flag by their kind.
    pub(crate) const IN_SCRIPTS: Self = Self(1);
    /// A block may hold it. Those and scripts have this flag by their kind.
    pub const IN_BLOCKS: Self = Self(1 << 1);
    /// It is about all keys of the selected database. Scripts and blocks may hold it if that is unsharded.
    pub(crate) const KEYSPACE: Self = Self(1 << 2 | Self::IN_SCRIPTS.0 | Self::IN_BLOCKS.0);
    pub(crate) const PUBLISHES: Self = Self(1 << 3 | Self::IN_SCRIPTS.0 | Self::IN_BLOCKS.0);
    /// It changes a connection's subscriptions.
    pub(crate) const SUBSCRIBES: Self = Self(1 << 4);
    /// It deletes whole databases.
    pub const FLUSHES: Self = Self(1 << 5);
    /// A consumer of a queue runs it, alone or in a script, to take or to finish a job.
    pub(crate) const TAKES_JOBS: Self = Self(1 << 6);
    /// It may need more memory.
    pub(crate) const GROWS: Self = Self(1 << 7);
    /// A connection may send it before it has authenticated.
    pub const ANONYMOUS: Self = Self(1 << 8);
    /// After `MULTI` it is executed, and not queued.
    pub const ENDS_BLOCK: Self = Self(1 << 9);
    /// Its function only describes its key, which does not count as a use.
    pub(crate) const INSPECTS: Self = Self(1 << 10);
    /// It is a server command that changes nothing, and that a client can send without keeping a connection.
    pub(crate) const STATELESS: Self = Self(1 << 11);
    /// It runs a script or a function that may not write.
    pub(crate) const ONLY_READS: Self = Self(1 << 12);
    /// Its arguments may have a password, so `MONITOR` does not show them.
    pub const SECRET: Self = Self(1 << 13);
}

/// One row of the table of commands.
#[derive(Debug, Clone, Copy)]
pub struct Spec {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments with the name, or if negative the least number.
    pub arity: i8,
    /// The kind of work that it does.
    pub kind: Kind,
    /// The positions of its keys.
    pub keys: Keys,
    pub(crate) price: Price,
    /// The function that runs it, unless it consists of steps or is the gateway's.
    pub handler: Option<Handler>,
    /// The way in which it waits, if it may.
    pub blocking: Option<Blocking>,
    pub(super) permission: Permission,
    /// Reads the database of its second key.
    pub(super) target: Option<fn(Args<'_>) -> Option<u8>>,
    /// If it has the same effect in pieces: the words that begin each, without options, and how many belong together after those.
    pub(super) pieces: Option<(u8, u8)>,
    /// In the order in which Redis sends them.
    pub(super) events: &'static [Event],
    /// Redis's name for its family.
    pub group: &'static str,
    /// Its syntax and its summary.
    pub(super) manual: &'static str,
    /// How cluster clients route it.
    pub(super) tips: Tips,
    /// Those of its subcommands that have tips.
    pub(super) subcommands: &'static [Subcommand],
    /// Set for a server command that changes the server: the subcommands that are nevertheless safe to run again.
    pub(super) reading_subcommands: Option<&'static [&'static str]>,
    flags: Flags,
}

impl Spec {
    pub(super) const fn new(
        (group, manual): (&'static str, &'static str),
        name: &'static str,
        arity: i8,
        permission: Permission,
        keys: Keys,
        price: Price,
    ) -> Self {
        let kind = match permission {
            Permission::Read => Kind::Read,
            Permission::Script => Kind::Script,
            Permission::Constant => Kind::Constant,
            Permission::Server => Kind::Server,
            _ => Kind::Write,
        };
        Self {
            name,
            arity,
            kind,
            keys,
            price,
            handler: None,
            blocking: None,
            permission,
            target: None,
            pieces: None,
            events: &[],
            group,
            manual,
            tips: &[],
            subcommands: &[],
            reading_subcommands: None,
            flags: match kind {
                Kind::Read | Kind::Write | Kind::Constant => Flags(Flags::IN_SCRIPTS.0 | Flags::IN_BLOCKS.0),
                Kind::Script => Flags::IN_BLOCKS,
                Kind::Server => Flags(0),
            },
        }
    }

    /// Whether it has a flag.
    #[inline]
    pub const fn has(&self, flags: Flags) -> bool {
        self.flags.0 & flags.0 == flags.0
    }

    pub(super) const fn with(mut self, flags: Flags) -> Self {
        self.flags.0 |= flags.0;
        self
    }

    /// Its function.
    pub(super) const fn runs(mut self, handler: Handler) -> Self {
        self.handler = Some(handler);
        self
    }

    /// How it waits.
    pub(super) const fn blocks(mut self, blocking: Blocking) -> Self {
        self.blocking = Some(blocking);
        self
    }

    /// Its keyspace events.
    pub(super) const fn emits(mut self, events: &'static [Event]) -> Self {
        self.events = events;
        self
    }

    /// How cluster clients route it.
    pub(super) const fn routed(mut self, tips: Tips) -> Self {
        self.tips = tips;
        self
    }

    /// How cluster clients route its subcommands.
    pub(super) const fn routes(mut self, subcommands: &'static [Subcommand]) -> Self {
        self.subcommands = subcommands;
        self
    }

    /// Says that it changes the server, except with these subcommands.
    pub(super) const fn changes_except(mut self, subcommands: &'static [&'static str]) -> Self {
        self.reading_subcommands = Some(subcommands);
        self
    }

    /// How it can be cut into several commands.
    pub(super) const fn cuts(mut self, pieces: (u8, u8)) -> Self {
        self.pieces = Some(pieces);
        self
    }

    /// Which database its second key is in, if not in the selected one.
    pub(super) const fn targets(mut self, target: fn(Args<'_>) -> Option<u8>) -> Self {
        self.target = Some(target);
        self
    }
}
