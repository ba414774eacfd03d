//! The subscriptions of one core, by connection and by name. No other core or node knows them: every message is offered to all.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::backlog::Held;
use super::patterns::{Pattern, Patterns, SEARCH_STEPS};
use crate::scheduler::ConnectionId;
use crate::value::Error;

/// Subscriptions of one connection, and patterns of one identity.
const MAX_SUBSCRIPTIONS: usize = 1 << 18;
const MAX_PATTERNS: usize = 4_096;

/// The memory of a subscription beside its name, and of each byte of a pattern.
const SUBSCRIPTION_BYTES: usize = 320;
const PATTERN_BYTES: usize = 48;

/// The steps that matching may take for each byte of a channel.
const STEPS_PER_BYTE: usize = 32;

/// The steps that all patterns of one identity may take for one message.
const STEPS_PER_IDENTITY: usize = 1 << 20;

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    Channel,
    Pattern,
    ShardChannel,
}

impl Topic {
    pub(crate) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];
}

/// What a subscription may receive, as a bit for each database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    /// Messages that were published there.
    pub(crate) messages: u16,
    /// The same, if their channels have one of the subscriber's prefixes.
    pub(crate) partial: u16,
    /// Keyspace notifications. Where `partial` has the bit, only those whose keys have such a prefix.
    pub(crate) notifications: u16,
    /// Those among them that it has asked for by their channels. It is refused or closed if this node cannot give all.
    pub(crate) required: u16,
    /// It gets those only of the shards whose master this node is.
    pub(crate) is_per_master: bool,
}

impl Reach {
    pub(crate) const fn union(self, other: Self) -> Self {
        Self {
            messages: self.messages | other.messages,
            notifications: self.notifications | other.notifications,
            required: self.required | other.required,
            partial: self.partial | other.partial,
            is_per_master: self.is_per_master || other.is_per_master,
        }
    }

    /// The databases of which it may receive anything.
    pub(crate) const fn databases(self) -> u16 {
        self.messages | self.partial | self.notifications
    }
}

/// Where a message comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source<'a> {
    Channel,
    ShardChannel,
    /// A keyspace event. `is_own`: this node announces its shard to Redis Cluster clients.
    Change {
        is_own: bool,
        key: &'a [u8],
    },
    /// A Sentinel's event, which needs no permission.
    Sentinel,
}

/// A message as far as it decides who gets it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offer<'a> {
    pub(crate) database: u8,
    pub(crate) channel: &'a [u8],
    pub(crate) source: Source<'a>,
}

/// The subscribers of one name.
#[derive(Debug, Default)]
pub(crate) struct Audience {
    pub(crate) members: BTreeMap<ConnectionId, Reach>,
}

/// One connection's subscriptions.
#[derive(Debug)]
pub(crate) struct Subscriber {
    identity: Rc<str>,
    /// By topic.
    names: [BTreeMap<Rc<[u8]>, Reach>; 3],
    /// All that they have reached since the first.
    pub(crate) reach: Reach,
    /// For [`Reach::partial`]: the prefixes that it may watch, each with its databases.
    prefixes: Vec<(u16, Vec<u8>)>,
    /// Their memory.
    pub(crate) bytes: usize,
}

impl Subscriber {
    pub(crate) const fn names(&self, topic: Topic) -> &BTreeMap<Rc<[u8]>, Reach> {
        &self.names[topic as usize]
    }

    fn len(&self) -> usize {
        self.names.iter().map(BTreeMap::len).sum()
    }
}

/// How a channel is subscribed to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Match<'a> {
    Channel,
    Pattern(&'a [u8]),
    /// A pattern is too expensive to tell.
    Unknown,
}

/// The subscriptions of a core, indexed by connection and by name.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    subscribers: BTreeMap<ConnectionId, Subscriber>,
    /// By topic.
    audiences: [BTreeMap<Rc<[u8]>, Audience>; 3],
    /// The names of the audiences of patterns.
    patterns: Patterns,
    /// By identity.
    pattern_counts: BTreeMap<Rc<str>, usize>,
    held: Held,
    /// At least the databases whose keyspace notifications have subscribers, a bit for each.
    notified: u16,
}

impl Registry {
    pub(crate) const fn notified(&self) -> u16 {
        self.notified
    }

    /// Forgets the databases whose keyspace notifications have lost their subscribers.
    pub(crate) fn review(&mut self) {
        if self.notified != 0 {
            self.notified = self
                .subscribers
                .values()
                .fold(0, |all, subscriber| all | subscriber.reach.notifications);
        }
    }

    /// Replaces the prefixes that a subscriber may watch.
    pub(crate) fn set_prefixes(&mut self, id: ConnectionId, prefixes: Vec<(u16, Vec<u8>)>) {
        let size = |prefixes: &[(u16, Vec<u8>)]| {
            prefixes
                .iter()
                .map(|(_, prefix)| PATTERN_BYTES + prefix.len())
                .sum::<usize>()
        };
        if let Some(own) = self.subscribers.get_mut(&id) {
            own.bytes = own.bytes + size(&prefixes) - size(&own.prefixes);
            own.prefixes = prefixes;
        }
    }

    /// The memory of the messages that subscribers have not been sent.
    pub(crate) const fn held(&self) -> &Held {
        &self.held
    }

    pub(crate) const fn subscribers(&self) -> &BTreeMap<ConnectionId, Subscriber> {
        &self.subscribers
    }

    pub(crate) const fn audiences(&self, topic: Topic) -> &BTreeMap<Rc<[u8]>, Audience> {
        &self.audiences[topic as usize]
    }

    /// How many subscriptions of a topic a connection has.
    pub(crate) fn count(&self, id: ConnectionId, topic: Topic) -> usize {
        self.subscribers.get(&id).map_or(0, |own| own.names(topic).len())
    }

    /// Checks that so many more subscriptions fit.
    pub(crate) fn check_room(&self, id: ConnectionId, identity: &str, topic: Topic, count: usize) -> Result<(), Error> {
        let own = self.subscribers.get(&id);
        if own.map_or(0, Subscriber::len) + count > MAX_SUBSCRIPTIONS {
            return Err(format!("ERR a connection may have {MAX_SUBSCRIPTIONS} subscriptions").into());
        }
        let patterns = self.pattern_counts.get(own.map_or(identity, |own| &own.identity));
        if topic == Topic::Pattern && patterns.unwrap_or(&0) + count > MAX_PATTERNS {
            return Err(format!("ERR an identity may subscribe to {MAX_PATTERNS} patterns on each core").into());
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, (id, identity): (ConnectionId, &Rc<str>), topic: Topic, name: &[u8], reach: Reach) {
        let own = self.subscribers.entry(id).or_insert_with(|| Subscriber {
            identity: Rc::clone(identity),
            names: Default::default(),
            reach,
            prefixes: Vec::new(),
            bytes: 0,
        });
        let name = Rc::<[u8]>::from(name);
        let is_pattern = topic == Topic::Pattern;
        own.reach = own.reach.union(reach);
        self.notified |= reach.notifications;
        if own.names[topic as usize].insert(Rc::clone(&name), reach).is_none() {
            own.bytes += cost(topic, &name);
            if is_pattern {
                *self.pattern_counts.entry(Rc::clone(&own.identity)).or_default() += 1;
            }
        }
        let audience = self.audiences[topic as usize].entry(name).or_insert_with_key(|name| {
            if is_pattern {
                self.patterns.insert(name);
            }
            Audience::default()
        });
        audience.members.insert(id, reach);
    }

    pub(crate) fn remove(&mut self, id: ConnectionId, topic: Topic, name: &[u8]) {
        let Some(own) = self.subscribers.get_mut(&id) else {
            return;
        };
        if own.names[topic as usize].remove(name).is_none() {
            return;
        }
        own.bytes -= cost(topic, name);
        if let (Topic::Pattern, Some(count)) = (topic, self.pattern_counts.get_mut(&own.identity)) {
            *count -= 1;
            if *count == 0 {
                self.pattern_counts.remove(&own.identity);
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
                if topic == Topic::Pattern {
                    self.patterns.remove(name);
                }
            }
        }
    }

    /// A connection's names of one topic.
    pub(crate) fn names(&self, id: ConnectionId, topic: Topic) -> Vec<Rc<[u8]>> {
        let own = self.subscribers.get(&id).into_iter();
        own.flat_map(|own| own.names(topic).keys().cloned()).collect()
    }

    /// Ends all subscriptions of a connection.
    pub(crate) fn forget(&mut self, id: ConnectionId) {
        for topic in Topic::ALL {
            for name in self.names(id, topic) {
                self.remove(id, topic, &name);
            }
        }
    }

    /// The names that match a message: its channel, and then the patterns in the order of their bytes. Adds the steps that finding them
    /// has taken to `work`.
    pub(crate) fn matching(&self, offer: Offer<'_>, work: &mut usize) -> Vec<(Match<'_>, &Audience)> {
        let channel = offer.channel;
        let is_sharded = offer.source == Source::ShardChannel;
        let exact = self
            .audiences(if is_sharded {
                Topic::ShardChannel
            } else {
                Topic::Channel
            })
            .get(channel);
        let mut found = Vec::from_iter(exact.map(|audience| (Match::Channel, audience)));
        if is_sharded {
            return found;
        }
        let mut spent = BTreeMap::<&str, usize>::new();
        for Pattern { name, glob, .. } in self.patterns.candidates(channel, work) {
            let audience = &self.audiences(Topic::Pattern)[name];
            *work += SEARCH_STEPS;
            // The first identity that can afford it pays.
            let mut identities = self
                .reached(audience, offer)
                .map(|id| &*self.subscribers[&id].identity)
                .peekable();
            if identities.peek().is_none() {
                continue;
            }
            let Some(payer) =
                identities.find(|identity| spent.get(identity).is_none_or(|steps| *steps < STEPS_PER_IDENTITY))
            else {
                found.push((Match::Unknown, audience));
                continue;
            };
            let allowed = STEPS_PER_BYTE * (channel.len() + 1);
            let mut steps = allowed;
            match glob.matches(channel, &mut steps) {
                Ok(false) => {}
                Ok(true) => found.push((Match::Pattern(name), audience)),
                Err(_) => found.push((Match::Unknown, audience)),
            }
            *spent.entry(payer).or_default() += allowed - steps;
            *work += allowed - steps;
        }
        found
    }

    /// The subscribers of a name that may get a message.
    pub(crate) fn reached<'a>(
        &'a self,
        audience: &'a Audience,
        offer: Offer<'a>,
    ) -> impl Iterator<Item = ConnectionId> {
        let bit = 1 << offer.database;
        let has_prefix = move |id, name: &[u8]| {
            let mut prefixes = self.subscribers[id].prefixes.iter();
            prefixes.any(|(databases, prefix)| databases & bit != 0 && name.starts_with(prefix))
        };
        let members = audience.members.iter().filter(move |(id, reach)| match offer.source {
            Source::Channel | Source::ShardChannel => {
                reach.messages & bit != 0 || (reach.partial & bit != 0 && has_prefix(*id, offer.channel))
            }
            Source::Change { is_own, key } => {
                reach.notifications & bit != 0
                    && (is_own || !reach.is_per_master)
                    && (reach.partial & bit == 0 || has_prefix(*id, key))
            }
            Source::Sentinel => true,
        });
        members.map(|(id, _)| *id)
    }
}

fn cost(topic: Topic, name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + name.len() * if topic == Topic::Pattern { PATTERN_BYTES } else { 2 }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use generation_proto::glob::Glob;
    use generation_proto::splitmix;

    use super::*;

    fn subscribe(registry: &mut Registry, id: ConnectionId, pattern: &[u8]) {
        let reach = Reach {
            messages: 1,
            ..Reach::default()
        };
        registry.add((id, &id.to_string().into()), Topic::Pattern, pattern, reach);
    }

    /// The deliveries of a message in their order, each with its pattern. `None` stands for one that was too expensive.
    fn deliveries<'r>(registry: &'r Registry, channel: &[u8]) -> Vec<(Option<&'r [u8]>, ConnectionId)> {
        let offer = Offer {
            database: 0,
            channel,
            source: Source::Channel,
        };
        let mut all = Vec::new();
        for (found, audience) in registry.matching(offer, &mut 0) {
            let name = if let Match::Pattern(name) = found {
                Some(name)
            } else {
                None
            };
            all.extend(registry.reached(audience, offer).map(|id| (name, id)));
        }
        all
    }

    fn below(state: &mut u64, bound: usize) -> usize {
        (splitmix::next(state) % bound as u64) as usize
    }

    /// Joins one to six of the parts.
    fn text(state: &mut u64, parts: &[&[u8]]) -> Vec<u8> {
        let count = 1 + below(state, 6);
        let chosen = (0..count).map(|_| parts[below(state, parts.len())]);
        chosen.flatten().copied().collect()
    }

    #[test]
    fn the_index_finds_what_trying_each_pattern_finds() {
        let split = |parts: &'static [u8]| parts.split(|byte| *byte == b' ').collect::<Vec<_>>();
        let of_channels = split(b"a a b b ab * ? [ ] \\ \xff longer-than-one-piece");
        let of_patterns =
            split(b"a b ab \xff longer-than-one-piece * * * * ? \\* \\? \\[ \\a \\ [ab] [^a] [a-c] [*] [\\]] [ ]");
        let mut delivered = 0;
        for seed in 0..8 {
            let state = &mut { seed };
            let mut registry = Registry::default();
            let mut model = BTreeMap::<Vec<u8>, (Glob, BTreeSet<ConnectionId>)>::new();
            for _ in 0..1_000 {
                let id = below(state, 3);
                if below(state, 4) == 0 && !model.is_empty() {
                    let at = below(state, model.len());
                    let (name, (_, members)) = model.iter_mut().nth(at).unwrap();
                    for id in members.extract_if(id.., |_| true) {
                        registry.remove(id, Topic::Pattern, name);
                    }
                } else {
                    let star = &b"*"[..below(state, 2)];
                    let name = [star, &text(state, &of_patterns), &star[..below(state, star.len() + 1)]].concat();
                    subscribe(&mut registry, id, &name);
                    let glob = Glob::new(&name).unwrap();
                    model.entry(name).or_insert((glob, BTreeSet::new())).1.insert(id);
                }
                if below(state, 4) == 0 {
                    let channel = text(state, &of_channels);
                    let expected: Vec<_> = model
                        .iter()
                        .filter(|(_, (glob, _))| glob.matches(&channel, &mut { usize::MAX }).unwrap())
                        .flat_map(|(name, (_, members))| members.iter().map(|id| (Some(&name[..]), *id)))
                        .collect();
                    let shown = channel.escape_ascii();
                    assert_eq!(deliveries(&registry, &channel), expected, "seed {seed}, {shown}");
                    delivered += expected.len();
                }
            }
            for id in 0..3 {
                registry.forget(id);
            }
            assert!(registry.patterns.candidates(b"ab", &mut 0).is_empty());
        }
        assert!(delivered > 10_000, "{delivered}");
    }

    #[test]
    fn an_identity_pays_only_for_the_patterns_that_its_index_cannot_rule_out() {
        let mut registry = Registry::default();
        for number in 0..2_000 {
            subscribe(&mut registry, 0, format!("*[{number}]*").as_bytes());
            subscribe(&mut registry, 1, format!("*a{number}*").as_bytes());
        }
        subscribe(&mut registry, 1, b"small:*b*");
        let mut all = deliveries(&registry, format!("small:{}", "b".repeat(1_000)).as_bytes());
        all.dedup();
        assert_eq!(all, [(None, 0), (Some(&b"small:*b*"[..]), 1)]);
    }
}
