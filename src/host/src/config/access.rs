//! `[access]`: access control that does not come from the controller.

use std::path::PathBuf;

use generation_access::TokenHash;
use serde::Deserialize;

/// `[access]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Access {
    /// The policy, unless the controller has one.
    pub policy_file: Option<PathBuf>,
    /// The hash of an administrator's token that is valid at this node whatever the policy's roles.
    pub bootstrap_token_sha256: Option<TokenHash>,
    /// Whether the node is not ready, and refuses no token as unknown, until its cluster has a policy.
    pub await_policy: bool,
}
