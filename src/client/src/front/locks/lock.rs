//! Acquiring a lock, and observing who holds it. Leader election is the same thing under another name.
//!
//! A lock is one pinned entry with a time to live. Its value is `ID OWNER`, where the id is unique to one attempt to acquire it, and the
//! version of that write is the fencing token. [`super::lease`] keeps a lock once it is acquired, and [`super::wait_queue`] decides
//! which waiter asks next.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::lease::{Lease, LockGuard, RETRY_DELAY, is_transient};
use super::wait_queue::{Place, RENEWAL_INTERVAL};
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::retry::{RetryPolicy, backoff, jittered};
use crate::core::transaction::{Condition, Op, OpResult, Transaction};
use crate::front::handle::Client;
use crate::front::operations::transaction::Transact;
use crate::front::runtime::tasks::claim;
use crate::front::state::FOREVER;
use crate::front::waiters::hints::{Hint, LockState, Subscription};

const DEFAULT_TTL: Duration = Duration::from_secs(10);
const TTLS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_hours(24);
/// The longest owner, in bytes. Every renewal carries it.
const MAX_OWNER_LEN: usize = 4096;
/// The length of an id: 16 hexadecimal digits for the client, 16 for the contender, and 8 for its attempt.
const ID_LEN: usize = 40;
/// The length of the client's part of an id.
const CLIENT_ID_LEN: usize = 16;
/// How long a waiter that has become first watches the lock before it asks, and so learns when the holder expires.
const UNKNOWN_TTL: Duration = Duration::from_millis(250);
/// The delays of a waiter that has seen the lock free, and was too late. A holder that releases and acquires in a loop would otherwise
/// cause a failed attempt in each round.
const RACE_BACKOFF: RetryPolicy = RetryPolicy {
    initial_backoff: Duration::from_millis(4),
    max_backoff: Duration::from_millis(32),
    budget_percent: 0,
    budget_capacity: 0,
};

/// A named lock; see [`Client::lock`]. It is not reentrant. The waiters of one client are served in order. Those of different
/// clients queue too, but a call that finds the lock free takes it.
#[must_use = "a lock does nothing until it is acquired"]
#[derive(Debug, Clone)]
pub struct Lock {
    client: Client,
    key: Vec<u8>,
    ttl: Duration,
    owner: Vec<u8>,
}

/// Who holds a lock, or leads an election.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// Identifies the acquisition. It differs when the same owner acquires the lock again.
    pub id: String,
    /// What the holder gave to [`Lock::owner`] or [`Election::campaign`].
    pub owner: Bytes,
}

/// The result of asking for a lock. `T` describes the entry of another holder.
enum Answer<T> {
    Acquired(LockGuard),
    Held(T),
}

impl Lock {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Self {
        Self {
            // Every request is safe to repeat without a session.
            client: Client {
                sessions: None,
                ..client.clone()
            },
            key: name.to_vec(),
            ttl: DEFAULT_TTL,
            owner: Vec::new(),
        }
    }

    /// How long the lock outlives a holder that has died, from 100 ms to 24 hours; 10 s unless set. It is renewed after a third of that. A
    /// holder keeps it through an outage of up to half of it.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// What others see in [`Holder::owner`], such as a host name; at most 4 KiB.
    pub fn owner(mut self, owner: impl AsRef<[u8]>) -> Self {
        self.owner = owner.as_ref().to_vec();
        self
    }

    /// Waits for the lock, also through outages of the cluster. Dropping the future gives up, and releases what it may have acquired.
    /// A future that is not polled when its turn comes releases the lock again, and queues anew when it is polled.
    pub async fn acquire(&self) -> Result<LockGuard, Error> {
        loop {
            if let Some(guard) = self.acquire_within(FOREVER).await? {
                return Ok(guard);
            }
        }
    }

    /// Acquires the lock if it is free.
    pub async fn try_acquire(&self) -> Result<Option<LockGuard>, Error> {
        self.acquire_within(Duration::ZERO).await
    }

    /// Waits for the lock for at most `wait`. `None`: another holder still has it.
    ///
    /// Failed requests are retried for that long, and at least for the client's timeout. After [`Error::InDoubt`], the lock may stay taken
    /// for its time to live.
    pub async fn acquire_within(&self, wait: Duration) -> Result<Option<LockGuard>, Error> {
        self.check()?;
        let inner = &self.client.inner;
        let start = Instant::now();
        let deadline = start + wait.min(FOREVER);
        let give_up = deadline.max(start + inner.allowed(None));
        let acquiring = claim(|| {
            let lock = self.clone();
            async move {
                // Under a name of its own, because waiters that held the lock's state would keep its watch running.
                let name = [&lock.key[..], b":waiters"].concat();
                let waiters = lock.client.hints.of(lock.client.database, &name);
                // A waiter whose time ends in the queue still asks once, because the lock may be free at this moment.
                let _turn = if wait.is_zero() {
                    None
                } else {
                    timeout_at(deadline, waiters.turn.lock()).await.ok()
                };
                Contender::new(&lock, deadline, give_up)?.contend().await
            }
        });
        // A guard that nobody takes begins its release before this stops counting.
        let acquiring = inner.cleanups.track(acquiring);
        tokio::select! {
            biased;
            () = inner.closing.raised() => Err(NotSent::Closed.into()),
            acquired = acquiring => acquired,
        }
    }

    /// The current holder of the lock, by a linearizable read that does not rely on a leader's lease.
    pub async fn holder(&self) -> Result<Option<Holder>, Error> {
        crate::front::requests::dispatch::check_key(&self.key)?;
        let (result, _) =
            crate::front::operations::transaction::execute_alone(&self.client, &Op::get(&self.key), None).await?;
        Ok(result.value.as_ref().map(Holder::parse))
    }

    /// Watches for changes of the lock's holder.
    pub fn observe(&self) -> Observer {
        Observer {
            lock: self.clone(),
            hints: None,
            last: None,
            is_due: true,
        }
    }

    fn check(&self) -> Result<(), Rejected> {
        let message = if self.client.inner.connections.is_cache() {
            "a cache may lose a lock while it is held: take locks in a cluster that is not a cache"
        } else if !TTLS.contains(&self.ttl) {
            "a lock's time to live must be from 100 ms to 24 hours"
        } else if self.owner.len() > MAX_OWNER_LEN {
            "a lock's owner has at most 4096 bytes"
        } else {
            return Ok(());
        };
        Err(Rejected::InvalidArgument(message.to_owned()))
    }

    /// The watch of the lock's key, which runs from its first subscription until the last user of this state is gone.
    fn state(&self) -> Arc<LockState> {
        self.client.hints.of(self.client.database, &self.key)
    }
}

/// One call that asks the cluster for a lock.
struct Contender<'l> {
    lock: &'l Lock,
    /// The start of the ids of its attempts.
    id: String,
    attempts: u32,
    /// When it stops waiting for the holder.
    deadline: Instant,
    /// When it stops retrying failed requests.
    give_up: Instant,
    place: Option<Place>,
    /// `false` once the queue's keys were refused, as by a full database.
    may_queue: bool,
    hints: Option<Subscription>,
}

impl<'l> Contender<'l> {
    fn new(lock: &'l Lock, deadline: Instant, give_up: Instant) -> Result<Self, Error> {
        let inner = &lock.client.inner;
        let mut random = [0; 8];
        inner.connections.fill_random(&mut random)?;
        Ok(Self {
            lock,
            id: format!("{:016x}{:016x}", inner.id, u64::from_le_bytes(random)),
            attempts: 0,
            deadline,
            give_up,
            place: None,
            may_queue: true,
            hints: None,
        })
    }

    /// Asks for the lock whenever it may be free, until the deadline.
    async fn contend(mut self) -> Result<Option<LockGuard>, Error> {
        let mut was_free = false;
        let mut lost_races = 0;
        loop {
            let state = self.lock.state();
            let released = state.released.notified();
            let ttl = match self.ask(&state).await? {
                Answer::Acquired(guard) => return Ok(Some(guard)),
                Answer::Held(ttl) => ttl,
            };
            let now = Instant::now();
            if now >= self.deadline {
                return Ok(None);
            }
            let until = match self.place {
                Some(_) => self.deadline.min(now + RENEWAL_INTERVAL),
                None => self.deadline,
            };
            // An expiry is acted on when it is due, without waiting for the shard's sweep to report it.
            let mut ask_at = until.min(now + ttl.clamp(RETRY_DELAY, FOREVER));
            let behind = self.place.as_mut().filter(|place| place.is_behind());
            if behind.is_none() && !was_free {
                tokio::select! {
                    is_free = self.watch(&state, ask_at) => was_free = is_free,
                    () = released => {}
                }
                continue;
            }
            // A watch would cost two notices for each turn of the others.
            drop(released);
            drop((state, self.hints.take()));
            if let Some(place) = behind {
                if timeout_at(until, place.advance()).await.is_err() {
                    was_free = false;
                    continue;
                }
                ask_at = until.min(Instant::now() + UNKNOWN_TTL);
            } else {
                let delay = jittered(backoff(&RACE_BACKOFF, lost_races), self.lock.client.inner.random());
                lost_races = lost_races.saturating_add(1);
                sleep_until(ask_at.min(now + delay)).await;
            }
            was_free = self.watch(&self.lock.state(), ask_at).await;
        }
    }

    /// Waits until the lock may be free, or for `until`. Returns whether the watch has shown it free.
    async fn watch(&mut self, state: &Arc<LockState>, until: Instant) -> bool {
        let hints = self
            .hints
            .get_or_insert_with(|| state.subscribe(&self.lock.client.inner));
        loop {
            match timeout_at(until, hints.next()).await {
                Ok(Hint::Value(_)) => {}
                hint => return hint == Ok(Hint::Absent),
            }
        }
    }

    /// Acquires the lock, or learns that another contender holds it. In that case it has a place in the queue, if it needs one.
    async fn ask(&mut self, state: &Arc<LockState>) -> Result<Answer<Duration>, Error> {
        let inner = &self.lock.client.inner;
        let mut condition = Condition::Absent;
        let mut failures = 0;
        loop {
            let attempt = self.attempt(state, std::mem::replace(&mut condition, Condition::Absent));
            let held = match attempt.await {
                Ok(Answer::Acquired(guard)) => return Ok(Answer::Acquired(guard)),
                Ok(Answer::Held(held)) => held,
                Err(error) if is_transient(&error) && Instant::now() < self.give_up => {
                    self.place
                        .take_if(|place| place.is_joining() && matches!(error, Error::InDoubt(_)));
                    sleep(RETRY_DELAY + jittered(backoff(&inner.settings.retry, failures), inner.random())).await;
                    failures += 1;
                    continue;
                }
                Err(Error::Rejected(error)) if self.place.is_some() => {
                    tracing::debug!(%error, "cannot queue for a lock; waiting for the lock itself");
                    self.place = None;
                    self.may_queue = false;
                    continue;
                }
                Err(error) => return Err(error),
            };
            failures = 0;
            let Some(value) = &held.value else { continue };
            if value.starts_with(self.id.as_bytes()) {
                // An earlier attempt succeeded and its reply was lost. Its start is unknown, so it is replaced.
                condition = Condition::version(held.version);
                continue;
            }
            let Some(ttl) = held.ttl else {
                let message =
                    "the lock's key holds an entry that never expires: choose another name, or delete the entry";
                return Err(Rejected::InvalidArgument(message.to_owned()).into());
            };
            // A holder in this client wakes its successor without the cluster.
            let is_held_here = value.starts_with(&self.id.as_bytes()[..CLIENT_ID_LEN]);
            if self.place.is_some() || !self.may_queue || is_held_here || Instant::now() >= self.deadline {
                return Ok(Answer::Held(ttl));
            }
            self.place = Some(Place::new(&self.lock.client, &self.lock.key));
        }
    }

    /// Writes the entry if `condition` holds. It runs as a task, so that a lock or a place that was taken for a caller who has left is
    /// given up.
    async fn attempt(&mut self, state: &Arc<LockState>, condition: Condition) -> Result<Answer<OpResult>, Error> {
        let Lock {
            client,
            key,
            ttl,
            owner,
        } = self.lock;
        // A client that has connected lazily does not know yet whether its cluster is a cache.
        if !client.inner.first_map.is_known() {
            Box::pin(client.inner.wait_for_map(None)).await?;
        }
        self.lock.check()?;
        self.attempts = self.attempts.wrapping_add(1);
        let lease = Lease {
            client: client.clone(),
            key: key.clone(),
            value: [format!("{}{:08x} ", self.id, self.attempts).as_bytes(), owner].concat(),
            ttl: *ttl,
            state: Arc::clone(state),
        };
        let mut place = self.place.take();
        let (sender, outcome) = oneshot::channel();
        let cleanups = &client.inner.cleanups;
        // A guard that nobody takes begins its release before this task stops counting.
        tokio::spawn(cleanups.track(async move {
            let answer = write_entry(lease, condition, &mut place).await;
            drop(sender.send((answer, place)));
        }));
        let (answer, place) = cleanups.track(outcome).await.map_err(|_| NotSent::Closed)?;
        self.place = place;
        answer
    }
}

/// Sends one attempt, which leaves the queue if it succeeds, and else takes or renews the place.
async fn write_entry(lease: Lease, condition: Condition, place: &mut Option<Place>) -> Result<Answer<OpResult>, Error> {
    let mut transaction = Transaction::new()
        .when(&lease.key, condition)
        .then(Op::put(&lease.key, &lease.value).ttl(lease.ttl).pinned())
        .otherwise(Op::get(&lease.key));
    if let Some(place) = place {
        transaction = place.leaving().into_iter().fold(transaction, Transaction::then);
        transaction = place.staying().into_iter().fold(transaction, Transaction::otherwise);
    }
    // A later reply would leave too little time for the first renewal.
    let allowed = lease.client.inner.allowed(None).min(lease.ttl / 2);
    let sent = Instant::now();
    let mut reply = Transact::new(&lease.client, &transaction).timeout(allowed).await?;
    let result = reply.results.remove(0);
    if reply.succeeded {
        if let Some(place) = place.take() {
            place.left();
        }
        return Ok(Answer::Acquired(LockGuard::new(lease, result.version, sent)));
    }
    if let Some(place) = place {
        place.stayed(&reply.results[0]);
    }
    Ok(Answer::Held(result))
}

impl Holder {
    /// A value that another program wrote is an owner without an id.
    fn parse(value: &Bytes) -> Self {
        let id = value.get(..ID_LEN).filter(|id| id.iter().all(u8::is_ascii_hexdigit));
        match id.filter(|_| value.get(ID_LEN) == Some(&b' ')) {
            Some(id) => Self {
                id: String::from_utf8_lossy(id).into_owned(),
                owner: value.slice(ID_LEN + 1..),
            },
            None => Self {
                id: String::new(),
                owner: value.clone(),
            },
        }
    }
}

/// The successive holders of a lock; see [`Lock::observe`].
pub struct Observer {
    lock: Lock,
    hints: Option<Subscription>,
    last: Option<Holder>,
    /// The next read is reported, whatever it finds.
    is_due: bool,
}

impl Observer {
    /// The first call returns the current holder, and each later one waits for a change. A holder that came and went in between is skipped.
    /// It can be called again after an error.
    pub async fn changed(&mut self) -> Result<Option<Holder>, Error> {
        let Lock { client, ttl, .. } = &self.lock;
        loop {
            let holder = self.lock.holder().await?;
            if std::mem::take(&mut self.is_due) || holder != self.last {
                self.last.clone_from(&holder);
                return Ok(holder);
            }
            let hints = self
                .hints
                .get_or_insert_with(|| self.lock.state().subscribe(&client.inner));
            let differs = async {
                loop {
                    match hints.next().await {
                        Hint::Value(value) if Some(Holder::parse(&value)) == holder => {}
                        Hint::Absent if holder.is_none() => {}
                        _ => return,
                    }
                }
            };
            // The time limit covers a watch that has silently fallen behind.
            let _ = timeout_at(Instant::now() + (*ttl).clamp(*TTLS.start(), *TTLS.end()), differs).await;
        }
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

/// A leader election: a [`Lock`] whose holder is the leader, and whose fencing token is the term. See [`Client::election`].
#[must_use = "an election does nothing until a candidate campaigns"]
#[derive(Debug, Clone)]
pub struct Election(pub(crate) Lock);

impl Election {
    /// As [`Lock::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(self.0.ttl(ttl))
    }

    /// Waits until this candidate leads, and publishes `value`, such as its address. Releasing the guard resigns.
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<LockGuard, Error> {
        let lock = self.0.clone().owner(value);
        lock.acquire().await
    }

    /// The current leader.
    pub async fn leader(&self) -> Result<Option<Holder>, Error> {
        self.0.holder().await
    }

    /// Watches for changes of the leader.
    pub fn observe(&self) -> Observer {
        self.0.observe()
    }
}
