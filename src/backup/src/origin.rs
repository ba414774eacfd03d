//! What a manifest records of the [incarnation](crate::Incarnation) that its backup is of.

use std::collections::BTreeSet;

use generation_mutants::mutants::{Mutant, active};
use serde::{Deserialize, Serialize};

use crate::cluster::Shard;
use crate::old_formats;
use crate::survey::Survey;

/// The name of the manifest's section.
pub(crate) const SECTION: &str = "origin";

/// Where a backup comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origin {
    /// The sum of the shards' epochs.
    pub(crate) epochs: u64,
    /// The epoch of each shard. It is empty in [old manifests](old_formats).
    pub(crate) shard_epochs: Vec<u32>,
    /// The data directories of the nodes that answered.
    pub(crate) directories: BTreeSet<u64>,
    /// Whether a schedule took it.
    pub(crate) scheduled: bool,
}

impl Origin {
    pub(crate) fn new(shards: &[Shard], survey: &Survey, scheduled: bool) -> Self {
        Self {
            epochs: shards.iter().map(|shard| u64::from(shard.epoch)).sum(),
            shard_epochs: shards.iter().map(|shard| shard.epoch).collect(),
            directories: survey.directories(),
            scheduled,
        }
    }

    /// Whether no shard was recovered between a backup of so many `shards` and a `later` state. The shards that splits
    /// have added meanwhile come last, and have epochs of their own.
    pub(crate) fn has_epochs_of(&self, shards: usize, later: &Self) -> bool {
        if active(Mutant::SplitEndsIncarnation) {
            return self.epochs == later.epochs;
        }
        if self.shard_epochs.is_empty() || later.shard_epochs.is_empty() {
            return old_formats::sum_of_epochs(shards, later.epochs, &later.shard_epochs) == Some(self.epochs);
        }
        later.shard_epochs.starts_with(&self.shard_epochs)
    }

    pub(crate) fn is_known(&self) -> bool {
        !self.directories.is_empty()
    }
}
