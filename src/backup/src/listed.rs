//! A backup as a listing shows it.

use std::time::Duration;

use generation_health::BackupId;

use crate::{Error, Manifest};

/// How old an incomplete backup must be before it counts as abandoned. A younger one may still be running.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

/// How far a backup's date may be ahead of a clock without one of the two being wrong.
pub(crate) const DATE_SLACK_MS: u64 = 60_000;

/// A backup of a destination.
#[derive(Debug)]
pub struct Listed {
    /// Its name.
    pub id: BackupId,
    /// What is known of it without reading its entries.
    pub state: State,
}

/// Whether a backup can be used.
#[derive(Debug)]
pub enum State {
    /// It was finished.
    Complete(Manifest),
    /// It is running, or was interrupted.
    Incomplete,
    /// Its manifest is damaged, of a newer format, archived, or not accessible.
    Unreadable(Error),
}

impl Listed {
    /// Its manifest, if it is complete.
    pub const fn manifest(&self) -> Option<&Manifest> {
        match &self.state {
            State::Complete(manifest) => Some(manifest),
            State::Incomplete | State::Unreadable(_) => None,
        }
    }

    /// Whether it is complete and encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.manifest().is_some_and(Manifest::is_encrypted)
    }

    /// Whether it is incomplete, and too old to be still running.
    pub(crate) fn is_abandoned(&self, now_ms: u64) -> bool {
        matches!(self.state, State::Incomplete) && age(&self.id, now_ms) > ABANDONED_AFTER
    }
}

pub(crate) fn age(id: &BackupId, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.saturating_sub(id.started_ms()))
}

/// Whether a backup is dated after `now_ms`, by more than clocks differ.
pub(crate) fn is_postdated(id: &BackupId, now_ms: u64) -> bool {
    id.started_ms() > now_ms.saturating_add(DATE_SLACK_MS)
}
