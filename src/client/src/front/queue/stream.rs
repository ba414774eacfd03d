//! The commands by which a stream serves as a queue.
//!
//! A job is an entry with one field. A job that was taken is pending in the stream's one consumer group, and its idle time is the time since
//! its lease was last renewed. All workers use the same consumer name, so those that die leave nothing behind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::core::command::{Command, CommandError, Value};
use crate::front::handle::Client;

const GROUP: &str = "workers";
const CONSUMER: &str = "worker";
const FIELD: &str = "job";

/// The jobs with an expired lease that a worker chooses from. It takes one at random, so that workers seldom want the same.
const CANDIDATES: usize = 64;

/// An entry's id and fields.
type Entry = (String, BTreeMap<Vec<u8>, Bytes>);

/// A job as it is stored.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) id: String,
    /// `None`: another program has added the entry, without the field.
    pub(super) bytes: Option<Bytes>,
    pub(super) deliveries: u64,
}

impl Taken {
    fn new((id, mut fields): Entry, deliveries: u64) -> Self {
        let bytes = fields.remove(FIELD.as_bytes());
        Self { id, bytes, deliveries }
    }
}

/// The stream of one queue.
#[derive(Debug, Clone)]
pub(super) struct Stream {
    /// An exactly-once client.
    pub(super) client: Client,
    pub(super) key: Arc<[u8]>,
    pub(super) lease: Duration,
}

impl Stream {
    pub(super) async fn add(&self, job: &[u8]) -> Result<String, CommandError> {
        self.client
            .call(self.command("XADD").args(["*", FIELD]).arg(job))
            .fetch()
            .await
    }

    pub(super) async fn len(&self) -> Result<u64, CommandError> {
        self.client.call(self.command("XLEN")).fetch().await
    }

    /// Creates the stream and its group, unless they exist.
    pub(super) async fn create(&self) -> Result<(), CommandError> {
        let create = self.client.command("XGROUP").arg("CREATE").key(&*self.key);
        match create.args([GROUP, "0", "MKSTREAM"]).run().await {
            Err(CommandError::Server(error)) if error.code() == "BUSYGROUP" => Ok(()),
            result => result,
        }
    }

    /// Takes the oldest job that was never delivered, and waits for one for at most `wait`.
    pub(super) async fn take_new(&self, wait: Duration) -> Result<Option<Taken>, CommandError> {
        let read = self
            .client
            .command("XREADGROUP")
            .args(["GROUP", GROUP, CONSUMER, "COUNT", "1"]);
        let read = if wait.is_zero() {
            read
        } else {
            read.arg("BLOCK").arg(whole_ms(wait))
        };
        let read = read.arg("STREAMS").key(&*self.key).arg(">");
        let streams: Option<Vec<(Bytes, Vec<Entry>)>> = read.fetch().await?;
        let mut entries = streams.into_iter().flatten().flat_map(|(_, entries)| entries);
        Ok(entries.next().map(|entry| Taken::new(entry, 1)))
    }

    /// Takes a job whose lease has expired.
    pub(super) async fn take_expired(&self) -> Result<Option<Taken>, CommandError> {
        let lease_ms = whole_ms(self.lease);
        let list = self
            .command("XPENDING")
            .args([GROUP, "IDLE"])
            .arg(lease_ms)
            .args(["-", "+"])
            .arg(CANDIDATES);
        loop {
            let mut expired: Vec<(String, Value, Value, u64)> = self.client.call(list.clone()).fetch().await?;
            let Some(chosen) = (self.client.inner.random() as usize).checked_rem(expired.len()) else {
                return Ok(None);
            };
            let (id, _, _, deliveries) = expired.swap_remove(chosen);
            // It gets nothing if another worker has been quicker, or if the entry was deleted. Either way the id is not listed again.
            let mut claimed: Vec<Entry> = self.client.call(self.claim(&id, lease_ms)).fetch().await?;
            if let Some(entry) = claimed.pop() {
                return Ok(Some(Taken::new(entry, deliveries + 1)));
            }
        }
    }

    /// Begins a job's lease anew. Returns whether the job is still in the queue.
    pub(super) async fn renew(&self, id: &str) -> Result<bool, CommandError> {
        let ids: Vec<String> = self.client.call(self.claim(id, 0).arg("JUSTID")).fetch().await?;
        Ok(!ids.is_empty())
    }

    /// Ends a job's lease, and sets how often it has been delivered.
    pub(super) async fn release(&self, id: &str, deliveries: u64) -> Result<(), CommandError> {
        let release = self
            .claim(id, 0)
            .args(["TIME", "1", "RETRYCOUNT"])
            .arg(deliveries)
            .arg("JUSTID");
        self.client.call(release).run().await
    }

    /// Removes a job. Returns whether it was there.
    pub(super) async fn remove(&self, id: &str) -> Result<bool, CommandError> {
        let commands = [self.command("XACK").args([GROUP, id]), self.command("XDEL").arg(id)];
        let (was_pending, ()): (bool, ()) = self.client.block(commands).fetch().await?;
        Ok(was_pending)
    }

    fn claim(&self, id: &str, least_idle_ms: u64) -> Command {
        self.command("XCLAIM")
            .args([GROUP, CONSUMER])
            .arg(least_idle_ms)
            .arg(id)
    }

    fn command(&self, name: &str) -> Command {
        Command::new(name).key(&*self.key)
    }
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1)
}
