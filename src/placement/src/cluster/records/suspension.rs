//! The step before the recreation of a cache's shard, which can be undone.
//!
//! ```text
//! Inactive, Fenced ──the shard seems lost──▶ Active ──its leader reports again──▶ Inactive
//!                                              └──────every older lease has ended──▶ Fenced, with the next recovery
//! ```
//!
//! The restart of a cache's only member leads to `Fenced` from any state.

use generation_engine::codec::Reader;

use super::{Fields, RecordError, wrong};

/// Where a shard is in its suspension.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SuspensionState {
    /// It is not suspended.
    #[default]
    Inactive = 0,
    /// Its replicas keep their entries, and serve nothing.
    Active = 1,
    /// No older lease was left at its last recovery, so its founder need not wait.
    Fenced = 2,
}

/// The suspensions of a shard. The default is that of a shard which has had none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Suspension {
    /// How many have begun. It never decreases.
    pub times: u32,
    /// The state of the last one.
    pub state: SuspensionState,
}

impl Suspension {
    /// Whether the shard is suspended.
    pub fn is_active(self) -> bool {
        self.state == SuspensionState::Active
    }

    /// The same count in another state.
    #[must_use]
    pub const fn with(self, state: SuspensionState) -> Self {
        Self { state, ..self }
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.times.to_le_bytes());
        out.push(self.state as u8);
    }

    pub(super) fn decode(fields: &mut Fields<'_>) -> Result<Self, RecordError> {
        if fields.rest.remaining() == 0 {
            return Ok(Self::default());
        }
        let times = fields.need("suspension", Reader::u32)?;
        let state = match fields.need("suspension", Reader::u8)? {
            0 => SuspensionState::Inactive,
            1 => SuspensionState::Active,
            2 => SuspensionState::Fenced,
            _ => return wrong("suspension", "is unknown to this release"),
        };
        let suspension = Self { times, state };
        if suspension == Self::default() && fields.rest.remaining() == 0 {
            return wrong("suspension", "is present but empty");
        }
        Ok(suspension)
    }
}
