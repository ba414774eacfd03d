//! The state that a client's callers share while they wait for the same key.

pub(super) mod hints;
