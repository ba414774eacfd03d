//! What the connections of a core need to make their requests, before the [scheduler](crate::scheduler) sends them.

pub(super) mod frames;
pub(super) mod functions;
pub(super) mod overtakers;

use bytes::Bytes;

use self::frames::Frames;
use self::functions::Functions;
use crate::config::Node;

/// What a blocked client waits for.
#[derive(Debug)]
pub struct Wait {
    /// Names this wait on its core.
    pub waiter: u64,
    /// The database of its keys.
    pub database: u8,
    /// None: it waits no more.
    pub keys: Vec<WaitedKey>,
}

/// One key of a [`Wait`].
#[derive(Debug)]
pub struct WaitedKey {
    /// The key's slot.
    pub slot: u16,
    /// The key.
    pub key: Vec<u8>,
    /// For [`crate::procedure::Awaited::decode`].
    pub condition: Vec<u8>,
}

/// Encodes the requests of one core, keeps its copy of the function libraries, and queues the waits of its blocked clients.
pub(super) struct Requests {
    frames: Frames,
    functions: Functions,
    /// The waits that have begun or ended since the node last took them.
    waits: Vec<Wait>,
    /// The last name of a parcel, a wait or a move. The first is random.
    last_name: u64,
}

impl Requests {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            frames: Frames::default(),
            functions: Functions::default(),
            waits: Vec::new(),
            last_name: (node.seed >> 64) as u64,
        }
    }

    /// A new name for a parcel, a wait or a move.
    pub(super) const fn draw_name(&mut self) -> u64 {
        self.last_name = self.last_name.wrapping_add(1);
        self.last_name
    }

    /// The input whose commands are being started, if requests may keep parts of it.
    pub(super) const fn input(&self) -> Option<&Bytes> {
        self.frames.input.as_ref()
    }

    pub(super) const fn frames(&mut self) -> &mut Frames {
        &mut self.frames
    }

    pub(super) const fn functions(&mut self) -> &mut Functions {
        &mut self.functions
    }

    pub(super) const fn waits(&mut self) -> &mut Vec<Wait> {
        &mut self.waits
    }
}
