//! What each identity holds of a core's resources, over all its connections of all front ends.
//!
//! Whoever owns a resource keeps its total, and asks [`generation_proto::shares`] whether an account may have more. Accounts belong to one
//! core, so nothing here is locked.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_access::Policy;
use generation_env::types::memory::{Charge, Gauge};
use generation_proto::shares;

use super::allowance::Allowance;

/// The time in which past script time loses half its weight.
const HALF_LIFE: Duration = Duration::from_secs(1);

/// One identity on one core.
#[derive(Debug, Default)]
pub(crate) struct Account {
    /// Such as `client/web`.
    pub(crate) name: Arc<str>,
    /// Native connections.
    pub(crate) connections: Gauge,
    /// Bytes of replies that its channels have not taken.
    pub(super) unread: Cell<usize>,
    /// The weight of its watchers, and the bytes of their long notices that other cores have not taken.
    pub(super) watches: Gauge,
    pub(super) notices: Gauge,
    /// Its requests at other cores, at the forwarder, in the queues of procedures, and delayed for its limits.
    pub(super) at_cores: Queued,
    pub(super) forwarded: Queued,
    pub(super) procedures: Queued,
    pub(super) delayed: Gauge,
    /// The recent work of its procedures, in Lua instructions.
    pub(super) script_work: Cell<usize>,
    pub(super) allowance: Allowance,
}

/// An account's part of a queue.
#[derive(Debug, Default)]
pub(super) struct Queued {
    requests: Gauge,
    bytes: Gauge,
}

/// A request's part of a queue. It counts until this is dropped.
#[derive(Debug)]
pub(super) struct Claim {
    _charges: [Charge; 2],
}

/// Requests and their bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) requests: usize,
    pub(super) bytes: usize,
}

impl Load {
    /// Whether a queue is so empty that it is not worth noting whose its requests are.
    #[inline]
    pub(super) const fn is_light(self, limit: Self) -> bool {
        self.requests < limit.requests / 32 && self.bytes < limit.bytes / 32
    }
}

impl Queued {
    /// Counts a request of `len` bytes, if the account's share of a queue has room for it.
    pub(super) fn claim(&self, limit: Load, used: Load, len: usize) -> Option<Claim> {
        let has_room = shares::admits(limit.requests, used.requests, self.requests.get(), 1)
            && shares::admits(limit.bytes, used.bytes, self.bytes.get(), len);
        has_room.then(|| Claim {
            _charges: [self.requests.charged(1), self.bytes.charged(len)],
        })
    }
}

/// The accounts of one core. Each lasts while something refers to it, or it has a past that still counts.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    by_name: BTreeMap<Arc<str>, Rc<Account>>,
    policy: Arc<Policy>,
    next_halving: Option<Instant>,
}

impl Accounts {
    /// An identity's account, which is opened if need be.
    pub(super) fn of(&mut self, name: &str) -> Rc<Account> {
        if let Some(account) = self.by_name.get(name) {
            return Rc::clone(account);
        }
        let account = Rc::new(Account {
            name: name.into(),
            ..Account::default()
        });
        account.allowance.set_limits(self.policy.limits_of(name));
        self.by_name.insert(Arc::clone(&account.name), Rc::clone(&account));
        account
    }

    /// Gives the accounts the limits of the policy in force.
    pub(super) fn follow(&mut self, policy: &Arc<Policy>) {
        if !Arc::ptr_eq(&self.policy, policy) {
            self.policy = Arc::clone(policy);
            for account in self.by_name.values() {
                account.allowance.set_limits(policy.limits_of(&account.name));
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Rc<Account>> {
        self.by_name.values()
    }

    /// Ages the accounts, and closes those that have ended.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.next_halving.is_some_and(|next| now < next) {
            return;
        }
        self.next_halving = Some(now + HALF_LIFE);
        self.by_name.retain(|_, account| {
            account.script_work.update(|work| work / 2);
            Rc::strong_count(account) > 1 || account.script_work.get() > 0 || !account.allowance.is_whole(now)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_account_leaves_room_in_a_queue_by_count_and_by_bytes() {
        let limit = Load {
            requests: 64,
            bytes: 8_000,
        };
        for (len, most) in [(1, 56), (1_000, 7)] {
            let greedy = Queued::default();
            let other = Queued::default();
            let mut claims = Vec::new();
            let used = |requests| Load {
                requests,
                bytes: requests * len,
            };
            while let Some(claim) = greedy.claim(limit, used(claims.len()), len) {
                claims.push(claim);
            }
            assert_eq!(claims.len(), most);
            assert!(other.claim(limit, used(most), len).is_some());
            claims.clear();
            assert!(greedy.claim(limit, used(0), len).is_some());
        }
    }
}
