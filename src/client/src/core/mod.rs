//! The client's sans-IO core: routing, map refresh, pending requests, retries, sessions and error classification.
//!
//! These state machines take time and randomness as arguments and return what to do next. They read no clock, start no task and open
//! no socket, and compile without tokio (`default-features = false`), so the simulator makes the same decisions as the real client.
//! Time is a [`std::time::Duration`] since an origin that the caller chooses.
//!
//! Invariants:
//! - A write in doubt is never resent outside a session ([`retry::Attempts`]).
//! - A leader hint is replaced only by one with a higher (epoch, term) ([`routing::Routes`]).
//! - Request ids are not reused, so a reply never matches the wrong request ([`pending::Pending`]).

pub(crate) mod attribution;
pub mod breaker;
pub mod choice;
pub mod collection;
pub mod command;
pub mod consistency;
pub mod error;
pub mod events;
pub mod hedge;
pub mod load;
pub mod merge;
pub mod metrics;
pub mod mirror;
pub mod near;
pub mod pending;
pub mod refresh;
pub mod reply;
pub mod retry;
pub(crate) mod retryable;
pub mod routing;
pub mod sequencer;
pub mod session;
pub mod silence;
pub(crate) mod succession;
pub mod transaction;
pub mod watch;
#[cfg(feature = "_front")]
pub(crate) mod zone;
