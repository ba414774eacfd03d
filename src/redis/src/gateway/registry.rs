//! The subscriptions of one core, by connection and by name. No other core or node knows them: every message is offered to all.

use std::collections::BTreeMap;
use std::rc::Rc;

use generation_proto::glob::Glob;

use super::backlog::Held;
use super::calls::ConnectionId;
use crate::value::Error;

/// Subscriptions of one connection, and patterns of one identity. Every pattern is tried on every message.
const MAX_SUBSCRIPTIONS: usize = 1 << 18;
const MAX_PATTERNS: usize = 4_096;

/// The memory of a subscription beside its name, and of each byte of a pattern.
const SUBSCRIPTION_BYTES: usize = 320;
const PATTERN_BYTES: usize = 48;

/// The steps that matching may take for each byte of a channel.
const STEPS_PER_BYTE: usize = 32;

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Channel,
    Pattern,
    ShardChannel,
}

impl Topic {
    pub(super) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];
}

/// What a subscription may receive, as a bit for each database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Reach {
    /// Messages that were published there.
    pub(super) messages: u16,
    /// Keyspace notifications.
    pub(super) notifications: u16,
}

impl Reach {
    pub(super) const fn union(self, other: Self) -> Self {
        Self {
            messages: self.messages | other.messages,
            notifications: self.notifications | other.notifications,
        }
    }
}

/// The subscribers of one name.
#[derive(Debug)]
pub(super) struct Audience {
    glob: Option<Glob>,
    pub(super) members: BTreeMap<ConnectionId, Reach>,
}

/// One connection's subscriptions.
#[derive(Debug)]
pub(super) struct Subscriber {
    identity: Rc<str>,
    /// By topic.
    names: [BTreeMap<Rc<[u8]>, Reach>; 3],
    /// All that they have reached since the first.
    pub(super) reach: Reach,
    /// Their memory.
    pub(super) bytes: usize,
}

impl Subscriber {
    pub(super) const fn names(&self, topic: Topic) -> &BTreeMap<Rc<[u8]>, Reach> {
        &self.names[topic as usize]
    }

    fn len(&self) -> usize {
        self.names.iter().map(BTreeMap::len).sum()
    }
}

/// How a channel is subscribed to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Match<'a> {
    Channel,
    Pattern(&'a [u8]),
    /// A pattern is too expensive to tell.
    Unknown,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Registry {
    subscribers: BTreeMap<ConnectionId, Subscriber>,
    /// By topic.
    audiences: [BTreeMap<Rc<[u8]>, Audience>; 3],
    /// By identity.
    patterns: BTreeMap<Rc<str>, usize>,
    held: Held,
}

impl Registry {
    /// The memory of the messages that subscribers have not been sent.
    pub(super) const fn held(&self) -> &Held {
        &self.held
    }

    pub(super) const fn subscribers(&self) -> &BTreeMap<ConnectionId, Subscriber> {
        &self.subscribers
    }

    pub(super) const fn audiences(&self, topic: Topic) -> &BTreeMap<Rc<[u8]>, Audience> {
        &self.audiences[topic as usize]
    }

    /// How many subscriptions of a topic a connection has.
    pub(super) fn count(&self, id: ConnectionId, topic: Topic) -> usize {
        self.subscribers.get(&id).map_or(0, |own| own.names(topic).len())
    }

    /// Checks that so many more subscriptions fit.
    pub(super) fn check_room(&self, id: ConnectionId, identity: &str, topic: Topic, count: usize) -> Result<(), Error> {
        let own = self.subscribers.get(&id);
        if own.map_or(0, Subscriber::len) + count > MAX_SUBSCRIPTIONS {
            return Err(format!("ERR a connection may have {MAX_SUBSCRIPTIONS} subscriptions").into());
        }
        let patterns = self.patterns.get(own.map_or(identity, |own| &own.identity));
        if topic == Topic::Pattern && patterns.unwrap_or(&0) + count > MAX_PATTERNS {
            return Err(format!("ERR an identity may subscribe to {MAX_PATTERNS} patterns on each core").into());
        }
        Ok(())
    }

    pub(super) fn add(&mut self, (id, identity): (ConnectionId, &Rc<str>), topic: Topic, name: &[u8], reach: Reach) {
        let own = self.subscribers.entry(id).or_insert_with(|| Subscriber {
            identity: Rc::clone(identity),
            names: Default::default(),
            reach,
            bytes: 0,
        });
        let (name, is_pattern) = (Rc::<[u8]>::from(name), topic == Topic::Pattern);
        own.reach = own.reach.union(reach);
        if own.names[topic as usize].insert(Rc::clone(&name), reach).is_none() {
            own.bytes += cost(topic, &name);
            if is_pattern {
                *self.patterns.entry(Rc::clone(&own.identity)).or_default() += 1;
            }
        }
        let audience = self.audiences[topic as usize]
            .entry(name)
            .or_insert_with_key(|name| Audience {
                glob: is_pattern.then(|| Glob::new(name).ok()).flatten(),
                members: BTreeMap::new(),
            });
        audience.members.insert(id, reach);
    }

    pub(super) fn remove(&mut self, id: ConnectionId, topic: Topic, name: &[u8]) {
        let Some(own) = self.subscribers.get_mut(&id) else {
            return;
        };
        if own.names[topic as usize].remove(name).is_none() {
            return;
        }
        own.bytes -= cost(topic, name);
        if let (Topic::Pattern, Some(count)) = (topic, self.patterns.get_mut(&own.identity)) {
            *count -= 1;
            if *count == 0 {
                self.patterns.remove(&own.identity);
            }
        }
        if own.len() == 0 {
            self.subscribers.remove(&id);
        }
        let audiences = &mut self.audiences[topic as usize];
        if let Some(audience) = audiences.get_mut(name) {
            audience.members.remove(&id);
            if audience.members.is_empty() {
                audiences.remove(name);
            }
        }
    }

    /// A connection's names of one topic.
    pub(super) fn names(&self, id: ConnectionId, topic: Topic) -> Vec<Rc<[u8]>> {
        let own = self.subscribers.get(&id).into_iter();
        own.flat_map(|own| own.names(topic).keys().cloned()).collect()
    }

    /// Ends all subscriptions of a connection.
    pub(super) fn forget(&mut self, id: ConnectionId) {
        for topic in Topic::ALL {
            for name in self.names(id, topic) {
                self.remove(id, topic, &name);
            }
        }
    }

    /// The subscribers of a channel.
    pub(super) fn matching<'a>(
        &'a self,
        channel: &'a [u8],
        is_sharded: bool,
    ) -> impl Iterator<Item = (Match<'a>, &'a Audience)> {
        let topic = if is_sharded {
            Topic::ShardChannel
        } else {
            Topic::Channel
        };
        let exact = self
            .audiences(topic)
            .get(channel)
            .map(|audience| (Match::Channel, audience));
        let patterns = self.audiences(Topic::Pattern).iter().take_while(move |_| !is_sharded);
        exact.into_iter().chain(patterns.filter_map(move |(pattern, audience)| {
            let mut steps = STEPS_PER_BYTE * (channel.len() + 1);
            match audience.glob.as_ref()?.matches(channel, &mut steps) {
                Ok(is_match) => is_match.then_some((Match::Pattern(pattern), audience)),
                Err(_) => Some((Match::Unknown, audience)),
            }
        }))
    }
}

fn cost(topic: Topic, name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + name.len() * if topic == Topic::Pattern { PATTERN_BYTES } else { 2 }
}
