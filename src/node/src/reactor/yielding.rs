//! A core's part in keeping leaderships on fit nodes: it samples its disks, watches the other cores, passes fitness between core 0 and
//! the others, and follows the hand-overs of a node that yields.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::fitness::{CpuWait, DiskFault, DiskState, Fitness};
use generation_env::types::mesh::MeshMessage;
use generation_env::types::time::Reading;
use generation_env::types::view::CONTROLLER;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::replica::Replica;
use generation_raft::transport::Transport;

use crate::cluster::fitness::Assessor;
use crate::cluster::fitness::cores::{CoreWatch, WakeUp};
use crate::cluster::fitness::disk::DiskWatch;
use crate::cluster::fitness::starvation::WaitMeter;
use crate::cluster::leadership::Leadership;
use crate::service::Service;
use crate::shard::group::GroupContext;

/// The assessor, on core 0.
pub(super) type SharedAssessor = Option<Rc<RefCell<Assessor>>>;

/// See the module.
pub(super) struct Yielding {
    context: Rc<GroupContext>,
    assessor: SharedAssessor,
    /// The disks under the shards' journal and the controller's.
    watches: [DiskWatch; 2],
    /// The state that core 0 knows.
    reported: DiskState,
    cores: CoreWatch,
    waits: WaitMeter,
}

impl Yielding {
    pub(super) fn new(context: Rc<GroupContext>, assessor: SharedAssessor, cores: CoreWatch) -> Self {
        Self {
            context,
            assessor,
            watches: Default::default(),
            reported: DiskState::default(),
            cores,
            waits: WaitMeter::default(),
        }
    }

    /// Samples this core's disks and the other cores, and on core 0 assesses the nodes. Call it periodically.
    pub(super) fn tick(&mut self, service: &mut Service, now: Instant, is_stopping: bool) {
        let [of_shards, of_controller] = &mut self.watches;
        // A write is submitted and its end is seen between turns, so an overloaded core would take its own work for the disk's.
        let core_delay = 3 * self.context.beat.longest_turn(now);
        let mut state = of_shards.observe(now, self.context.shards.sample_disk(now, core_delay));
        if let Some(controller) = &self.context.controller {
            let mut sample = controller.group.shards.sample_disk(now, core_delay);
            // The journals have their files already, so they may not notice for a long time.
            sample.is_full |= controller.group.records_lack_space();
            state.fault = state.fault.max(of_controller.observe(now, sample).fault);
        }
        if std::mem::replace(&mut self.reported, state) != state {
            if self.assessor.is_some() {
                self.set_disk(self.context.core, state);
            } else {
                service.post(0, MeshMessage::Disk(state));
            }
        }
        self.watch_cores(now);
        self.assess(service, now, is_stopping);
    }

    /// Sets the time until the next tick.
    pub(super) fn set_period(&self, period: Duration) {
        if let Some(assessor) = &self.assessor {
            assessor.borrow_mut().set_period(period);
        }
    }

    /// Takes in how long this core has waited for a processor since its tick was due.
    pub(super) fn note_wait(&mut self, service: &mut Service, now: Instant, wait: Duration) {
        match self.waits.observe(now, wait) {
            Some(level) if self.assessor.is_some() => self.set_cpu_wait(self.context.core, level),
            Some(level) => service.post(0, MeshMessage::CpuWait(level)),
            None => {}
        }
    }

    /// Records how long a core waits for a processor, on core 0.
    pub(super) fn set_cpu_wait(&self, core: CoreId, wait: CpuWait) {
        if let Some(assessor) = &self.assessor {
            assessor.borrow_mut().set_cpu_wait(core, wait);
        }
    }

    fn watch_cores(&mut self, now: Instant) {
        for wake_up in self.cores.observe(now) {
            self.wake_shards_of(wake_up);
        }
        match &self.assessor {
            Some(assessor) => assessor.borrow_mut().watch_cores(&self.cores, now),
            None => self.context.leadership.set_stuck_core(self.cores.has_fault(now)),
        }
    }

    /// Wakes the other replicas of a stuck core's groups. Those of an idle group watch only this node, so they would never hold an election.
    fn wake_shards_of(&self, WakeUp { core, is_first }: WakeUp) {
        if is_first {
            tracing::error!(
                core,
                "a core is stuck; other nodes take over its shards. Restart the node if this lasts"
            );
        }
        if active(Mutant::StuckCoreKeepsShards) {
            return;
        }
        let context = &self.context;
        let view = self.context.views.get();
        let shards = (0..view.targets.len() as u16).filter(|shard| context.assignment.core(*shard) == core);
        for shard in shards.chain((core == 0).then_some(CONTROLLER)) {
            context
                .quiescer
                .wake_elsewhere(shard, view.targets(shard).iter().copied(), 0);
        }
    }

    /// Has the other cores stop watching this one, whose loop has ended.
    pub(super) fn end(&self) {
        self.cores.end();
    }

    /// Compares this node's clock with those of the other `nodes`, on core 0. The next assessment has the result.
    pub(super) fn compare_clocks(&self, nodes: impl FnOnce() -> usize, now: Instant, reading: &Reading) {
        if let Some(assessor) = &self.assessor {
            assessor.borrow_mut().compare_clocks(nodes(), now, reading);
        }
    }

    /// Records the state of a core's disk, on core 0.
    pub(super) fn set_disk(&self, core: CoreId, state: DiskState) {
        if let Some(assessor) = &self.assessor {
            assessor.borrow_mut().set_disk(core, state);
        }
    }

    /// When [`Yielding::poll`] is due, at the latest.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.assessor.as_ref()?.borrow().next_deadline()
    }

    /// Assesses the nodes if that cannot wait for the next tick.
    pub(super) fn poll(&self, service: &mut Service, now: Instant, is_stopping: bool) {
        let assessor = self.assessor.as_ref();
        if assessor.is_some_and(|assessor| assessor.borrow().is_due(now)) {
            self.assess(service, now, is_stopping);
        }
    }

    /// Assesses the nodes, on core 0, and passes a change on to all cores.
    pub(super) fn assess(&self, service: &mut Service, now: Instant, is_stopping: bool) {
        let Some(assessor) = &self.assessor else { return };
        let fitness = assessor.borrow_mut().assess(now, is_stopping);
        let leadership = &self.context.leadership;
        if fitness == *leadership.fitness() {
            return;
        }
        log_changes(self.context.node, &leadership.fitness(), &fitness);
        if let Some(controller) = &self.context.controller {
            controller.survey.set_fitness(fitness.clone());
        }
        service.broadcast(|| MeshMessage::Fitness(Box::new(fitness.clone())));
        leadership.set_fitness(fitness);
    }

    /// Starts a transfer of the controller's leadership, if this node has it and yields. The controller's own task may be waiting for the disk.
    pub(super) fn hand_over_controller(&self, now: Instant) {
        let leadership = &self.context.leadership;
        let transport = &self.context.transport;
        let Some(controller) = self.context.controller.as_ref().filter(|_| leadership.yields()) else {
            return;
        };
        let Some(replica) = controller.group.replica().filter(|replica| !replica.is_handing_over()) else {
            return;
        };
        let target = replica
            .transfer_target(|place| leadership.is_fit(place.node))
            .or_else(|| {
                replica.transfer_target(|place| transport.is_alive(place.node) && leadership.may_succeed(place.node))
            });
        if let Some(target) = target {
            controller.group.quiescer.asked(CONTROLLER, now);
            controller.group.shards.spawn(async move {
                // It fails only if the replica has stopped.
                let _ = replica.hand_over(target).await;
            });
        }
    }

    /// Whether every leadership of this core that another node could take is known to have been taken.
    pub(super) fn has_handed_over(&self) -> bool {
        let leadership = &self.context.leadership;
        let transport = &self.context.transport;
        let controller = self.context.controller.as_ref();
        let mut replicas = self.context.shards.replicas().into_iter();
        !replicas.any(|(_, replica)| awaits_successor(&replica, leadership, transport))
            && !controller
                .and_then(|controller| controller.group.replica())
                .is_some_and(|replica| awaits_successor(&replica, leadership, transport))
    }
}

fn awaits_successor(replica: &Replica, leadership: &Leadership, transport: &Transport) -> bool {
    let members = replica.members();
    let others = members.voters.iter().filter(|id| **id != replica.config().id);
    let mut nodes = others.filter_map(|id| Some(members.all.get(id)?.node));
    (replica.leads() || replica.is_changing_leader())
        && replica.has_quorum(|node| transport.is_alive(node))
        && nodes.any(|node| transport.is_alive(node) && leadership.may_succeed(node))
}

fn log_changes(node: u64, before: &Fitness, after: &Fitness) {
    if after.disk != before.disk {
        log_disk(after.disk);
    }
    if after.is_lossy != before.is_lossy {
        log_links(after.is_lossy);
    }
    if after.is_starved != before.is_starved {
        log_cpu(after.is_starved);
    }
    if before.has_stuck_core && !after.has_stuck_core {
        tracing::info!("all cores run; this node is eligible for leadership again");
    }
    let skew_ms = after.clocks.skew_ms;
    match (before.clocks.wrong.contains(&node), after.clocks.wrong.contains(&node)) {
        (false, true) => tracing::error!(
            skew_ms,
            "this node's clock is out of sync, so it will not lead any shard: check its time synchronisation"
        ),
        (true, false) => tracing::info!(
            skew_ms,
            "this node's clock is back in sync; it is eligible for leadership again"
        ),
        _ => {}
    }
    let is_undecided = |fitness: &Fitness| fitness.clocks.wrong.is_empty() && !fitness.clocks.declining.is_empty();
    if !is_undecided(before) && is_undecided(after) {
        tracing::warn!(
            skew_ms,
            "the known clocks disagree and none has a majority; expiry follows the earliest. Check their time synchronisation"
        );
    }
}

fn log_disk(fault: Option<DiskFault>) {
    let what = match fault {
        None => return tracing::info!("the disk has recovered; this node is eligible for leadership again"),
        Some(DiskFault::Slow) => "is much slower than those of the other nodes",
        Some(DiskFault::Full) => "is full",
        Some(DiskFault::Hung) => "does not complete writes",
        Some(DiskFault::Failed) => "has failed",
    };
    tracing::warn!("the disk {what}; this node hands its leaderships over to any node that can take them");
}

fn log_links(is_lossy: bool) {
    if is_lossy {
        tracing::warn!("this node's links lose packets; it hands its leaderships over to any node that can take them");
    } else {
        tracing::info!("the links have recovered; this node is eligible for leadership again");
    }
}

fn log_cpu(is_starved: bool) {
    if is_starved {
        tracing::warn!(
            "this node waits for a processor much of the time; it hands its leaderships over to any node that can take them"
        );
    } else {
        tracing::info!("this node gets its CPU time; it is eligible for leadership again");
    }
}
