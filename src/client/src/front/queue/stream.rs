//! The commands by which a stream serves as a queue. Workers of 0.7.0 share this state.
//!
//! | a job that is | is stored as |
//! |---|---|
//! | new | an entry with the field `job` |
//! | held | a pending entry of the group `workers`, whose consumer is the delivery's [owner](super::owner). Its idle time is the time since its lease was renewed. |
//! | released | a pending entry of the consumer `worker:0000000000000000`, whose idle time reaches the lease when its pause ends |
//! | paused, which is released for longer than the lease | an entry that is not pending, and a member of a sorted set: its id, a space and its deliveries, with the time at which it is due as its score |
//! | delayed | a member of another sorted set: 16 random digits and the job, with the time at which it is due as its score |
//! | dead | an entry of a second stream |
//!
//! The sorted sets and the second stream are in the stream's slot. The empty groups `paused` and `delayed` tell workers which sets are in use.
//!
//! Every request that may create one of these keys also pins it, so that no key holds a job while it can be evicted.
//!
//! A script copies a dead letter, and cannot learn a job's length without reading it. If the server stops it at one of its limits, which
//! changes nothing, it is run again without the limit of deliveries. So a job that is too long to move stays in the queue and blocks no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use generation_proto::slot::slot_of;

use super::scripts;
use crate::core::command::{Command, CommandError, Value};
use crate::core::error::{Error, Rejected};
use crate::core::retry::jittered;
use crate::front::command::take_until;
use crate::front::handle::Client;
use crate::front::runtime::tasks::Caller;
use crate::front::state::FOREVER;
use crate::front::state::due_times::DueTimes;
use crate::front::state::queue_state::KnownQueue;

const GROUP: &str = "workers";
const FIELD: &str = "job";

/// The longest delayed job, which a script has to copy.
const MAX_DELAYED_BYTES: usize = 1 << 20;

/// Part of the error for a script that has exceeded one of the server's limits.
const STOPPED: &str = "was stopped and has changed nothing";

/// Why a cache takes no jobs, and the remedy.
const IS_CACHE: &str =
    "the cluster is a cache, which evicts jobs and loses them with a node: keep the queue in a store";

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
    /// Reads the reply of `XREADGROUP`.
    fn of_reply(reply: Value, deliveries: u64) -> Result<Option<Self>, CommandError> {
        let streams: Option<Vec<(Bytes, Vec<Entry>)>> = reply.convert()?;
        let mut entries = streams.into_iter().flatten().flat_map(|(_, entries)| entries);
        Ok(entries.next().map(|(id, mut fields)| {
            let bytes = fields.remove(FIELD.as_bytes());
            Self { id, bytes, deliveries }
        }))
    }
}

/// The result of [`Stream::check`].
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) job: Option<Taken>,
    /// The time until another check has something to do, if that is known.
    pub(super) next_in: Option<Duration>,
}

/// How an owner gives up its job.
#[derive(Debug)]
pub(super) enum Ending {
    /// The job with this id is done.
    Acknowledged(String),
    /// It has failed in its delivery of this number.
    Released(u64),
    /// The program has not seen it, so its delivery does not count.
    Unreceived,
}

/// The options of a queue's handle.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) lease: Duration,
    /// The pause after a job's first release.
    pub(super) backoff: Duration,
    /// 0: there is no limit.
    pub(super) max_deliveries: u32,
    /// The program knows that its cluster may lose jobs.
    pub(super) accepts_loss: bool,
}

impl Options {
    /// The pause after the release of a job in its delivery of this number.
    fn pause(self, deliveries: u64, random: u64) -> Duration {
        let factor = 1_u32 << deliveries.saturating_sub(1).min(31);
        let longest = self.lease.max(self.backoff).min(FOREVER);
        jittered(self.backoff.saturating_mul(factor).min(longest), random)
    }
}

/// The stream of one queue.
#[derive(Debug, Clone)]
pub(super) struct Stream {
    /// An exactly-once client.
    pub(super) client: Client,
    pub(super) key: Arc<[u8]>,
    pub(super) options: Options,
    known: Arc<KnownQueue>,
}

impl Stream {
    pub(super) fn new(client: &Client, key: &[u8], options: Options) -> Self {
        let key = key.into();
        Self {
            client: client.exactly_once(),
            known: client.inner.queues.known(client.database, &key),
            key,
            options,
        }
    }

    pub(super) async fn add(&self, job: &[u8]) -> Result<String, CommandError> {
        self.send(self.command("XADD").args(["*", FIELD]).arg(job))
            .await?
            .convert()
    }

    pub(super) async fn add_delayed(&self, job: &[u8], delay: Duration) -> Result<(), CommandError> {
        if job.len() > MAX_DELAYED_BYTES {
            let reason = format!(
                "a delayed job has at most {MAX_DELAYED_BYTES} bytes, and this one has {}",
                job.len()
            );
            return Err(Error::from(Rejected::InvalidArgument(reason)).into());
        }
        let member = [format!("{:016x}", self.client.inner.random()).as_bytes(), job].concat();
        let script = self.script(scripts::DELAY).arg(self.delayed_key());
        let script = script.arg(whole_ms(delay.min(FOREVER))).arg(member);
        self.send(script.arg(u8::from(self.pins().await?))).await?;
        self.due_times().add(delay);
        Ok(())
    }

    /// Runs a command that adds a job, and returns its reply.
    async fn send(&self, command: Command) -> Result<Value, CommandError> {
        // Workers of 0.7.0 cannot create the group once the queue is full.
        let create = (!self.known.has_group.load(Ordering::Relaxed)).then(|| self.create());
        let pins = self.pins().await?;
        if !pins && !self.options.accepts_loss {
            let reason = format!("{IS_CACHE}, or call `Queue::accept_loss`");
            return Err(Error::from(Rejected::InvalidArgument(reason)).into());
        }
        let sent = if pins || create.is_some() {
            let commands = [Some(command), create, pins.then(|| self.pin())];
            let replies = self.client.block(commands.into_iter().flatten()).fetch::<Vec<Value>>();
            let first = |replies: Vec<Value>| replies.into_iter().next().unwrap_or(Value::Nil).convert();
            replies.await.and_then(first)
        } else {
            self.client.call(command).fetch().await
        };
        if sent.is_ok() {
            self.known.has_group.store(true, Ordering::Relaxed);
        }
        if pins && matches!(&sent, Err(CommandError::Server(error)) if error.code() == "OOM") {
            // The pin was refused with the job. Alone it is never refused, and it protects the jobs that are there.
            drop(self.client.call(self.pin()).run().await);
        }
        sent
    }

    pub(super) async fn len(&self) -> Result<u64, CommandError> {
        self.client.call(self.command("XLEN")).fetch().await
    }

    pub(super) async fn delayed_len(&self) -> Result<u64, CommandError> {
        self.client.command("ZCARD").key(self.delayed_key()).fetch().await
    }

    /// Creates and pins the queue if that is needed, runs [`scripts::CHECK`], and reads the job that this has given to `owner`. It prefers
    /// one with an id above `after`. All that is one write, which may use the reserve of a full queue because it takes jobs.
    ///
    /// If a dead letter was too long to move, the job may be past the limit of deliveries; see [`Stream::reject_if_exhausted`].
    pub(super) async fn check(&self, owner: &str, after: Option<&str>) -> Result<Checked, CommandError> {
        let paused_key = Some(self.paused_key());
        match self.check_once(owner, after, paused_key).await {
            Err(error) if self.is_too_long(&error) => {
                Box::pin(self.without_limit().check_once(owner, after, paused_key)).await
            }
            // A paused job needs room to become pending. The jobs that are pending can be taken without it, and free some.
            Err(CommandError::Server(refusal)) if refusal.code() == "OOM" => {
                Box::pin(self.check_once(owner, after, None)).await
            }
            checked => checked,
        }
    }

    async fn check_once(
        &self,
        owner: &str,
        after: Option<&str>,
        paused_key: Option<&[u8]>,
    ) -> Result<Checked, CommandError> {
        let pins = self.pins().await?;
        let script = self.script_of(scripts::CHECK, owner).arg(whole_ms(self.options.lease));
        let script = script.arg(after.map_or_else(|| "-".to_owned(), |id| format!("({id}")));
        let script = script.arg(self.delayed_key()).arg(u8::from(self.known.begin_sweep()));
        let script = script.args(paused_key);
        // The job does not pass through the script, whose memory is limited. Reading it counts its delivery.
        let read = self.read(owner, Duration::ZERO).arg("0");
        let commands = [Some(self.create()), pins.then(|| self.pin()), Some(script), Some(read)];
        let client = self.worker_client();
        let mut replies: Vec<Value> = client.block(commands.into_iter().flatten()).fetch().await?;
        let mut last = || replies.pop().unwrap_or(Value::Nil);
        let job = Taken::of_reply(last(), 1)?;
        let (deliveries, wait_ms): (u64, i64) = last().convert()?;
        if !pins {
            self.warn_of_loss();
        }
        Ok(Checked {
            job: job.map(|job| Taken { deliveries, ..job }),
            next_in: u64::try_from(wait_ms).ok().map(Duration::from_millis),
        })
    }

    /// Moves the owner's job to the dead-letter queue if it is past the limit of deliveries. Returns a job that is to be delivered: one
    /// within the limit, or one that is too long to move.
    pub(super) async fn reject_if_exhausted(&self, owner: &str, job: Taken) -> Result<Option<Taken>, CommandError> {
        let limit = u64::from(self.options.max_deliveries);
        if limit == 0 || job.deliveries <= limit {
            return Ok(Some(job));
        }
        let client = self.worker_client();
        match client.call(self.script_of(scripts::REJECT, owner)).run().await {
            Err(error) if self.is_too_long(&error) => {
                let queue = String::from_utf8_lossy(&self.key);
                tracing::warn!(%queue, id = job.id, %error, "a job cannot become a dead letter, so it is delivered until it is acknowledged");
                Ok(Some(job))
            }
            moved => moved.map(|()| None),
        }
    }

    /// Takes the oldest job that was never delivered. It waits for one for at most `wait`, as [`take_until`] does.
    pub(super) async fn take_new(
        &self,
        owner: &str,
        wait: Duration,
        caller: &Caller,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<Taken>, CommandError> {
        let read = self.read(owner, wait).arg(">");
        Taken::of_reply(take_until(&self.worker_client(), &read, caller, stop).await?, 1)
    }

    /// Begins the lease of an owner's job anew. Returns whether it still has one.
    pub(super) async fn renew(&self, owner: &str) -> Result<bool, CommandError> {
        self.worker_client()
            .call(self.script_of(scripts::RENEW, owner))
            .fetch()
            .await
    }

    /// Ends a delivery, and removes its owner. Returns whether that has changed a job. It is safe to repeat.
    pub(super) async fn end(&self, owner: &str, ending: &Ending) -> Result<bool, CommandError> {
        match self.end_once(owner, ending).await {
            Err(error) if self.is_too_long(&error) => Box::pin(self.without_limit().end_once(owner, ending)).await,
            ended => ended,
        }
    }

    async fn end_once(&self, owner: &str, ending: &Ending) -> Result<bool, CommandError> {
        let client = self.worker_client();
        let release = || self.script_of(scripts::RELEASE, owner);
        let (release, pause) = match ending {
            Ending::Acknowledged(id) => {
                let replies = client.block(self.acknowledgement(owner, id)).fetch();
                let (was_pending, was_stored, _): (bool, bool, Value) = replies.await?;
                return Ok(was_pending || was_stored);
            }
            Ending::Released(_) if self.options.backoff.is_zero() => {
                (release().args(["TIME", "1", "0"]), Duration::ZERO)
            }
            Ending::Released(deliveries) => {
                let pause = self.options.pause(*deliveries, client.inner.random());
                let idle_ms = whole_ms(self.options.lease.saturating_sub(pause));
                let mut release = release().arg("IDLE").arg(idle_ms).arg(0);
                if pause > self.options.lease {
                    release = release.arg(self.paused_key()).arg(whole_ms(pause));
                }
                (release, pause)
            }
            Ending::Unreceived => (release().args(["TIME", "1", "1"]), Duration::ZERO),
        };
        let had_job: bool = client.call(release).fetch().await?;
        if had_job {
            self.due_times().add(pause);
        }
        Ok(had_job)
    }

    /// Acknowledges the job `id` of `owner`, and in the same write gives `next_owner` the oldest job that was never delivered. Returns the
    /// results of [`Stream::end`] and of [`Stream::take_new`]. It is not safe to repeat.
    pub(super) async fn acknowledge_and_take(
        &self,
        owner: &str,
        id: &str,
        next_owner: &str,
    ) -> Result<(bool, Result<Option<Taken>, CommandError>), CommandError> {
        let read = self.read(next_owner, Duration::ZERO).arg(">");
        let commands = self.acknowledgement(owner, id).into_iter().chain([read]);
        let client = self.worker_client();
        let (was_pending, was_stored, _, next): (bool, bool, Value, Value) = client.block(commands).fetch().await?;
        Ok((was_pending || was_stored, Taken::of_reply(next, 1)))
    }

    /// The commands that remove a job and its owner. They reply whether the job was pending, and whether it was stored: one that another
    /// worker has paused is only stored. The last fails if the queue was deleted.
    fn acknowledgement(&self, owner: &str, id: &str) -> [Command; 3] {
        let forget = Command::new("XGROUP").arg("DELCONSUMER").key(&*self.key);
        [
            self.command("XACK").args([GROUP, id]),
            self.command("XDEL").arg(id),
            forget.args([GROUP, owner]),
        ]
    }

    /// Whether an error may be that of a script that was stopped while it moved a dead letter.
    fn is_too_long(&self, error: &CommandError) -> bool {
        self.options.max_deliveries > 0
            && matches!(error, CommandError::Server(refusal) if refusal.to_string().contains(STOPPED))
    }

    fn without_limit(&self) -> Self {
        let mut stream = self.clone();
        stream.options.max_deliveries = 0;
        stream
    }

    pub(super) fn due_times(&self) -> &DueTimes {
        &self.known.due_times
    }

    pub(super) fn dead_key(&self) -> &[u8] {
        self.known.dead_key.get_or_init(|| key_beside(&self.key, "dead"))
    }

    fn delayed_key(&self) -> &[u8] {
        self.known.delayed_key.get_or_init(|| key_beside(&self.key, "delayed"))
    }

    fn paused_key(&self) -> &[u8] {
        self.known.paused_key.get_or_init(|| key_beside(&self.key, "paused"))
    }

    /// The client for the requests of the queues' thread. A closing client opens no session.
    fn worker_client(&self) -> Client {
        let inner = &self.client.inner;
        Client {
            sessions: (!inner.closing.is_raised()).then(|| Arc::clone(&inner.queues.sessions)),
            ..self.client.clone()
        }
    }

    /// Whether the queue's keys are to be pinned. A cache loses jobs anyway, so there the share of pins would only refuse some.
    async fn pins(&self) -> Result<bool, Error> {
        let inner = &self.client.inner;
        if !inner.first_map.is_known() {
            Box::pin(inner.wait_for_map(None)).await?;
        }
        Ok(!inner.connections.is_cache())
    }

    /// Logs, once for each queue, that a cache can lose its jobs.
    fn warn_of_loss(&self) {
        if !self.options.accepts_loss && self.known.begin_warning() {
            let queue = String::from_utf8_lossy(&self.key);
            tracing::warn!(%queue, "jobs can be lost, because {IS_CACHE}, or call `Queue::accept_loss`");
        }
    }

    /// Its error says that the group exists.
    fn create(&self) -> Command {
        let create = Command::new("XGROUP").arg("CREATE").key(&*self.key);
        create.args([GROUP, "0", "MKSTREAM"])
    }

    fn pin(&self) -> Command {
        Command::new("XGROUP").arg("PIN").key(&*self.key)
    }

    /// `XREADGROUP` without its last argument.
    fn read(&self, owner: &str, wait: Duration) -> Command {
        let mut read = Command::new("XREADGROUP").args(["GROUP", GROUP, owner, "COUNT", "1"]);
        if !wait.is_zero() {
            read = read.arg("BLOCK").arg(whole_ms(wait));
        }
        read.arg("STREAMS").key(&*self.key)
    }

    fn script(&self, source: &str) -> Command {
        Command::new("EVAL").arg(source).arg(1).key(&*self.key)
    }

    /// A script with the arguments that all scripts of an owner begin with.
    fn script_of(&self, source: &str, owner: &str) -> Command {
        let limit = self.options.max_deliveries;
        let dead_key: &[u8] = if limit == 0 { &[] } else { self.dead_key() };
        let pins = u8::from(!self.client.inner.connections.is_cache());
        self.script(source).arg(owner).arg(pins).arg(limit).arg(dead_key)
    }

    fn command(&self, name: &str) -> Command {
        Command::new(name).key(&*self.key)
    }
}

/// The name of a further key of a queue. It has the queue's slot, and begins with the queue's key, so that a grant for a prefix covers it.
fn key_beside(key: &[u8], role: &str) -> Vec<u8> {
    let slot = slot_of(key);
    let name = [key, b":", role.as_bytes()].concat();
    let tagged = [&name[..], b":{", key, b"}"].concat();
    // Only a key with stray braces needs a number.
    let numbered = (0..u64::MAX).map(|number| [&name[..], format!(":{number}").as_bytes()].concat());
    let mut candidates = [name.clone(), tagged].into_iter().chain(numbered);
    let found = candidates.find(|candidate| slot_of(candidate) == slot);
    found.expect("invariant: some number gives each slot")
}

fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000))
        .unwrap_or(u64::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_further_keys_of_a_queue_have_its_slot_and_its_prefix() {
        assert_eq!(key_beside(b"jobs", "dead"), b"jobs:dead:{jobs}");
        assert_eq!(key_beside(b"{app}:jobs", "delayed"), b"{app}:jobs:delayed");
        for key in ["{}{x}", "a{b", "a}b"].map(str::as_bytes) {
            let beside = key_beside(key, "dead");
            assert!(slot_of(&beside) == slot_of(key) && beside.starts_with(key));
        }
    }

    #[test]
    fn a_pause_doubles_up_to_the_lease_and_a_longer_backoff_is_kept() {
        let options = Options {
            lease: Duration::from_secs(30),
            backoff: Duration::from_secs(2),
            max_deliveries: 0,
            accepts_loss: false,
        };
        let shortest = [1, 2, 3, 4, 5, u64::MAX].map(|deliveries| options.pause(deliveries, 0).as_secs());
        assert_eq!(shortest, [1, 2, 4, 8, 15, 15]);
        let shortest = |backoff| [1, u64::MAX].map(|deliveries| Options { backoff, ..options }.pause(deliveries, 0));
        assert_eq!(shortest(Duration::from_mins(5)), [Duration::from_secs(150); 2]);
        assert_eq!(shortest(Duration::MAX), [FOREVER / 2; 2]);
    }
}
