//! Who may make a database followed. Nothing of it is evicted then, so without a bound it could take the memory of all others.

use generation_access::Permission;
use generation_engine::databases::Retention;
use generation_placement::cluster::databases::followed_in;
use generation_proto::Status;
use generation_proto::cluster::decode_setting;
use generation_proto::keyspace::databases_in;

use super::{Admitted, Dispatcher};
use crate::service::inbox::Source;

impl Dispatcher<'_, '_> {
    /// Refuses a change of a setting that would let its sender displace keys that it may not delete. Returns whether it has.
    #[cold]
    pub(super) fn refuses_following(&mut self, admitted: &Admitted<'_>, body: &[u8]) -> bool {
        let (Some((number, true)), Source::Channel(channel)) =
            (decode_setting(body).and_then(followed_in), admitted.incoming.source)
        else {
            return false;
        };
        let database = self.admin.database(number);
        let channel = self.replies.channels().get(channel);
        let client = channel.and_then(|channel| self.clients.get(channel.client()));
        let owns_all = client.is_some_and(|client| {
            let grants = &client.principal.grants;
            databases_in(u16::MAX).all(|other| grants.in_database(other).allows(Permission::Write, &[]))
        });
        if owns_all || database.quota_bytes > 0 || database.retention_in_force() == Retention::NoEvict {
            return false;
        }
        let message = format!(
            "a followed database evicts nothing, so database {number} could displace the others: have an administrator run \
             `generation database set {number} --quota SIZE`, or import with the permission to write every database"
        );
        self.reject(admitted.origin, Status::PermissionDenied, &message);
        true
    }
}
