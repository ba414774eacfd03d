//! Exchanges usage between the leaders of a [quota group](generation_placement::cluster::growth::quota_groups), so that each can
//! compute its part of the quotas.
//!
//! A *quota group* consists of shards that were split from one shard and share its part of each quota. A shard's *usage* is the bytes that each
//! database has in it.
//!
//! A leader reports at once when its usage has changed by more than `QuotaGroup::tolerance_bytes`, and otherwise at long intervals. The reply
//! carries the other shard's usage, so a new leader knows all of them after one round trip. A report does not wake a quiesced Raft group.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use generation_env::types::view::View;
use generation_placement::cluster::growth::quota_groups::{QuotaGroup, Usage};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::message::{Ask, Reply};
use super::{Replica, Splitter};

/// Minimum time between two checks of the usage. A check follows each advance of the applied index, or a timeout.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);

/// The time after which a shard that has not answered is asked again.
const RETRY: Duration = Duration::from_millis(200);

/// The time after which a small change is reported, and for which a reply is awaited.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// The time after which an unchanged usage is reported.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

fn usage_of(replica: &Replica) -> Usage {
    replica.machine().with(|machine| machine.shard().bytes_by_database())
}

impl Splitter {
    /// Returns whether a shard must exchange usage: it has taken part in a split that `view` already shows, a sharded database has a quota,
    /// and the journal has not stopped.
    pub(super) fn has_quota_group(&self, view: &View, shard: u16, replica: &Replica) -> bool {
        self.parts.agreement.databases.has_sharded_quota()
            && !self.parts.shards.journal().is_stopped()
            && replica
                .ownership()
                .slots
                .is_some_and(|slots| view.splits.ranges.get(usize::from(shard)) == Some(&slots))
    }

    /// Exchanges usage with the other shards of the group, until this replica stops leading, the number of shards changes, or `has_quota_group`
    /// becomes false.
    pub(super) async fn share_usage(self: &Rc<Self>, shard: u16, replica: &Replica) {
        let views = &self.parts.placement.views;
        let quota_groups = &self.parts.agreement.databases.quota_groups;
        let view = views.get();
        let count = view.splits.ranges.len();
        let Some(group) = QuotaGroup::of(shard, (count - view.splits.cuts.len()) as u16, &view.splits.ranges) else {
            return;
        };
        drop(view);
        let is_current = || {
            let view = views.get();
            replica.leads() && view.splits.ranges.len() == count && self.has_quota_group(&view, shard, replica)
        };
        quota_groups.insert(shard, group.clone());
        while is_current() {
            let reported = usage_of(replica);
            let report = async |other| self.report_usage(shard, other, reported).await;
            let answered = join_all(group.others().map(report)).await;
            let longest = if answered.contains(&false) {
                RETRY
            } else {
                IDLE_INTERVAL
            };
            let began = CoreInstant::now();
            while is_current() && began.elapsed() < longest {
                let next = replica.machine().applied().map_or(0, |applied| applied.index) + 1;
                let usage = usage_of(replica);
                if is_news(&group, replica, &reported) || (usage != reported && began.elapsed() >= CHANGE_INTERVAL) {
                    break;
                }
                // It ends early if the replica stops.
                let _ = Runtime::timeout(longest.min(CHANGE_INTERVAL), replica.machine().reached(next)).await;
                Runtime::sleep(LOOK_INTERVAL).await;
            }
        }
        quota_groups.remove(shard);
    }

    /// Sends the `usage` of `shard` to the leader of `other`, and records the usage in the reply. Returns whether it got one.
    async fn report_usage(self: &Rc<Self>, shard: u16, other: u16, usage: Usage) -> bool {
        let ask = Ask::Usage(shard, usage);
        let reply = Runtime::timeout(CHANGE_INTERVAL, Box::pin(self.ask_leader(other, 0, &ask))).await;
        let Ok(Some((_, Reply::Usage(usage)))) = reply else {
            return false;
        };
        self.parts.agreement.databases.quota_groups.note(other, usage);
        true
    }

    /// Answers the report of shard `other` as the leader of `replica`'s shard.
    pub(super) fn answer_usage(&self, replica: &Replica, other: u16, usage: Usage) -> Reply {
        self.parts.agreement.databases.quota_groups.note(other, usage);
        if replica.machine().is_emptied() {
            return Reply::Elsewhere(0);
        }
        Reply::Usage(usage_of(replica))
    }
}

/// Whether a database's usage has changed by more than the group tolerates since it was `reported`.
fn is_news(group: &QuotaGroup, replica: &Replica, reported: &Usage) -> bool {
    replica.machine().with(|machine| {
        let shard = machine.shard();
        let mut databases = shard.rules().iter().zip(shard.bytes_by_database()).zip(reported);
        databases.any(|((rule, held), reported)| {
            let free_bytes = rule.part_bytes().saturating_sub(held);
            rule.has_fraction()
                && held.abs_diff(*reported) > group.tolerance_bytes(rule.database.quota_bytes, free_bytes)
        })
    })
}
