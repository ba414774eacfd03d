//! Keeps writes across slots from showing that the server is sharded, to clients that take it for one Redis server.
//!
//! In a database that does not evict, such a client's writes become visible [in their order](crate::gateway::write_order), and a command or
//! block that would be written key by key is refused unless `redis.cross_slot` is set. A client of the Redis Cluster port and a native
//! client know about slots, and a database that evicts may lose any key anyway, so neither rule applies to those.

use super::Dispatcher;
use crate::gateway::pipeline::Entry;
use crate::value::Error;

impl Dispatcher<'_> {
    /// Whether this client's writes to some databases, a bit for each, must behave as on one server.
    #[inline]
    fn writes_as_standalone(&self, databases: u16) -> bool {
        self.shared.non_evicting & databases != 0 && !self.client.is_cluster() && !self.client.modes.is_native()
    }

    /// Adds an entry to the pipeline. `written` are the databases that it may write, a bit for each.
    #[inline]
    pub(super) fn push(&mut self, entry: Entry, written: u16) {
        if self.writes_as_standalone(written) {
            self.pipeline.push_in_order(entry);
        } else {
            self.pipeline.push(entry);
        }
    }

    /// Checks that a command or block whose keys are in several slots may write these databases key by key.
    pub(super) fn admit_divided_write(&self, written: u16) -> Result<(), Error> {
        if self.shared.config.cross_slot.is_some() || !self.writes_as_standalone(written) {
            return Ok(());
        }
        let database = (written & self.shared.non_evicting).trailing_zeros() as u8;
        let remedy = if self.shared.home_shard(database).is_some() {
            "Use one database in each block".to_owned()
        } else {
            format!(
                "Give them a common {{tag}}, as in {{user1}}:a and {{user1}}:b, or run `generation database set {database} --unsharded`"
            )
        };
        Err(format!(
            "CROSSSLOT Keys in request don't hash to the same slot, so other clients could see a part of this write. {remedy}. \
             To write key by key, set `redis.cross_slot = true`"
        )
        .into())
    }
}
