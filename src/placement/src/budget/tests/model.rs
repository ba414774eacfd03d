//! The whole protocol in a model of a cluster, whose messages are lost, repeated and late, and whose leaders are deposed unaware.
//!
//! Raft is reduced to what the protocol relies on. Only the leader of a group's last term commits entries or is confirmed. A new leader
//! inherits the committed entries and some of the others, and applies them later.

use super::*;

const NODES: u64 = 3;
const NODE_BYTES: u64 = 64 * MIB;

/// By shard: the nodes of its replicas.
const HOLDERS: [[u64; 2]; 3] = [[0, 1], [1, 2], [2, 0]];

const SEEDS: u64 = 10_000;
const TICKS: usize = 40;

/// The most events between two ticks. The others are late.
const EVENTS_PER_TICK: usize = 40;

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % bound
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

/// A request to confirm the leadership of a shard, or of the coordinator if `shard` is `None`.
#[derive(Clone, Copy)]
struct Request {
    shard: Option<usize>,
    tenure: Tenure,
}

/// Something that happens at a node.
#[derive(Clone)]
enum Event {
    /// A message of that node arrives.
    Message(u64, Message),
    /// A majority answers a request.
    Confirm(Request),
    /// The node learns of that answer.
    Confirmed(Request, bool),
    /// The node tries to commit the next entry of that shard.
    Commit(usize),
}

/// A shard's Raft group.
struct Group {
    term: Term,
    /// The budget that each entry sets.
    log: Vec<u64>,
    /// The position of the last committed entry.
    committed: usize,
    /// What the shard's writes would like to store.
    wanted_bytes: u64,
}

/// What a node knows of a shard.
struct Replica {
    budget: ShardBudget,
    /// The term that it believes to lead in.
    term: Option<Term>,
    applied_bytes: u64,
    /// The budgets that it has been ordered in this term, until it has applied them.
    ordered: Vec<u64>,
}

struct Node {
    cx: PollContext,
    coordinator: Coordinator,
    known: KnownCoordinator,
    replicas: Vec<Replica>,
    /// Until then, the messages that it sends are lost.
    muted_until_ms: u64,
}

struct Model {
    random: Random,
    now_ms: u64,
    /// The last term of the group that elects the coordinator.
    term: Term,
    groups: Vec<Group>,
    nodes: Vec<Node>,
    /// Each with its time and its node.
    events: Vec<(u64, u64, Event)>,
    /// The committed entries that have raised a budget.
    raises: u64,
}

impl Model {
    fn new(seed: u64) -> Self {
        let topology = Topology {
            nodes: (0..NODES).map(|node| (node, NODE_BYTES)).collect(),
            shards: HOLDERS.map(Vec::from).into(),
            ..Topology::default()
        };
        let group = |_| Group {
            term: Term::default(),
            log: vec![NODE_BYTES / 2],
            committed: 0,
            wanted_bytes: 0,
        };
        let replica = |_| Replica {
            budget: ShardBudget::default(),
            term: None,
            applied_bytes: NODE_BYTES / 2,
            ordered: Vec::new(),
        };
        let node = |id: u64| {
            let mut coordinator = Coordinator::default();
            coordinator.set_topology(Some(topology.clone()), (0..NODES).collect());
            Node {
                cx: context(id),
                coordinator,
                known: KnownCoordinator::default(),
                replicas: HOLDERS.map(replica).into(),
                muted_until_ms: 0,
            }
        };
        let mut model = Self {
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            now_ms: 0,
            term: Term::default(),
            groups: HOLDERS.map(group).into(),
            nodes: (0..NODES).map(node).collect(),
            events: Vec::new(),
            raises: 0,
        };
        model.elect_coordinator();
        (0..HOLDERS.len()).for_each(|shard| model.elect_leader(shard));
        model
    }

    /// Earlier coordinators are not notified.
    fn elect_coordinator(&mut self) {
        self.term.number += 1;
        let node = self.random.below(NODES);
        self.nodes[node as usize].coordinator.set_term(Some(self.term));
    }

    /// Earlier leaders are not notified.
    fn elect_leader(&mut self, shard: usize) {
        let group = &mut self.groups[shard];
        group.term.number += 1;
        let uncommitted = group.log.len() - group.committed;
        let len = group.committed + 1 + self.random.below(uncommitted as u64) as usize;
        group.log.truncate(len);
        let node = HOLDERS[shard][self.random.below(2) as usize];
        let replica = &mut self.nodes[node as usize].replicas[shard];
        replica.term = Some(group.term);
        replica.ordered.clear();
        self.schedule(node, Event::Commit(shard));
    }

    /// Most events happen at once, and some many seconds later.
    fn schedule(&mut self, node: u64, event: Event) {
        let delay_ms = match self.random.below(10) {
            0 => self.random.below(12_000),
            1 => self.random.below(1_000),
            _ => 0,
        };
        self.events.push((self.now_ms + delay_ms, node, event));
    }

    fn tick(&mut self) {
        self.now_ms += 100 + self.random.below(900);
        let shard = self.random.below(HOLDERS.len() as u64) as usize;
        let node = self.random.below(NODES) as usize;
        match self.random.below(20) {
            0 | 1 => self.elect_coordinator(),
            2 | 3 => self.elect_leader(shard),
            4 => self.nodes[node].muted_until_ms = self.now_ms + self.random.below(8_000),
            5..=14 => self.groups[shard].wanted_bytes = self.random.below(2) * self.random.below(NODE_BYTES),
            _ => {}
        }
        (0..NODES).for_each(|node| self.poll(node, true));
        for _ in 0..EVENTS_PER_TICK {
            let Some(position) = self.events.iter().position(|(at_ms, ..)| *at_ms <= self.now_ms) else {
                break;
            };
            let (_, node, event) = self.events.swap_remove(position);
            self.handle(node, event);
            self.poll(node, false);
        }
    }

    fn handle(&mut self, id: u64, event: Event) {
        let node = &mut self.nodes[id as usize];
        match event {
            Event::Message(from, Message::Reports(ballot, reports)) => {
                node.coordinator.handle_reports(from, ballot, reports, self.now_ms);
            }
            Event::Message(_, Message::Notice(ballot, notice)) => {
                if node.known.handle_notice(ballot, self.now_ms) {
                    for order in notice.orders {
                        let shard = usize::from(order.shard);
                        let action = self.nodes[id as usize].replicas[shard].budget.handle_order(order);
                        self.perform(id, Some(shard), action);
                    }
                }
            }
            Event::Confirm(request) => {
                let term = request.shard.map_or(self.term, |shard| self.groups[shard].term);
                let is_confirmed = term == request.tenure.term && self.random.percent(95);
                if let Some(shard) = request.shard.filter(|_| is_confirmed) {
                    while self.commit(id, shard) {}
                }
                self.schedule(id, Event::Confirmed(request, is_confirmed));
            }
            Event::Confirmed(Request { shard, tenure }, is_confirmed) => match shard {
                Some(shard) => node.replicas[shard].budget.handle_confirmation(tenure, is_confirmed),
                None => node.coordinator.handle_confirmation(tenure, is_confirmed),
            },
            Event::Commit(shard) => {
                if self.commit(id, shard) {
                    self.schedule(id, Event::Commit(shard));
                }
            }
        }
    }

    /// Commits and applies a shard's next entry if `node` is its last leader, and checks the budgets. Returns whether more are left.
    fn commit(&mut self, node: u64, shard: usize) -> bool {
        let group = &mut self.groups[shard];
        let replica = &mut self.nodes[node as usize].replicas[shard];
        if replica.term != Some(group.term) {
            return false;
        }
        let before_bytes = group.log[group.committed];
        group.committed = (group.committed + 1).min(group.log.len() - 1);
        replica.applied_bytes = group.log[group.committed];
        self.raises += u64::from(replica.applied_bytes > before_bytes);
        let left = group.log.len() - 1 - group.committed;
        replica.ordered.drain(..replica.ordered.len().saturating_sub(left));
        for node in 0..NODES {
            let held = self
                .groups
                .iter()
                .zip(HOLDERS)
                .filter(|(_, holders)| holders.contains(&node));
            let bytes: u64 = held.map(|(group, _)| group.log[group.committed]).sum();
            assert!(bytes <= NODE_BYTES, "node {node} is overcommitted: {bytes} bytes");
        }
        left > 0
    }

    /// Does what a node's driver does in one turn.
    fn poll(&mut self, id: u64, is_periodic: bool) {
        let node = &mut self.nodes[id as usize];
        node.cx.now_ms = self.now_ms;
        node.cx.is_periodic = is_periodic;
        let actions = node.coordinator.poll(&mut node.cx, &|_| true);
        self.perform(id, None, actions);
        for (shard, holders) in HOLDERS.iter().enumerate().filter(|(_, holders)| holders.contains(&id)) {
            let node = &mut self.nodes[id as usize];
            let replica = &mut node.replicas[shard];
            replica.budget.set_term(replica.term);
            let Some(coordinator) = node.known.ballot() else { return };
            if replica.budget.can_report() {
                let wanted_bytes = self.groups[shard].wanted_bytes;
                let budget_bytes = replica.ordered.last().copied().unwrap_or(replica.applied_bytes);
                let used_bytes = wanted_bytes.min(replica.applied_bytes);
                let usage = Usage {
                    ceiling_bytes: replica.ordered.iter().copied().fold(replica.applied_bytes, u64::max),
                    waiting_bytes: wanted_bytes - used_bytes,
                    ..idle(budget_bytes, used_bytes)
                };
                replica.budget.set_usage(shard as u16, usage, holders.into());
            }
            let action = replica.budget.poll(&mut node.cx, coordinator);
            self.perform(id, Some(shard), action);
        }
    }

    fn perform(&mut self, id: u64, shard: Option<usize>, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            match action {
                Action::Send { .. } if self.now_ms < self.nodes[id as usize].muted_until_ms => {}
                Action::Send { to, message, .. } => {
                    if self.random.percent(10) {
                        self.schedule(to, Event::Message(id, message.clone()));
                    }
                    if self.random.percent(90) {
                        self.schedule(to, Event::Message(id, message));
                    }
                }
                Action::ConfirmLeadership(tenure) => self.schedule(id, Event::Confirm(Request { shard, tenure })),
                Action::SetBudget(order) => {
                    let shard = usize::from(order.shard);
                    let replica = &mut self.nodes[id as usize].replicas[shard];
                    replica.ordered.push(order.budget_bytes);
                    if replica.term == Some(self.groups[shard].term) {
                        self.groups[shard].log.push(order.budget_bytes);
                        self.schedule(id, Event::Commit(shard));
                    }
                }
            }
        }
    }
}

#[test]
fn no_node_is_overcommitted_whatever_happens_to_messages_and_leaders() {
    let mut raises = 0;
    for seed in 0..SEEDS {
        let run = std::panic::catch_unwind(|| {
            let mut model = Model::new(seed);
            (0..TICKS).for_each(|_| model.tick());
            model.raises
        });
        raises += run.unwrap_or_else(|_| panic!("seed {seed} fails"));
    }
    assert!(raises > SEEDS, "only {raises} budgets were raised");
}

generation_mutants::planted! {
    no_node_is_overcommitted_whatever_happens_to_messages_and_leaders: OrdersUnconfirmed | ReportUnconfirmed | EarlierOrderAccepted,
}
