//! The events of a Sentinel.
//!
//! None is queued. A subscriber remembers the masters that it was told, and gets the difference once it has read everything else.

use generation_proto::keyspace::DATABASES;

use super::shared::Shared;
use crate::topology::Endpoint;

/// By database: the leader that a subscriber knows of.
#[derive(Debug)]
pub(super) struct Masters([Option<(u64, Endpoint)>; DATABASES as usize]);

impl Masters {
    pub(super) fn new(shared: &Shared) -> Self {
        Self(std::array::from_fn(|database| {
            let leader = shared.leader_of_database(database as u8);
            leader.map(|(node, endpoint)| (node, endpoint.clone()))
        }))
    }

    /// The channels and the texts of the events about the masters that have changed.
    pub(super) fn catch_up(&mut self, shared: &Shared) -> Vec<(&'static str, String)> {
        let mut events = Vec::new();
        for (database, told) in (0..).zip(&mut self.0) {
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
            if former != shared.node.id && shared.discovery.others().all(|(other, _)| other != former) {
                events.push(("+sdown", format!("master db{database} {} {}", old.host, old.port)));
            }
            if old != *new {
                let text = format!("db{database} {} {} {} {}", old.host, old.port, new.host, new.port);
                events.push(("+switch-master", text));
            }
        }
        events
    }
}
