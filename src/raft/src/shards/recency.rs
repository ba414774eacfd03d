//! Keeps the eviction order of a shard's replicas alike, so that a new leader spares the same entries as the old one.
//!
//! Replicas send each other [samples](crate::samples) of their reads. One that has just started has missed those, and fetches the
//! hot end of another's order once it has caught up.
//!
//! # Invariants
//! - Hints may be lost. They never enter the log, wake no group, and do not affect what a read may return.
//! - A core fetches one order at a time, of at most [`MAX_ORDER`] hashes, and replays it in slices.

use std::time::Duration;

use bytes::Bytes;
use generation_peers::Kind;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Shards;
use crate::replica::Replica;
use crate::runtime::{CoreInstant, Runtime};
use crate::samples;
use crate::wire::{self, Uses};

/// Hashes in one fetched order.
const MAX_ORDER: usize = 32 << 10;

/// The pause after each slice of an order.
const PAUSE: Duration = Duration::from_millis(2);

/// Timeout of the request for an order.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How often an order is asked for.
pub(super) const ATTEMPTS: u8 = 3;

impl Shards {
    /// Counts entries as used that another replica has served.
    pub fn used(&self, shard: u16, payload: Bytes) {
        if let (Some(replica), Ok(Uses(hashes))) = (self.replica(shard), wire::read(payload)) {
            note_uses(&replica, &hashes[..hashes.len().min(samples::MOST)]);
        }
    }

    /// Answers a replica that asks for this one's eviction order.
    pub fn eviction_order(&self, shard: u16) -> Bytes {
        let order = self.replica(shard).map(|replica| {
            let machine = replica.machine();
            Uses(machine.with(|machine| machine.shard().recent_uses(MAX_ORDER)))
        });
        wire::reply(order.as_ref())
    }

    /// Whether a shard's replica has yet to fetch its eviction order.
    pub fn lacks_eviction_order(&self, shard: u16) -> bool {
        self.0.unordered.borrow().contains_key(&shard)
    }

    /// Has the replicas that have started and caught up fetch their eviction order. Call it periodically.
    pub fn fetch_eviction_orders(&self) {
        if self.0.unordered.borrow().is_empty() || self.0.is_fetching_order.replace(true) {
            return;
        }
        let shards = self.clone();
        self.spawn(async move {
            let waiting: Vec<u16> = shards.0.unordered.borrow().keys().copied().collect();
            for shard in waiting {
                let replica = shards.replica(shard);
                if replica.as_ref().is_some_and(|replica| !has_caught_up(replica)) {
                    continue;
                }
                let has_failed = match replica {
                    Some(replica) => shards.fetch_order(shard, &replica).await.is_none(),
                    None => false,
                };
                let mut unordered = shards.0.unordered.borrow_mut();
                if let Some(attempts @ 2..) = unordered.remove(&shard).filter(|_| has_failed) {
                    unordered.insert(shard, attempts - 1);
                }
            }
            shards.0.is_fetching_order.set(false);
        });
    }

    /// Asks the leader, or another replica if this one leads already. `None`: it did not answer.
    async fn fetch_order(&self, shard: u16, replica: &Replica) -> Option<()> {
        let (members, own) = (replica.members(), replica.config().id);
        if members.all.len() < 2 || replica.machine().sizes().data_bytes == 0 {
            return Some(());
        }
        let (transport, leader) = (&self.0.transport, replica.leader()?.replica);
        let others = members.all.iter();
        let others = others.filter(|(id, place)| **id != own && transport.is_alive(place.node));
        let (_, place) = others.max_by_key(|(id, _)| **id == leader)?;
        let deadline = (CoreInstant::now() + TIMEOUT).get();
        let reply = transport.call(place.node, shard, Kind::EvictionOrder.code(), Bytes::new(), deadline);
        let Uses(hashes) = wire::read_reply(reply.await.ok()?).ok()??;
        for slice in hashes[..hashes.len().min(MAX_ORDER)].chunks(samples::MOST) {
            note_uses(replica, slice);
            Runtime::sleep(PAUSE).await;
        }
        Some(())
    }
}

fn note_uses(replica: &Replica, hashes: &[u64]) {
    replica.machine().with(|machine| machine.shard_mut().note_uses(hashes));
}

/// Whether it has applied all that it knows to be committed, including an entry of the current term.
fn has_caught_up(replica: &Replica) -> bool {
    let (Some(leader), Some(applied)) = (replica.leader(), replica.machine().applied()) else {
        return false;
    };
    replica.votes() && applied.leader_id.term == leader.term && applied.index >= replica.committed_index()
}
