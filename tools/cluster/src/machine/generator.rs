//! One generator of load. It connects first and runs later, so that several can start together.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use generation_bench::BenchError;
use generation_bench::engine::{RunContext, RunSettings, run};
use generation_bench::result::RunResult;
use generation_bench::target::cluster::ClusterConnector;
use generation_bench::target::generation::GenerationConnector;
use generation_bench::target::options::ClientOptions;
use generation_bench::target::{Connector, Target, TargetError};
use generation_bench::workload::WorkloadSpec;
use serde::{Deserialize, Serialize};

use crate::threads::lock;

/// A generator's part of the load.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Share {
    /// The client's configuration.
    pub(crate) config: PathBuf,
    pub(crate) database: u8,
    /// Whether it reconnects when nodes come and go. That costs a poll for each node.
    pub(crate) reconnects: bool,
    pub(crate) workload: WorkloadSpec,
    /// The connections are a multiple of the threads.
    pub(crate) settings: RunSettings,
}

/// A connected generator.
pub(super) struct Generator {
    share: Share,
    /// One for each thread.
    targets: Mutex<Vec<Box<dyn Target>>>,
    stop: AtomicBool,
}

impl Generator {
    pub(super) fn connect(directory: &Path, share: Share) -> Result<Self, TargetError> {
        let direct = GenerationConnector {
            database: share.database,
            config: directory.join(&share.config),
        };
        let connector: Box<dyn Connector> = if share.reconnects {
            Box::new(ClusterConnector {
                cluster: Arc::new(direct),
            })
        } else {
            Box::new(direct)
        };
        let RunSettings {
            threads, connections, ..
        } = share.settings;
        let targets = (0..threads).map(|_| connector.connect(connections / threads));
        Ok(Self {
            share,
            targets: Mutex::new(targets.collect::<Result<_, _>>()?),
            stop: AtomicBool::new(false),
        })
    }

    pub(super) fn run(&self) -> Result<RunResult, BenchError> {
        run(
            self,
            &self.share.workload,
            &self.share.settings,
            RunContext::plain(&self.stop, &mut |_| ()),
        )
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Connector for Generator {
    fn name(&self) -> String {
        "cluster".to_owned()
    }

    fn options(&self) -> ClientOptions {
        ClientOptions::in_database(self.share.database)
    }

    fn connect(&self, _connections: usize) -> Result<Box<dyn Target>, TargetError> {
        lock(&self.targets)
            .pop()
            .ok_or_else(|| TargetError::Settings("the generator has already run".to_owned()))
    }
}
