//! The code of each operation, and what follows from the code alone.

/// The kind of an operation, which decides whether it is forwarded and whether it may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpcodeKind {
    /// Answered by the node that is asked.
    Node,
    /// Reads one shard.
    Read,
    /// Changes entries of one shard.
    Write,
    /// Reads a list of keys, in any shards.
    MultiRead,
    /// Changes a list of keys, in any shards.
    MultiWrite,
    /// Opens or closes a session in one shard.
    Session,
    /// Administers the cluster or a node.
    Admin,
}

macro_rules! opcodes {
    ($($(#[doc = $doc:literal])+ $name:ident = $code:literal, $kind:ident;)+) => {
        /// Operations. The numbers are stable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Opcode {
            $($(#[doc = $doc])+ $name = $code,)+
        }

        impl Opcode {
            /// Every operation, in the order of their codes.
            pub const ALL: &'static [Opcode] = &[$(Self::$name,)+];

            /// The operation of a code; `None` for one of a later minor version.
            pub const fn from_code(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)+
                    _ => None,
                }
            }

            /// The operation's kind.
            #[inline]
            pub const fn kind(self) -> OpcodeKind {
                match self {
                    $(Self::$name => OpcodeKind::$kind,)+
                }
            }
        }
    };
}

opcodes! {
    /// Opens a connection: versions, names and limits.
    Hello = 0x01, Node;
    /// Echo.
    Ping = 0x02, Node;
    /// The cluster map.
    Map = 0x03, Node;
    /// Counters of the node.
    Stats = 0x04, Node;
    /// Who leads the shards, now and whenever that changes.
    Leaders = 0x05, Node;
    /// Reads an entry.
    Get = 0x10, Read;
    /// Writes an entry.
    Put = 0x11, Write;
    /// Removes an entry.
    Delete = 0x12, Write;
    /// Adds to a decimal number.
    Incr = 0x13, Write;
    /// Sets or removes an entry's time to live.
    Touch = 0x14, Write;
    /// Executes a transaction on the keys of one slot.
    Txn = 0x15, Write;
    /// Executes a transaction that only reads.
    TxnRead = 0x16, Read;
    /// Runs Redis scripts, blocks or commands at a shard's leader. Only nodes send it.
    Job = 0x17, Write;
    /// Reads collections of one slot.
    Query = 0x18, Read;
    /// Writes a part of a collection.
    Load = 0x19, Write;
    /// Reads several entries.
    MultiGet = 0x20, MultiRead;
    /// Writes several entries.
    MultiPut = 0x21, MultiWrite;
    /// Removes several entries.
    MultiDelete = 0x22, MultiWrite;
    /// One step of deleting a shard's keys with a prefix.
    DeletePrefix = 0x23, Write;
    /// Writes several entries, each under its own condition.
    MultiTxn = 0x24, MultiWrite;
    /// Lengthens the lives of several pinned entries, and keeps their versions.
    Renew = 0x25, MultiWrite;
    /// Writes or renews one registration.
    Register = 0x26, Write;
    /// A page of the keys of a shard.
    Keys = 0x30, Read;
    /// A page of the keys and values of a shard.
    Entries = 0x31, Read;
    /// Tells what happens to entries, for as long as the stream is open.
    Watch = 0x32, Node;
    /// A page of the keys of a shard, with a 32-bit cursor.
    Scan = 0x33, Read;
    /// The number of keys of a shard, by database.
    Count = 0x34, Read;
    /// A page of a range of the keys of a shard, in order.
    Range = 0x35, Read;
    /// Opens a session in a shard.
    OpenSession = 0x40, Session;
    /// Ends a session in a shard.
    CloseSession = 0x41, Session;
    /// Has the node write a snapshot of a shard; an administrator's.
    TakeSnapshot = 0x50, Admin;
    /// Asks about the cluster, or for a change of it; an administrator's.
    Cluster = 0x51, Admin;
    /// Has the node move a shard to another of its cores; an administrator's.
    MoveShard = 0x52, Admin;
    /// Reads a shard's image, or prepares a shard for a restore; an administrator's.
    Backup = 0x53, Admin;
    /// Asks about the client's permissions, or reads or replaces the access policy.
    Access = 0x54, Node;
    /// Slow requests, hot and large keys, spans or readiness of the node; an administrator's.
    Diagnostics = 0x55, Admin;
}

impl Opcode {
    /// The code on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Whether the operation changes entries.
    pub const fn changes_entries(self) -> bool {
        matches!(self.kind(), OpcodeKind::Write | OpcodeKind::MultiWrite)
    }

    /// Whether the operation changes anything. A write whose reply is lost is in doubt; anything else can be sent again.
    pub const fn is_write(self) -> bool {
        self.changes_entries() || matches!(self.kind(), OpcodeKind::Session)
    }

    /// Whether the operation is about the cluster and not its data, and asked for by administrators alone.
    pub const fn is_administrative(self) -> bool {
        matches!(self.kind(), OpcodeKind::Admin)
    }
}
