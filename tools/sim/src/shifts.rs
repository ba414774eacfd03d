//! Redis clients that shift between nodes in phases, and the check that leaders follow them (`affinity`).
//!
//! They use keys of their own, which are not in the history. In a judged phase a shard changes its leader at most once, and after the
//! phase's settling time every shard is led where it should be.

use std::time::Duration;

use generation_proto::{Map, SlotTable};

use crate::check::Violation;
use crate::dice::Dice;
use crate::resp::{RespConnection, encode};
use crate::sim::{Replicas, Sim};

/// Time between two pipelines, and between two looks at the leaders.
const BEAT: Duration = Duration::from_millis(100);

/// Pairs of a write and a read for each shard in a beat.
const PAIRS: usize = 3;

/// How long a connection may leave a pipeline unanswered before it is replaced.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Where the clients send their requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// To this node, which should then lead every shard that it has a replica of.
    Node(usize),
    /// To the first three nodes in equal parts. With this and the following, leaders should be where they were before the first phase.
    Spread,
    /// To each of the first three nodes in turn, for a second.
    Rotating,
    /// Nowhere.
    Idle,
}

/// A period in which the clients do the same.
#[derive(Debug, Clone, Copy)]
pub struct Phase {
    /// When it begins.
    pub from: Duration,
    /// When it ends.
    pub until: Duration,
    /// Where requests go.
    pub entry: Entry,
    /// How long leaders may take to settle; `None`: faults move them too, so they are not judged.
    pub settles_in: Option<Duration>,
}

#[derive(Debug)]
struct Link {
    connection: RespConnection,
    unanswered: usize,
    sent_at: Duration,
}

/// The clients, and what they have seen of the leaders.
#[derive(Debug)]
pub(crate) struct Shifts {
    phases: Vec<Phase>,
    client: usize,
    cores: u16,
    dice: Dice,
    /// By node.
    links: Vec<Option<Link>>,
    /// By shard, one for each pair: pipelined commands on one key would be joined into one request.
    keys: Vec<Vec<String>>,
    next_beat: Duration,
    /// By shard: its leader before the first phase, and its latest.
    placed: Vec<Option<usize>>,
    leaders: Vec<Option<usize>>,
    /// By shard: when its leader changed last.
    changed_at: Vec<Duration>,
    pub(crate) violation: Option<Violation>,
    /// Looks at a shard that should have settled.
    pub(crate) judged: u64,
}

impl Shifts {
    pub(crate) fn new(sim: &mut Sim, phases: &[Phase], (nodes, cores, shards): (usize, u16, u16), seed: u64) -> Self {
        let slots = SlotTable::new(&Map::even_ranges(shards), shards.into()).expect("even ranges cover the slots");
        let keys_of = |shard| {
            let keys = (0..u32::MAX).map(|number| format!("shifting-{number}"));
            let own = keys.filter(|key| slots.shard_of(key.as_bytes()) == shard);
            own.take(PAIRS).collect()
        };
        Self {
            phases: phases.to_vec(),
            client: sim.client(generation_quic::Limits::default()),
            cores,
            dice: Dice::new(seed),
            links: (0..nodes).map(|_| None).collect(),
            keys: (0..shards).map(keys_of).collect(),
            next_beat: Duration::ZERO,
            placed: vec![None; shards.into()],
            leaders: vec![None; shards.into()],
            changed_at: vec![Duration::ZERO; shards.into()],
            violation: None,
            judged: 0,
        }
    }

    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        let elapsed = sim.elapsed();
        if elapsed < self.next_beat {
            return;
        }
        let Some(&phase) = self.phases.iter().find(|phase| elapsed < phase.until) else {
            return;
        };
        self.next_beat = elapsed + BEAT;
        sim.wake_at(sim.now() + BEAT);
        for shard in 0..self.keys.len() {
            self.observe(sim, shard, &phase);
        }
        if elapsed < phase.from {
            return self.placed.clone_from(&self.leaders);
        }
        match phase.entry {
            Entry::Node(node) => self.send(sim, node, PAIRS),
            Entry::Spread => (0..3).for_each(|node| self.send(sim, node, PAIRS / 3)),
            Entry::Rotating => self.send(sim, elapsed.as_secs() as usize % 3, PAIRS),
            Entry::Idle => {}
        }
    }

    fn send(&mut self, sim: &mut Sim, node: usize, pairs: usize) {
        let elapsed = sim.elapsed();
        let slot = &mut self.links[node];
        if let Some(link) = slot {
            link.unanswered -= std::iter::from_fn(|| link.connection.reply(sim)).count();
        }
        let is_lost = |link: &mut Link| {
            link.connection.is_closed(sim) || (link.unanswered > 0 && link.sent_at + TIMEOUT <= elapsed)
        };
        if let Some(link) = slot.take_if(is_lost) {
            link.connection.close(sim, true);
        }
        let link = match slot {
            Some(link) if link.unanswered > 0 => return,
            Some(link) => link,
            None => {
                let core = self.dice.below(self.cores.into()) as u16;
                slot.insert(Link {
                    connection: RespConnection::open(sim, self.client, node, core),
                    unanswered: 1,
                    sent_at: elapsed,
                })
            }
        };
        let pair = |key: &String| [encode(&["SET", key, "v"]), encode(&["GET", key])].concat();
        let keys = self.keys.iter().flat_map(|keys| &keys[..pairs]);
        link.connection.write(sim, keys.flat_map(pair).collect::<Vec<u8>>());
        link.unanswered += 2 * pairs * self.keys.len();
        link.sent_at = elapsed;
    }

    /// Notes a shard's leader, and judges it.
    fn observe(&mut self, sim: &Sim, shard: usize, phase: &Phase) {
        let elapsed = sim.elapsed();
        let status_on = |node| {
            let mut replicas = sim
                .replicas(node)
                .into_iter()
                .flat_map(|core| Replicas::replicas(&core));
            let (_, replica) = replicas.find(|(number, _)| usize::from(*number) == shard)?;
            Some(replica.status())
        };
        let claims = (0..self.links.len()).filter_map(|node| {
            let status = status_on(node).filter(|status| status.leads)?;
            Some((status.term, node))
        });
        let leader = claims.max().map(|(_, node)| node);
        let mut has_flapped = false;
        if leader.is_some() && std::mem::replace(&mut self.leaders[shard], leader) != leader {
            has_flapped = std::mem::replace(&mut self.changed_at[shard], elapsed) >= phase.from;
        }
        let Some(settles_in) = phase.settles_in else { return };
        let expected = match phase.entry {
            // Without a replica there, the shard stays or returns to its place, depending on the time.
            Entry::Node(node) => status_on(node).map(|_| node),
            Entry::Spread | Entry::Rotating | Entry::Idle => self.placed[shard],
        };
        let is_due = elapsed >= phase.from + settles_in && expected.is_some();
        self.judged += u64::from(is_due);
        let fault = if has_flapped {
            "has changed its leader twice in one phase".to_owned()
        } else if is_due && leader != expected {
            format!("is led by {leader:?} instead of {expected:?}")
        } else {
            return;
        };
        self.violation.get_or_insert_with(|| Violation {
            property: "affinity",
            what: format!("at {elapsed:?}, in {phase:?}: shard {shard} {fault}"),
        });
    }
}
