//! Sends spooled keys to every replica of their shards: see [`Backup::ImportOrder`].
//!
//! # Invariants
//! - A replica has at most one page in flight, and gets the pages in their order.
//! - A node that takes no page for [`TIMEOUT`] gets no more of any shard, so it delays the restore only once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use generation_client::Client;
use generation_proto::backup::Backup;
use generation_proto::backup::order::{OrderReply, take_page};
use generation_proto::map::NodeState;
use generation_proto::{Operation, RequestOptions};
use tokio::time::Instant;

use super::spool::KeySpool;
use crate::Error;
use crate::cluster::persist;
use crate::progress::{Limiter, wait_for};
use crate::restore::RestoreOptions;

/// Shards of the cluster that get their order at once.
const CONCURRENT_SHARDS: usize = 4;

/// How long a replica may take to catch up and to adopt one page.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before a page is sent again.
const PAUSE: Duration = Duration::from_millis(20);

/// The hand-over of one restore's order.
pub(super) struct Handover<'a> {
    client: &'a Client,
    limiter: RefCell<Limiter>,
    /// The nodes that have failed, with the reason.
    failed: RefCell<BTreeMap<u64, String>>,
}

impl<'a> Handover<'a> {
    pub(super) fn new(client: &'a Client, options: &RestoreOptions) -> Self {
        Self {
            client,
            limiter: RefCell::new(Limiter::new(options.rate)),
            failed: RefCell::default(),
        }
    }

    /// Sends all keys. It goes on after a failure, and returns the first.
    pub(super) async fn run(&self, spool: &KeySpool) -> Result<(), Error> {
        let shards = spool.shards();
        if !shards.is_empty() {
            // Replicas may have moved during the writes. Without an answer the known map is used.
            let _ = self.client.map().await;
        }
        let sent = stream::iter(shards).map(|shard| self.send_shard(spool, shard));
        let sent = sent.buffer_unordered(CONCURRENT_SHARDS);
        sent.fold(Ok(()), async |first, next| first.and(next)).await?;
        match self.failed.take().pop_first() {
            Some((node, reason)) => Err(Error::Unavailable(format!("node {node}: {reason}"))),
            None => Ok(()),
        }
    }

    async fn send_shard(&self, spool: &KeySpool, shard: u16) -> Result<(), Error> {
        // The index of a linearizable read covers every write that was acknowledged.
        let count = Operation::Count { shard, databases: 1 };
        let ask = || self.client.ask_shard(shard, count, RequestOptions::default());
        let index = persist(TIMEOUT, ask).await?.0.index;
        let request = |is_first, is_last| Backup::ImportOrder {
            shard,
            index,
            is_first,
            is_last,
        };
        let mut nodes = self.replicas(shard);
        self.send_page(&mut nodes, request(true, false), &[]).await;
        for keys in spool.read(shard) {
            let keys = keys?;
            let mut rest = &keys[..];
            while let page @ [_, ..] = take_page(&mut rest) {
                if nodes.is_empty() {
                    return Ok(());
                }
                self.send_page(&mut nodes, request(false, false), page).await;
            }
        }
        self.send_page(&mut nodes, request(false, true), &[]).await;
        Ok(())
    }

    /// The nodes with a replica of a shard. One that is down fetches the order from another when it returns.
    fn replicas(&self, shard: u16) -> BTreeSet<u64> {
        let map = self.client.known_map();
        let is_down = |id: u64| {
            map.nodes
                .iter()
                .any(|node| node.id == id && node.state == NodeState::Down)
        };
        let replicas = map.shards[usize::from(shard)].replicas.iter();
        replicas
            .map(|replica| replica.node)
            .filter(|id| !is_down(*id))
            .collect()
    }

    /// Sends a page to `nodes`, and removes those that are to get no more.
    async fn send_page(&self, nodes: &mut BTreeSet<u64>, request: Backup, page: &[u8]) {
        nodes.retain(|node| !self.failed.borrow().contains_key(node));
        let start = self.limiter.borrow_mut().reserve((page.len() * nodes.len()) as u64);
        wait_for(start).await;
        let deliveries = nodes
            .iter()
            .map(async |&node| (node, self.deliver(node, request, page).await));
        let results = join_all(deliveries).await;
        for (node, result) in results {
            if result != Ok(true) {
                nodes.remove(&node);
            }
            if let Err(reason) = result {
                self.failed.borrow_mut().entry(node).or_insert(reason);
            }
        }
    }

    /// Sends a page to one node until it is answered. Returns whether the node wants the next, or why it has failed.
    async fn deliver(&self, node: u64, request: Backup, page: &[u8]) -> Result<bool, String> {
        let start = Instant::now();
        loop {
            let reply = self.client.ask_backup_with_keys(node, request, page, TIMEOUT).await;
            let reason = match reply.map(|body| OrderReply::decode(&body)) {
                Ok(OrderReply::Adopted) => return Ok(true),
                Ok(OrderReply::Declined) => return Ok(false),
                Ok(OrderReply::Behind) => "its replica has not applied the writes yet".to_owned(),
                Err(error) => error.to_string(),
            };
            if start.elapsed() >= TIMEOUT {
                return Err(reason);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
