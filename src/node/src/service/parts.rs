//! A multi-key request, seen as one single-key request per key.

use generation_proto::registration::Register;
use generation_proto::request::{Multi, Scope};
use generation_proto::{Operation, Request};

/// See the module.
pub(super) struct Parts<'t>(Request<'t>, Multi<'t>);

impl<'t> Parts<'t> {
    /// `None` unless the request has a list of keys.
    pub(super) fn of(request: &Request<'t>) -> Option<Self> {
        let Scope::Multi(multi) = request.operation.scope() else {
            return None;
        };
        Some(Self(*request, multi))
    }

    pub(super) fn len(&self) -> usize {
        self.1.count()
    }

    /// Visits the position, key and request of each part. In a session, each part has its own sequence number.
    #[inline]
    pub(super) fn for_each(&self, mut visit: impl FnMut(u32, &'t [u8], &Request<'t>)) {
        let mut part = self.0;
        let mut position = 0;
        let mut next = |key, operation, ttl_ms| {
            (part.operation, part.options.ttl_ms) = (operation, ttl_ms);
            visit(position, key, &part);
            position += 1;
            if let Some(session) = &mut part.options.session {
                // Decoding has checked that the last part's number does not overflow.
                session.seq = session.seq.saturating_add(1);
            }
        };
        match self.1 {
            Multi::Get(keys) => keys.iter().for_each(|key| next(key, Operation::Get { key }, None)),
            Multi::Delete(keys) => keys.iter().for_each(|key| next(key, Operation::Delete { key }, None)),
            Multi::Put(items) => items.iter().for_each(|item| {
                let key = item.key;
                let value = item.value;
                next(key, Operation::Put { key, value }, item.ttl_ms);
            }),
            Multi::Txn(txns) => txns.iter().for_each(|txn| next(txn.key(), Operation::Txn(txn), None)),
            Multi::Renew(renewals) => renewals
                .iter()
                .for_each(|renewal| next(renewal.key, Operation::Register(Register::Renew(renewal)), None)),
        }
    }
}
