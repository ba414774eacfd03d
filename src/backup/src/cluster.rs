//! The requests and helpers that backups and restores share for working with a running cluster.
//!
//! - [`Shard::describe`] asks a shard's leader for the shard's size, settings and epoch, and for the cluster's time.
//! - [`quota_parts`] and [`slot_table`] derive the layout of the shards from the cluster's map.
//! - [`persist`] retries a request while the cluster is unavailable. The conversion of the client's errors at the end of this file
//!   decides which errors are retried: those that become [`Error::Unavailable`].

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use generation_client::{Client, Rejected};
use generation_engine::Policy;
use generation_engine::settings::{Key, Settings};
use generation_engine::slots::Slots;
use generation_proto::backup::{Backup, Description};
use generation_proto::{Map, SlotTable};
use tokio::time::Instant;

use crate::Error;

/// The timeout of one attempt at a request that a node answers without long work.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between two attempts at a request.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The state of one shard, as its leader has reported it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shard {
    /// The id of the cluster, or 0 on a standalone node.
    pub(crate) cluster_id: u128,
    /// The number of entries.
    pub(crate) records: u64,
    /// The bytes that the entries count against the shard's budget.
    pub(crate) used_bytes: u64,
    /// The amount that is added to a log index to form a version. A restore raises it, so that no version is issued twice.
    pub(crate) index_offset: u64,
    /// A number that rises whenever the shard is recovered after a loss of data.
    pub(crate) epoch: u32,
    /// Whether the shard has ever been written to.
    pub(crate) is_written: bool,
    /// The cluster's settings. The limits on memory and on entries are this shard's share of them.
    pub(crate) settings: Settings,
    /// The leader's wall clock.
    pub(crate) clock: Clock,
}

/// A wall clock that is read once, and then advances with this machine's monotonic clock.
///
/// Expiry times and the dates of backups follow the cluster's clock, which may differ from this machine's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    /// The reading, in milliseconds since the Unix epoch.
    then_ms: u64,
    /// The instant of the reading.
    then: Instant,
}

impl Clock {
    /// Starts a clock at `now_ms`, in milliseconds since the Unix epoch.
    pub(crate) fn at(now_ms: u64) -> Self {
        Self {
            then_ms: now_ms,
            then: Instant::now(),
        }
    }

    /// Starts a clock at this machine's wall time.
    pub(crate) fn local() -> Self {
        Self::at(now_ms())
    }

    /// Returns the current time, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(self) -> u64 {
        self.then_ms + self.then.elapsed().as_millis() as u64
    }
}

impl Shard {
    /// Asks a shard's leader for its state, and retries for up to `timeout` while the shard is unavailable.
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
            settings: Settings::decode(description.settings.first_chunk().ok_or_else(malformed)?),
            clock: Clock::at(meta.server_time_ms),
        })
    }

    /// Describes each shard in the client's map, in the order of their numbers. `timeout` applies to each.
    pub(crate) async fn describe_all(client: &Client, timeout: Duration) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for shard in 0..shard_count(client)? {
            all.push(Self::describe(client, shard, timeout).await?);
        }
        Ok(all)
    }

    /// Returns the cluster's eviction policy.
    pub(crate) fn policy(&self) -> Policy {
        self.settings.policy().unwrap_or(Policy::NoEvict)
    }

    /// Returns the cluster's id as a manifest stores it: 32 hexadecimal digits.
    pub(crate) fn cluster_id(&self) -> String {
        format!("{:032x}", self.cluster_id)
    }
}

/// Returns the number of shards in the client's map. It fails if the cluster is not initialised.
pub(crate) fn shard_count(client: &Client) -> Result<u16, Error> {
    let map = client.known_map();
    if map.epoch == 0 {
        let message = "the cluster is not initialised: run `generation cluster init` first";
        return Err(Error::Refused(message.to_owned()));
    }
    Ok(map.shards.len() as u16)
}

/// Builds the table that finds a slot's shard. It fails if the map's ranges of slots are invalid.
pub(crate) fn slot_table(map: &Map) -> Result<SlotTable, Error> {
    SlotTable::new(&map.ranges, map.shards.len()).map_err(|_| malformed())
}

/// Returns the quota divisor of each shard: a shard with divisor N may hold 1/N of a sharded database's quota.
///
/// `founding` is the number of shards at bootstrap, or `None` if no shard has been split. Without splits every divisor is the number of
/// shards. A split leaves each half fewer slots, and so a larger divisor.
pub fn quota_parts(map: &Map, founding: Option<u16>) -> Vec<u16> {
    let mut parts = vec![map.shards.len() as u16; map.shards.len()];
    for (range, founding) in map.ranges.iter().zip(founding.into_iter().cycle()) {
        let first = range.first;
        let end = range.last + 1;
        if let Some(parts) = parts.get_mut(usize::from(range.shard)) {
            *parts = Slots { first, end }.parts_of(range.shard, founding);
        }
    }
    parts
}

/// Returns the largest [quota divisor](quota_parts), which is that of the shard with the fewest slots.
pub(crate) fn most_quota_parts(client: &Client) -> u16 {
    let parts = quota_parts(&client.known_map(), client.placement().founding());
    parts.into_iter().max().unwrap_or(1)
}

/// Formats a shard's settings by name, as `generation cluster config` shows them. A shard stores only its share of a limit, so limits are
/// multiplied by `shards`.
pub(crate) fn named(settings: &Settings, shards: u16) -> BTreeMap<String, String> {
    let of_key = |key: Key| Some((key.name().to_owned(), key.display(settings.get(key)?, shards)));
    Key::ALL.into_iter().filter_map(of_key).collect()
}

/// Sends a request, and retries it for up to `timeout` while the cluster is unavailable. Any other error is returned at once.
///
/// The request must be safe to repeat, because an attempt without a reply may have been executed.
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

/// Returns the error for a reply that cannot be decoded.
pub fn malformed() -> Error {
    Error::Refused("cannot decode a node's reply; use the same release as the nodes".to_owned())
}

/// Returns this machine's wall time, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

/// A rejection is final. Every other error of the client may pass, and becomes [`Error::Unavailable`].
impl From<generation_client::Error> for Error {
    fn from(error: generation_client::Error) -> Self {
        match error {
            // This rejection is the exception: it ends when the client has learned of a split.
            generation_client::Error::Rejected(Rejected::Other { status, .. }) if status == "Misrouted" => {
                Self::Unavailable("keys are moving to another shard; see `generation status`".to_owned())
            }
            generation_client::Error::Rejected(rejected) => Self::Refused(rejected.to_string()),
            // The client's own message advises reading the key to learn the outcome. That is needless here, where the write is retried.
            generation_client::Error::InDoubt(_) => {
                Self::Unavailable("the cluster does not acknowledge writes; see `generation status`".to_owned())
            }
            other => Self::Unavailable(other.to_string()),
        }
    }
}
