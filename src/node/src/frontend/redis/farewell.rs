//! Each core of a node that stops in order tells the other nodes that it has no messages left to send. A node that has heard so from all
//! cores keeps its subscribers when that node goes down.
//!
//! A node without records, such as one that restarts to take its cache's shard count, has published nothing. Only its core 0 has peers,
//! and speaks for all cores.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::ids::PeerId;
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, Liveness, Peers};

use super::envelope::Envelope;
use crate::shard::group::GroupContext;

/// For how long a farewell holds while its node is up. A core does not always see that a node has restarted.
const LIFETIME: Duration = Duration::from_secs(10);

/// For how long a core may see the same restart again, because it learns of it both directly and through core 0.
const ECHO: Duration = Duration::from_secs(3);

/// The farewell of this core.
#[derive(Debug)]
pub(crate) struct Farewell {
    /// How long a stop waits for a node to confirm.
    timeout: Duration,
    /// The nodes that have yet to confirm it; `None` until it is sent.
    unconfirmed: Option<Rc<Cell<usize>>>,
}

impl Farewell {
    pub(crate) const fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            unconfirmed: None,
        }
    }

    pub(crate) const fn is_sent(&self) -> bool {
        self.unconfirmed.is_some()
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.unconfirmed.as_ref().is_some_and(|count| count.get() == 0)
    }

    /// Sends it to the nodes that are up. Those that are `behind` have missed messages of this core.
    pub(crate) fn send(
        &mut self,
        (context, peers): (Option<&GroupContext>, &Peers),
        (core, cores): (CoreId, CoreId),
        behind: &BTreeSet<u64>,
        now: Instant,
    ) {
        let unconfirmed = self.unconfirmed.insert(Rc::default());
        let Some(context) = context else {
            return;
        };
        let view = context.views.get();
        let (receivers, request): (Vec<PeerId>, &[u8]) = if view.members.is_empty() {
            let contacts = peers.contacts().into_iter();
            let first_cores = contacts.map(|contact| PeerId {
                node: contact.node,
                core: 0,
            });
            (first_cores.collect(), &[])
        } else {
            let counterparts = view.members.iter().map(|(&node, member)| PeerId {
                node,
                core: core % member.cores,
            });
            let is_reached = |to: &PeerId| to.node != context.node && peers.is_alive(to.node);
            (counterparts.filter(is_reached).collect(), &cores.to_le_bytes())
        };
        for to in receivers {
            let envelope = Envelope {
                has_missed: behind.contains(&to.node),
                is_for_all_cores: true,
                is_farewell: true,
                ..Envelope::default()
            };
            let payload = envelope.wrap(request);
            let call = peers.call(to, CONTROLLER, Kind::Broadcast.code(), payload, now + self.timeout);
            let unconfirmed = Rc::clone(unconfirmed);
            let ready = Rc::clone(&context.ready);
            unconfirmed.update(|count| count + 1);
            context.shards.spawn(async move {
                // A node that does not get it closes its subscribers.
                let _ = call.await;
                unconfirmed.update(|count| count - 1);
                ready.wake();
            });
        }
    }
}

#[derive(Debug)]
struct Departure {
    /// The cores that have yet to say farewell.
    missing: BTreeSet<CoreId>,
    /// `None` while the node is down.
    until: Option<Instant>,
    /// Another process has taken its place.
    has_restarted: bool,
}

/// The farewells of other nodes.
#[derive(Debug, Default)]
pub(super) struct Departures(BTreeMap<u64, Departure>);

impl Departures {
    pub(super) fn add(&mut self, from: PeerId, cores: CoreId, now: Instant) {
        let fresh = || Departure {
            missing: (0..cores).collect(),
            until: Some(now + LIFETIME),
            has_restarted: false,
        };
        let departure = self.0.entry(from.node).or_insert_with(fresh);
        // A core says it once, so this is another process.
        if !departure.missing.contains(&from.core) {
            *departure = fresh();
        }
        departure.missing.remove(&from.core);
    }

    /// Follows a node's state. Returns whether it has left nothing unsent.
    pub(super) fn note(&mut self, node: u64, change: Liveness, now: Instant) -> bool {
        let Some(departure) = self.0.get_mut(&node) else {
            return false;
        };
        let is_whole = departure.missing.is_empty();
        match (change, departure.has_restarted) {
            (Liveness::Up, false) => departure.until = Some(now + LIFETIME),
            (Liveness::Down, false) => departure.until = None,
            (Liveness::Restarted, false) => (departure.until, departure.has_restarted) = (Some(now + ECHO), true),
            (Liveness::Up | Liveness::Restarted, true) => {}
            (Liveness::Down, true) => {
                self.0.remove(&node);
                return false;
            }
        }
        is_whole
    }

    pub(super) fn tick(&mut self, is_member: impl Fn(u64) -> bool, now: Instant) {
        self.0
            .retain(|node, departure| departure.until.map_or_else(|| is_member(*node), |until| until > now));
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn a_farewell_of_all_cores_excuses_one_process() {
        use Liveness::{Down, Restarted, Up};
        let mut departures = Departures::default();
        let now = test_origin();
        departures.add(PeerId { node: 3, core: 0 }, 2, now);
        assert!(!departures.note(3, Down, now));
        departures.add(PeerId { node: 3, core: 1 }, 2, now);
        let excused = [Down, Restarted, Restarted, Up, Restarted, Down].map(|change| departures.note(3, change, now));
        assert_eq!(excused, [true, true, true, true, true, false]);
    }
}
