//! Registrations: keys that exist for as long as their process lives. [`registration`] is what the owner holds, [`writer`] writes and
//! removes one entry, and [`renewals`] keeps all entries of a client alive.

pub(super) mod registration;
mod renewals;
mod writer;

use std::time::Duration;

/// The time between two renewals, which is also the longest that one request waits for its reply.
fn interval(ttl: Duration) -> Duration {
    ttl / 3
}

/// The pause after a request in the background has failed.
fn retry_delay(ttl: Duration) -> Duration {
    (ttl / 20).min(Duration::from_secs(1))
}
