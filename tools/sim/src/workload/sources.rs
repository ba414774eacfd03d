//! The requests with which a client watches every key, each at one core of a node.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use generation_client::core::routing::Target;
use generation_proto::{Operation, Place, PlaceList, RequestOptions, Status, Watch};
use generation_quic::{ConnectionKey, StreamId};

use super::endpoint::{Endpoint, Way};
use crate::sim::Sim;

/// The streams of a watch, by the numbers of their requests.
#[derive(Debug, Default)]
pub(crate) struct Sources(BTreeMap<u64, (ConnectionKey, StreamId)>);

impl Sources {
    /// Their numbers, oldest first.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.0.keys().copied().collect()
    }

    /// Reads what the nodes send from now on, or no longer.
    pub(super) fn set_reading(&self, sim: &mut Sim, endpoint: &Endpoint, reads: bool) {
        for &(key, stream) in self.0.values() {
            sim.clients[endpoint.client].set_reading(key, stream, reads);
        }
    }

    /// The bodies of the replies that a source has sent, and whether it has ended.
    pub(crate) fn take(&self, sim: &mut Sim, endpoint: &Endpoint, number: u64) -> (Vec<Bytes>, bool) {
        let (key, stream) = self.0[&number];
        let client = &mut sim.clients[endpoint.client];
        let mut is_over = client.closed(key).is_some() || client.has_ended(key, stream);
        let responses = client.reported(key, number);
        is_over |= responses
            .iter()
            .any(|response| response.meta.status() != Some(Status::Ok));
        (responses.into_iter().map(|response| response.body).collect(), is_over)
    }

    pub(crate) fn close(&mut self, sim: &mut Sim, endpoint: &Endpoint, number: u64) {
        if let Some((key, stream)) = self.0.remove(&number) {
            sim.clients[endpoint.client].finish(key, stream);
        }
    }

    /// Watches shards at their leaders or at other replicas, as `roll` decides, where a connection is open. `follow` gets a shard and its
    /// new source, and returns its position. Returns whether any shard has a replica to try.
    pub(crate) fn subscribe(
        &mut self,
        sim: &mut Sim,
        endpoint: &mut Endpoint,
        shards: &[u16],
        roll: u64,
        mut follow: impl FnMut(u16, u64) -> Place,
    ) -> bool {
        let Some(routes) = &endpoint.routes else { return false };
        let mut wanted: BTreeMap<(u64, u16), Vec<u16>> = BTreeMap::new();
        for &shard in shards {
            let replicas: Vec<Target> = routes.replicas(shard).collect();
            let target = match routes.leader(shard) {
                Some(leader) if roll.is_multiple_of(2) => Some(leader),
                _ if replicas.is_empty() => routes.target(shard, roll as u32),
                _ => Some(replicas[roll as usize / 2 % replicas.len()]),
            };
            if let Some(target) = target {
                wanted.entry((target.node, target.core)).or_default().push(shard);
            }
        }
        for (&(node, core), shards) in &wanted {
            let Way::Open(key, _) = endpoint.way(sim, (node - 1) as usize, core) else {
                continue;
            };
            let client = &mut sim.clients[endpoint.client];
            let Some(stream) = client.open(key) else { continue };
            let number = client.next_id();
            let mut buffer = BytesMut::new();
            let watch = Watch {
                prefix: b"",
                is_key: false,
                values: true,
                places: PlaceList::build(shards.iter().map(|&shard| follow(shard, number)), &mut buffer),
            };
            let sent = client.send(key, stream, Operation::Watch(watch), RequestOptions::default());
            assert_eq!(sent, number, "the next request has the next number");
            self.0.insert(number, (key, stream));
        }
        !wanted.is_empty()
    }
}
