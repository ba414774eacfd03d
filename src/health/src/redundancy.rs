//! Two replicas look like a primary with a standby, but a majority of two is both.

use crate::survey::{Group, Health};

/// The warning for a cluster that keeps two replicas of its shards.
pub const TWO_REPLICAS: &str =
    "a shard with two replicas stops serving when either node fails; add a third node to survive a failure";

/// Returns [`TWO_REPLICAS`] if it is true of every shard among `groups`. Planned replicas count.
#[must_use]
pub fn warning<'a>(groups: impl IntoIterator<Item = &'a Health>) -> Option<&'static str> {
    let mut shards = groups
        .into_iter()
        .filter(|health| matches!(health.group, Group::Shard(_)))
        .peekable();
    shards.peek()?;
    shards.all(|shard| shard.members.len() == 2).then_some(TWO_REPLICAS)
}
