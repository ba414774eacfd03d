//! The keys that a run may write.

use std::path::PathBuf;
use std::time::Duration;

use generation_bench::workload::WorkloadSpec;
use generation_client::Client;
use generation_cluster_load::LoadError;
use generation_cluster_load::client::{block_on, connect_patiently};

use crate::script::Load;

/// A part of a cluster's keys.
#[derive(Debug, Clone)]
pub(crate) struct Keyspace {
    /// The client's configuration.
    pub(crate) config: PathBuf,
    pub(crate) database: u8,
    /// Start of every key.
    pub(crate) prefix: String,
    /// Time to live of every key.
    pub(crate) ttl: Option<Duration>,
}

impl Keyspace {
    /// All of database 0, in a cluster that the run has started.
    pub(crate) const fn whole(config: PathBuf) -> Self {
        Self {
            config,
            database: 0,
            prefix: String::new(),
            ttl: None,
        }
    }

    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Client, LoadError> {
        Ok(connect_patiently(&self.config, timeout)
            .await?
            .in_database(self.database))
    }

    /// Runs `work` with a client of its own.
    pub(crate) fn with_client<T>(
        &self,
        timeout: Duration,
        work: impl AsyncFnOnce(&Client) -> Result<T, generation_client::Error>,
    ) -> Result<T, LoadError> {
        block_on(async {
            let client = self.connect(timeout).await?;
            let result = work(&client).await;
            client.close().await;
            result.map_err(|error| LoadError::Client(error.to_string()))
        })
    }

    /// The operations of a script's load.
    pub(crate) fn workload(&self, load: &Load) -> WorkloadSpec {
        let plain = load.workload();
        WorkloadSpec {
            key_len: self.prefix.len() + plain.key_len,
            key_prefix: self.prefix.clone(),
            ttl_ms: self.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
            ..plain
        }
    }
}
