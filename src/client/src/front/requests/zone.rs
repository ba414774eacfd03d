//! The first attempt at a linearizable read, where a follower in the client's zone can make it.
//!
//! The rules are the core's ([`crate::core::zone`]). No read waits for a connection to a follower: that is opened in the background, and
//! reads go to the leader meanwhile.

use std::sync::Arc;

use tokio::time::Instant;

use crate::core::breaker::Admission;
use crate::core::consistency::Consistency;
use crate::core::error::Error;
use crate::core::routing::{Routes, Target};
use crate::core::silence::Hearing;
use crate::core::zone;
use crate::front::connections::answer::Failure;
use crate::front::connections::manager::Key;
use crate::front::state::Inner;

impl Inner {
    /// The zone whose followers serve this client's linearizable reads.
    #[inline]
    pub(crate) fn read_zone(&self) -> Option<&str> {
        self.settings.zone.as_deref().filter(|_| self.settings.follower_reads)
    }

    /// The follower that gets the first attempt at a request, if that is a linearizable read.
    #[inline]
    pub(crate) fn zone_target(
        self: &Arc<Self>,
        routes: &Routes,
        shard: u16,
        database: u8,
        consistency: Option<&Consistency>,
    ) -> Option<Target> {
        let is_covered = self.read_zone().is_some()
            && matches!(consistency, Some(Consistency::Linearizable))
            && routes.placement().follower_reads().covers_requests(database);
        is_covered.then(|| self.zone_follower(routes, shard))?
    }

    /// A follower of `shard` in the client's zone that can be asked at once. It is the same one as long as that is well, because the pages
    /// of a value need the replica that has retained it.
    pub(crate) fn zone_follower(self: &Arc<Self>, routes: &Routes, shard: u16) -> Option<Target> {
        let (leader, mut followers) = zone::followers(routes, shard, self.read_zone()?)?;
        let now = self.now();
        let leader_latency = || self.health.of(leader.node).load().estimate(now).latency;
        followers.find(|follower| {
            let connection = self.connections.open_at(Key::of(*follower));
            let Some(connection) = connection.filter(|connection| !connection.health.is_down()) else {
                self.reach(*follower);
                return false;
            };
            let health = &connection.health;
            !(connection.is(Hearing::Silent)
                || health.zone_pause().is_active(now)
                || zone::is_slow(health.load().estimate(now).latency, leader_latency))
        })
    }

    /// Connects to a follower in the background, or probes one that was down, as often as its circuit breaker allows.
    #[cold]
    fn reach(self: &Arc<Self>, follower: Target) {
        match self.health.of(follower.node).admit() {
            Admission::Pass => _ = self.connections.is_ready(Key::of(follower)),
            Admission::Probe => self.probe(follower),
            Admission::Refuse => {}
        }
    }

    /// Records the failure of an attempt at a follower in the zone, and makes it a redirect to the leader.
    #[cold]
    pub(crate) fn leave_zone(&self, follower: Target, begun: Instant, failure: Failure) -> Failure {
        self.note_zone_error(follower, begun, &failure.error);
        Failure {
            redirected: true,
            ..failure
        }
    }

    /// Pauses the reads at a follower in the zone, if the error of an attempt that has `begun` there counts against it.
    pub(super) fn note_zone_error(&self, follower: Target, begun: Instant, error: &Error) {
        if zone::is_failure(error, begun.elapsed()) {
            tracing::debug!(node = follower.node, %error, "linearizable reads avoid this follower for a while");
            self.health.of(follower.node).zone_pause().begin(self.now());
        }
    }
}
