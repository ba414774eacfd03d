//! The registrations of one client, in *rosters* of those that are renewed together.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use slab::Slab;
use tokio::runtime::{Handle, Id};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::core::error::Error;
use crate::front::runtime::lifetime::AbortOnDrop;

/// Why a [`Registration`](crate::Registration) was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistrationLost {
    /// Its key was deleted, or has expired.
    #[error("the registration was lost: its key was deleted or has expired")]
    Removed,
    /// Something else has written its key.
    #[error("the registration was lost: something else has written its key")]
    Overwritten,
}

/// The last confirmed write of a registration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Confirmed {
    pub(crate) version: u64,
    /// When the write, or its last confirmed renewal, was sent.
    pub(crate) sent: Instant,
}

/// The state of a registration, as its client knows it.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    /// The entry to renew. `None` before the first write, after a loss, and at the end.
    pub(crate) entry: Option<Confirmed>,
    /// The refusal of a renewal of `entry`. It is a loss, unless the registration's own write has replaced the entry.
    pub(crate) refusal: Option<RegistrationLost>,
    /// A loss of which the owner has not been told.
    pub(crate) untold: Option<RegistrationLost>,
    /// The error of the last request in the background, if that has failed.
    pub(crate) error: Option<Error>,
    pub(crate) has_ended: bool,
}

/// One registration.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) key: Vec<u8>,
    pub(crate) standing: watch::Sender<Standing>,
}

/// The registrations of one runtime that have the same database and time to live. Its task ends with it.
#[derive(Default)]
pub(crate) struct Roster {
    members: Mutex<Slab<Arc<Member>>>,
    renewals: OnceLock<AbortOnDrop>,
}

impl Roster {
    pub(crate) fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.members)
            .iter()
            .map(|(_, member)| Arc::clone(member))
            .collect()
    }
}

/// A member's place in its roster, which it leaves when this is dropped.
pub(crate) struct Enrollment {
    roster: Arc<Roster>,
    place: usize,
}

impl Drop for Enrollment {
    fn drop(&mut self) {
        lock(&self.roster.members).remove(self.place);
    }
}

/// All rosters, by runtime, database and time to live.
#[derive(Default)]
pub(crate) struct Rosters(Mutex<HashMap<(Id, u8, Duration), Weak<Roster>>>);

impl Rosters {
    /// Adds a member to its roster on the current runtime. `renew` is the task of a new roster.
    pub(crate) fn enroll<F: Future<Output = ()> + Send + 'static>(
        &self,
        member: Arc<Member>,
        (database, ttl): (u8, Duration),
        renew: impl FnOnce(Weak<Roster>) -> F,
    ) -> Enrollment {
        let name = (Handle::current().id(), database, ttl);
        let mut rosters = lock(&self.0);
        let roster = rosters.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let roster = Arc::default();
            rosters.retain(|_, roster| roster.strong_count() > 0);
            rosters.insert(name, Arc::downgrade(&roster));
            roster
        });
        drop(rosters);
        let start = || AbortOnDrop(tokio::spawn(renew(Arc::downgrade(&roster))));
        roster.renewals.get_or_init(start);
        let place = lock(&roster.members).insert(member);
        Enrollment { roster, place }
    }
}

fn lock<T>(cell: &Mutex<T>) -> MutexGuard<'_, T> {
    cell.lock().unwrap_or_else(PoisonError::into_inner)
}
