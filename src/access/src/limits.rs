//! The rates that a role allows.

use std::fmt;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::{Kind, Policy};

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
    fn lowest(self, other: &Self) -> Self {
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

impl Policy {
    /// An identity's limits: the lowest that any of its roles sets. A node has none.
    pub fn limits_of(&self, identity: &str) -> RateLimits {
        if self.limits.is_empty() || Kind::of(identity) == Some(Kind::Node) {
            return RateLimits::default();
        }
        let roles = self.entitlement(identity).roles;
        let limits = roles.iter().filter_map(|role| self.limits.get(role));
        limits.fold(RateLimits::default(), RateLimits::lowest)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Policy;
    use crate::policy::tests::{example, policy};

    #[test]
    fn an_identity_has_the_lowest_limits_of_its_roles() {
        let mut limited = example();
        assert!(
            !String::from_utf8(policy(example()).to_json())
                .unwrap()
                .contains("limits")
        );
        limited["limits"] = json!({
            "app": { "operations_per_second": 100, "bytes_per_second": 5 },
            "logs": { "operations_per_second": 10 },
        });
        let of = |identity| policy(limited.clone()).limits_of(identity).to_string();
        assert_eq!(of("client/web-1"), "10 operations and 5 bytes a second");
        assert_eq!(of("token/ci"), "100 operations and 5 bytes a second");
        assert_eq!(of("admin/ops"), "none");

        limited["limits"]["typo"] = json!({ "bytes_per_second": 1 });
        assert!(policy(limited.clone()).validate().unwrap_err().0.contains("`typo`"));
        limited["limits"] = json!({ "app": { "bytes_per_second": 0 } });
        assert!(serde_json::from_value::<Policy>(limited).is_err());
    }
}
