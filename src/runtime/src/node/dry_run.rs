//! The rest of a start, without changing anything: the data directory, the ports and the journals.
//!
//! Each step calls the code of the start itself, so that both give the same verdict in the same words.

use std::io;

use futures_util::FutureExt as _;
use generation_engine::journal::identity::Identity;
use generation_env::disk::Disk;
use generation_env::types::config::Durability;
use generation_env::types::paths::CONTROLLER_DIRECTORY;
use generation_host::config::{self, Config};
use generation_host::directory::{DataDirectory, DirectoryError};
use generation_raft::journal::OpenError;
use generation_raft::shards::inspect;

use super::read_only::ReadOnly;
use super::{NodeError, Prepared, node_id};
use crate::executors::core_directory;
use crate::gossip::GossipError;
use crate::http;
use crate::net::port;

const RAISE_WARNING: &str = "the data directory has a format below that of 0.8.0; a start raises it, which cannot be \
    undone: follow the manual's upgrade by a full stop";

impl Prepared {
    /// Fails where a start or a backup to a directory would. If a node is running from the data directory, its ports and files are its own: they are left alone,
    /// and the result is a warning that says so. It is also a warning if a start would raise the directory's format.
    pub fn dry_run(&self, config: &Config) -> Result<Option<String>, NodeError> {
        http::collector(config)?;
        config.backup.check_writable()?;
        let directory = match DataDirectory::dry_run(&config.data_dir) {
            Err(DirectoryError::Held { pid, .. }) => {
                return Ok(Some(format!(
                    "process {pid} is serving from the data directory, so the directory and the ports were not checked"
                )));
            }
            directory => directory?,
        };
        directory.made_for(config.durability)?;
        port::probe(config.listen)?;
        let own = directory.identity()?;
        if self.journal.is_none() || (config.cluster.nodes.is_empty() && !config.cluster.is_managed()) {
            directory.first_epoch()?;
        }
        directory.secret()?;
        let identity = self.certificates.identity();
        if let Some(gossip) = config.gossip_settings(config.listen, node_id(&identity), &identity.cluster, 0) {
            directory.next_generation()?;
            // Where the node's own port is chosen at the start, so is this one.
            if config.listen.port() != 0 || config.gossip.listen.is_some() {
                port::probe(gossip.listen).map_err(GossipError::from)?;
            }
        }
        http::probe(config)?;
        crate::redis::probe(&config.redis)?;
        self.inspect_journals(config, config.cluster.id.unwrap_or(own))?;
        let Some(stored) = self.stored(&config.data_dir) else {
            return Ok(None);
        };
        stored.check(config.cluster.max_format)?;
        Ok(stored.current_format().is_none().then(|| RAISE_WARNING.to_owned()))
    }

    fn inspect_journals(&self, config: &Config, cluster: u128) -> Result<(), NodeError> {
        let Some(journal) = self.journal else { return Ok(()) };
        let data = &config.data_dir;
        let node = node_id(&self.certificates.identity());
        let durability = match config.durability {
            config::Durability::Sync => Durability::Sync,
            config::Durability::Memory => Durability::Memory,
            config::Durability::Cache => Durability::Cache,
        };
        let identity = |core, cores, shards| Identity {
            cluster,
            journal: 0,
            node,
            core,
            cores,
            shards,
        };
        // A start redistributes the shards if the number of cores has changed, so each journal may name another.
        let existing = (0..).take_while(|core| *core < self.cores || core_directory(data, *core).is_dir());
        let cores = existing.map(|core| {
            let path = core_directory(data, core);
            let found = Identity::decode(&std::fs::read(path.join("journal/identity")).unwrap_or_default());
            let cores = found.map_or(self.cores, |found| found.cores);
            (path, identity(core, cores, self.layout.shards), durability)
        });
        let controller = (
            core_directory(data, 0).join(CONTROLLER_DIRECTORY),
            identity(0, 1, 1),
            Durability::Sync,
        );
        let mut needed_bytes = 0;
        for (path, identity, durability) in cores.chain(config.cluster.is_managed().then_some(controller)) {
            let disk = Disk::new(ReadOnly(path.clone()));
            let inspected = inspect(&disk, identity, durability).now_or_never();
            let failed = |error| NodeError::of_directory(data, path.clone(), error);
            let has_run = inspected.expect("invariant: this disk never waits").map_err(failed)?;
            if !has_run && durability == Durability::Sync && !path.ends_with(CONTROLLER_DIRECTORY) {
                needed_bytes += journal.segment_bytes;
                if disk.available_bytes().is_ok_and(|bytes| bytes < needed_bytes) {
                    let action = "allocate a segment in";
                    let error = io::Error::from_raw_os_error(libc::ENOSPC);
                    return Err(failed(
                        OpenError::Io {
                            action,
                            path: "journal".into(),
                            error,
                        }
                        .into(),
                    ));
                }
            }
        }
        Ok(())
    }
}
