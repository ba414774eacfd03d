//! The gateway's part in the [changes](super::messages::changes) of keys: it follows their shards, and closes the
//! subscribers that may have missed some.

use generation_proto::keyspace::databases_in;
use generation_proto::watch::{Notice, Place};

use super::Gateway;
use super::coverage::Coverage;
use super::host::{Feed, FeedOrigin, Host};
use super::messages::tracking::Mode;
use crate::notifications::KeyspaceEvents;

impl Gateway {
    /// Takes a change or a mark of a database that is [followed](Host::feed).
    pub fn notify(&mut self, database: u8, notice: &Notice<'_>) {
        let shared = &mut self.shared;
        let is_sharded = shared.shards_of(database).len() > 1;
        shared.messages.notify(database, notice, is_sharded, shared.now);
        self.wake_trackers();
    }

    /// Tells the clients that may have missed a change of a database in a shard.
    pub fn changes_missed(&mut self, database: u8, shard: u16) {
        let is_own = self.shared.announces(database, shard);
        if self.shared.messages.events().current.is_on() {
            self.close_subscribers(|reach| {
                reach.notifications >> database & 1 == 1 && (is_own || !reach.is_per_master)
            });
        }
        self.shared.messages.unfollow(database, shard);
        self.wake_trackers();
    }

    /// Tells the clients that track their reads of a database to drop everything, because a split has moved some of its keys. What a read
    /// has seen is a position in one shard's log, which says nothing about another's.
    pub fn keys_moved(&mut self, database: u8) {
        let tracking = self.shared.messages.tracking_mut();
        tracking.flush_where(1 << database, |_, mode| mode != Mode::Broadcast);
        self.wake_trackers();
    }

    /// Whether no keyspace event of a database waits any more for a change up to this place, so that later ones cannot overtake it.
    pub fn has_announced(&self, database: u8, place: Place) -> bool {
        self.shared.messages.has_announced(database, place)
    }

    /// Tells the clients that a node has failed. Subscribers stay if it has promised silence.
    pub fn node_lost(&mut self, node: u64) {
        if self.shared.messages.is_silent(node) {
            self.flush_remote_targets();
        } else {
            self.messages_missed();
        }
        self.shared.messages.tracking_mut().flush_where(u16::MAX, |_, _| true);
        self.wake_trackers();
    }

    /// Takes the cluster's flags for keyspace notifications, if it has some, and follows the changes that clients need. To be called before
    /// each [tick](Self::tick).
    pub fn follow_changes(&mut self, of_cluster: Option<KeyspaceEvents>, host: &mut dyn Host) {
        let shared = &mut self.shared;
        let flags = of_cluster.or(shared.config.shared_state.keyspace_events());
        shared
            .messages
            .set_events(flags.unwrap_or(shared.config.keyspace_events), shared.now);
        let notified = shared.messages.notified_databases();
        let now = shared.now;
        let mut blind = [0; 2];
        let mut is_starting = false;
        let followed = notified | shared.messages.tracking().databases();
        let of_standalone = if followed == 0 {
            0
        } else {
            self.standalone_databases(notified)
        };
        for database in databases_in(followed) {
            let origin = FeedOrigin::for_port(of_standalone >> database & 1 == 0);
            let coverage = Coverage::of(database, origin, &self.shared, host);
            let feeds = [false, true].map(|is_cluster| coverage.for_port(is_cluster));
            for (blind, feed) in blind.iter_mut().zip(feeds) {
                *blind |= u16::from(feed != Feed::Ready) << database;
            }
            is_starting |= feeds.contains(&Feed::Starting);
            if notified >> database & 1 == 1 && feeds.contains(&Feed::Unavailable) {
                self.close_subscribers(|reach| {
                    reach.required >> database & 1 == 1 && feeds[usize::from(reach.is_per_master)] == Feed::Unavailable
                });
            }
        }
        let is_cluster = |id: usize| self.connections[id].client.is_cluster();
        self.shared.messages.flush_blind(blind, now, is_cluster);
        self.shared.messages.tick_events(is_starting, now);
        self.wake_trackers();
    }

    /// The databases whose changes clients of the standalone port need, a bit for each. Subscribers count only for those `notified`.
    fn standalone_databases(&self, notified: u16) -> u16 {
        let messages = &self.shared.messages;
        let reaches = messages.registry().subscribers().values().map(|own| own.reach);
        let subscribed = reaches
            .filter(|reach| !reach.is_per_master)
            .fold(0, |all, reach| all | reach.notifications);
        let is_standalone = |id: usize| !self.connections[id].client.is_cluster();
        subscribed & notified | messages.tracking().databases_of(is_standalone)
    }
}
