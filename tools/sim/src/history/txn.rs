//! Transactions in a history. No other operation writes their keys.

use serde::{Deserialize, Serialize};

use super::{decimal, is_zero};

/// A transaction on the keys of one slot. A step that fails aborts it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// The versions that choose the first list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compares: Vec<Compare>,
    /// The steps if all of them hold.
    pub then: Vec<Step>,
    /// The steps if one does not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub otherwise: Vec<Step>,
}

/// A key must have this version; 0: it must be absent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: String,
    /// The version.
    #[serde(with = "decimal")]
    pub version: u64,
}

/// One step. No list names a key twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// The key.
    pub key: String,
    /// What is done to it.
    #[serde(flatten)]
    pub action: Action,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Action {
    /// Reads the entry.
    Get,
    /// Writes the entry.
    Put {
        /// Its value.
        value: String,
    },
    /// Adds to a counter, and aborts if the sum is below `min`.
    Incr {
        /// What is added.
        delta: i64,
        /// The smallest sum allowed.
        min: i64,
    },
    /// Writes a pinned entry if the key is absent.
    Acquire {
        /// Its value, which no other acquisition has.
        owner: String,
        /// Its time to live.
        ttl_ms: u64,
    },
    /// Removes the entry if it has this value.
    Release {
        /// The value.
        owner: String,
    },
}

/// What a transaction that did not abort has done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// All comparisons held.
    pub succeeded: bool,
    /// One for each step of the list that was chosen.
    pub results: Vec<StepResult>,
}

/// What a step found and left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepResult {
    /// The key's version before the step; 0: absent.
    #[serde(default, with = "decimal", skip_serializing_if = "is_zero")]
    pub previous: u64,
    /// Its value before the step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Its version after the step; 0: absent.
    #[serde(default, with = "decimal", skip_serializing_if = "is_zero")]
    pub version: u64,
}

impl Txn {
    /// The steps of both lists.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.then.iter().chain(&self.otherwise)
    }

    /// The keys that either list may write.
    pub fn written_keys(&self) -> impl Iterator<Item = &str> {
        let writes = self.steps().filter(|step| step.action != Action::Get);
        writes.map(|step| step.key.as_str())
    }

    /// The steps that ran, with their results.
    pub fn executed<'a>(&'a self, reply: &'a TxnReply) -> impl Iterator<Item = (&'a Step, &'a StepResult)> {
        let steps = if reply.succeeded { &self.then } else { &self.otherwise };
        steps.iter().zip(&reply.results)
    }
}

impl StepResult {
    /// Whether the step changed its key.
    pub const fn wrote(&self) -> bool {
        self.version != self.previous
    }

    /// The value as a counter, which is 0 for an absent key.
    pub fn number(&self) -> Option<i64> {
        self.value.as_ref().map_or(Some(0), |value| value.parse().ok())
    }
}
