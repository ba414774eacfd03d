//! The controller's part in access control: it stores the policy as one record, and every node knows how old its copy may be.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_access::messages::{self, Current, Source, Versioned, Written};
use generation_placement::cluster::{ACCESS_POLICY_KEY, Cluster, Step};
use generation_proto::Status;

use super::group::MAX_RECORD_BYTES;
use super::refusal::refused;

const _: () = assert!(
    generation_access::MAX_POLICY_BYTES + 64 <= MAX_RECORD_BYTES,
    "a policy and its version fit one record"
);

/// How current this node's copy of the policy is, and which version it has announced.
#[derive(Debug)]
pub(super) struct PolicyState {
    /// When the records were last known to be current.
    confirmed_at: Cell<Instant>,
    /// The version of the policy's record that the other nodes were notified of.
    announced_version: Cell<u64>,
}

impl PolicyState {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            confirmed_at: Cell::new(now),
            announced_version: Cell::new(0),
        }
    }

    /// For how long the records have not been known to be current. `is_current`: they are now.
    pub(super) fn age(&self, now: Instant, is_current: bool) -> Duration {
        if is_current {
            self.confirmed_at.set(now);
        }
        now.saturating_duration_since(self.confirmed_at.get())
    }

    /// Whether the policy has changed since the last call, and its record is within the `persisted` version.
    pub(super) fn take_change(&self, cluster: &Cluster, persisted: u64) -> bool {
        let record = cluster.access_policy().map_or(0, |(_, record)| record);
        record <= persisted && self.announced_version.replace(record) != record
    }
}

/// The reply to `Read`. It is empty if no policy is stored.
pub(super) fn read_policy(cluster: &Cluster) -> Result<Bytes, (Status, String)> {
    let current = stored_policy(cluster)?.map(|Versioned { version, policy }| Current {
        version,
        source: Source::Controller,
        has_controller: true,
        policy,
    });
    Ok(current.as_ref().map_or_default(messages::encode).into())
}

/// The change that `Write` asks for, and its reply. The node that received the request has validated the policy.
pub(super) fn write_policy(cluster: &Cluster, body: &[u8]) -> Result<(Vec<Step>, Bytes), (Status, String)> {
    let wanted: Versioned = messages::decode(body).map_err(|error| refused(error.0))?;
    let reply = |stored, version| Bytes::from(messages::encode(&Written { stored, version }));
    let version = match stored_policy(cluster)? {
        Some(stored) if stored.policy == wanted.policy => return Ok((Vec::new(), reply(true, stored.version))),
        Some(stored) if stored.version != wanted.version => return Ok((Vec::new(), reply(false, stored.version))),
        Some(stored) => stored.version + 1,
        None => 1,
    };
    let step = Step {
        key: ACCESS_POLICY_KEY.to_vec(),
        expected_version: cluster.access_policy().map_or(0, |(_, record)| record),
        value: messages::encode(&Versioned { version, ..wanted }),
        text: format!("access policy version {version}"),
    };
    Ok((vec![step], reply(true, version)))
}

pub(super) fn stored_policy(cluster: &Cluster) -> Result<Option<Versioned>, (Status, String)> {
    let stored = cluster.access_policy().map(|(value, _)| messages::decode(value));
    stored
        .transpose()
        .map_err(|error| refused(format!("cannot read the stored policy: {error}")))
}
