//! Where a request came from, which is where its reply goes.

use crate::types::ids::CoreId;

/// Identifies a channel. Indexes are reused; serials are not, before 2^32 channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelRef {
    pub index: u32,
    pub serial: u32,
}

/// The recipient of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A request on a channel of this core.
    Channel { channel: ChannelRef, id: u64, opcode: u8 },
    /// One key of a multi-key request of this core.
    Gather { gather: u32, position: u32 },
    /// A request of another core.
    Mesh {
        core: CoreId,
        ticket: u32,
        id: u64,
        opcode: u8,
    },
    /// One key of a multi-key request of another core.
    MeshGather { core: CoreId, ticket: u32, position: u32 },
}
