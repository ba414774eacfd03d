//! A connection as a move to another core sees it.

use super::Connection;
use super::memory::Upload;
use crate::value::Protocol;

impl Connection {
    /// The sequence number of its pipeline's next entry.
    #[inline]
    pub(in crate::gateway) fn next_seq(&self) -> u64 {
        self.pipeline.seqs().end
    }

    pub(in crate::gateway) fn is_movable(&self) -> bool {
        self.is_at_rest()
            && self.input.is_empty()
            && !self.is_paused()
            && self.upload == Upload::None
            && self.client.has_only_settings()
    }

    pub(in crate::gateway) const fn set_protocol(&mut self, protocol: Protocol) {
        self.pipeline.protocol = protocol;
    }
}
