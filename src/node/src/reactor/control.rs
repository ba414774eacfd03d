//! The control plane of a replicated core: it carries records, settings, leader hints and clock verdicts between the controller on core 0,
//! the other cores and the service.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_env::types::config::CoreConfig;
use generation_env::types::gossip::LeaderHint;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::{Agreed, MeshMessage, PeerLiveness};
use generation_env::types::time::{Reading, Verdict};
use generation_env::types::view::View;
use generation_env::{CoreId, Env};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Peers;
use generation_placement::cluster::splits::Splits;
use generation_placement::cluster::{Cluster, cache};

use super::ticker::Tick;
use super::yielding::{SharedAssessor, Yielding};
use crate::cluster::controller::persisted;
use crate::cluster::fitness::cores::CoreWatch;
use crate::service::Service;
use crate::shard::balancer::Balancer;
use crate::shard::group::GroupContext;
use crate::shard::upkeep::Upkeep;

/// The nodes that this one monitors itself; `None`: all. Without gossip nobody else would report the others' liveness.
pub(super) fn neighbours(
    config: &CoreConfig,
    view: &View,
    replica_peers: impl Iterator<Item = u64>,
) -> Option<BTreeSet<u64>> {
    config.gossip.as_ref()?;
    let mut near = view.neighbours(config.node, config.peers.limits.mesh_nodes)?;
    near.extend(replica_peers);
    Some(near)
}

/// See the module.
pub(super) struct Control {
    env: Env,
    config: CoreConfig,
    peers: Peers,
    context: Rc<GroupContext>,
    upkeep: Upkeep,
    yielding: Yielding,
    balancer: Balancer,
    /// Version of the records that the other cores were sent. Their persisted copies may be older than core 0's.
    broadcast_version: u64,
    /// The newest records, while they are being persisted.
    persisting: Rc<RefCell<Option<Arc<Cluster>>>>,
    hints: Vec<(LeaderHint, PeerId)>,
    /// What core 0 has learned of its peers while it rejoined a cache, before the other cores knew of them.
    early_liveness: BTreeMap<u64, PeerLiveness>,
    /// Core 0 knows that this core's journal has failed.
    has_reported_failure: bool,
}

impl Control {
    pub(super) fn new(
        env: Env,
        config: CoreConfig,
        peers: Peers,
        context: Rc<GroupContext>,
        upkeep: Upkeep,
        assessor: SharedAssessor,
    ) -> Self {
        let cores = CoreWatch::new((env.core(), env.cores()), config.ticks.clone());
        Self {
            yielding: Yielding::new(Rc::clone(&context), assessor, cores),
            env,
            config,
            peers,
            context,
            upkeep,
            balancer: Balancer::default(),
            broadcast_version: 0,
            persisting: Rc::default(),
            hints: Vec::new(),
            early_liveness: BTreeMap::new(),
            has_reported_failure: false,
        }
    }

    pub(super) fn context(&self) -> &GroupContext {
        &self.context
    }

    /// Gives the service the current view.
    pub(super) fn show_view(&self, service: &mut Service) {
        let view = self.context.views.get();
        if view.managed {
            service.set_view(&view);
        }
    }

    /// Serves only administrators until core 0 has a policy that the controller has confirmed. A node outside a cluster has none to lack.
    pub(super) fn doubt_policy(&self, service: &mut Service) {
        if self.context.views.with(|view| view.version == 0) || active(Mutant::OutdatedPolicyTrusted) {
            return;
        }
        service.doubt_policy();
        if let Some(controller) = &self.context.controller {
            tracing::warn!(
                "the stored access policy may be outdated; serving administrators only until it is confirmed"
            );
            controller.doubt_policy();
        }
    }

    /// Applies the controller's newer records and the node's lease, and sends them to the other cores.
    pub(super) fn poll_controller(&mut self, service: &mut Service) {
        self.poll_records(service);
        let Some(controller) = &self.context.controller else {
            return;
        };
        if controller.survey.policy_notices.is_due() {
            self.follow_policy(service, self.env.now());
        }
        // The other cores get the lease behind the records that it requires.
        if let Some(until) = controller.leasing.as_ref().and_then(|leasing| leasing.take()) {
            service.broadcast(|| MeshMessage::Leased(until));
            self.context.views.extend_lease(until);
        }
    }

    /// Gives all cores a newer access policy, and then tells them whether a peer has announced a still newer one.
    fn follow_policy(&self, service: &mut Service, now: Instant) {
        let Some(controller) = &self.context.controller else {
            return;
        };
        if let Some(cluster) = controller.poll_policy(now) {
            service.broadcast(|| MeshMessage::Policy(Arc::clone(&cluster)));
            service.set_policy(&cluster);
        }
        if let Some(is_behind) = controller.survey.policy_notices.poll() {
            if is_behind {
                tracing::info!("a peer has a newer access policy; serving administrators only until this node has it");
            }
            service.broadcast(|| MeshMessage::PolicyBehind(is_behind));
            service.set_policy_behind(is_behind);
        }
    }

    fn poll_records(&mut self, service: &mut Service) {
        let controller = self.context.controller.as_ref();
        if controller.is_some_and(|controller| controller.rollback.take_replaced()) {
            self.broadcast_version = 0;
        }
        let Some(cluster) = controller.and_then(|controller| controller.group.newer(self.broadcast_version)) else {
            return;
        };
        self.broadcast_version = cluster.version();
        service.broadcast(|| MeshMessage::Cluster(Arc::clone(&cluster)));
        for liveness in std::mem::take(&mut self.early_liveness).into_values() {
            service.broadcast(|| MeshMessage::Peer(liveness));
        }
        self.set_cluster(service, &cluster);
    }

    /// Notes a change of a peer's liveness that the other cores were sent. They ignore it until they have records.
    pub(super) fn note_liveness(&mut self, liveness: PeerLiveness) {
        if self.broadcast_version == 0 && self.config.is_cache() {
            self.early_liveness.insert(liveness.node, liveness);
        }
    }

    /// Handles a message of another core. Returns new settings, which the caller applies.
    pub(super) fn receive(&self, service: &mut Service, from: CoreId, message: MeshMessage) -> Option<Agreed> {
        let context = &self.context;
        match message {
            MeshMessage::Agreed(agreed) => {
                context.agreement.set(&agreed);
                context.shards.dormancy().disturb();
                return Some(*agreed);
            }
            MeshMessage::Cluster(cluster) => {
                self.set_cluster(service, &cluster);
                self.persist(cluster);
            }
            MeshMessage::Leased(until) => context.views.extend_lease(until),
            MeshMessage::Policy(cluster) => service.set_policy(&cluster),
            MeshMessage::PolicyBehind(is_behind) => service.set_policy_behind(is_behind),
            MeshMessage::Disk(state) => self.yielding.set_disk(from, state),
            MeshMessage::CpuWait(wait) => self.yielding.set_cpu_wait(from, wait),
            MeshMessage::Fitness(fitness) => context.leadership.set_fitness(*fitness),
            MeshMessage::Removed(is_removed) => service.set_removed(is_removed),
            MeshMessage::Failed => context
                .controller
                .iter()
                .for_each(|controller| controller.survey.note_failure()),
            MeshMessage::Assigned(shard, core) => context.assignment.set(shard, core),
            MeshMessage::AssignedElsewhere(node, shard, core) => {
                context.views.learn(node, shard, core);
            }
            MeshMessage::Relocation(relocation) => context.relocator.receive(from, relocation),
            MeshMessage::Split(ticket, shard, payload) => context.splitter.receive(from, ticket, shard, payload),
            // `Held` belongs to start-up. The reactor and the service take the rest.
            _ => {}
        }
        None
    }

    /// Begins a tick: follows the cluster's format and settings, and has the replicas compared. Returns new settings, which the caller applies.
    pub(super) fn tick_agreement(&mut self, service: &mut Service, now: Instant, tick: Tick) -> Option<Agreed> {
        let dormancy = self.context.shards.dormancy();
        dormancy.tick(tick.elapsed);
        if let Some((controller, elapsed)) = self.context.controller.as_ref().zip(tick.round) {
            controller.group.shards.dormancy().tick(elapsed);
        }
        let agreed = self.upkeep.tick(&self.context, &self.peers, now)?;
        service.broadcast(|| MeshMessage::Agreed(Box::new(agreed)));
        self.context.agreement.set(&agreed);
        dormancy.disturb();
        Some(agreed)
    }

    /// The other periodic work.
    pub(super) fn tick(&mut self, service: &mut Service, now: Instant, stopping: bool) {
        self.set_neighbours(service);
        self.report_failure(service);
        self.exchange_leaders(service);
        self.context.track_outages(now, self.peers.liveness_version());
        if let Some(controller) = &self.context.controller {
            service.set_policy_age(controller.survey.policy_age(now));
        }
        self.follow_policy(service, now);
        if self.env.core() == 0 {
            self.announce_removal(service);
        }
        self.yielding.tick(service, now, self.env.stopping());
        if !stopping {
            self.tick_leaderships(service, now);
        }
        if !self.env.stopping() {
            self.balance_cores(service, now);
        }
        if !stopping {
            self.context.splitter.tick();
        }
        self.context.quiescer.tick(now);
    }

    /// Whether this is a cache with one copy of each shard.
    pub(super) fn has_one_copy(&self) -> bool {
        let views = &self.context.views;
        views.with(|view| view.cluster.as_deref().is_some_and(cache::has_one_copy))
    }

    /// Whether the core of such a cache may be [calm](super::ticker): nothing [disturbs](Self::is_disturbed) it, and no shard moves or splits.
    pub(super) fn is_calm(&self) -> bool {
        let is_splitting = |view: &View| {
            let cluster = view.cluster.as_deref().filter(|_| view.splits.attempts > 0);
            cluster.is_some_and(|cluster| Splits::of(cluster).are_under_way(cluster))
        };
        !self.is_disturbed() && self.context.shards.are_calm() && !self.context.views.with(is_splitting)
    }

    /// Whether the node stops, the records or a node's liveness have changed lately, logs have grown, or the controller's group is awake.
    pub(super) fn is_disturbed(&self) -> bool {
        let controller = self.context.controller.as_ref();
        let replica = controller.and_then(|controller| controller.group.replica());
        self.context.shards.needs_attention()
            || replica.is_some_and(|replica| !replica.rest().is_quiesced())
            || self.env.stopping()
    }

    /// Sets the time until the next tick.
    pub(super) fn set_period(&self, period: Duration) {
        self.yielding.set_period(period);
    }

    /// Takes in how long this core has waited for a processor since its tick was due.
    pub(super) fn note_wait(&mut self, service: &mut Service, now: Instant, wait: Duration) {
        self.yielding.note_wait(service, now, wait);
    }

    /// Acts on reports and silences of other nodes. Call it in every turn, after what has arrived was read.
    pub(super) fn poll_fitness(&self, service: &mut Service, now: Instant) {
        self.yielding.poll(service, now, self.env.stopping());
    }

    /// When [`Control::poll_fitness`] is due, at the latest.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.yielding.next_deadline()
    }

    /// The time that the nodes' clocks support. Core 0 compares them first.
    pub(super) fn clock_verdict(&self, service: &mut Service, now: Instant, reading: &Reading) -> Verdict {
        let nodes = || {
            // In a large cluster a node compares its clock with its neighbours' only.
            let view = self.context.views.get();
            neighbours(&self.config, &view, std::iter::empty()).map_or(view.members.len(), |near| near.len() + 1)
        };
        self.yielding.compare_clocks(nodes, now, reading);
        self.poll_fitness(service, now);
        let clocks = &self.context.leadership.fitness().clocks;
        if !active(Mutant::EarliestClockDatesRecovery) {
            self.context.views.set_latest_ms(reading.latest_ms(clocks.skew_ms));
        }
        clocks.verdict
    }

    /// Announces a stop, and advances the transfer of every leadership. Returns whether nothing is left to wait for.
    pub(super) fn hand_over(&self, service: &mut Service, now: Instant) -> bool {
        self.context.leadership.stop();
        self.yielding.assess(service, now, true);
        self.tick_leaderships(service, now);
        self.yielding.has_handed_over()
    }

    /// Stops the replicas.
    pub(super) async fn stop(&self) {
        self.yielding.end();
        if let Some(controller) = &self.context.controller {
            controller.group.shards.stop().await;
        }
        self.context.shards.stop().await;
    }

    fn tick_leaderships(&self, service: &mut Service, now: Instant) {
        let leadership = &self.context.leadership;
        leadership.look(now, self.peers.liveness_version(), |node| self.peers.is_alive(node));
        service.tick_leaderships(now);
        self.yielding.hand_over_controller(now);
    }

    fn set_cluster(&self, service: &mut Service, cluster: &Arc<Cluster>) {
        let views = &self.context.views;
        // Core 0 decides, also for a lower version: it replaces the records of a history that was rolled back.
        if views.with(|view| view.cluster.as_ref() != Some(cluster)) {
            views.replace(View::of(cluster));
            self.context.shards.dormancy().disturb();
            self.set_neighbours(service);
            self.peers.set_nodes(&views.get().others(self.config.node));
            self.peers.set_gone(views.get().gone());
            self.peers.set_forgotten(views.get().forgotten());
            self.peers.set_open(views.get().is_open());
            self.peers.set_history(views.get().history());
            self.show_view(service);
            self.context.splitter.tick();
        }
    }

    fn balance_cores(&mut self, service: &Service, now: Instant) {
        let place = (self.env.core(), self.env.cores());
        if place.1 == 1 || !self.config.node_limits.balance_cores {
            return;
        }
        let assignment = &self.context.assignment;
        let led = service.led().into_iter();
        let loads: Vec<_> = led
            .map(|led| (led.shard, assignment.core(led.shard), led.load))
            .collect();
        let views = &self.context.views;
        let has_grown = || views.with(|view| view.cluster.as_deref().is_some_and(has_grown_by_itself));
        if let Some((shard, to)) = self
            .balancer
            .next(now, place, assignment.changes(), (&loads, has_grown))
        {
            tracing::info!(shard, to, "moving a shard to a core with less load");
            self.context.relocator.begin(shard, to);
        }
    }

    fn set_neighbours(&self, service: &Service) {
        if self.env.core() == 0 {
            let near = neighbours(&self.config, &self.context.views.get(), service.replica_peers());
            self.peers.set_near(near);
        }
    }

    /// Writes records to this core's disk in the background. If more arrive meanwhile, only the newest follow.
    fn persist(&self, cluster: Arc<Cluster>) {
        if self.persisting.borrow_mut().replace(cluster).is_some() {
            return;
        }
        let persisting = Rc::clone(&self.persisting);
        let disk = self.env.disk();
        self.context.shards.spawn(async move {
            loop {
                let newest = persisting.borrow().clone();
                let Some(cluster) = newest else { return };
                if let Err(error) = persisted::save(&disk, &cluster).await {
                    tracing::warn!(%error, "cannot persist the cluster metadata; core 0 will provide it at the next start");
                }
                persisting.borrow_mut().take_if(|newest| Arc::ptr_eq(newest, &cluster));
            }
        });
    }

    /// Reports a failed journal to the controller, once. Its replicas return only after a restart.
    fn report_failure(&mut self, service: &mut Service) {
        if self.context.shards.failure().is_none() || std::mem::replace(&mut self.has_reported_failure, true) {
            return;
        }
        if let Some(controller) = &self.context.controller {
            controller.survey.note_failure();
        } else if self.env.core() > 0 {
            service.post(0, MeshMessage::Failed);
        }
    }

    fn announce_removal(&self, service: &mut Service) {
        let is_removed = self.peers.is_expelled();
        if is_removed != service.is_removed() {
            service.set_removed(is_removed);
            service.broadcast(|| MeshMessage::Removed(is_removed));
        }
    }

    /// Gives the controller this node's leaderships, and the cores those of the other nodes.
    fn exchange_leaders(&mut self, service: &mut Service) {
        let Some(controller) = &self.context.controller else {
            return;
        };
        controller.survey.set_led(service.led());
        if let Some(hints) = controller.survey.hints()
            && hints != self.hints
        {
            service.broadcast(|| MeshMessage::Hints(hints.clone()));
            service.set_hints(&hints);
            self.hints = hints;
        }
    }
}

/// Whether a cluster splits by itself, has no split under way, and may have cores that no choice of leaders gives a shard. Splits lead
/// to that, and so do the moves of shards that have a single copy.
fn has_grown_by_itself(cluster: &Cluster) -> bool {
    let splits = Splits::of(cluster);
    let has_single_copies = cluster.config().is_some_and(|config| config.replication == 1);
    (splits.attempts > 0 || has_single_copies) && splits.auto_after_ms.is_some() && !splits.are_under_way(cluster)
}
