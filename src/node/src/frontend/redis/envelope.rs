//! The peer message that carries a broadcast.
//!
//! A request of [`Kind::Broadcast`](generation_peers::Kind::Broadcast) under the controller's shard number. Numbers are
//! little-endian. A node without a listener answers only the requests about promises of silence.
//! ```text
//! u8 flags, u64 random number of the sending core's run, u64 number of the batch (0: no messages), the request
//! flags  1 messages were missed, 2 it is for every core, 4 it is a farewell, whose request is the u16 number of cores
//! ```
//! The farewell of a node without records has an empty request, and holds for all its cores. Release 0.8.0 ignores it.

use bytes::{Buf as _, Bytes};

/// What precedes a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Envelope {
    pub(super) has_missed: bool,
    /// Otherwise it is for the cores that have subscribers.
    pub(super) is_for_all_cores: bool,
    pub(super) is_farewell: bool,
    pub(super) run: u64,
    pub(super) batch: u64,
}

impl Envelope {
    pub(super) fn wrap(self, request: &[u8]) -> Bytes {
        let flags = u8::from(self.has_missed) | u8::from(self.is_for_all_cores) << 1 | u8::from(self.is_farewell) << 2;
        [
            &[flags][..],
            &self.run.to_le_bytes(),
            &self.batch.to_le_bytes(),
            request,
        ]
        .concat()
        .into()
    }

    /// Takes it from the start of a payload, which leaves the request.
    pub(super) fn take(payload: &mut Bytes) -> Option<Self> {
        let flags = payload.try_get_u8().ok()?;
        Some(Self {
            has_missed: flags & 1 != 0,
            is_for_all_cores: flags & 2 != 0,
            is_farewell: flags & 4 != 0,
            run: payload.try_get_u64_le().ok()?,
            batch: payload.try_get_u64_le().ok()?,
        })
    }
}
