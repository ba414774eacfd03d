//! Answers the requests that reserve this node's stop. They never reach the controller.

use generation_placement::cluster::stops::requested_in;
use generation_proto::Status;
use generation_proto::cluster::{Verb, decode_setting};

use super::{Dispatcher, Origin};

impl Dispatcher<'_, '_> {
    /// Answers a request if it is about a reservation. Returns whether it has.
    #[cold]
    pub(super) fn reserves_stop(&mut self, origin: Origin, verb: Verb, body: &[u8]) -> bool {
        let (Verb::Configure, Some((node, value))) = (verb, decode_setting(body).and_then(requested_in)) else {
            return false;
        };
        match self.admin.stops().change(node, value, self.moment.now) {
            Ok(()) => self.replies.ok(origin, &[]),
            Err(refusal) => self
                .replies
                .refuse(origin, Status::InvalidArgument, &refusal.to_string()),
        }
        true
    }
}
