//! A Sentinel's events: the changes of the [views](super::view).
//!
//! None is queued. A subscriber remembers the nodes that it was told of, and gets the difference once it has read
//! everything else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_proto::keyspace::DATABASES;

use super::view::{Views, database_of};
use crate::topology::{Endpoint, Endpoints};

/// For how long a replica is down before its clients are sent on. A node that is cut off takes about so long to notice
/// that.
const DOWN_FOR: Duration = Duration::from_millis(500);

/// An event's channel and text.
type Event = (&'static str, String);

/// What a subscriber has been told.
#[derive(Debug)]
pub(crate) struct Masters {
    /// The master of each database.
    by_database: [(u64, Endpoints); DATABASES as usize],
    /// The other nodes, each with its address as a replica and since when it is down.
    nodes: BTreeMap<u64, (Endpoint, Option<Instant>)>,
    /// The names that clients had asked for when it subscribed.
    names: Vec<Arc<str>>,
}

impl Masters {
    pub(crate) fn new(views: Views<'_>, now: Instant) -> Self {
        let mut masters = Self {
            by_database: std::array::from_fn(|database| {
                let (node, endpoints) = views.of(database as u8).master();
                (node, endpoints.clone())
            }),
            nodes: BTreeMap::new(),
            names: views.config.shared_state.master_names(),
        };
        masters.follow_nodes(views, now);
        masters
    }

    /// The events about the masters and the replicas that have changed.
    pub(crate) fn catch_up(&mut self, views: Views<'_>, now: Instant) -> Vec<Event> {
        if views.discovery.is_cut_off() {
            self.nodes.values_mut().for_each(|(_, since)| *since = None);
            return Vec::new();
        }
        let mut events = self.follow_masters(views);
        for (channel, node, replica) in self.follow_nodes(views, now) {
            for name in self.names(views) {
                let (master, endpoints) = &self.by_database[usize::from(database_of(name.as_bytes()))];
                if *master != node {
                    events.push((channel, describe_replica(&replica, &name, &endpoints.standalone)));
                }
            }
        }
        events
    }

    fn follow_masters(&mut self, views: Views<'_>) -> Vec<Event> {
        let mut events = Vec::new();
        for database in 0..DATABASES {
            let (node, endpoints) = views.of(database).master();
            let last_announced = &mut self.by_database[usize::from(database)];
            let new = &endpoints.standalone;
            if last_announced.1.standalone == *new {
                continue;
            }
            let (former, ports) = std::mem::replace(last_announced, (node, endpoints.clone()));
            let old = &ports.standalone;
            let is_down = views.discovery.member(former).is_none();
            let names = self.names(views).into_iter();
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
    fn follow_nodes(&mut self, views: Views<'_>, now: Instant) -> Vec<(&'static str, u64, Endpoint)> {
        let mut changes = Vec::new();
        for (node, endpoints) in views.discovery.others() {
            let current = endpoints.role_or_standalone();
            if let Some((_, since)) = self.nodes.get_mut(&node).filter(|(known, _)| known == current) {
                *since = None;
            } else {
                self.nodes.insert(node, (current.clone(), None));
                changes.push(("+slave", node, current.clone()));
            }
        }
        let lost = self.nodes.extract_if(.., |node, (_, since)| {
            views.discovery.member(*node).is_none() && *since.get_or_insert(now) + DOWN_FOR <= now
        });
        changes.extend(lost.map(|(node, (endpoint, _))| ("+sdown", node, endpoint)));
        changes
    }

    /// Every name that the subscriber may use.
    fn names(&self, views: Views<'_>) -> BTreeSet<Arc<str>> {
        let asked = self
            .names
            .iter()
            .cloned()
            .chain(views.config.shared_state.master_names());
        asked.chain(views.master_names().map(Arc::from)).collect()
    }
}

/// The text of an event about a replica of the master with this name.
fn describe_replica(replica: &Endpoint, name: &str, master: &Endpoint) -> String {
    let Endpoint { host, port } = replica;
    format!("slave {replica} {host} {port} @ {name} {} {}", master.host, master.port)
}
