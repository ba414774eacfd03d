//! A connection's subscriptions to the events of a Sentinel.
//!
//! No message is queued. A subscriber remembers the masters that it was told, and gets the difference once it has read everything else.

use generation_proto::glob::Glob;
use generation_proto::keyspace::DATABASES;

use super::shared::Shared;
use crate::scan::GLOB_STEPS;
use crate::topology::Endpoint;
use crate::value::{Error, Value};

/// Channels and patterns of one connection, and the length of each in bytes.
const MAX_SUBSCRIPTIONS: usize = 32;
const MAX_NAME_BYTES: usize = 64;

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Channel,
    Pattern,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Subscriptions {
    topics: Vec<(Topic, Vec<u8>)>,
    /// By database: the leader that the client knows of.
    told: [Option<(u64, Endpoint)>; DATABASES as usize],
}

impl Subscriptions {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            topics: Vec::new(),
            told: std::array::from_fn(|database| {
                let leader = shared.leader_of_database(database as u8);
                leader.map(|(node, endpoint)| (node, endpoint.clone()))
            }),
        }
    }

    /// Whether client libraries ask a Sentinel for this. Any other name belongs to an application.
    pub(super) fn is_of_sentinel(name: &[u8]) -> bool {
        matches!(
            name,
            [b'+' | b'-', ..] | [b'[', b'+' | b'-', ..] | b"*" | b"switch-master"
        )
    }

    pub(super) const fn len(&self) -> usize {
        self.topics.len()
    }

    pub(super) fn names(&self, topic: Topic) -> Vec<Vec<u8>> {
        let of_kind = self.topics.iter().filter(|(other, _)| *other == topic);
        of_kind.map(|(_, name)| name.clone()).collect()
    }

    /// Checks that `count` more subscriptions fit, of which the longest has `len` bytes.
    pub(super) fn check_room(held: usize, count: usize, len: usize) -> Result<(), Error> {
        if held + count > MAX_SUBSCRIPTIONS || len > MAX_NAME_BYTES {
            let limit =
                format!("ERR a connection may have {MAX_SUBSCRIPTIONS} subscriptions of {MAX_NAME_BYTES} bytes");
            return Err(limit.into());
        }
        Ok(())
    }

    pub(super) fn add(&mut self, topic: Topic, name: &[u8]) {
        self.remove(topic, name);
        self.topics.push((topic, name.to_vec()));
    }

    pub(super) fn remove(&mut self, topic: Topic, name: &[u8]) {
        self.topics
            .retain(|(other, known)| (*other, &known[..]) != (topic, name));
    }

    /// The messages about the masters that have changed.
    pub(super) fn catch_up(&mut self, shared: &Shared) -> Vec<Value<'static>> {
        let mut events = Vec::new();
        for (database, told) in (0..).zip(&mut self.told) {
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
        let messages = events.iter().flat_map(|(channel, text)| self.messages(channel, text));
        messages.collect()
    }

    fn messages(&self, channel: &str, text: &str) -> Vec<Value<'static>> {
        let message = |(topic, name): &(Topic, Vec<u8>)| {
            let mut parts = match topic {
                Topic::Channel => (name == channel.as_bytes()).then(|| vec![Value::bulk("message")])?,
                Topic::Pattern => {
                    let mut steps = GLOB_STEPS;
                    let matches = Glob::new(name).ok()?.matches(channel.as_bytes(), &mut steps).ok()?;
                    matches.then(|| vec![Value::bulk("pmessage"), Value::bulk(&name[..])])?
                }
            };
            parts.extend([channel, text].map(Value::bulk));
            Some(Value::Push(parts))
        };
        self.topics.iter().filter_map(message).collect()
    }
}
