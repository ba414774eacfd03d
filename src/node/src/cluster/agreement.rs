//! What the nodes of a cluster have in common: the format that all of them understand, and the settings that all of them apply.
//!
//! In a managed cluster both are in the controller's records. With a fixed node list the configuration files decide: core 0 of each node
//! exchanges an announcement with the others once per process start and format, and a setting changes only when all files have the same value.
//! The controller's members collect announcements too, to learn when the records' format can be raised.
//!
//! # Announcement
//! A request of [`Kind::Agreement`] to core 0, under the controller's shard number; the reply has the same form.
//! Later releases may append fields.
//! ```text
//!  0  u8   newest format that the node supports and `cluster.max_format` allows
//!  1  u8   format that it knows to be in use
//!  2  u64  longest value that its journal can hold
//! 10  the settings of its configuration file (`generation_engine::settings`)
//! 58  those of its databases (`generation_engine::databases`), unless none is set and nothing follows
//! 378 u8   from format 9 on, the cluster's provenance as far as the node knows
//! ```
//! A node of the first release refuses the request, or answers it with one zero byte.
//!
//! Not here: applying settings to a shard (`group`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::batch::Configuration;
use generation_engine::databases::{self, Database, Databases, LeaseUse};
use generation_engine::format::{self, Feature, Provenance};
use generation_engine::mutants::{Mutant, active};
use generation_engine::settings::{Key, Settings};
use generation_env::types::config::CoreConfig;
use generation_env::types::mesh::Agreed;
use generation_env::types::view::{CONTROLLER, View};
use generation_peers::{Kind, PeerError, PeerId, Peers};
use generation_placement::cluster::memory;
use generation_proto::peer::Refusal;
use generation_raft::runtime::Runtime;
use openraft_rt::AsyncRuntime as _;

use crate::cluster::budgets::CoordinatorCell;
use crate::cluster::databases::KnownDatabases;
use crate::cluster::leases::LeasePolicy;

/// How long an exchange of announcements may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a log entry with one write takes beside its value, at most: the longest key, and headers.
const ENTRY_OVERHEAD_BYTES: u64 = (64 << 10) + 128;

/// The offset of the provenance from the settings.
const PROVENANCE_AT: usize = Settings::BYTES + generation_engine::DATABASES as usize * Database::BYTES;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Announcement {
    supported: u8,
    in_use: u8,
    value_capacity: u64,
    file: Settings,
    databases: Databases,
    /// `None` below [`Feature::Leases`].
    provenance: Option<Provenance>,
}

impl Announcement {
    /// What is assumed of a node that does not know announcements.
    fn of_first_release() -> Self {
        Self {
            supported: format::FIRST,
            in_use: format::FIRST,
            value_capacity: u64::MAX,
            file: Settings::default(),
            databases: Databases::default(),
            provenance: None,
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = vec![self.supported, self.in_use];
        out.extend(self.value_capacity.to_le_bytes());
        self.file.encode(&mut out);
        if self.databases != Databases::default() || self.provenance.is_some() {
            // A file names no slot, which the encoding of an unsharded database has.
            let slotted = self.databases.map(|database| Database {
                slot: Some(0),
                // A node that cannot read a policy would take all settings for their defaults.
                retention: Some(database.retention)
                    .filter(|retention| retention.format() <= self.in_use.max(Feature::DatabaseSettings.format()))
                    .unwrap_or(databases::Retention::NoEvict),
                lease: self.provenance.map_or(LeaseUse::Default, |_| database.lease),
                ..database
            });
            databases::encode_all(&slotted, &mut out);
        }
        out.extend(self.provenance.map(|provenance| provenance as u8));
        out.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[supported, in_use], rest) = bytes.split_first_chunk()?;
        let (capacity, rest) = rest.split_first_chunk()?;
        Some(Self {
            supported,
            in_use,
            value_capacity: u64::from_le_bytes(*capacity),
            file: Settings::decode(rest.first_chunk()?),
            databases: databases::decode_all(rest.get(Settings::BYTES..)?)
                .unwrap_or_default()
                .map(|database| Database { slot: None, ..database }),
            provenance: rest.get(PROVENANCE_AT).copied().map(Provenance::from_code),
        })
    }

    /// The provenance that it states or implies. A node that has just started on an empty disk says neither.
    fn evidence(&self) -> Option<Provenance> {
        let is_older = self.in_use > format::FIRST || !format::supports(self.supported, Feature::Leases);
        self.provenance.or(is_older.then_some(Provenance::Upgraded))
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
    pub(crate) coordinator: Rc<CoordinatorCell>,
    /// This node's budget in bytes, as the coordinator last announced it.
    pub(crate) announced_budget: Cell<Option<u64>>,
    pub(crate) databases: Rc<KnownDatabases>,
    pub(crate) leases: LeasePolicy,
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
    /// `entry_bytes` is the longest log entry that the journal takes. The format and the provenance are those of the disk.
    pub(crate) fn new(
        config: &CoreConfig,
        entry_bytes: usize,
        (format, provenance): (u8, Provenance),
        supported: u8,
    ) -> Rc<Self> {
        let shard = Configuration {
            policy: config.shard.policy,
            budget_bytes: config.shard.budget_bytes,
            max_records: config.shard.max_records,
            sessions: config.node_limits.sessions(),
        };
        let max_value = config.limits.max_value_len as u64;
        let file = Settings::of_shard(&shard)
            .with(Key::MaxValue, max_value)
            .with(Key::SessionWindow, config.node_limits.session_window);
        Rc::new(Self {
            node: config.node,
            shards: config.shards.into(),
            supported,
            max_format: config.node_limits.max_format,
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
            ),
            file,
            value_capacity: (entry_bytes as u64).saturating_sub(ENTRY_OVERHEAD_BYTES).max(max_value),
            agreed: Cell::new(Agreed {
                format,
                provenance,
                decided: Settings::default(),
                effective: file,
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

    /// Whether a cluster that this node bootstraps has leases by default.
    pub(crate) fn would_create_with_leases(&self) -> bool {
        self.get().provenance != Provenance::Upgraded && format::supports(self.announced_format(), Feature::Leases)
    }

    /// Takes in what core 0 has worked out.
    pub(crate) fn set(&self, agreed: &Agreed) {
        self.agreed.set(*agreed);
    }

    /// The settings of this node's configuration file.
    pub(crate) fn file(&self) -> Settings {
        self.file
    }

    /// The keys for which this node's file differs from the cluster, as [`Key::bit`]s.
    pub(crate) fn differing(&self) -> u64 {
        self.differing.get()
    }

    /// Whether shards borrow budget from each other.
    pub(crate) fn shares_budgets(&self) -> bool {
        self.get().supports(Feature::SharedBudgets)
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

    /// This node's memory budget in bytes, once shards borrow and it is known.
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
            if self.current.borrow().contains(&node) || !peers.is_alive(node) || !self.asking.borrow_mut().insert(node)
            {
                continue;
            }
            let (sent, is_static) = (self.own().encode(), !view.managed);
            let call = peers.call(
                PeerId { node, core: 0 },
                CONTROLLER,
                Kind::Agreement.code(),
                sent.clone(),
                now + TIMEOUT,
            );
            let this = Rc::clone(self);
            drop(Runtime::spawn(async move {
                match call.await {
                    Ok(reply) => this.handle_announcement(
                        node,
                        &Announcement::decode(&reply).unwrap_or_else(Announcement::of_first_release),
                    ),
                    Err(PeerError::Refused(Refusal::Unanswered)) => {
                        this.handle_announcement(node, &Announcement::of_first_release());
                    }
                    Err(_) => {}
                }
                if is_static && this.own().encode() != sent {
                    this.forget(node);
                }
                this.asking.borrow_mut().remove(&node);
            }));
        }
    }

    /// The newest format that every node of the cluster is known to support at this moment.
    pub(crate) fn supported_by_all(&self, view: &View, peers: &Peers) -> u8 {
        let (announcements, current) = (self.announcements.borrow(), self.current.borrow());
        let supported = |node: u64| match announcements.get(&node) {
            Some(announcement) if current.contains(&node) && peers.is_alive(node) => announcement.supported,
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
            let config = view.cluster.as_ref().and_then(|cluster| cluster.config());
            let (format, settings) = config.map_or((format::FIRST, Settings::default()), |config| {
                (config.format, config.settings)
            });
            (format, settings, settings, true)
        } else {
            let announcements = self.announcements.borrow();
            let announced = || self.others(view).filter_map(|node| announcements.get(&node));
            let in_use = announced().map(|announcement| announcement.in_use);
            let format = in_use.fold(self.supported_by_all(view, peers), u8::max);
            let files: Vec<Settings> = announced()
                .map(|announcement| announcement.file)
                .chain([self.file])
                .collect();
            let nodes = view.members.len();
            (
                format,
                Settings::common(&files, nodes),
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
        let effective = usual.or(self.file);
        let max_value = effective.get(Key::MaxValue).unwrap_or(0).min(self.value_capacity);
        let agreed = Agreed {
            format: format.min(format::NEWEST).max(self.get().format),
            provenance: self.provenance(view),
            decided,
            effective: effective.with(Key::MaxValue, max_value),
            is_informed,
            databases: self.common_databases(view),
        };
        let before = self.agreed.replace(agreed);
        if !view.managed && (before.format, before.provenance) != (agreed.format, agreed.provenance) {
            // The announcement has changed with them.
            self.current.borrow_mut().clear();
        }
        self.settled_at
            .set((before == agreed).then(|| peers.liveness_version()));
        before != agreed
    }

    /// With a fixed node list, a cluster is new once all its nodes say that they have started empty.
    fn provenance(&self, view: &View) -> Provenance {
        let known = self.get().provenance;
        if view.managed {
            return match view.cluster.as_ref().and_then(|cluster| cluster.config()) {
                Some(config) if config.has_default_leases => Provenance::Created,
                Some(_) => Provenance::Upgraded,
                None => known,
            };
        }
        let announcements = self.announcements.borrow();
        let others = self
            .others(view)
            .map(|node| announcements.get(&node).and_then(Announcement::evidence));
        let (mut greatest, mut is_complete) = (known, true);
        for evidence in others.chain([self.own().evidence()]) {
            greatest = greatest.max(evidence.unwrap_or_default());
            is_complete &= evidence.is_some();
        }
        if is_complete {
            greatest.max(Provenance::Created)
        } else {
            greatest
        }
    }

    /// With a fixed node list: the settings of each database that a majority of the files has.
    fn common_databases(&self, view: &View) -> [Option<Database>; generation_engine::DATABASES as usize] {
        if view.managed {
            return Default::default();
        }
        let announcements = self.announcements.borrow();
        let others = self.others(view).filter_map(|node| announcements.get(&node));
        let files: Vec<_> = others
            .map(|announcement| &announcement.databases)
            .chain([&self.databases.file])
            .collect();
        std::array::from_fn(|place| {
            let all = || files.iter().map(|file| file[place]);
            all().find(|one| 2 * all().filter(|other| other == one).count() > view.members.len())
        })
    }

    /// Compares this node's file with the cluster, and logs each difference once. `in_shard` is the configuration of a replica on this node.
    pub(crate) fn compare(&self, in_shard: Option<Configuration>, view: &View) {
        let agreed = self.get();
        let in_shard = in_shard.as_ref().map_or_else(Settings::default, Settings::of_shard);
        let mut cluster = agreed.decided.or(in_shard).or(agreed.effective);
        if self.shares_budgets() {
            cluster = cluster.with(Key::Budget, self.node_budget(view).unwrap_or(0) / self.shards);
        }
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
        Announcement {
            supported: self.announced_format(),
            in_use: self.get().format,
            value_capacity: self.value_capacity,
            file: self.file,
            databases: self.databases.file,
            provenance: self.get().supports(Feature::Leases).then(|| self.get().provenance),
        }
    }

    fn handle_announcement(&self, node: u64, announcement: &Announcement) {
        if announcement.supported < self.get().format {
            tracing::error!(
                node,
                "a node runs a release that is too old for this cluster's format; upgrade it, or remove its `cluster.max_format`"
            );
        }
        self.settled_at.set(None);
        self.announcements.borrow_mut().insert(node, *announcement);
        self.current.borrow_mut().insert(node);
    }

    fn others<'v>(&self, view: &'v View) -> impl Iterator<Item = u64> + use<'v> {
        let own = self.node;
        view.members.keys().copied().filter(move |node| *node != own)
    }
}
