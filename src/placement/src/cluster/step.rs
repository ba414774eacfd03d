//! A change of one record.

use super::records::{Record, RecordError, key_of};
use super::view::Cluster;

/// One compare-and-swap in group 0: the entry `key` gets `value` if its version is `expected_version`.
///
/// A step that comes too late, or twice, is refused by the version and does no harm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The entry.
    pub key: Vec<u8>,
    /// The version that the step was made for; 0 where there must be no such entry.
    pub expected_version: u64,
    /// The record.
    pub value: Vec<u8>,
    /// What it does and why, for people.
    pub text: String,
}

impl Step {
    /// The step from what `cluster` knows to `record`.
    pub fn new(cluster: &Cluster, record: &Record, text: impl Into<String>) -> Result<Self, RecordError> {
        let key = record.key();
        Ok(Self {
            key: key_of(key),
            expected_version: cluster.version_of(key),
            value: record.encode()?,
            text: text.into(),
        })
    }
}

/// Steps that build on each other, merged into one for each record.
#[derive(Debug)]
pub struct Draft {
    cluster: Cluster,
    steps: Vec<Step>,
}

impl Draft {
    /// One without steps.
    pub fn new(cluster: &Cluster) -> Self {
        Self {
            cluster: cluster.clone(),
            steps: Vec::new(),
        }
    }

    /// The records as the steps so far leave them.
    pub const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Adds steps that were made for [`Draft::cluster`]. The error says why one is no valid record.
    pub fn extend(&mut self, steps: impl IntoIterator<Item = Step>) -> Result<(), String> {
        for step in steps {
            let applied = self.cluster.apply(&step.key, &step.value, self.cluster.version() + 1);
            applied.map_err(|error| error.to_string())?;
            match self.steps.iter_mut().find(|earlier| earlier.key == step.key) {
                Some(earlier) => {
                    (earlier.value, earlier.text) = (step.value, format!("{}; {}", earlier.text, step.text));
                }
                None => self.steps.push(step),
            }
        }
        Ok(())
    }

    /// The steps, in the order in which their records were first changed.
    pub fn finish(self) -> Vec<Step> {
        self.steps
    }
}
