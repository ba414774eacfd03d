//! Quorum first: a follower that a commit did not need gets its next entries some milliseconds later, in one larger append.
//!
//! An append costs a follower about the same with one entry as with ten. This only delays messages, so safety does not depend on it.
//!
//! # Invariants
//! - A follower pauses only while a majority without it has its entries already, and is not pausing. So the slower follower pauses, and the
//!   roles swap when the other falls behind.
//! - A pause ends after [`MAX_PAUSE`], when a follower of that majority is late, or when it [is hurried](Followers::is_hurried).
//! - A pause costs no wake-up while the others answer in time: an append that takes [`MIN_LATE`], or fails, has the pauses reviewed.
//! - Nothing pauses on a slow path, or after an append that was large already.

use std::time::Duration;

use generation_engine::mutants::{Mutant, active};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use crate::followers::{Awaited, Follower, Followers};
use crate::runtime::{CoreInstant, Runtime};

/// The longest pause.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(5);

/// An append is late after twice the time of the pausing follower's last one, and not before this.
pub(super) const MIN_LATE: Duration = Duration::from_millis(1);

/// Entries and bytes of an append after which a follower does not pause: it would gain little, and fall behind.
const LARGE_ENTRIES: usize = 32;
const LARGE_BYTES: usize = 128 << 10;

/// An append that has succeeded.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    pub(super) took: Duration,
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

/// Waits until `follower` should be sent more.
pub(super) async fn pause(followers: &Followers, follower: &Follower, last: Sent) {
    let late = (2 * last.took).max(MIN_LATE);
    let is_large = last.entries >= LARGE_ENTRIES || last.bytes >= LARGE_BYTES;
    let mut now = CoreInstant::now();
    if is_large
        || last.took >= MAX_PAUSE
        || followers.is_hurried(follower, now)
        || !followers.is_spare(follower, now, late)
    {
        return;
    }
    let (end, _paused) = (now + MAX_PAUSE, follower.pause());
    loop {
        let slow = followers.next_late(now, MIN_LATE, late);
        let until = slow.map_or(end, |at| at.min(end));
        let _ = Runtime::timeout_at(until, follower.wait(Awaited::Review)).await;
        now = CoreInstant::now();
        if followers.is_hurried(follower, now) {
            return;
        }
        if active(Mutant::PausedForEver) {
            std::future::pending::<()>().await;
        }
        if now >= end || !followers.is_spare(follower, now, late) {
            return;
        }
    }
}
