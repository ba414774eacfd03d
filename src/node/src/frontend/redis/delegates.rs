//! Gives the direct commands of native clients a way into the request service.
//!
//! The service takes procedures, and forwards requests to other nodes, only for clients of the Redis front end. A native client that sends
//! direct commands therefore gets a *delegate*, which is such a client with the same credentials and address. All its direct commands share
//! the delegate's channel. Unlike a proxy, a delegate has no connection in the gateway.
//!
//! # Invariant
//! A delegate is closed only when none of its commands is running, because a closed channel drops the replies that the gateway awaits.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Instant;

use generation_env::types::origin::ChannelRef;
use generation_proto::shares::Holder;
use slab::Slab;

use crate::service::{ClientId, Service};

/// The client of the service that sends one native client's direct commands.
pub(super) struct Delegate {
    /// The client that it acts for.
    pub(super) native: ClientId,
    pub(super) client: ClientId,
    pub(super) channel: ChannelRef,
    /// The identity for which its commands count.
    pub(super) holder: Holder,
    /// The number of its commands that the gateway has not returned.
    pub(super) running: usize,
    last_used_at: Instant,
}

/// The delegates of one core. The gateway knows each by its index.
#[derive(Default)]
pub(super) struct Delegates {
    pub(super) by_index: Slab<Delegate>,
    by_native: BTreeMap<ClientId, usize>,
}

impl Delegates {
    /// A native client's delegate with its index. It is connected if need be. `None`: its credentials have ended.
    pub(super) fn of(
        &mut self,
        native: ClientId,
        service: &mut Service,
        now: Instant,
    ) -> Option<(usize, &mut Delegate)> {
        let index = match self.by_native.entry(native) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let (client, _) = service.connect_proxy(native).ok()?;
                *entry.insert(self.by_index.insert(Delegate {
                    native,
                    client,
                    channel: service.open_direct(client),
                    holder: Holder::Identity(Arc::clone(&service.account(client).name)),
                    running: 0,
                    last_used_at: now,
                }))
            }
        };
        let delegate = &mut self.by_index[index];
        delegate.last_used_at = now;
        service.has_credentials(delegate.client).then_some((index, delegate))
    }

    /// Closes the idle delegates whose native clients have gone, or whose last use `has_expired`.
    pub(super) fn close_idle(&mut self, service: &mut Service, has_expired: impl Fn(Instant) -> bool) {
        self.by_native.retain(|native, index| {
            let delegate = &self.by_index[*index];
            let is_kept = delegate.running > 0 || (service.is_greeted(*native) && !has_expired(delegate.last_used_at));
            if !is_kept {
                service.close(delegate.channel);
                service.disconnect(self.by_index.remove(*index).client);
            }
            is_kept
        });
    }
}
