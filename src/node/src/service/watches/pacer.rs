//! Makes watchers take turns at long notices, so that one long value is not copied for all of them at once.
//!
//! An identity's watchers wait while it has half of the core's limit on unread replies in transit. That is too little to have a connection
//! closed. If none of it is read, one more watcher goes each second, so that those who stall cannot hold up the rest for ever.
//!
//! Notices for other cores have wait queues of their own. Otherwise two cores could each wait for the other to take what it has sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_env::types::memory::{Charge, Gauge};
use generation_proto::shares;

use crate::service::accounts::Account;
use crate::service::channels::Channels;

/// How long an identity's watchers wait without progress before one goes regardless.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(super) struct Pacer {
    unread_bytes: usize,
    /// Bytes of long notices that other cores have not taken.
    relayed: Gauge,
    /// By identity, and by whether the notices go to another core.
    wait_queues: BTreeMap<(Arc<str>, bool), WaitQueue>,
    /// The watchers in all wait queues.
    held: BTreeSet<u64>,
}

#[derive(Debug)]
struct WaitQueue {
    account: Rc<Account>,
    watchers: VecDeque<u64>,
    /// The first tick since a watcher last had its turn.
    since: Option<Instant>,
    is_overdue: bool,
}

impl Pacer {
    pub(super) fn new(unread_bytes: usize) -> Self {
        Self {
            unread_bytes,
            relayed: Gauge::default(),
            wait_queues: BTreeMap::new(),
            held: BTreeSet::new(),
        }
    }

    /// Whether a watcher may be sent a long notice without being queued.
    pub(super) fn has_room(&self, account: &Account, to_core: bool, channels: &Channels) -> bool {
        self.admits(account, to_core, channels, false)
            && (self.wait_queues.is_empty() || !self.wait_queues.contains_key(&(Arc::clone(&account.name), to_core)))
    }

    /// Queues a watcher.
    pub(super) fn hold(&mut self, account: &Rc<Account>, to_core: bool, watcher: u64) {
        if self.held.insert(watcher) {
            let wait_queue = self
                .wait_queues
                .entry((Arc::clone(&account.name), to_core))
                .or_insert_with(|| WaitQueue {
                    account: Rc::clone(account),
                    watchers: VecDeque::new(),
                    since: None,
                    is_overdue: false,
                });
            wait_queue.watchers.push_back(watcher);
        }
    }

    #[inline]
    pub(super) fn has_turn(&self, channels: &Channels) -> bool {
        !self.wait_queues.is_empty() && self.due(channels).is_some()
    }

    /// Takes a watcher that may be sent a long notice out of its wait queue.
    pub(super) fn next_turn(&mut self, channels: &Channels) -> Option<u64> {
        let key = self.due(channels)?.clone();
        let wait_queue = self.wait_queues.get_mut(&key)?;
        (wait_queue.since, wait_queue.is_overdue) = (None, false);
        let watcher = wait_queue.watchers.pop_front()?;
        if wait_queue.watchers.is_empty() {
            self.wait_queues.remove(&key);
        }
        self.held.take(&watcher)
    }

    /// Counts notices that go to another core.
    pub(super) fn charge(&self, account: &Account, len: usize) -> [Charge; 2] {
        [account.notices.charged(len), self.relayed.charged(len)]
    }

    pub(super) fn tick(&mut self, now: Instant) {
        for wait_queue in self.wait_queues.values_mut() {
            wait_queue.is_overdue = now >= *wait_queue.since.get_or_insert(now) + STALL_TIMEOUT;
        }
    }

    fn due(&self, channels: &Channels) -> Option<&(Arc<str>, bool)> {
        let mut wait_queues = self.wait_queues.iter();
        let due = wait_queues.find(|((_, to_core), wait_queue)| {
            self.admits(&wait_queue.account, *to_core, channels, wait_queue.is_overdue)
        });
        due.map(|(key, _)| key)
    }

    fn admits(&self, account: &Account, to_core: bool, channels: &Channels, is_overdue: bool) -> bool {
        let (held, used) = if to_core {
            (account.notices.get(), self.relayed.get())
        } else {
            (account.unread.get(), channels.unread())
        };
        let has_little = held < self.unread_bytes / 2 && (held == 0 || used < self.unread_bytes);
        (has_little || is_overdue) && shares::admits(2 * self.unread_bytes, used, held, 0)
    }
}
