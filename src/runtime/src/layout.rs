//! The shard count and the epoch that a node starts with, and the restart that changes them.
//!
//! The count is the first of: `shards` in the configuration, the count in the data directory's journals, the count that the node adopted
//! from its cluster, and the [default](Config::default_shards).

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use generation_engine::journal::identity::Identity;
use generation_env::types::host::{Layout, Restarter};
use generation_env::types::paths::{RECORDS_FILE, REMOVED_CORE_PREFIX};
use generation_host::config::{Config, ConfigError, EXPECTED_NODES};
use generation_host::directory::{self, DataDirectory, DirectoryError};
use generation_proto::cluster::Sizing;

use crate::env::Shared;
use crate::executors::core_directory;

/// Why the shard count and epoch of a data directory cannot be determined.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The configuration contradicts the directory.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The directory cannot be read.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
}

/// `config` with the shard count and the epoch that apply to its data directory, on a node with `cores` cores. Nothing is written.
pub fn resolve(config: &Config, cores: u16) -> Result<Config, LayoutError> {
    let mut config = config.clone();
    let data = config.data_dir.clone();
    let journal = journal_identity(&data);
    // A standalone node's cluster id is the identity of its directory.
    let standalone = journal.map(|journal| journal.cluster);
    let standalone = standalone.filter(|id| directory::identity_of(&data) == Some(*id));
    if let Some((own, configured)) = standalone.zip(config.cluster.id)
        && own != configured
    {
        let message = format!(
            "{} holds the data of a standalone node. To grow it into a cluster with that data, set `cluster.id` to \
             \"{own:032x}\" on all nodes and run `generation cluster init` on this one. To start empty, use another data directory",
            data.display()
        );
        let key = "cluster.id";
        return Err(ConfigError::Value { key, message }.into());
    }
    let adopted = directory::layout_of(&data)?.filter(|_| config.cluster.is_managed());
    if let Some(layout) = adopted {
        config.cluster.epoch = layout.epoch;
    } else if config.cluster.is_managed()
        && standalone.is_some()
        && !core_directory(&data, 0).join(RECORDS_FILE).exists()
    {
        // Its clients ignore maps and leaders of a lower epoch.
        config.cluster.epoch = config.cluster.epoch.max(directory::epoch_taken(&data).unwrap_or(0));
    }
    if config.shards == 0 {
        let kept = journal.map(|journal| journal.shards);
        let kept = kept.or(adopted.map(|layout| layout.shards));
        config.shards = kept.unwrap_or_else(|| config.default_shards(cores));
    }
    Ok(config)
}

/// The identity of any journal of shards. A damaged one is skipped here, and reported when its core starts.
fn journal_identity(data: &Path) -> Option<Identity> {
    (0..256).find_map(|core| {
        let bytes = fs::read(core_directory(data, core).join("journal/identity")).ok()?;
        Identity::decode(&bytes).ok()
    })
}

/// Why a node has stopped itself.
#[derive(Debug, Clone, Copy)]
enum Reason {
    Layout(Layout),
    Address,
    /// Its cache is lost, and it starts without its records.
    Empty,
    /// This peer's cluster has too old a format. The node is not started again.
    OldPeer(u64),
}

/// A node's request to be stopped, and usually to be started again.
#[derive(Debug)]
pub struct Restart {
    /// As it was written: `shards` is 0 unless it is set.
    config: Config,
    cores: u16,
    reason: Mutex<Option<Reason>>,
    stop: OnceLock<Arc<Shared>>,
}

impl Restart {
    pub(crate) fn new(config: &Config, cores: u16) -> Arc<Self> {
        Arc::new(Self {
            config: config.clone(),
            cores,
            reason: Mutex::new(None),
            stop: OnceLock::new(),
        })
    }

    /// Whether the node has stopped in order to be started again.
    pub fn is_requested(&self) -> bool {
        self.reason().is_some() && self.old_peer().is_none()
    }

    /// The peer for whose old format the node has stopped, if it has.
    pub(crate) fn old_peer(&self) -> Option<u64> {
        match self.reason()? {
            Reason::OldPeer(node) => Some(node),
            Reason::Layout(_) | Reason::Address | Reason::Empty => None,
        }
    }

    /// Connects it to the running cores.
    pub(crate) fn attach(&self, shared: Arc<Shared>) {
        let stop = self.stop.get_or_init(|| shared);
        if self.reason().is_some() {
            stop.stop();
        }
    }

    /// Restarts the node because its address has changed.
    pub(crate) fn for_new_address(&self) {
        self.request(Reason::Address);
    }

    /// Prepares the directory for the next start, after the cores have ended. After a crash at any point, the node starts empty with
    /// the old count or the new one.
    pub(crate) fn finish(&self, directory: &DataDirectory) -> Result<(), DirectoryError> {
        let layout = match self.reason() {
            Some(Reason::Layout(layout)) => layout,
            Some(Reason::Empty) => return discard_cores(directory),
            Some(Reason::Address | Reason::OldPeer(_)) | None => return Ok(()),
        };
        if journal_identity(directory.path()).is_some_and(|journal| journal.shards != layout.shards) {
            for core in 0..256 {
                let path = core_directory(directory.path(), core);
                discard_journal(&path).map_err(|error| DirectoryError::NotWritable { path, error })?;
            }
        }
        directory.keep_layout(layout)
    }

    fn reason(&self) -> Option<Reason> {
        *self.reason.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn request(&self, reason: Reason) {
        // A node that was told to stop stays stopped.
        if self.stop.get().is_some_and(|stop| stop.is_stopping()) {
            return;
        }
        *self.reason.lock().unwrap_or_else(PoisonError::into_inner) = Some(reason);
        if let Some(stop) = self.stop.get() {
            stop.stop();
        }
    }
}

impl Restarter for Restart {
    fn has_chosen_shards(&self) -> bool {
        self.config.shards != 0
    }

    fn shards_for(&self, sizing: &Sizing) -> Result<u16, String> {
        let nodes = if sizing.nodes == 0 {
            EXPECTED_NODES
        } else {
            sizing.nodes
        };
        let shards = match (self.config.shards, sizing.shards) {
            (0, 0) => self.config.shards_for(nodes, self.cores),
            (0, shards) | (shards, 0) => shards,
            (configured, wanted) if configured == wanted => wanted,
            (configured, wanted) => {
                return Err(format!(
                    "the cluster has {wanted} shards, but the node is configured for {configured}; remove `shards` from its \
                     configuration, and restart it"
                ));
            }
        };
        let config = Config {
            shards,
            ..self.config.clone()
        };
        let unfit = |error: &dyn std::fmt::Display| format!("the node cannot run with {shards} shards: {error}");
        config.validate().map_err(|error| unfit(&error))?;
        Ok(shards)
    }

    fn restart(&self, layout: Layout) {
        self.request(Reason::Layout(layout));
    }

    fn restart_empty(&self) {
        self.request(Reason::Empty);
    }

    fn stop_for_old_peer(&self, node: u64) {
        self.request(Reason::OldPeer(node));
    }
}

/// Removes all that the cores keep, and then the layout. Core 0 is the last, because its records decide whether the node is empty.
fn discard_cores(directory: &DataDirectory) -> Result<(), DirectoryError> {
    directory.delete_removed_cores();
    for core in (0..256).rev() {
        let path = core_directory(directory.path(), core);
        if path.exists() {
            let removed = directory.path().join(format!("{REMOVED_CORE_PREFIX}{core}"));
            let renamed = fs::rename(&path, removed).and_then(|()| fs::File::open(directory.path())?.sync_all());
            renamed.map_err(|error| DirectoryError::NotWritable { path, error })?;
        }
    }
    directory.delete_removed_cores();
    directory.forget_layout()
}

/// Removes a core's journal atomically.
fn discard_journal(core: &Path) -> io::Result<()> {
    let (journal, discarded) = (core.join("journal"), core.join("journal.discarded"));
    if !journal.exists() {
        return Ok(());
    }
    if discarded.exists() {
        fs::remove_dir_all(&discarded)?;
    }
    fs::rename(journal, &discarded)?;
    fs::File::open(core)?.sync_all()?;
    fs::remove_dir_all(discarded)
}
