//! What nodes exchange by gossip, and the trait for its transport.
//!
//! Gossip carries only hints. They may be late, lost or wrong, at the cost of a redirect or a fetch of the cluster's records. No vote,
//! lease or acknowledgement depends on them.
//!
//! # Invariants
//! - Both sides keep only the latest fact of each kind per node, so nothing grows with time. A late reader sees the latest state, not the
//!   history.
//! - Facts about a node belong to one **generation** (one start) of it. A higher generation voids all hints of lower ones, and lower ones
//!   are no longer reported.
//!
//! Production uses UDP (`generation-runtime`). [`GossipHub`] is an in-process implementation for tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::types::ids::CoreId;

/// Maximum leaderships that a core announces. An omitted hint costs a redirect.
pub const MAX_LEADS_PER_CORE: usize = 1_024;

/// A shard that the announcing node leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderHint {
    /// The shard.
    pub shard: u16,
    /// The shard's epoch.
    pub epoch: u32,
    /// The term it leads in. Hints are ordered by (epoch, term).
    pub term: u64,
}

/// A node's load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// The busiest core's time spent working, in thousandths.
    pub busy_permille: u16,
    /// Used part of the memory budget, in thousandths.
    pub memory_permille: u16,
    /// Client connections.
    pub connections: u32,
}

/// A node's location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// The address for clients and peers, not for gossip.
    pub addr: SocketAddr,
    /// Its failure zone; empty if there are no zones.
    pub zone: String,
}

/// Something that a node announces about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// The complete list of shards that one of its cores leads.
    Leaders {
        /// The core.
        core: CoreId,
        /// Its leaderships, by shard. At most [`MAX_LEADS_PER_CORE`] are announced.
        leads: Vec<LeaderHint>,
    },
    /// The version of the cluster's records that it knows.
    RecordsVersion(u64),
    /// Its load.
    Load(Load),
    /// Its location.
    Place(Place),
    /// Its release.
    Release(String),
}

/// This node's input to gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    /// A fact to announce. It replaces the previous one of its kind.
    Announce(Fact),
    /// The gossip addresses of all expected nodes. Missing nodes are contacted there.
    Seeds(Vec<SocketAddr>),
}

/// A change in what is known about another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Whether it is considered alive. A generation is not alive until this says so, whatever it has announced.
    Liveness(bool),
    /// A fact that it announces.
    Announced(Fact),
}

/// A gossip event about another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The node.
    pub node: u64,
    /// The generation concerned, which increases with each start of the node.
    pub generation: u64,
    /// What has changed.
    pub change: Change,
}

/// A node's gossip. Any core may publish; one core polls. Neither blocks.
pub trait Gossip: Send + Sync {
    /// Publishes an update.
    fn publish(&self, update: Update);

    /// Appends the changes since the last call, only the latest per kind and node. It is cheap if there are none.
    fn poll(&self, events: &mut Vec<Event>);

    /// Reports its counters for the node's statistics. Names are lower case, with their unit last. The default reports none.
    fn count(&self, _tell: &mut dyn FnMut(&str, u64)) {}
}

/// Changes that have not been polled yet, only the latest per kind and node.
#[derive(Debug, Default)]
pub struct Changes {
    nodes: BTreeMap<u64, Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    generation: u64,
    alive: Option<bool>,
    leaders: BTreeMap<CoreId, Vec<LeaderHint>>,
    records_version: Option<u64>,
    load: Option<Load>,
    place: Option<Place>,
    release: Option<String>,
}

impl Changes {
    /// Adds a change, unless one of a higher generation is already queued.
    pub fn record(&mut self, event: Event) {
        let pending = self.nodes.entry(event.node).or_default();
        if event.generation < pending.generation {
            return;
        }
        if event.generation > pending.generation {
            *pending = Pending {
                generation: event.generation,
                ..Pending::default()
            };
        }
        match event.change {
            Change::Liveness(alive) => pending.alive = Some(alive),
            Change::Announced(Fact::Leaders { core, leads }) => drop(pending.leaders.insert(core, leads)),
            Change::Announced(Fact::RecordsVersion(version)) => pending.records_version = Some(version),
            Change::Announced(Fact::Load(load)) => pending.load = Some(load),
            Change::Announced(Fact::Place(place)) => pending.place = Some(place),
            Change::Announced(Fact::Release(release)) => pending.release = Some(release),
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Moves them to `events`, by node.
    pub fn drain(&mut self, events: &mut Vec<Event>) {
        for (node, pending) in std::mem::take(&mut self.nodes) {
            let Pending {
                generation,
                alive,
                leaders,
                records_version,
                load,
                place,
                release,
            } = pending;
            let leaders = leaders.into_iter().map(|(core, leads)| Fact::Leaders { core, leads });
            let facts = leaders
                .chain(records_version.map(Fact::RecordsVersion))
                .chain(load.map(Fact::Load))
                .chain(place.map(Fact::Place))
                .chain(release.map(Fact::Release));
            let changes = alive
                .map(Change::Liveness)
                .into_iter()
                .chain(facts.map(Change::Announced));
            events.extend(changes.map(|change| Event {
                node,
                generation,
                change,
            }));
        }
    }
}

/// In-process gossip for tests: updates reach all other nodes at once, in one order.
#[derive(Debug, Clone, Default)]
pub struct GossipHub {
    members: Arc<Mutex<BTreeMap<u64, Member>>>,
}

#[derive(Debug, Default)]
struct Member {
    generation: u64,
    alive: bool,
    announced: Vec<Fact>,
    pending_changes: Changes,
}

/// One node's gossip over a [`GossipHub`].
#[derive(Debug)]
pub struct HubMember {
    hub: GossipHub,
    node: u64,
    generation: u64,
}

impl GossipHub {
    /// Adds a node, under a generation higher than any it had. It receives what the others have announced so far.
    pub fn join(&self, node: u64, generation: u64) -> HubMember {
        let mut members = self.members();
        let mut own = Member {
            generation,
            alive: true,
            ..Member::default()
        };
        for (&other, member) in members.iter_mut().filter(|(other, _)| **other != node) {
            let announced = |change| Event {
                node: other,
                generation: member.generation,
                change,
            };
            own.pending_changes.record(announced(Change::Liveness(member.alive)));
            for fact in &member.announced {
                own.pending_changes.record(announced(Change::Announced(fact.clone())));
            }
            member.pending_changes.record(Event {
                node,
                generation,
                change: Change::Liveness(true),
            });
        }
        members.insert(node, own);
        drop(members);
        HubMember {
            hub: self.clone(),
            node,
            generation,
        }
    }

    /// Notifies every other node of the liveness of `node`.
    pub fn set_alive(&self, node: u64, alive: bool) {
        let mut members = self.members();
        let Some(member) = members.get_mut(&node) else { return };
        member.alive = alive;
        let generation = member.generation;
        Self::notify(&mut members, node, generation, &Change::Liveness(alive));
    }

    fn notify(members: &mut BTreeMap<u64, Member>, node: u64, generation: u64, change: &Change) {
        for (_, other) in members.iter_mut().filter(|(other, _)| **other != node) {
            other.pending_changes.record(Event {
                node,
                generation,
                change: change.clone(),
            });
        }
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Member>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether two facts are of one kind, so that the later replaces the earlier.
pub fn same_kind(a: &Fact, b: &Fact) -> bool {
    match (a, b) {
        (Fact::Leaders { core: a, .. }, Fact::Leaders { core: b, .. }) => a == b,
        _ => std::mem::discriminant(a) == std::mem::discriminant(b),
    }
}

impl Gossip for HubMember {
    fn publish(&self, update: Update) {
        // Seeds are not needed, because every node reaches every other.
        let Update::Announce(fact) = update else { return };
        let mut members = self.hub.members();
        let Some(own) = members.get_mut(&self.node) else { return };
        // Ignore a superseded generation.
        if own.generation != self.generation {
            return;
        }
        own.announced.retain(|announced| !same_kind(announced, &fact));
        own.announced.push(fact.clone());
        GossipHub::notify(&mut members, self.node, self.generation, &Change::Announced(fact));
    }

    fn poll(&self, events: &mut Vec<Event>) {
        if let Some(own) = self.hub.members().get_mut(&self.node)
            && own.generation == self.generation
        {
            own.pending_changes.drain(events);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leads(core: CoreId, term: u64) -> Fact {
        let hint = LeaderHint {
            shard: core,
            epoch: 1,
            term,
        };
        Fact::Leaders {
            core,
            leads: vec![hint],
        }
    }

    fn announced(node: u64, generation: u64, fact: Fact) -> Event {
        Event {
            node,
            generation,
            change: Change::Announced(fact),
        }
    }

    fn alive(node: u64, generation: u64, alive: bool) -> Event {
        Event {
            node,
            generation,
            change: Change::Liveness(alive),
        }
    }

    fn drained(changes: &mut Changes) -> Vec<Event> {
        let mut events = Vec::new();
        changes.drain(&mut events);
        assert!(changes.is_empty());
        events
    }

    fn polled(member: &HubMember) -> Vec<Event> {
        let mut events = Vec::new();
        member.poll(&mut events);
        events
    }

    #[test]
    fn of_each_kind_the_last_change_is_kept() {
        let mut changes = Changes::default();
        changes.record(announced(2, 5, leads(0, 1)));
        changes.record(announced(2, 5, leads(1, 1)));
        changes.record(announced(2, 5, Fact::RecordsVersion(7)));
        changes.record(alive(2, 5, true));
        changes.record(announced(2, 5, leads(0, 3)));
        changes.record(announced(1, 9, Fact::RecordsVersion(8)));
        changes.record(alive(2, 5, false));
        assert_eq!(
            drained(&mut changes),
            [
                announced(1, 9, Fact::RecordsVersion(8)),
                alive(2, 5, false),
                announced(2, 5, leads(0, 3)),
                announced(2, 5, leads(1, 1)),
                announced(2, 5, Fact::RecordsVersion(7)),
            ]
        );
    }

    #[test]
    fn a_higher_generation_voids_what_waits_of_a_lower_one() {
        let mut changes = Changes::default();
        changes.record(announced(2, 5, leads(0, 1)));
        changes.record(announced(2, 6, Fact::Load(Load::default())));
        changes.record(announced(2, 5, leads(0, 2)));
        changes.record(alive(2, 5, true));
        assert_eq!(drained(&mut changes), [announced(2, 6, Fact::Load(Load::default()))]);
    }

    #[test]
    fn on_a_board_everybody_hears_everybody_and_late_comers_the_last_word() {
        let hub = GossipHub::default();
        let one = hub.join(1, 1);
        let two = hub.join(2, 1);
        assert_eq!(polled(&one), [alive(2, 1, true)]);
        one.publish(Update::Announce(leads(0, 1)));
        one.publish(Update::Announce(leads(0, 2)));
        one.publish(Update::Seeds(Vec::new()));
        assert_eq!(polled(&two), [alive(1, 1, true), announced(1, 1, leads(0, 2))]);
        assert_eq!(polled(&two), []);
        let three = hub.join(3, 4);
        assert_eq!(
            polled(&three),
            [alive(1, 1, true), announced(1, 1, leads(0, 2)), alive(2, 1, true)]
        );
        hub.set_alive(1, false);
        assert_eq!(polled(&three), [alive(1, 1, false)]);
        // The node restarts, and its former generation is ignored.
        let again = hub.join(1, 2);
        one.publish(Update::Announce(Fact::RecordsVersion(9)));
        again.publish(Update::Announce(Fact::RecordsVersion(10)));
        assert_eq!(
            polled(&three),
            [alive(1, 2, true), announced(1, 2, Fact::RecordsVersion(10))]
        );
        assert_eq!(polled(&one), []);
    }
}
