//! Clients of a cluster, made from their configuration.

use std::path::Path;
use std::time::Duration;

use generation_client::{Client, ClientBuilder, ClientConfig};

use crate::LoadError;

/// How long connecting may take at least: nodes share few processors here.
const CONNECT: Duration = Duration::from_secs(3);

/// Attempts to connect, where a failure would end the run.
const ATTEMPTS: usize = 10;

/// What a client of the cluster is made from, which may take so long for a request, and to connect where that is longer than usual.
pub fn builder(config: &Path, timeout: Duration) -> Result<ClientBuilder, LoadError> {
    let config = ClientConfig::load(config).map_err(|error| LoadError::Client(error.to_string()))?;
    let builder = Client::builder().config(config).timeout(timeout);
    Ok(builder.connect_timeout(timeout.max(CONNECT)))
}

/// A client of the cluster, made from that.
pub async fn connect(config: &Path, timeout: Duration) -> Result<Client, LoadError> {
    Ok(builder(config, timeout)?.connect().await?)
}

/// [`connect`] that outlasts a time in which the nodes get no processor.
pub async fn connect_patiently(config: &Path, timeout: Duration) -> Result<Client, LoadError> {
    for _ in 1..ATTEMPTS {
        if let Ok(client) = connect(config, timeout).await {
            return Ok(client);
        }
    }
    connect(config, timeout).await
}

/// Runs a future to its end on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, LoadError>>) -> Result<T, LoadError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(LoadError::system("cannot start the async runtime"))?;
    runtime.block_on(work)
}
