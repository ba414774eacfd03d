//! What backup and restore ask a cluster about itself, and what its errors mean to them.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_client::{Client, Rejected};
use generation_engine::settings::{Key, Settings};
use generation_engine::slots::Slots;
use generation_proto::Map;
use generation_proto::backup::{Backup, Description};
use tokio::time::Instant;

use crate::Error;

/// The time allowed for one request that no node has to wait for.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before a failed step is tried again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A shard as its leader describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shard {
    pub(crate) cluster_id: u128,
    pub(crate) records: u64,
    pub(crate) used_bytes: u64,
    pub(crate) index_offset: u64,
    pub(crate) epoch: u32,
    pub(crate) is_written: bool,
    pub(crate) can_restore: bool,
    pub(crate) settings: Settings,
    pub(crate) clock: Clock,
}

/// The cluster's wall clock, which may differ from this machine's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    then_ms: u64,
    then: Instant,
}

impl Clock {
    /// A clock that shows this time at present.
    pub(crate) fn at(now_ms: u64) -> Self {
        Self {
            then_ms: now_ms,
            then: Instant::now(),
        }
    }

    /// This machine's.
    pub(crate) fn local() -> Self {
        Self::at(now_ms())
    }

    pub(crate) fn now_ms(self) -> u64 {
        self.then_ms + self.then.elapsed().as_millis() as u64
    }
}

impl Shard {
    /// Asks the shard's leader, for up to `timeout`.
    pub(crate) async fn describe(client: &Client, shard: u16, timeout: Duration) -> Result<Self, Error> {
        let ask = || client.ask_backup(None, Backup::Describe { shard }, REQUEST_TIMEOUT.min(timeout));
        let (meta, body) = persist(timeout, ask).await?;
        let description = Description::decode(&body).ok_or_else(malformed)?;
        Ok(Self {
            cluster_id: description.cluster_id,
            records: description.records,
            used_bytes: description.used_bytes,
            index_offset: description.index_offset,
            epoch: description.epoch,
            is_written: description.is_written,
            can_restore: description.can_restore,
            settings: Settings::decode(description.settings.first_chunk().ok_or_else(malformed)?),
            clock: Clock::at(meta.server_time_ms),
        })
    }

    /// Describes every shard of the cluster.
    pub(crate) async fn describe_all(client: &Client, timeout: Duration) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for shard in 0..shard_count(client)? {
            all.push(Self::describe(client, shard, timeout).await?);
        }
        Ok(all)
    }

    /// The cluster's identity as manifests have it.
    pub(crate) fn cluster_id(&self) -> String {
        format!("{:032x}", self.cluster_id)
    }
}

/// The number of shards of a cluster that is initialised.
pub(crate) fn shard_count(client: &Client) -> Result<u16, Error> {
    let map = client.known_map();
    if map.epoch == 0 {
        let message = "the cluster is not initialised: run `generation cluster init` first";
        return Err(Error::Refused(message.to_owned()));
    }
    Ok(map.shards.len() as u16)
}

/// For each shard, of how many equal parts of a sharded database's quota it has one.
pub(crate) fn quota_parts(map: &Map, founding: Option<u16>) -> Vec<u16> {
    let mut parts = vec![map.shards.len() as u16; map.shards.len()];
    for (range, founding) in map.ranges.iter().zip(founding.into_iter().cycle()) {
        let (first, end) = (range.first, range.last + 1);
        if let Some(parts) = parts.get_mut(usize::from(range.shard)) {
            *parts = Slots { first, end }.parts_of(range.shard, founding);
        }
    }
    parts
}

/// The most of those: that of the narrowest shard.
pub(crate) fn most_quota_parts(client: &Client) -> u16 {
    let parts = quota_parts(&client.known_map(), client.placement().founding());
    parts.into_iter().max().unwrap_or(1)
}

/// A shard's settings as those of a cluster with so many shards, by name.
pub(crate) fn named(settings: &Settings, shards: u16) -> BTreeMap<String, String> {
    let of_key = |key: Key| Some((key.name().to_owned(), key.display(settings.get(key)?, shards)));
    Key::ALL.into_iter().filter_map(of_key).collect()
}

/// Repeats a request that is safe to repeat until it is answered or refused, or `timeout` is over.
pub async fn persist<T, F>(timeout: Duration, mut request: impl FnMut() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, generation_client::Error>>,
{
    let start = Instant::now();
    loop {
        match request().await.map_err(Error::from) {
            Err(Error::Unavailable(_)) if start.elapsed() < timeout => tokio::time::sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}

/// The error for a reply that cannot be decoded.
pub fn malformed() -> Error {
    Error::Refused("cannot decode a node's reply; use the same release as the nodes".to_owned())
}

/// This machine's wall clock, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

impl From<generation_client::Error> for Error {
    fn from(error: generation_client::Error) -> Self {
        match error {
            generation_client::Error::Rejected(Rejected::Other { status, .. }) if status == "UnknownOperation" => {
                Self::Refused("a node's release does not support backups: upgrade all nodes first".to_owned())
            }
            generation_client::Error::Rejected(Rejected::Other { status, .. }) if status == "Misrouted" => {
                Self::Unavailable("keys are moving to another shard; see `generation status`".to_owned())
            }
            generation_client::Error::Rejected(rejected) => Self::Refused(rejected.to_string()),
            // The client's advice to read the key does not apply: these writes are repeated.
            generation_client::Error::InDoubt(_) => {
                Self::Unavailable("the cluster does not acknowledge writes; see `generation status`".to_owned())
            }
            other => Self::Unavailable(other.to_string()),
        }
    }
}
