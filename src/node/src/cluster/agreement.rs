//! What the nodes of a cluster have in common: the format that all of them understand, and the settings that all of them apply.
//!
//! In a managed cluster both are in the controller's records. With a fixed node list the configuration files decide: core 0 of each node
//! exchanges an announcement with the others once per process start and format, and a setting changes only when all files have the same value.
//! The controller's members collect announcements too, to learn when the records' format can be raised.
//!
//! No node runs below [`OLDEST_RUNNING`]. One that has stored no format assumes that one, until records or announcements *confirm* that its
//! cluster has it or a newer one. Until then it announces format 1 as in use and does not mark its journal, and it stops if it meets a
//! cluster of an older format. `reactor::raise` deals with a node that has stored an older format.
//!
//! # Announcement
//! A request of [`Kind::Agreement`] to core 0, under the controller's shard number; the reply has the same form.
//! Later releases may append fields.
//! ```text
//!  0  u8   newest format that the node supports and `cluster.max_format` allows
//!  1  u8   format that it knows to be in use
//!  2  u64  longest value that its journal can hold
//! 10  the settings of its configuration file (`generation_engine::settings`), with the stored policy for an omitted one
//! 58  those of its databases (`generation_engine::databases`), unless none is set and nothing follows
//! 378 u8   ignored; only releases of formats 9 to 11 send it
//! ```
//! A node that only asks sends an empty request.
//!
//! Not here: applying settings to a shard (`group`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::batch::Configuration;
use generation_engine::databases::{self, Database, Databases};
use generation_engine::settings::{Key, Settings};
use generation_env::CoreId;
use generation_env::types::config::CoreConfig;
use generation_env::types::host::Restarter;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::Agreed;
use generation_env::types::view::{CONTROLLER, View};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Kind, PeerError, Peers};
use generation_placement::cluster::{Cluster, memory, survivor};
use generation_proto::format::{self, Feature, OLDEST_RUNNING};
use generation_proto::peer::Refusal;
use generation_raft::runtime::Runtime;
use generation_raft::shards::Shards;
use openraft_rt::AsyncRuntime as _;

use crate::cluster::budgets::CoordinatorCell;
use crate::cluster::databases::KnownDatabases;
use crate::cluster::inheritance::Inheritance;
use crate::cluster::leases::LeasePolicy;

/// How an operator upgrades a cluster of an older format.
pub(crate) const UPGRADE_STEPS: &str =
    "stop all nodes, install this release on each, remove `cluster.max_format` if it is set, and start them again";

/// How long an exchange of announcements may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a log entry with one write takes beside its value, at most: the longest key, and headers.
const ENTRY_OVERHEAD_BYTES: u64 = (64 << 10) + 128;

/// Whether the records are of a format that no node runs with.
pub(crate) fn has_old_format(records: &Cluster) -> bool {
    records.config().is_some_and(|config| config.format < OLDEST_RUNNING)
}

/// The formats in a node's announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Formats {
    /// The newest that it agrees to.
    pub(crate) supported: u8,
    /// The one that it knows to be in use; format 1 if it knows none.
    pub(crate) in_use: u8,
}

impl Formats {
    /// Those of release 0.1.0, which refuses the request for an announcement, or answers it with one zero byte.
    pub(crate) const UNANNOUNCED: Self = Self {
        supported: format::FIRST,
        in_use: format::FIRST,
    };

    /// Those in the reply to the request for an announcement.
    pub(crate) fn of_reply(reply: &[u8]) -> Self {
        Announcement::decode(reply).map_or(Self::UNANNOUNCED, |announcement| announcement.formats)
    }

    /// Whether they prove that the node's cluster has an old format. An empty node of any release announces format 1 as in use.
    const fn prove_old_cluster(self) -> bool {
        self.supported < OLDEST_RUNNING || (self.in_use > format::FIRST && self.in_use < OLDEST_RUNNING)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Announcement {
    formats: Formats,
    value_capacity: u64,
    file: Settings,
    databases: Databases,
}

impl Announcement {
    fn encode(&self) -> Bytes {
        let mut out = vec![self.formats.supported, self.formats.in_use];
        out.extend(self.value_capacity.to_le_bytes());
        self.file.encode(&mut out);
        if self.databases != Databases::default() {
            // A file names no slot, which the encoding of an unsharded database has.
            let slotted = self.databases.map(|database| Database {
                slot: Some(0),
                ..database
            });
            databases::encode_all(&slotted, &mut out);
        }
        out.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[supported, in_use], rest) = bytes.split_first_chunk()?;
        let (capacity, rest) = rest.split_first_chunk()?;
        Some(Self {
            formats: Formats { supported, in_use },
            value_capacity: u64::from_le_bytes(*capacity),
            file: Settings::decode(rest.first_chunk()?),
            databases: databases::decode_all(rest.get(Settings::BYTES..)?)
                .unwrap_or_default()
                .map(|database| Database { slot: None, ..database }),
        })
    }
}

/// One core's knowledge of what the cluster has agreed on. Core 0 works it out and passes it to the others.
#[derive(Debug)]
pub(crate) struct Agreement {
    node: u64,
    shards: u64,
    /// The newest format of this node's release.
    supported: u8,
    /// The value of `cluster.max_format`.
    pub(crate) max_format: Option<u8>,
    restarter: Option<Arc<dyn Restarter>>,
    pub(crate) coordinator: Rc<CoordinatorCell>,
    /// This node's budget in bytes, as the coordinator last announced it.
    pub(crate) announced_budget: Cell<Option<u64>>,
    pub(crate) databases: Rc<KnownDatabases>,
    pub(crate) leases: LeasePolicy,
    /// Set if the file names no eviction policy.
    inheritance: Option<Inheritance>,
    file: Settings,
    value_capacity: u64,
    agreed: Cell<Agreed>,
    /// The last announcement of each other node.
    announcements: RefCell<BTreeMap<u64, Announcement>>,
    /// Nodes whose announcement is of the process that runs now.
    current: RefCell<BTreeSet<u64>>,
    asking: RefCell<BTreeSet<u64>>,
    /// The version of the peers' liveness at which an update changed nothing, unless a node was heard or forgotten since.
    settled_at: Cell<Option<u64>>,
    /// The keys for which this node's file differs from the cluster, as [`Key::bit`]s.
    differing: Cell<u64>,
    /// Whether the file's memory budget has been the cluster's since this process started.
    had_cluster_budget: Cell<bool>,
}

impl Agreement {
    /// `entry_bytes` is the longest log entry that the journal takes. `format` is that of the disk, and format 1 if it has none.
    pub(crate) fn new(config: &CoreConfig, entry_bytes: usize, format: u8, supported: u8) -> Rc<Self> {
        let shard = Configuration {
            policy: config.shard.policy,
            budget_bytes: config.shard.budget_bytes,
            max_records: config.shard.max_records,
            sessions: config.node_limits.sessions(),
        };
        let max_value = config.limits.max_value_len as u64;
        let effective = Settings::of_shard(&shard)
            .with(Key::MaxValue, max_value)
            .with(Key::SessionWindow, config.node_limits.session_window);
        let inheritance = (config.stored_policies.clone()).map(|stored| Inheritance::new(stored, shard.policy));
        let file = if inheritance.is_some() {
            effective.with(Key::Policy, 0)
        } else {
            effective
        };
        Rc::new(Self {
            node: config.node,
            shards: config.shards.into(),
            supported,
            max_format: config.node_limits.max_format,
            restarter: config.restarter.clone(),
            coordinator: Rc::default(),
            announced_budget: Cell::new(None),
            databases: Rc::new(KnownDatabases::new(
                &config.databases,
                (config.node, config.shards),
                false,
            )),
            leases: LeasePolicy::new(
                config
                    .replication
                    .as_ref()
                    .and_then(|replication| replication.timing.lease_reads),
                config.is_cache(),
            ),
            inheritance,
            file,
            value_capacity: (entry_bytes as u64).saturating_sub(ENTRY_OVERHEAD_BYTES).max(max_value),
            agreed: Cell::new(Agreed {
                format: format.max(OLDEST_RUNNING),
                is_confirmed: format >= OLDEST_RUNNING,
                decided: Settings::default(),
                effective,
                is_informed: false,
                databases: Default::default(),
            }),
            announcements: RefCell::default(),
            current: RefCell::default(),
            asking: RefCell::default(),
            settled_at: Cell::new(None),
            differing: Cell::new(0),
            had_cluster_budget: Cell::new(false),
        })
    }

    #[inline]
    pub(crate) fn get(&self) -> Agreed {
        self.agreed.get()
    }

    /// The newest format that this node agrees to. A cap prevents a switch, but does not undo one.
    pub(crate) fn announced_format(&self) -> u8 {
        let allowed = self.max_format.unwrap_or(u8::MAX).max(self.get().format);
        self.supported.min(allowed)
    }

    /// Takes in what core 0 has worked out.
    pub(crate) fn set(&self, agreed: &Agreed) {
        self.agreed.set(*agreed);
    }

    /// The settings of a cluster that this node bootstraps without data.
    pub(crate) fn settings_of_new_cluster(&self) -> Settings {
        self.file.or_policy(self.inheritance.as_ref().map(Inheritance::default))
    }

    /// The settings of a cluster that this node bootstraps with its replicas. They lack a policy while the stored one is not known, so
    /// that each shard keeps its own.
    pub(crate) fn settings_of_replicas(&self) -> Settings {
        if self.is_policy_unread() {
            self.file
        } else {
            self.inherited().or(self.settings_of_new_cluster())
        }
    }

    /// The settings of this node's file, with the stored policy for an omitted one.
    fn inherited(&self) -> Settings {
        self.file
            .or_policy(self.inheritance.as_ref().and_then(Inheritance::stored))
    }

    /// Whether the file names no eviction policy.
    pub(crate) const fn inherits(&self) -> bool {
        self.inheritance.is_some()
    }

    fn is_policy_unread(&self) -> bool {
        self.inheritance.as_ref().is_some_and(Inheritance::is_unread)
    }

    /// Looks up the policy of this core's replicas, if neither the file nor the cluster's records name one.
    pub(crate) fn inherit(&self, core: CoreId, shards: &Shards, view: &View) {
        let recorded = || view.cluster.as_ref()?.config()?.settings.policy();
        let Some(inheritance) = self.inheritance.as_ref().filter(|_| recorded().is_none()) else {
            return;
        };
        inheritance.inspect(core, shards);
        if inheritance.follow() {
            // The announcement has changed with it.
            self.current.borrow_mut().clear();
            self.settled_at.set(None);
        }
    }

    /// The keys for which this node's file differs from the cluster, as [`Key::bit`]s.
    pub(crate) fn differing(&self) -> u64 {
        self.differing.get()
    }

    /// The memory budget in this node's file, in bytes.
    pub(crate) fn file_budget(&self) -> u64 {
        self.whole_budget(&self.file).unwrap_or(0)
    }

    /// The memory budget that all files of a fixed node list have, if they agree.
    pub(crate) fn decided_budget(&self) -> Option<u64> {
        self.whole_budget(&self.get().decided)
    }

    /// The budget of a known file that `bytes` falls just short of, since not every byte is allotted; otherwise `bytes`.
    pub(crate) fn nearest_file_budget(&self, bytes: u64) -> u64 {
        let announcements = self.announcements.borrow();
        let files = announcements
            .values()
            .map(|announcement| announcement.file)
            .chain([self.file, self.get().effective]);
        let budgets = files.filter_map(|file| self.whole_budget(&file));
        budgets
            .filter(|budget| (bytes..=bytes.saturating_add(bytes / 16)).contains(budget))
            .min()
            .unwrap_or(bytes)
    }

    /// This node's memory budget in bytes, once it is known.
    pub(crate) fn node_budget(&self, view: &View) -> Option<u64> {
        match &view.cluster {
            Some(cluster) => memory::budget_of(cluster, self.node),
            None => self.decided_budget().or(self.announced_budget.get()),
        }
    }

    /// The number of shards at the bootstrap. The settings are the part of one of them.
    pub(crate) const fn founding_shards(&self) -> u16 {
        self.shards as u16
    }

    fn whole_budget(&self, settings: &Settings) -> Option<u64> {
        Some(settings.get(Key::Budget)?.saturating_mul(self.shards))
    }

    /// Until budgets are recorded: how many bytes of entries this node may be given, if its file allows `by_file`. A node that ran with the cluster's budget follows
    /// a change of it, since no file can change without a restart.
    pub(crate) fn memory_limit(&self, by_file: u64) -> u64 {
        match (self.get().decided.get(Key::Budget), self.file.get(Key::Budget)) {
            (Some(cluster), Some(file @ 1..)) if self.had_cluster_budget.get() => {
                u64::try_from(u128::from(by_file) * u128::from(cluster) / u128::from(file)).unwrap_or(u64::MAX)
            }
            _ => by_file,
        }
    }

    /// Takes in a node's announcement, and returns this node's.
    pub(crate) fn answer(&self, from: u64, payload: &[u8]) -> Bytes {
        if let Some(announcement) = Announcement::decode(payload) {
            self.handle_announcement(from, &announcement);
        }
        self.own().encode()
    }

    /// A node may have been restarted, with another release or another file.
    pub(crate) fn forget(&self, node: u64) {
        self.settled_at.set(None);
        self.current.borrow_mut().remove(&node);
    }

    /// Asks the live nodes whose announcement is missing, if this node needs them.
    pub(crate) fn collect(self: &Rc<Self>, view: &View, peers: &Peers, now: Instant) {
        if view.managed && !view.controller.contains(&self.node) {
            return;
        }
        for node in self.others(view) {
            if !self.current.borrow().contains(&node) && peers.is_alive(node) {
                self.ask(node, peers, now, !view.managed);
            }
        }
    }

    /// Exchanges announcements with a node in the background, unless that is under way.
    pub(crate) fn ask(self: &Rc<Self>, node: u64, peers: &Peers, now: Instant, is_static: bool) {
        if !self.asking.borrow_mut().insert(node) {
            return;
        }
        let sent = self.own().encode();
        let call = peers.call(
            PeerId { node, core: 0 },
            CONTROLLER,
            Kind::Agreement.code(),
            sent.clone(),
            now + TIMEOUT,
        );
        let this = Rc::clone(self);
        drop(Runtime::spawn(async move {
            match call.await.map(|reply| Announcement::decode(&reply)) {
                Ok(Some(announcement)) => this.handle_announcement(node, &announcement),
                Ok(None) | Err(PeerError::Refused(Refusal::Unanswered)) => {
                    this.check_formats(node, Formats::UNANNOUNCED);
                    this.current.borrow_mut().insert(node);
                    this.announcements.borrow_mut().remove(&node);
                }
                Err(_) => {}
            }
            if is_static && this.own().encode() != sent {
                this.forget(node);
            }
            this.asking.borrow_mut().remove(&node);
        }));
    }

    /// The newest format that every node of the cluster is known to support at this moment.
    pub(crate) fn supported_by_all(&self, view: &View, peers: &Peers) -> u8 {
        let announcements = self.announcements.borrow();
        let current = self.current.borrow();
        let supported = |node: u64| match announcements.get(&node) {
            Some(announcement) if current.contains(&node) && peers.is_alive(node) => announcement.formats.supported,
            _ => format::FIRST,
        };
        self.others(view).map(supported).fold(self.announced_format(), u8::min)
    }

    /// Of the nodes that have announced it, the one whose journal holds the shortest value, and the largest `limits.max_value` that it
    /// would start with.
    pub(crate) fn least_value_capacity(&self, view: &View) -> (u64, u64) {
        let announcements = self.announcements.borrow();
        let others = self
            .others(view)
            .filter_map(|node| Some((node, announcements.get(&node)?.value_capacity)));
        let own = (self.node, self.value_capacity);
        let (node, capacity) = others.fold(own, |least, other| if other.1 < least.1 { other } else { least });
        // A configuration file must leave 128 KiB beside the value, and five bytes of evictions for eight of its own.
        let room = capacity.saturating_add(ENTRY_OVERHEAD_BYTES).saturating_sub(128 << 10);
        (node, room.saturating_mul(8) / 13)
    }

    /// Works out what is in force. Says whether that has changed.
    pub(crate) fn update(&self, view: &View, peers: &Peers) -> bool {
        if !view.managed && self.settled_at.get() == Some(peers.liveness_version()) {
            return false;
        }
        let (format, decided, usual, is_informed) = if view.managed {
            if let Some(records) = &view.cluster {
                self.refuses_records(records);
            }
            let config = view.cluster.as_ref().and_then(|cluster| cluster.config());
            let (format, settings) = config.map_or((format::FIRST, Settings::default()), |config| {
                (config.format, config.settings)
            });
            (format, settings, settings, true)
        } else {
            let announcements = self.announcements.borrow();
            let announced = || self.others(view).filter_map(|node| announcements.get(&node));
            let in_use = announced().map(|announcement| announcement.formats.in_use);
            let format = in_use.fold(self.supported_by_all(view, peers), u8::max);
            let files: Vec<Settings> = announced()
                .map(|announcement| announcement.file)
                .chain([self.inherited()])
                .collect();
            let nodes = view.members.len();
            (
                format,
                // An inherited policy is no decision, so this node's leaders change no shard's.
                match Settings::common(&files, nodes) {
                    common if self.inherits() => common.with(Key::Policy, 0),
                    common => common,
                },
                Settings::common(&files, nodes / 2 + 1).or(if active(Mutant::OwnFileImposed) {
                    self.file
                } else {
                    Settings::most_lenient(&files)
                }),
                files.len() > nodes / 2,
            )
        };
        if decided.get(Key::Budget) == self.file.get(Key::Budget) {
            self.had_cluster_budget.set(true);
        }
        let is_informed = is_informed && (usual.policy().is_some() || !self.is_policy_unread());
        let effective = usual.or(self.inherited()).or(self.settings_of_new_cluster());
        let max_value = effective.get(Key::MaxValue).unwrap_or(0).min(self.value_capacity);
        let agreed = Agreed {
            format: format.min(format::NEWEST).max(self.get().format),
            is_confirmed: self.get().is_confirmed || format >= OLDEST_RUNNING,
            decided,
            effective: effective.with(Key::MaxValue, max_value),
            is_informed,
            databases: self.common_databases(view, format.max(self.get().format)),
        };
        let before = self.agreed.replace(agreed);
        if !view.managed && (before.format, before.is_confirmed) != (agreed.format, agreed.is_confirmed) {
            // The announcement has changed with it.
            self.current.borrow_mut().clear();
        }
        self.settled_at
            .set((before == agreed).then(|| peers.liveness_version()));
        before != agreed
    }

    /// With a fixed node list: the settings of each database that a majority of the files has.
    fn common_databases(&self, view: &View, format: u8) -> [Option<Database>; generation_engine::DATABASES as usize] {
        if view.managed {
            return Default::default();
        }
        let announcements = self.announcements.borrow();
        let others = self.others(view).filter_map(|node| announcements.get(&node));
        let own = self.file_databases(format);
        let files: Vec<_> = others
            .map(|announcement| &announcement.databases)
            .chain([&own])
            .collect();
        std::array::from_fn(|place| {
            let all = || files.iter().map(|file| file[place]);
            all().find(|one| 2 * all().filter(|other| other == one).count() > view.members.len())
        })
    }

    /// The databases' settings in this node's file, without those that a cluster of this format cannot have. A node that does not know one
    /// of them would ignore the rest too.
    fn file_databases(&self, format: u8) -> Databases {
        let may_order = format::supports(format, Feature::OrderedDatabases);
        self.databases.file.map(|database| Database {
            is_ordered: database.is_ordered && may_order,
            ..database
        })
    }

    /// Compares this node's file with the cluster, and logs each difference once. `in_shard` is the configuration of a replica on this node.
    pub(crate) fn compare(&self, in_shard: Option<Configuration>, view: &View) {
        let agreed = self.get();
        let in_shard = in_shard.as_ref().map_or_else(Settings::default, Settings::of_shard);
        let mut cluster = agreed.decided.or(in_shard).or(agreed.effective);
        cluster = cluster.with(Key::Budget, self.node_budget(view).unwrap_or(0) / self.shards);
        let shards = self.founding_shards();
        let mut differing = 0;
        for key in Key::ALL {
            let (Some(file), Some(cluster)) = (self.file.get(key), cluster.get(key)) else {
                continue;
            };
            if file == cluster {
                continue;
            }
            differing |= key.bit();
            if self.differing.get() & key.bit() == 0 {
                let remedy = if view.managed && key == Key::Budget {
                    format!(
                        "correct the file, or run `generation cluster config set memory_budget VALUE --node {}`",
                        self.node
                    )
                } else if view.managed {
                    format!(
                        "correct the file, or run `generation cluster config set {} VALUE`",
                        key.name()
                    )
                } else {
                    "the file's value takes effect once every node runs with it".to_owned()
                };
                tracing::warn!(
                    key = key.file_name(),
                    file = key.display(file, shards),
                    cluster = key.display(cluster, shards),
                    "the configuration file differs from the cluster, whose value applies; {remedy}"
                );
            }
        }
        self.differing.set(differing);
    }

    fn own(&self) -> Announcement {
        let agreed = self.get();
        Announcement {
            formats: Formats {
                supported: self.announced_format(),
                // Nodes adopt the newest format that any other announces as in use.
                in_use: if agreed.is_confirmed {
                    agreed.format
                } else {
                    format::FIRST
                },
            },
            value_capacity: self.value_capacity,
            file: self.inherited(),
            databases: self.file_databases(agreed.format),
        }
    }

    fn handle_announcement(&self, node: u64, announcement: &Announcement) {
        self.check_formats(node, announcement.formats);
        self.settled_at.set(None);
        self.announcements.borrow_mut().insert(node, *announcement);
        self.current.borrow_mut().insert(node);
    }

    /// Reports a node that cannot use this one's format. This node stops if it has no confirmed format and the other's cluster is old.
    fn check_formats(&self, node: u64, formats: Formats) {
        if !self.get().is_confirmed && formats.prove_old_cluster() {
            self.stop_for_old_peer(node);
        } else if formats.supported < self.get().format {
            tracing::error!(
                node,
                "a node runs a release that is too old for this cluster's format; upgrade it, or remove its `cluster.max_format`"
            );
        }
    }

    /// Whether this node has no confirmed format, and `records` are those of an old cluster with other members. If so, it stops.
    pub(crate) fn refuses_records(&self, records: &Cluster) -> bool {
        if self.get().is_confirmed || !has_old_format(records) {
            return false;
        }
        let member = survivor::others(records, self.node).next();
        member.inspect(|node| self.stop_for_old_peer(*node)).is_some()
    }

    fn stop_for_old_peer(&self, node: u64) {
        if let Some(restarter) = &self.restarter {
            restarter.stop_for_old_peer(node);
        }
    }

    fn others<'v>(&self, view: &'v View) -> impl Iterator<Item = u64> + use<'v> {
        let own = self.node;
        view.members.keys().copied().filter(move |node| *node != own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_node_of_a_current_release_proves_no_old_cluster() {
        let proves = |&(supported, in_use): &(u8, u8)| Formats { supported, in_use }.prove_old_cluster();
        assert!([(1, 1), (10, 1), (10, 10), (11, 2), (11, 10)].iter().all(proves));
        assert!(![(11, 1), (12, 1), (11, 11), (12, 11), (12, 12)].iter().any(proves));
        assert_eq!(Formats::of_reply(&[0]), Formats::UNANNOUNCED);
    }
}
