//! Which client each connection of a listener counts for, so that none gets more than its [share](generation_proto::shares).
//!
//! A connection counts for its address until a request authenticates, and from then on for the identity of its latest request. So the
//! clients behind a proxy have shares of their own, although they have one address.
//!
//! A connection that finds no room gets a *spare* seat. There it is served what needs no credentials, such as a health check, and is closed
//! after that, unless it authenticates as an identity that has room.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use generation_proto::shares::{Holder, Shares};

use crate::pipe::lock;

/// Spare seats of a listener. A connection that gets none is closed at once.
const SPARE_SEATS: usize = 64;

/// The seats of one listener.
#[derive(Debug)]
pub(crate) struct Seats {
    regular: Mutex<Shares>,
    spare: Mutex<Shares>,
}

/// A connection's seat. It is free again when this is dropped.
#[derive(Debug)]
pub(crate) struct Seat {
    seats: Arc<Seats>,
    address: IpAddr,
    /// `None` on a spare seat.
    holder: Mutex<Option<Holder>>,
}

/// Whom a request counts for. Every request carries one as an extension.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) seat: Arc<Seat>,
    /// Its identity, once it has authenticated.
    pub(crate) identity: OnceLock<Holder>,
    /// Set if that identity has no room for the connection.
    pub(crate) refusal: OnceLock<()>,
}

impl Seats {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            regular: Mutex::new(Shares::new(limit)),
            spare: Mutex::new(Shares::new(SPARE_SEATS)),
        })
    }

    /// A seat for a new connection.
    pub(crate) fn take(self: &Arc<Self>, address: IpAddr) -> Option<Arc<Seat>> {
        let holder = Holder::at(address);
        let is_regular = lock(&self.regular).transfer(None, &holder, false);
        (is_regular || lock(&self.spare).try_take(&holder, 1)).then(|| {
            Arc::new(Seat {
                seats: Arc::clone(self),
                address,
                holder: Mutex::new(is_regular.then_some(holder)),
            })
        })
    }
}

impl Seat {
    pub(crate) fn is_spare(&self) -> bool {
        lock(&self.holder).is_none()
    }

    pub(crate) fn address(&self) -> Holder {
        Holder::at(self.address)
    }

    /// Counts the connection for an identity, if that has room.
    pub(crate) fn assign(&self, identity: &Holder, is_administrator: bool) -> bool {
        let mut holder = lock(&self.holder);
        if holder.as_ref() == Some(identity) {
            return true;
        }
        let has_room = lock(&self.seats.regular).transfer(holder.as_ref(), identity, is_administrator);
        if has_room && holder.replace(identity.clone()).is_none() {
            lock(&self.seats.spare).give_back(&self.address(), 1);
        }
        has_room
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        match lock(&self.holder).take() {
            Some(holder) => lock(&self.seats.regular).give_back(&holder, 1),
            None => lock(&self.seats.spare).give_back(&self.address(), 1),
        }
    }
}

impl Tenant {
    pub(crate) fn new(seat: &Arc<Seat>) -> Arc<Self> {
        Arc::new(Self {
            seat: Arc::clone(seat),
            identity: OnceLock::new(),
            refusal: OnceLock::new(),
        })
    }

    /// Its identity, or else its address.
    pub(crate) fn holder(&self) -> Holder {
        self.identity.get().cloned().unwrap_or_else(|| self.seat.address())
    }

    /// Whether the connection ends with this request's response.
    pub(crate) fn must_leave(&self) -> bool {
        self.refusal.get().is_some() || self.seat.is_spare()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_never_authenticates_leaves_room_for_others() {
        let seats = Seats::new(256);
        let idle: Vec<_> = std::iter::from_fn(|| seats.take([192, 0, 2, 1].into())).collect();
        assert_eq!(idle.len(), 220 + 56);
        assert!(!seats.take([192, 0, 2, 2].into()).unwrap().is_spare());
        // A client behind the same address moves from a spare seat to one of its own.
        let last = idle.last().unwrap();
        assert!(last.is_spare() && last.assign(&Holder::Identity("token/b".into()), false) && !last.is_spare());
        drop(idle);
        assert_eq!((lock(&seats.regular).used(), lock(&seats.spare).used()), (0, 0));
    }
}
