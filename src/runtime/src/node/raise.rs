//! Finds the format with which a node starts, before anything is written to its data directory.
//!
//! The rules are those of [`generation_node::raise`]. For an old directory they need the network, so they run on a core of their own, which
//! has ended and has released the node's port before the node's cores start.

use std::path::Path;

use futures_util::FutureExt as _;
use generation_env::Env;
use generation_env::disk::Disk;
use generation_env::types::paths::CONTROLLER_DIRECTORY;
use generation_host::config::Config;
use generation_host::directory::{self, DataDirectory};
use generation_node::raise::Stored;
use generation_proto::format;

use super::read_only::ReadOnly;
use super::{NodeError, Prepared, Start, core_config};
use crate::addresses::Addresses;
use crate::backend::Backend;
use crate::executors::{Executors, core_directory};
use crate::layout::Restart;
use crate::net::port;

impl Prepared {
    /// What the data directory at `data` holds, if the node has journals and the directory has a format.
    pub(super) fn stored(&self, data: &Path) -> Option<Stored> {
        self.journal?;
        let paths = (0..256).map(|core| core_directory(data, core));
        let cores: Vec<Disk> = paths
            .filter(|path| path.is_dir())
            .map(|path| Disk::new(ReadOnly(path)))
            .collect();
        let controller = Disk::new(ReadOnly(core_directory(data, 0).join(CONTROLLER_DIRECTORY)));
        let read = Stored::read(&cores, Some(&controller)).now_or_never();
        read.expect("invariant: this disk never waits")
    }

    /// The value of [`NodeLimits::least_format`](generation_env::types::config::NodeLimits::least_format). `is_held`: this process has locked the directory.
    pub(super) fn least_format(&self, config: &Config, is_held: bool) -> Result<u8, NodeError> {
        let Some(stored) = self.stored(&config.data_dir) else {
            return Ok(format::FIRST);
        };
        if let Some(format) = stored.current_format() {
            return Ok(format);
        }
        if !is_held {
            // The previous release may still be running.
            DataDirectory::dry_run(&config.data_dir)?;
        }
        self.negotiate(config, stored)
    }

    fn negotiate(&self, config: &Config, stored: Stored) -> Result<u8, NodeError> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(|error| NodeError::Crypto(error.to_string()))?;
        let start = Start {
            epoch: self.layout.epoch,
            directory: directory::identity_of(&config.data_dir).unwrap_or_default(),
            secret,
            journal: self.journal,
            cores: self.cores,
            backend: Backend::Epoll,
        };
        let sized = Config {
            shards: self.layout.shards,
            ..config.clone()
        };
        // Peers accept a node at once only at the address of its previous process.
        let port = port::open(config.listen, 1, config.socket_buffer_bytes(self.cores))?;
        let mut core = core_config(&sized, &self.certificates, port.address, &start)?;
        core.mtu_discovery = false;
        let addresses = Addresses::start(config, (core.node, core.addr), None, Restart::new(config, self.cores));
        core.peers.addresses = Some(addresses.map_err(NodeError::Resolver)?);
        let main = move |env: Env| {
            let core = core.clone();
            let stored = stored.clone();
            async move { stored.negotiate(&env, &core).await }
        };
        let executors = Executors::start(start.backend, port, None, &config.data_dir, main, |_| {})?;
        let outcome = executors.join()?.pop();
        Ok(outcome.expect("invariant: a core that has started returns its result")?)
    }
}
