//! Keeps the eviction order of a shard's replicas alike, so that a new leader spares the same entries as the old one.
//!
//! Replicas send each other [samples](crate::samples) of their reads. One that has just started has missed those, and fetches
//! another's whole order once it has caught up.
//!
//! # Invariants
//! - Hints may be lost. They never enter the log, wake no group, and do not affect what a read may return.
//! - A core fetches one order at a time, in pages of [`PAGE_ENTRIES`]. A replica that lacks its own order hands none over.

use std::time::Duration;

use bytes::Bytes;
use generation_engine::OrderPage;
use generation_engine::machine::Machine;
use generation_peers::Kind;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Shards;
use crate::replica::Replica;
use crate::runtime::{CoreInstant, Runtime};
use crate::samples;
use crate::wire::{self, Uses};

/// Entries in one page of an order.
const PAGE_ENTRIES: usize = 2 << 10;

/// The pause after each page of an order.
const PAUSE: Duration = Duration::from_millis(2);

/// Timeout of the request for a page.
const TIMEOUT: Duration = Duration::from_secs(2);

/// How often an order is asked for.
pub(super) const ATTEMPTS: u8 = 3;

impl Shards {
    /// Counts entries as used that another replica has served.
    pub fn used(&self, shard: u16, payload: Bytes) {
        if let (Some(replica), Ok(Uses(hashes))) = (self.replica(shard), wire::read(payload)) {
            let hashes = &hashes[..hashes.len().min(samples::MOST)];
            replica
                .machine()
                .with(|machine| machine.shard_mut().apply_access_samples(hashes));
        }
    }

    /// Answers a replica that asks for this one's eviction order.
    pub fn eviction_order(&self, shard: u16, request: &[u8]) -> Bytes {
        let Ok(next) = request.try_into().map(u64::from_le_bytes) else {
            return wire::reply(None::<&OrderPage>);
        };
        let export = |machine: &mut Machine| machine.shard_mut().export_order(next, PAGE_ENTRIES);
        let replica = self.replica(shard).filter(|_| !self.lacks_eviction_order(shard));
        wire::reply(replica.and_then(|replica| replica.machine().with(export)).as_ref())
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

    /// Asks the leader, and then the other replicas. `None`: none has handed its order over.
    async fn fetch_order(&self, shard: u16, replica: &Replica) -> Option<()> {
        let members = replica.members();
        let own = replica.config().id;
        if members.all.len() < 2 || replica.machine().sizes().data_bytes == 0 {
            return Some(());
        }
        let transport = &self.0.transport;
        let leader = replica.leader()?.replica;
        let others = members.all.iter();
        let others = others.filter(|(id, place)| **id != own && transport.is_alive(place.node));
        let mut others: Vec<_> = others.map(|(id, place)| (*id != leader, place.node)).collect();
        others.sort_unstable();
        for (_, node) in others {
            if self.fetch_pages(shard, replica, node).await.is_some() {
                return Some(());
            }
        }
        None
    }

    async fn fetch_pages(&self, shard: u16, replica: &Replica, node: u64) -> Option<()> {
        let mut next = 0_u64;
        loop {
            let mut page = self.fetch_page(shard, node, next).await?;
            page.entries.truncate(PAGE_ENTRIES);
            let import = |machine: &mut Machine| machine.shard_mut().import_order(&page, next == 0);
            if replica.has_ended() || !replica.machine().with(import) {
                return None;
            }
            next = page.next;
            if next == 0 {
                return Some(());
            }
            if !replica.machine().hurries() {
                Runtime::sleep(PAUSE).await;
            }
        }
    }

    async fn fetch_page(&self, shard: u16, node: u64, next: u64) -> Option<OrderPage> {
        let deadline = (CoreInstant::now() + TIMEOUT).get();
        let request = Bytes::copy_from_slice(&next.to_le_bytes());
        let reply = self
            .0
            .transport
            .call(node, shard, Kind::EvictionOrder.code(), request, deadline);
        wire::read_reply(reply.await.ok()?).ok()?
    }
}

/// Whether it has applied all that it knows to be committed, including an entry of the current term.
fn has_caught_up(replica: &Replica) -> bool {
    let (Some(leader), Some(applied)) = (replica.leader(), replica.machine().applied()) else {
        return false;
    };
    replica.votes() && applied.leader_id.term == leader.term && applied.index >= replica.committed_index()
}
