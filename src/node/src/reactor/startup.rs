//! Opens a replicated core: its journal, its replicas and, on core 0, the controller.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_engine::ShardConfig;
use generation_engine::journal::identity::Identity;
use generation_env::types::config::{CoreConfig, Membership, Replication};
use generation_env::types::mesh::{Held, MeshMessage};
use generation_env::types::view::{View, Views};
use generation_env::{CoreId, Env};
use generation_peers::Peers;
use generation_placement::cluster::Cluster;
use generation_proto::format::OLDEST_RUNNING;
use generation_raft::history::Histories;
use generation_raft::joining::Placement;
use generation_raft::journal::JournalConfig;
use generation_raft::machine::MachineConfig;
use generation_raft::runtime::Tasks;
use generation_raft::shards::{Shards, ShardsConfig, ShardsError};
use generation_raft::transport::Transport;

use super::budgets::{BudgetDriver, Inbox, Post};
use super::control::neighbours;
use super::peer_handler::PeerHandler;
use super::raise;
use super::yielding::SharedAssessor;
use crate::cluster::agreement::Agreement;
use crate::cluster::controller::{Controller, Opening, persisted};
use crate::cluster::fitness::Assessor;
use crate::cluster::leadership::Leadership;
use crate::cluster::quiescer::Quiescer;
use crate::cluster::splitter::{self, Splitter};
use crate::frontend::redis::SharedListener;
use crate::service::Mailbox;
use crate::shard::assignment::{Assignment, exchange};
use crate::shard::beat::Beat;
use crate::shard::bundled::Bundled;
use crate::shard::confirmer::Confirmer;
use crate::shard::group::{GroupContext, Losses, Outages, ReadySet};
use crate::shard::redistribution::{self, redistribute};
use crate::shard::relocator::{self, Relocator};
use crate::shard::upkeep::Upkeep;

/// The most bytes of a shard's durable log that stay in memory for followers that are a little behind.
const KEPT_BYTES: usize = 4 << 20;

/// Replicas that start at once: while one waits for the disk, another works.
const SETTLING: usize = 2;

/// Why a core did not start.
pub type StartError = ShardsError;

/// The parts that only a replicated core has.
pub(super) struct Groups {
    pub(super) context: Rc<GroupContext>,
    pub(super) upkeep: Upkeep,
    pub(super) assessor: SharedAssessor,
    pub(super) mailbox: Rc<Mailbox>,
    pub(super) budgets: Rc<Inbox>,
    pub(super) listener: SharedListener,
}

/// The driver of a core's budgets. `groups` is `None` on a node without Raft groups.
pub(super) fn budget_driver(env: &Env, config: &CoreConfig, peers: &Peers, groups: Option<&Groups>) -> BudgetDriver {
    let post = Post {
        env: env.clone(),
        peers: peers.clone(),
        inbox: groups.map_or_default(|groups| Rc::clone(&groups.budgets)),
    };
    let coordinator = groups.map(|groups| Rc::clone(&groups.context.agreement.coordinator));
    BudgetDriver::new(config, post, coordinator.unwrap_or_default())
}

/// Derives the assignment of shards to cores from all cores' disks. Other messages that arrive meanwhile go into `early`. Also returns
/// whether any core has a replica.
async fn assign(
    env: &Env,
    shards: &Shards,
    count: u16,
    early: &mut Vec<(CoreId, MeshMessage)>,
) -> Result<(Assignment, bool), StartError> {
    let own = shards.held().await?;
    let held = exchange(env, own, early).await.ok_or(ShardsError::Stopped)?;
    let assignment = Assignment::of(count, &held)?;
    shards.tidy(|shard| assignment.core(shard) == env.core()).await?;
    if held.iter().any(|held| !held.copies.is_empty()) {
        // No replica runs while there is a whole copy of it.
        exchange(env, Held::default(), early)
            .await
            .ok_or(ShardsError::Stopped)?;
    }
    let has_replicas = held
        .iter()
        .any(|held| !held.replicas.is_empty() || !held.copies.is_empty());
    Ok((assignment, has_replicas))
}

/// The configuration that a core's replicas share. `journal` is the identity of a new journal.
fn shards_config(
    config: &CoreConfig,
    replication: &Replication,
    journal: u128,
    (core, cores): (CoreId, CoreId),
) -> ShardsConfig {
    ShardsConfig {
        journal: JournalConfig {
            identity: Identity {
                cluster: replication.cluster,
                journal,
                node: config.node,
                core,
                cores,
                shards: config.shards,
            },
            segment_bytes: replication.segment_bytes,
            segments: replication.segments,
            kept_bytes: KEPT_BYTES,
            // The rest is for a long frame, and for the entries that are taken out of it.
            replay_bytes: (config.node_limits.log_bytes / 4).min(JournalConfig::MAX_REPLAY_BYTES),
        },
        durability: replication.durability,
        snapshot_bytes: replication.snapshot_bytes,
        progress: config.progress.clone(),
    }
}

/// Opens the journal and starts its replicas.
#[expect(clippy::too_many_lines, reason = "it only wires the parts together")]
pub(super) async fn open_groups(
    env: &Env,
    config: &CoreConfig,
    replication: &Replication,
    peers: &Peers,
    tasks: &Tasks,
    early: &mut Vec<(CoreId, MeshMessage)>,
) -> Result<Groups, StartError> {
    let core = env.core();
    let cores = env.cores();
    let ambient = tasks.ambient();
    let mut id = [0; 16];
    env.fill_random(&mut id);
    let (cluster, view) = known(env, config, replication, peers).await?;
    let views = Views::new(view);
    if config.is_cache() {
        views.join_cache(config.holder(), env.since_boot());
    }
    let transport = Transport::new(peers.clone(), views.clone());
    let shards_config = shards_config(config, replication, u128::from_le_bytes(id), (core, cores));
    if let Some(root) = env.node_disk() {
        if core == 0 {
            Box::pin(redistribute(ambient, &root, &transport, &shards_config)).await?;
        }
        // No core opens its journal before that.
        exchange(env, Held::default(), early)
            .await
            .ok_or(ShardsError::Stopped)?;
    }
    let shards = Shards::open(Rc::clone(ambient), env.disk(), transport.clone(), shards_config).await?;
    shards.limit_memory(config.node_limits.log_bytes, config.node_limits.snapshot_copy_bytes);
    let placement = Rc::new(Placement {
        node: config.node,
        views: views.clone(),
        durability: replication.durability,
        timing: replication.timing,
    });
    let count = config.shards.max(views.with(|view| view.targets.len() as u16));
    let (assignment, has_replicas) = assign(env, &shards, count, early).await?;
    let mut marked = shards.journal().mark().await?;
    let pending_mark = raise::pending_mark(config, &cluster);
    if let Some(mark) = pending_mark.filter(|_| marked < OLDEST_RUNNING) {
        shards.journal().set_mark_at_start(mark).await?;
        marked = mark;
    }
    let format = marked.max(config.node_limits.least_format);
    let agreement = Agreement::new(config, shards.journal().entry_bytes(), format, env.newest_format());
    agreement.update(&views.get(), peers);
    if config.node_limits.memory_probe.is_some() {
        let claims = &config.node_limits.claims;
        let budget_bytes = agreement.node_budget(&views.get());
        claims.set_budget(budget_bytes.unwrap_or_else(|| agreement.file_budget()));
        shards.share_budget(claims);
    }
    read_back(&shards, &placement, config, replication, (env, &assignment)).await?;
    shards.end_start();
    if agreement.inherits() {
        agreement.inherit(core, &shards, &views.get());
        agreement.update(&views.get(), peers);
    }
    let mesh = env.clone();
    let made_with = (config.clone(), replication.clone());
    let relocator = Relocator::new(relocator::Parts {
        core,
        cores,
        assignment: assignment.clone(),
        shards: shards.clone(),
        transport: transport.clone(),
        placement: Rc::clone(&placement),
        machine: Box::new(move |shard| machine_config(&made_with.0, &made_with.1, shard)),
        send: Box::new(move |to, message| mesh.mesh_send(to, message)),
        wake: Box::new(tasks.turn_waker()),
    });
    let follows_clients = config.node_limits.leaders_follow_clients;
    let leadership = Rc::new(Leadership::new(config.node, views.clone(), follows_clients, env.now()));
    let fit = Rc::clone(&leadership);
    shards.prefer(move |node| fit.is_fit(node));
    let quiescer = Quiescer::new(
        config.node,
        shards.clone(),
        transport.clone(),
        peers.clone(),
        replication.timing.election_max,
        leadership.may_lead(),
    );
    let histories = Histories::new(config.node_limits.watch_history_bytes, tasks.turn_waker());
    shards.keep_histories_in(Rc::clone(&histories));
    let ready = ReadySet::new(tasks.turn_waker());
    let mesh = env.clone();
    let owners = assignment.clone();
    let marked_ready = Rc::clone(&ready);
    let made_with = (config.clone(), replication.clone());
    let parts = splitter::Parts {
        cores: (core, cores),
        shards: shards.clone(),
        transport: transport.clone(),
        placement,
        agreement: Rc::clone(&agreement),
        quiescer: Rc::clone(&quiescer),
        histories: Rc::clone(&histories),
        signals: config.splits.clone(),
        machine: Box::new(move |shard| machine_config(&made_with.0, &made_with.1, shard)),
        core_of: Box::new(move |shard| owners.core(shard)),
        send: Box::new(move |to, message| mesh.mesh_send(to, message).is_ok()),
        wake: Box::new(move |shard| marked_ready.mark(shard)),
    };
    let splitter = Splitter::new(parts, assignment.count());
    let controller = match &replication.membership {
        Membership::Managed { zone } if core == 0 => {
            let opening = Opening {
                config,
                replication,
                agreement: Rc::clone(&agreement),
                zone,
                cores,
                journal: u128::from_le_bytes(id).rotate_left(64),
                ambient: Rc::clone(ambient),
                env: env.clone(),
                peers: peers.clone(),
                transport: transport.clone(),
                views: views.clone(),
                splitter: Rc::clone(&splitter),
                cluster,
                has_replicas,
                pending_mark,
                may_lead: leadership.may_lead(),
                now: env.now(),
                wake: Box::new(tasks.turn_waker()),
            };
            let opened = Controller::open(opening).await;
            Some(opened.map_err(|error| StartError::Controller(Box::new(error)))?)
        }
        _ => None,
    };

    let mailbox = Rc::new(Mailbox::default());
    let listener = SharedListener::default();
    let assessor = (core == 0).then(|| Assessor::new(config, replication.timing, peers.clone(), env.now()));
    let assessor = assessor.map(|assessor| Rc::new(RefCell::new(assessor)));
    let budgets = Rc::new(Inbox::default());
    peers.set_handler(Rc::new(PeerHandler {
        budgets: Rc::clone(&budgets),
        assessor: assessor.clone(),
        leadership: Rc::clone(&leadership),
        mailbox: Rc::clone(&mailbox),
        listener: Rc::clone(&listener),
        env: env.clone(),
        peers: peers.clone(),
        assignment: assignment.clone(),
        views: views.clone(),
        relocator: Rc::clone(&relocator),
        splitter: Rc::clone(&splitter),
        histories: Rc::clone(&histories),
        shards: shards.clone(),
        quiescer: Rc::clone(&quiescer),
        controller: controller.clone(),
        agreement: Rc::clone(&agreement),
    }));
    let confirmer = Confirmer::new(peers.clone(), transport.clone(), shards.clone());
    let context = GroupContext {
        confirmer: Rc::new(RefCell::new(confirmer)),
        node: config.node,
        core,
        epoch: config.epoch,
        shards,
        transport,
        quiescer,
        leadership,
        ready,
        beat: Beat::default(),
        timeout: replication.timing.election_max * 2,
        views,
        hints: Rc::default(),
        controller,
        histories,
        assignment,
        relocator,
        splitter,
        agreement,
        bundled: Bundled::default(),
        outages: Outages::default(),
        losses: Losses::default(),
    };
    Ok(Groups {
        context: Rc::new(context),
        upkeep: Upkeep::new(env.now(), marked),
        assessor,
        mailbox,
        budgets,
        listener,
    })
}

/// The persisted records of the cluster, and their view.
async fn known(
    env: &Env,
    config: &CoreConfig,
    replication: &Replication,
    peers: &Peers,
) -> Result<(Cluster, View), StartError> {
    if replication.membership == Membership::Fixed {
        return Ok((Cluster::new(), View::fixed(config, env.cores())));
    }
    let mut cluster = persisted::load(&env.disk()).await?;
    if let Some(root) = env.node_disk().filter(|_| cluster.version() == 0 && env.core() > 0) {
        // A core that the node did not have before is given replicas, which must not start without the records.
        cluster = persisted::load(&root.below(&redistribution::directory(0)).await?).await?;
    }
    let view = View::of(&Arc::new(cluster.clone()));
    if env.core() == 0 {
        peers.set_near(neighbours(config, &view, std::iter::empty()));
    }
    peers.set_nodes(&view.others(config.node));
    peers.set_gone(view.gone());
    peers.set_forgotten(view.forgotten());
    peers.set_open(view.is_open());
    peers.set_history(view.history());
    Ok((cluster, view))
}

/// Whether the node may have enforced a newer access policy than it has stored. Every core goes by core 0's disk.
pub(super) async fn may_lack_policy(env: &Env) -> bool {
    let (disk, root) = match env.node_disk() {
        Some(disk) => (disk, format!("{}/", redistribution::directory(0))),
        None => (env.disk(), String::new()),
    };
    persisted::may_be_outdated(&disk, &root).await
}

/// Starts the replicas that the disk knows.
async fn read_back(
    shards: &Shards,
    placement: &Rc<Placement>,
    config: &CoreConfig,
    replication: &Replication,
    (env, assignment): (&Env, &Assignment),
) -> Result<(), StartError> {
    let own = (0..assignment.count()).filter(|&shard| assignment.core(shard) == env.core());
    let machines: Vec<_> = own.map(|shard| machine_config(config, replication, shard)).collect();
    shards.defer_snapshots(true);
    Box::pin(shards.replay(machines.clone())).await;
    let settling = machines
        .into_iter()
        .map(|machine| shards.settle(Rc::clone(placement), machine));
    let settled = stream::iter(settling).buffer_unordered(SETTLING).try_collect().await;
    shards.defer_snapshots(false);
    settled
}

/// A shard's initial configuration.
fn machine_config(config: &CoreConfig, replication: &Replication, shard: u16) -> MachineConfig {
    // Victims travel as hashes of their keys, so all replicas hash alike, and after a restart as before it.
    let seed = [replication.cluster as u64, (replication.cluster >> 64) as u64];
    MachineConfig {
        cluster: replication.cluster,
        shard: shard.into(),
        epoch: config.epoch,
        shard_config: ShardConfig { seed, ..config.shard },
        sessions: config.node_limits.sessions(),
        next_replica_id: 2,
    }
}
