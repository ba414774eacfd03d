//! The masters of a Sentinel, and its events.
//!
//! None is queued. A subscriber remembers the masters that it was told, and gets the difference once it has read everything else.
//!
//! Any node may have been named as the master of what is not an unsharded database. So the loss of any node switches all those names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_proto::keyspace::DATABASES;

use super::shared::Shared;
use crate::topology::Endpoint;

/// For how long a node is down before its clients are sent on. A node that is cut off takes about so long to notice that.
const DOWN_FOR: Duration = Duration::from_millis(500);

/// An event's channel and text.
type Event = (&'static str, String);

/// What a subscriber has been told.
#[derive(Debug)]
pub(super) struct Masters {
    /// By database.
    leaders: [Option<(u64, Endpoint)>; DATABASES as usize],
    /// The other nodes that it may be connected to, each with since when it is down.
    nodes: BTreeMap<u64, (Endpoint, Option<Instant>)>,
    /// The names that clients had asked for when it subscribed.
    names: Vec<Arc<str>>,
}

impl Masters {
    pub(super) fn new(shared: &Shared) -> Self {
        let mut masters = Self {
            leaders: std::array::from_fn(|database| {
                let leader = shared.leader_of_database(database as u8);
                leader.map(|(node, endpoint)| (node, endpoint.clone()))
            }),
            nodes: BTreeMap::new(),
            names: shared.config.board.master_names(),
        };
        masters.follow_nodes(shared);
        masters
    }

    /// The events about the masters that have changed.
    pub(super) fn catch_up(&mut self, shared: &Shared) -> Vec<Event> {
        if shared.discovery.is_cut_off() {
            self.nodes.values_mut().for_each(|(_, since)| *since = None);
            return Vec::new();
        }
        let mut events = self.follow_leaders(shared);
        events.extend(self.follow_nodes(shared));
        events
    }

    fn follow_nodes(&mut self, shared: &Shared) -> Vec<Event> {
        for (node, endpoints) in shared.discovery.others() {
            if self
                .nodes
                .get(&node)
                .is_none_or(|(known, since)| *known != endpoints.standalone || since.is_some())
            {
                self.nodes.insert(node, (endpoints.standalone.clone(), None));
            }
        }
        let lost = self.nodes.extract_if(.., |node, (_, since)| {
            !shared.discovery.is_up(*node) && *since.get_or_insert(shared.now) + DOWN_FOR <= shared.now
        });
        let mut events = Vec::new();
        for (_, (old, _)) in lost {
            let asked = self.names.iter().cloned().chain(shared.config.board.master_names());
            let (configured, mut seen) = (shared.config.master_names.iter().cloned(), BTreeSet::new());
            let mut names: Vec<_> = asked
                .chain(configured.chain(master_names(shared)).map(Arc::from))
                .collect();
            names.retain(|name| seen.insert(Arc::clone(name)));
            let is_unsharded = |name: &str| {
                database_of(name.as_bytes())
                    .and_then(|database| shared.home_shard(database))
                    .is_some()
            };
            let new = &shared.discovery.any_leader().1.standalone;
            events.extend(
                names
                    .iter()
                    .filter(|name| !is_unsharded(name))
                    .map(|name| switch(name, &old, new)),
            );
        }
        events
    }

    fn follow_leaders(&mut self, shared: &Shared) -> Vec<Event> {
        let mut events = Vec::new();
        for (database, told) in (0..).zip(&mut self.leaders) {
            let Some((node, new)) = shared.leader_of_database(database) else {
                continue;
            };
            if told.as_ref().is_some_and(|(_, old)| old == new) {
                continue;
            }
            // Without a leader, a stand-in has been named.
            let (stand_in, endpoints) = shared.discovery.any_leader();
            let named = || (stand_in, endpoints.standalone.clone());
            let (former, old) = told.replace((node, new.clone())).unwrap_or_else(named);
            if former != shared.node.id && !shared.discovery.is_up(former) {
                events.push(("+sdown", format!("master db{database} {} {}", old.host, old.port)));
            }
            if old != *new {
                events.push(switch(&format!("db{database}"), &old, new));
            }
        }
        events
    }
}

/// The names that `SENTINEL MASTERS` lists.
pub(super) fn master_names(shared: &Shared) -> impl Iterator<Item = String> {
    let databases = (0..DATABASES).map(|database| format!("db{database}"));
    databases.chain(shared.config.master_names.iter().cloned())
}

/// The leader of the unsharded database that a name stands for, or else that of any shard.
pub(super) fn master<'a>(name: &[u8], shared: &'a Shared) -> (u64, &'a Endpoint) {
    let leader = database_of(name).and_then(|database| shared.leader_of_database(database));
    let (node, endpoints) = shared.discovery.any_leader();
    leader.unwrap_or((node, &endpoints.standalone))
}

fn database_of(name: &[u8]) -> Option<u8> {
    (0..DATABASES).find(|database| name == format!("db{database}").as_bytes())
}

fn switch(name: &str, old: &Endpoint, new: &Endpoint) -> Event {
    (
        "+switch-master",
        format!("{name} {} {} {} {}", old.host, old.port, new.host, new.port),
    )
}
