//! Which client each connection of a listener counts for, so that none gets more than its [share](generation_proto::shares).
//!
//! A connection counts for its address until a request authenticates, and from then on for the identity of its latest request. So the
//! clients behind a proxy have shares of their own, although they have one address.
//!
//! A connection that finds no room gets a *spare* permit. There it is served what needs no credentials, such as a health check, and is closed
//! after that, unless it authenticates as an identity that has room.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};

use generation_proto::shares::{Holder, Shares};

use crate::mutex::lock;

/// Spare permits of a listener. A connection that gets none is closed at once.
const SPARE_PERMITS: usize = 64;

/// The permits of one listener.
#[derive(Debug)]
pub(crate) struct ConnectionPermits {
    regular: Mutex<Shares>,
    spare: Mutex<Shares>,
}

/// A connection's permit. It is free again when this is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    permits: Arc<ConnectionPermits>,
    address: IpAddr,
    /// `None` on a spare permit.
    holder: Mutex<Option<Holder>>,
}

/// Whom a request counts for. Every request carries one as an extension.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) permit: Arc<ConnectionPermit>,
    /// Its identity, once it has authenticated.
    pub(crate) identity: OnceLock<Holder>,
    /// Set if that identity has no room for the connection.
    pub(crate) refusal: OnceLock<()>,
}

impl ConnectionPermits {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            regular: Mutex::new(Shares::new(limit)),
            spare: Mutex::new(Shares::new(SPARE_PERMITS)),
        })
    }

    /// A permit for a new connection.
    pub(crate) fn take(self: &Arc<Self>, address: IpAddr) -> Option<Arc<ConnectionPermit>> {
        let holder = Holder::at(address);
        let is_regular = lock(&self.regular).transfer(None, &holder, false);
        (is_regular || lock(&self.spare).try_take(&holder, 1)).then(|| {
            Arc::new(ConnectionPermit {
                permits: Arc::clone(self),
                address,
                holder: Mutex::new(is_regular.then_some(holder)),
            })
        })
    }
}

impl ConnectionPermit {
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
        let has_room = lock(&self.permits.regular).transfer(holder.as_ref(), identity, is_administrator);
        if has_room && holder.replace(identity.clone()).is_none() {
            lock(&self.permits.spare).give_back(&self.address(), 1);
        }
        has_room
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        match lock(&self.holder).take() {
            Some(holder) => lock(&self.permits.regular).give_back(&holder, 1),
            None => lock(&self.permits.spare).give_back(&self.address(), 1),
        }
    }
}

impl Tenant {
    pub(crate) fn new(permit: &Arc<ConnectionPermit>) -> Arc<Self> {
        Arc::new(Self {
            permit: Arc::clone(permit),
            identity: OnceLock::new(),
            refusal: OnceLock::new(),
        })
    }

    /// Its identity, or else its address.
    pub(crate) fn holder(&self) -> Holder {
        self.identity.get().cloned().unwrap_or_else(|| self.permit.address())
    }

    /// Whether the connection ends with this request's response.
    pub(crate) fn must_leave(&self) -> bool {
        self.refusal.get().is_some() || self.permit.is_spare()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_never_authenticates_leaves_room_for_others() {
        let permits = ConnectionPermits::new(256);
        let idle: Vec<_> = std::iter::from_fn(|| permits.take([192, 0, 2, 1].into())).collect();
        assert_eq!(idle.len(), 220 + 56);
        assert!(!permits.take([192, 0, 2, 2].into()).unwrap().is_spare());
        // A client behind the same address moves from a spare permit to one of its own.
        let last = idle.last().unwrap();
        assert!(last.is_spare() && last.assign(&Holder::Identity("token/b".into()), false) && !last.is_spare());
        drop(idle);
        assert_eq!((lock(&permits.regular).used(), lock(&permits.spare).used()), (0, 0));
    }
}
