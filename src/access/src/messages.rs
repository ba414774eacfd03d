//! The JSON bodies of the protocol's `Access` requests and replies, and the controller's record.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Grant, Invalid, MAX_POLICY_BYTES, Name, Policy, RateLimits};

/// The longest body: a policy and the fields around it.
const MAX_BODY_BYTES: usize = MAX_POLICY_BYTES + 4096;

/// The reply to `Whoami`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Whoami {
    /// Such as `client/web` or `token/ci`.
    pub identity: String,
    /// Its roles.
    pub roles: Vec<Name>,
    /// Its grants.
    pub grants: Vec<Grant>,
    /// The limits of its roles.
    #[serde(default, skip_serializing_if = "RateLimits::is_none")]
    pub limits: RateLimits,
    /// Whether it may do everything.
    pub admin: bool,
    /// Whether it may take backups.
    pub backup: bool,
    /// When its certificate or token expires, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
    /// The version of the policy that the node enforces.
    pub policy_version: u64,
}

/// Where a node's policy comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// Nowhere: it is the default.
    Default,
    /// `access.policy_file`.
    File,
    /// The controller's records.
    Controller,
}

/// The reply to `Read` and `Enforced`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Current {
    /// 0 for the default, the [fingerprint](Policy::fingerprint) of a file, or the number of changes that the controller has stored.
    pub version: u64,
    /// Where it comes from.
    pub source: Source,
    /// Whether the cluster has a controller, and so takes `Write`.
    pub has_controller: bool,
    /// The policy.
    pub policy: Policy,
}

/// A policy with a version: the controller's record, and the body of `Write`, where the version is the one to be replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// The version.
    pub version: u64,
    /// The policy.
    pub policy: Policy,
}

/// The reply to `Write`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// Whether the controller holds the policy that was sent. If not, another change came first.
    pub stored: bool,
    /// The version that it holds.
    pub version: u64,
}

/// Encodes one of this crate's types.
///
/// # Panics
/// For a foreign type that JSON cannot hold.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("invariant: all keys are strings")
}

/// Decodes a body. The error is safe to log.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Invalid> {
    if body.len() > MAX_BODY_BYTES {
        let len = body.len();
        return Err(Invalid(format!(
            "the policy takes {len} bytes, more than the limit of {MAX_POLICY_BYTES}"
        )));
    }
    serde_json::from_slice(body).map_err(|error| {
        let text: String = error.to_string().chars().take(300).collect();
        Invalid(format!("invalid policy: {}", text.replace(char::is_control, " ")))
    })
}
