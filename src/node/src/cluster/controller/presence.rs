//! What a node of a declared cache answers when another asks whether it is empty.
//!
//! ```text
//! u8 state (0: empty, 1: has records, 2: serves), u128 process, u32 epoch, its files unless it declares none
//! ```

use bytes::Bytes;
use generation_engine::codec::Reader;
use generation_placement::cluster::declared::Files;

/// How far a node is part of a cache. A process never becomes empty again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It has neither records nor a replica of the controller.
    Empty = 0,
    /// It has, but no lease.
    Waiting = 1,
    /// It has a lease.
    Serving = 2,
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Presence {
    pub(super) state: State,
    pub(super) process: u128,
    /// The epoch that it was started with.
    pub(super) epoch: u32,
    pub(super) files: Option<Files>,
}

impl Presence {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![self.state as u8];
        out.extend(self.process.to_le_bytes());
        out.extend(self.epoch.to_le_bytes());
        self.files.iter().for_each(|files| files.encode(&mut out));
        out.into()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let states = [State::Empty, State::Waiting, State::Serving];
        Some(Self {
            state: *states.get(usize::from(reader.u8()?))?,
            process: reader.u128()?,
            epoch: reader.u32()?,
            files: Files::decode(&mut reader),
        })
    }
}
