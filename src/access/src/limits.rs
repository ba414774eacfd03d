//! The rates that a role allows.

use std::fmt;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

/// What each identity with a role may do in a second on each node. `None` is no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimits {
    /// Reads and writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<NonZeroU64>,
    /// Bytes of requests and replies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<NonZeroU64>,
}

impl RateLimits {
    /// Whether it limits nothing.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// The lower of each limit.
    pub(crate) fn lowest(self, other: &Self) -> Self {
        let lower = |a: Option<NonZeroU64>, b| a.into_iter().chain(b).min();
        Self {
            operations_per_second: lower(self.operations_per_second, other.operations_per_second),
            bytes_per_second: lower(self.bytes_per_second, other.bytes_per_second),
        }
    }
}

impl fmt::Display for RateLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.operations_per_second, self.bytes_per_second) {
            (Some(operations), Some(bytes)) => write!(f, "{operations} operations and {bytes} bytes a second"),
            (Some(operations), None) => write!(f, "{operations} operations a second"),
            (None, Some(bytes)) => write!(f, "{bytes} bytes a second"),
            (None, None) => f.write_str("none"),
        }
    }
}
