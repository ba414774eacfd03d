//! What a role can be denied although its grants allow it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Invalid;

/// An action that no identity with a denied role may take, whatever its other roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Denial {
    /// Emptying a database with one request: `FLUSHDB`, `FLUSHALL`, and a deletion by the empty prefix.
    Flush,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Flush => "flush",
        })
    }
}

impl FromStr for Denial {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text {
            "flush" => Ok(Self::Flush),
            _ => Err(Invalid(format!("{text:?} cannot be denied: expected flush"))),
        }
    }
}
