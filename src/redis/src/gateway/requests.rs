//! The native requests that a core sends for its connections.

pub(super) mod calls;
pub(super) mod frames;
pub(super) mod functions;
pub(super) mod overtakers;
pub(super) mod pacing;
pub(super) mod sessions;
