//! Finds the requests of a turn that [sticky clients](crate::service::sticky) have sent.

use super::{Admitted, Dispatcher};
use crate::service::admission::{Pass, Verdict};
use crate::service::inbox::{Incoming, Source};

impl Dispatcher<'_, '_> {
    /// Counts a request of the fast path. `pass` is that of its channel, unless it comes from another core.
    #[inline]
    pub(super) fn count_fast_if_sticky(&mut self, incoming: &Incoming, pass: Option<&Pass>, shard: u16) {
        if pass.is_some_and(|pass| pass.is_sticky) && matches!(incoming.source, Source::Channel(_)) {
            self.clients.sticky.count(shard, 1);
        }
    }

    /// Counts a decoded request.
    #[inline]
    pub(super) fn count_if_sticky(&mut self, admitted: &Admitted<'_>, verdict: Verdict) {
        let (Verdict::Forward | Verdict::ForwardUnlessLeading, Source::Channel(channel)) =
            (verdict, admitted.incoming.source)
        else {
            return;
        };
        let channel = self.replies.channels().get(channel);
        let client = channel.and_then(|channel| self.clients.get(channel.client()));
        if client.is_some_and(|client| client.is_sticky) {
            self.clients.sticky.count_request(self.router, &admitted.request);
        }
    }
}
