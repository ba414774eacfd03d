//! What the gateways of a node's cores tell each other through memory. A command of the usual kind touches none of it.

pub(crate) mod gauges;
mod traffic;

use std::collections::VecDeque;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU16, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use generation_proto::keyspace::{DATABASES, databases_in};

use self::gauges::Gauges;
pub use self::traffic::{Departure, Traffic};
use crate::notifications::KeyspaceEvents;
use crate::usage::Usage;

/// For how long a session read can miss a write through another node, with a margin.
const SESSION_LAG: Duration = Duration::from_secs(2);

/// The master names that are remembered, and the bytes of each.
const MASTER_NAMES: usize = 64;
const MASTER_NAME_BYTES: usize = 64;

/// The state that the gateways of a node share. Clones are handles to it.
#[derive(Debug, Clone, Default)]
pub struct SharedState(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The cores that have subscribers, a bit for each.
    subscribed: [AtomicU64; 4],
    /// The databases whose session reads are suspended, a bit for each, and until when.
    suspended: AtomicU16,
    suspended_until: Mutex<[Option<Instant>; DATABASES as usize]>,
    usage: Mutex<Usage>,
    gauges: Mutex<Gauges>,
    /// The master names that clients have asked for, the latest first.
    master_names: Mutex<VecDeque<Arc<str>>>,
    /// The flags that `CONFIG SET` has given a node without a cluster.
    keyspace_events: Mutex<Option<KeyspaceEvents>>,
    /// When `SLOWLOG RESET` was sent last, in milliseconds since the Unix epoch.
    slowlog_reset_ms: AtomicU64,
    traffic: Traffic,
}

impl SharedState {
    /// The connections that change cores.
    pub fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// Whether a core has to be given published messages.
    pub fn has_subscribers(&self, core: u16) -> bool {
        self.0.subscribed[usize::from(core / 64)].load(SeqCst) >> (core % 64) & 1 == 1
    }

    pub(crate) fn set_subscribed(&self, core: u16, has_subscribers: bool) {
        let word = &self.0.subscribed[usize::from(core / 64)];
        let bit = 1 << (core % 64);
        if has_subscribers {
            word.fetch_or(bit, SeqCst);
        } else {
            word.fetch_and(!bit, SeqCst);
        }
    }

    /// Makes the reads of these databases linearizable, until session reads too would see all that has been written so far.
    pub(crate) fn suspend_session_reads(&self, databases: u16, now: Instant) {
        let mut until = lock(&self.0.suspended_until);
        for database in databases_in(databases) {
            until[usize::from(database)] = Some(now + SESSION_LAG);
        }
        self.0.suspended.fetch_or(databases, SeqCst);
    }

    pub(crate) fn suspended_session_reads(&self) -> u16 {
        self.0.suspended.load(SeqCst)
    }

    pub(crate) fn resume_session_reads(&self, now: Instant) {
        for database in databases_in(self.suspended_session_reads()) {
            let mut until = lock(&self.0.suspended_until);
            if until[usize::from(database)].take_if(|until| *until <= now).is_some() {
                self.0.suspended.fetch_and(!(1 << database), SeqCst);
            }
        }
    }

    pub(crate) fn note_master_name(&self, name: &[u8]) {
        if (1..=MASTER_NAME_BYTES).contains(&name.len()) && name.iter().all(u8::is_ascii_graphic) {
            let mut names = lock(&self.0.master_names);
            names.retain(|known| known.as_bytes() != name);
            names.push_front(String::from_utf8_lossy(name).into());
            names.truncate(MASTER_NAMES);
        }
    }

    pub(crate) fn master_names(&self) -> Vec<Arc<str>> {
        lock(&self.0.master_names).iter().cloned().collect()
    }

    pub(crate) fn keyspace_events(&self) -> Option<KeyspaceEvents> {
        *lock(&self.0.keyspace_events)
    }

    pub(crate) fn set_keyspace_events(&self, flags: KeyspaceEvents) {
        *lock(&self.0.keyspace_events) = Some(flags);
    }

    /// The sum of what the cores have reported.
    pub(crate) fn usage(&self) -> MutexGuard<'_, Usage> {
        lock(&self.0.usage)
    }

    pub(crate) fn gauges(&self) -> MutexGuard<'_, Gauges> {
        lock(&self.0.gauges)
    }

    pub(crate) fn slowlog_reset_ms(&self) -> u64 {
        self.0.slowlog_reset_ms.load(SeqCst)
    }

    pub(crate) fn reset_slowlog(&self, unix_ms: u64) {
        self.0.slowlog_reset_ms.store(unix_ms, SeqCst);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
