//! Where a request came from, which is where its reply goes.

use crate::types::ids::CoreId;

/// Names a stream for ever: indices are reused, serials are not (before 2^32 streams).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChannelRef {
    pub(crate) index: u32,
    pub(crate) serial: u32,
}

/// Who gets the answer.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Origin {
    /// A request of a stream of this core.
    Stream { stream: ChannelRef, id: u64, opcode: u8 },
    /// One key of a request of a stream of this core.
    Gather { gather: u32, position: u32 },
    /// A request of another core.
    Mesh {
        core: CoreId,
        ticket: u32,
        id: u64,
        opcode: u8,
    },
    /// One key of a request of another core.
    MeshGather { core: CoreId, ticket: u32, position: u32 },
}
