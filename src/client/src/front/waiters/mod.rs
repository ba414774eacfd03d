//! The state that a client's callers share while they wait for the same key: for a lock in [`hints`], and for a value that a typed cache is
//! loading in [`flight`].

pub(super) mod flight;
pub(super) mod hints;
