//! The access policy: who may do what to which keys.
//!
//! ```text
//! certificate name ─▶ bindings ─┐
//!                               ├─▶ roles ─▶ grants: permissions on a key prefix
//! token ────────────────────────┘
//! ```
//! Grants only add up; only a revocation or a [`Denial`] takes something away. A [`Policy`] is the document, and [`Grants`] is one identity's part of it, compiled
//! for the request path.
//!
//! Not here: storing a policy, enforcing it, clocks, randomness and certificates.

#![forbid(unsafe_code)]

mod changes;
mod databases;
mod denials;
mod explain;
mod grants;
mod limits;
pub mod messages;
mod names;
mod policy;
mod prefixes;
mod token;

pub use databases::{DATABASES, Databases};
pub use denials::Denial;
pub use explain::{Explanation, Question};
pub use grants::{Grant, Grants, MAX_PREFIX_BYTES, Permission};
pub use limits::RateLimits;
pub use names::{Kind, Name, Serial, Subject};
pub use policy::{BOOTSTRAP, Entitlement, MAX_POLICY_BYTES, Policy, Revoked};
pub use token::{Expiry, Token, TokenHash, token_text};

/// What is wrong with a policy or a part of one, and what would be right.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub String);

/// Part of the reason for which a node's certificate is refused until that node has joined. The protocol has no code for it.
pub const NOT_A_MEMBER: &str = "is not a member of the cluster";
