//! A front end that runs on the core, and takes each reply as a value instead of an encoded frame.

use bytes::BytesMut;
use generation_env::types::stats::NodeStats;
use generation_proto::Reply;
use generation_redis::procedure::LongString;

/// The Redis listener, as the service sees it. Its methods are called from within the service, and must not call back into it.
pub(crate) trait Listener {
    /// Takes a reply of one of its direct channels. The body may lie in the arena, and lasts only for this call.
    fn deliver(&self, reply: &Reply<'_>);

    /// The same for a reply whose body is a paged string.
    fn deliver_paged(&self, head: &Reply<'_>, value: &dyn LongString);

    /// Copies its counters.
    fn count(&self, stats: &mut NodeStats);

    /// Appends its channels and patterns with the most subscribers to the reply to `Diagnostics`.
    fn encode_subscriptions(&self, out: &mut BytesMut);
}

impl std::fmt::Debug for dyn Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}
