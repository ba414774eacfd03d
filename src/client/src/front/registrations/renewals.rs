//! Renews the registrations of a roster: all at once, every third of their time to live, with one request for each shard.
//!
//! # Invariants
//! - A shard that does not answer delays no other shard's renewals. Its own are repeated until the next round.
//! - Only the cluster's refusal ends the renewals of an entry, because it gets a grace after an outage.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use generation_proto::registration::Renewal;
use generation_proto::{Condition, Opcode, request};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{interval, retry_delay};
use crate::core::error::{Error, Rejected};
use crate::front::requests::scatter::{PerKey, Scatter, Source};
use crate::front::state::Inner;
use crate::front::state::rosters::{Member, RegistrationLost, Roster};

/// The task of one roster.
pub(super) struct Renewer {
    pub(super) inner: Arc<Inner>,
    pub(super) database: u8,
    pub(super) ttl: Duration,
}

impl Renewer {
    /// Runs until the roster is dropped.
    pub(super) async fn run(self, roster: Weak<Roster>) {
        let mut next = Instant::now() + interval(self.ttl);
        loop {
            sleep_until(next).await;
            next = Instant::now() + interval(self.ttl);
            let Some(members) = roster.upgrade().map(|roster| roster.members()) else {
                return;
            };
            let shards = self.by_shard(members).into_values();
            let _ = timeout_at(next, join_all(shards.map(|members| self.renew(members)))).await;
        }
    }

    fn by_shard(&self, members: Vec<Arc<Member>>) -> BTreeMap<u16, Vec<Arc<Member>>> {
        let mut shards: BTreeMap<u16, Vec<_>> = BTreeMap::new();
        for member in members {
            let shard = self.inner.route(self.database, &member.key).shard;
            shards.entry(shard).or_default().push(member);
        }
        shards
    }

    /// Repeats the renewals of some members until each is answered.
    async fn renew(&self, mut members: Vec<Arc<Member>>) {
        // It ends before the round does, so that its error is noted.
        let timeout = self.inner.allowed(None).min(interval(self.ttl) * 9 / 10);
        loop {
            let batch = Batch::new(members, self.ttl);
            if batch.entries.is_empty() {
                return;
            }
            let sent = Instant::now();
            let scatter = Scatter::new(&self.inner, Opcode::Renew, &batch, Condition::None, None, Some(timeout));
            let outcomes = scatter.in_database(self.database).run().await;
            members = Vec::new();
            for ((member, version), outcome) in batch.entries.into_iter().zip(outcomes) {
                let refusal = refusal_in(outcome);
                let has_failed = refusal.is_err();
                note(&member, version, sent, refusal);
                members.extend(has_failed.then_some(member));
            }
            if members.is_empty() {
                return;
            }
            sleep(retry_delay(self.ttl)).await;
        }
    }
}

/// Why the cluster has refused a renewal, if it has.
fn refusal_in(outcome: Result<PerKey, Error>) -> Result<Option<RegistrationLost>, Error> {
    match outcome {
        Ok(result) => Ok((!result.into_write().found).then_some(RegistrationLost::Removed)),
        Err(Error::Rejected(Rejected::ConditionFailed { .. })) => Ok(Some(RegistrationLost::Overwritten)),
        Err(error) => Err(error),
    }
}

/// Records the outcome of a renewal, unless the member has another entry by now. Only a refusal wakes anybody.
fn note(member: &Member, version: u64, sent: Instant, refusal: Result<Option<RegistrationLost>, Error>) {
    member.standing.send_if_modified(|standing| {
        let Some(entry) = standing.entry.as_mut().filter(|entry| entry.version == version) else {
            return false;
        };
        match refusal {
            Ok(None) => (entry.sent, standing.error) = (sent, None),
            Ok(refusal) => standing.refusal = refusal,
            Err(error) => standing.error = Some(error),
        }
        standing.refusal.is_some()
    });
}

/// The members that have an entry, each with its version.
struct Batch {
    entries: Vec<(Arc<Member>, u64)>,
    ttl_ms: u32,
}

impl Batch {
    fn new(members: Vec<Arc<Member>>, ttl: Duration) -> Self {
        let with_version = |member: Arc<Member>| {
            let version = member.standing.borrow().entry?.version;
            Some((member, version))
        };
        Self {
            entries: members.into_iter().filter_map(with_version).collect(),
            ttl_ms: ttl.as_millis() as u32,
        }
    }
}

impl Source for Batch {
    fn len(&self) -> usize {
        self.entries.len()
    }

    fn item(&self, n: usize) -> request::Item<'_> {
        request::Item {
            key: &self.entries[n].0.key,
            value: &[],
            ttl_ms: None,
        }
    }

    fn renewal(&self, n: usize) -> Option<Renewal<'_>> {
        let (member, version) = &self.entries[n];
        Some(Renewal {
            key: &member.key,
            version: *version,
            ttl_ms: self.ttl_ms,
        })
    }
}
