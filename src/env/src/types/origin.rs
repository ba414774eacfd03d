//! Where a request came from, which is where its reply goes.

use generation_proto::Opcode;

use crate::types::ids::CoreId;

/// Identifies a channel. Indexes are reused; serials are not, before 2^32 channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelRef {
    /// Its place in the table of channels.
    pub index: u32,
    /// Tells it from earlier channels at that place.
    pub serial: u32,
}

/// The recipient of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A request on a channel of this core.
    Channel {
        /// The channel.
        channel: ChannelRef,
        /// The request's id.
        id: u64,
        /// The request's operation.
        opcode: u8,
    },
    /// One key of a multi-key request of this core.
    Gather {
        /// The request, by its number on this core.
        gather: u32,
        /// The key's position in the request.
        position: u32,
    },
    /// A request of another core.
    Mesh {
        /// The core that has sent the request.
        core: CoreId,
        /// Identifies the request to that core.
        ticket: u32,
        /// The request's id.
        id: u64,
        /// The request's operation.
        opcode: u8,
    },
    /// One key of a multi-key request of another core.
    MeshGather {
        /// The core that has sent the request.
        core: CoreId,
        /// Identifies the request to that core.
        ticket: u32,
        /// The key's position in the request.
        position: u32,
    },
}

impl Origin {
    /// Whether its request is a procedure.
    pub const fn is_procedure(self) -> bool {
        match self {
            Self::Channel { opcode, .. } | Self::Mesh { opcode, .. } => is_procedure(opcode),
            Self::Gather { .. } | Self::MeshGather { .. } => false,
        }
    }
}

/// Whether a request with this code runs as a procedure.
pub const fn is_procedure(opcode: u8) -> bool {
    opcode == Opcode::Job.code() || opcode == Opcode::Load.code()
}
