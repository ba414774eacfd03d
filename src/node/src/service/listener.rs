//! The interface through which the service hands replies to the Redis front end without encoding them.
//!
//! That front end runs on the same core as the service, and turns each reply into RESP. Encoding a native frame only to decode it again
//! would cost time and a copy of the value. The service therefore calls a [`Listener`] with the decoded reply.

use bytes::BytesMut;
use generation_commands::procedure::LongString;
use generation_env::types::stats::NodeStats;
use generation_proto::Reply;

use super::delivery::Delivery;

/// The Redis listener, as the service sees it. Its methods are called from within the service, and must not call back into it.
pub(crate) trait Listener {
    /// Receives a reply for one of the listener's direct channels. The body may point into the store's arena, and is valid only in this
    /// call.
    fn deliver(&self, reply: &Reply<'_>) -> Delivery;

    /// Receives a reply whose body is a large value that is stored in pages.
    fn deliver_paged(&self, head: &Reply<'_>, value: &dyn LongString) -> Delivery;

    /// Copies the listener's counters into `stats`.
    fn count(&self, stats: &mut NodeStats);

    /// Appends its channels and patterns with the most subscribers to the reply to `Diagnostics`.
    fn encode_subscriptions(&self, out: &mut BytesMut);
}

impl std::fmt::Debug for dyn Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}
