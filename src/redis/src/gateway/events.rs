//! A Sentinel's events: the changes of the [views](super::view).
//!
//! None is queued. A subscriber remembers the nodes that it was told of, and gets the difference once it has read
//! everything else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_proto::keyspace::DATABASES;

use super::shared::Shared;
use super::view::{View, database_of, master_names};
use crate::topology::{Endpoint, Endpoints};

/// For how long a replica is down before its clients are sent on. A node that is cut off takes about so long to notice
/// that.
const DOWN_FOR: Duration = Duration::from_millis(500);

/// An event's channel and text.
type Event = (&'static str, String);

/// What a subscriber has been told.
#[derive(Debug)]
pub(super) struct Masters {
    /// The master of each database.
    by_database: [(u64, Endpoints); DATABASES as usize],
    /// The other nodes, each with its address as a replica and since when it is down.
    nodes: BTreeMap<u64, (Endpoint, Option<Instant>)>,
    /// The names that clients had asked for when it subscribed.
    names: Vec<Arc<str>>,
}

impl Masters {
    pub(super) fn new(shared: &Shared) -> Self {
        let mut masters = Self {
            by_database: std::array::from_fn(|database| {
                let (node, endpoints) = View::of(database as u8, shared).master();
                (node, endpoints.clone())
            }),
            nodes: BTreeMap::new(),
            names: shared.config.board.master_names(),
        };
        masters.follow_nodes(shared);
        masters
    }

    /// The events about the masters and the replicas that have changed.
    pub(super) fn catch_up(&mut self, shared: &Shared) -> Vec<Event> {
        if shared.discovery.is_cut_off() {
            self.nodes.values_mut().for_each(|(_, since)| *since = None);
            return Vec::new();
        }
        let mut events = self.follow_masters(shared);
        for (channel, node, replica) in self.follow_nodes(shared) {
            for name in self.names(shared) {
                let (master, endpoints) = &self.by_database[usize::from(database_of(name.as_bytes()))];
                if *master != node {
                    events.push((channel, describe_replica(&replica, &name, &endpoints.standalone)));
                }
            }
        }
        events
    }

    fn follow_masters(&mut self, shared: &Shared) -> Vec<Event> {
        let mut events = Vec::new();
        for database in 0..DATABASES {
            let (node, endpoints) = View::of(database, shared).master();
            let (told, new) = (&mut self.by_database[usize::from(database)], &endpoints.standalone);
            if told.1.standalone == *new {
                continue;
            }
            let (former, ports) = std::mem::replace(told, (node, endpoints.clone()));
            let (old, is_down) = (&ports.standalone, shared.discovery.member(former).is_none());
            let names = self.names(shared).into_iter();
            for name in names.filter(|name| database_of(name.as_bytes()) == database) {
                if is_down {
                    events.push(("+sdown", format!("master {name} {} {}", old.host, old.port)));
                }
                let text = format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port);
                events.push(("+switch-master", text));
                // Clients may read from it since it was a replica, and it had no such event while it was the master.
                if is_down && !self.nodes.contains_key(&former) {
                    events.push(("+sdown", describe_replica(ports.role_or_standalone(), &name, new)));
                }
            }
        }
        events
    }

    /// Returns the nodes that have come or gone, each after the channel of its event.
    fn follow_nodes(&mut self, shared: &Shared) -> Vec<(&'static str, u64, Endpoint)> {
        let mut changes = Vec::new();
        for (node, endpoints) in shared.discovery.others() {
            let current = endpoints.role_or_standalone();
            if let Some((_, since)) = self.nodes.get_mut(&node).filter(|(known, _)| known == current) {
                *since = None;
            } else {
                self.nodes.insert(node, (current.clone(), None));
                changes.push(("+slave", node, current.clone()));
            }
        }
        let lost = self.nodes.extract_if(.., |node, (_, since)| {
            shared.discovery.member(*node).is_none() && *since.get_or_insert(shared.now) + DOWN_FOR <= shared.now
        });
        changes.extend(lost.map(|(node, (endpoint, _))| ("+sdown", node, endpoint)));
        changes
    }

    /// Every name that the subscriber may use.
    fn names(&self, shared: &Shared) -> BTreeSet<Arc<str>> {
        let asked = self.names.iter().cloned().chain(shared.config.board.master_names());
        asked.chain(master_names(shared).map(Arc::from)).collect()
    }
}

/// The text of an event about a replica of the master with this name.
fn describe_replica(replica: &Endpoint, name: &str, master: &Endpoint) -> String {
    let Endpoint { host, port } = replica;
    format!("slave {replica} {host} {port} @ {name} {} {}", master.host, master.port)
}
