//! Reads the pages of the live copy's listings at the shards' leaders.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_client::core::events::{Change, ChangeKind};
use generation_client::core::routing::Routes;
use generation_client::core::sequencer::ListedPage;
use generation_proto::reply::Page;
use generation_proto::request::Scan;
use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use crate::client::Response;
use crate::sim::Sim;
use crate::workload::{Endpoint, Way};

/// Few, so that splits and changes fall between the pages.
const PAGE_ENTRIES: u32 = 4;
const PAGE_TIMEOUT: Duration = Duration::from_millis(400);

/// The listings under way, by shard.
#[derive(Debug, Default)]
pub(super) struct Listings(BTreeMap<u16, Listing>);

#[derive(Debug)]
struct Listing {
    number: u64,
    cursor: u64,
    failures: u32,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Ready,
    Asked {
        node: u64,
        key: ConnectionKey,
        id: u64,
        until: Instant,
    },
    /// The last page has arrived. The listing ends with a map of this epoch.
    Read(u32),
}

impl Listings {
    pub(super) fn begin(&mut self, shard: u16, number: u64) {
        let listing = Listing {
            number,
            cursor: 0,
            failures: 0,
            stage: Stage::Ready,
        };
        self.0.insert(shard, listing);
    }

    /// Ends a listing without reading it.
    pub(super) fn skip(&mut self, shard: u16) {
        self.0.entry(shard).and_modify(|listing| listing.stage = Stage::Read(0));
    }

    /// Returns the pages that have arrived, and asks for the next.
    pub(super) fn turn(&mut self, sim: &mut Sim, endpoint: &mut Endpoint) -> Vec<ListedPage> {
        let mut pages = Vec::new();
        self.0.retain(|&shard, listing| {
            let entries = listing.receive(sim, endpoint, shard);
            listing.ask(sim, endpoint, shard);
            let known = endpoint.routes.as_ref().map_or(0, Routes::epoch);
            let is_last = matches!(listing.stage, Stage::Read(epoch) if epoch <= known);
            pages.push(ListedPage {
                shard,
                number: listing.number,
                entries,
                is_last,
            });
            !is_last
        });
        pages
    }
}

impl Listing {
    fn receive(&mut self, sim: &mut Sim, endpoint: &mut Endpoint, shard: u16) -> Vec<Change> {
        let Stage::Asked { node, key, id, until } = self.stage else {
            return Vec::new();
        };
        let response = sim.clients[endpoint.client].response(key, id);
        match &response {
            Some(response) if response.meta.status() == Some(Status::Ok) => return self.read(response, shard),
            None if sim.now() < until => return Vec::new(),
            _ => {}
        }
        self.stage = Stage::Ready;
        self.failures += 1;
        if let Some(routes) = &mut endpoint.routes {
            routes.suspect(shard, node);
            if let Some(moved) = response.and_then(|response| response.moved) {
                routes.learn(shard, &moved);
            }
        }
        Vec::new()
    }

    fn read(&mut self, response: &Response, shard: u16) -> Vec<Change> {
        let (page, entries) = Page::decode(&response.body).expect("a node's page can be read");
        self.cursor = page.next;
        self.stage = if page.done {
            Stage::Read(response.meta.map_epoch)
        } else {
            Stage::Ready
        };
        let entries = entries.map(|entry| entry.expect("a node's page can be read"));
        let changes = entries.map(|entry| Change {
            kind: ChangeKind::Put,
            key: Bytes::copy_from_slice(entry.key),
            value: Bytes::copy_from_slice(entry.value),
            version: entry.version,
            expires_at_ms: Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0),
            shard,
        });
        changes.collect()
    }

    fn ask(&mut self, sim: &mut Sim, endpoint: &mut Endpoint, shard: u16) {
        let now = sim.now();
        let (Stage::Ready, Some(target)) = (&self.stage, endpoint.target(now, shard, self.failures)) else {
            return;
        };
        match endpoint.way(sim, (target.node - 1) as usize, target.core) {
            Way::Open(key, stream) => {
                let operation = Operation::Entries(Scan {
                    shard,
                    limit: PAGE_ENTRIES,
                    cursor: self.cursor,
                    prefix: b"",
                });
                self.stage = Stage::Asked {
                    node: target.node,
                    key,
                    id: sim.clients[endpoint.client].send(key, stream, operation, RequestOptions::default()),
                    until: now + PAGE_TIMEOUT,
                };
            }
            Way::Pending => {}
            Way::Failed => self.failures += 1,
        }
    }
}
