//! A multi-key request, seen as one single-key request per key.

use generation_proto::{Operation, Request};

/// See the module.
pub(super) struct Parts<'t>(Request<'t>);

impl<'t> Parts<'t> {
    /// `None` unless the request has a list of keys.
    pub(super) fn of(request: &Request<'t>) -> Option<Self> {
        use Operation::{MultiDelete, MultiGet, MultiPut};
        matches!(request.operation, MultiGet(_) | MultiPut(_) | MultiDelete(_)).then_some(Self(*request))
    }

    pub(super) fn len(&self) -> usize {
        match self.0.operation {
            Operation::MultiGet(keys) | Operation::MultiDelete(keys) => keys.len(),
            Operation::MultiPut(items) => items.len(),
            _ => 0,
        }
    }

    /// Visits the position, key and request of each part. In a session, each part has its own sequence number.
    #[inline]
    pub(super) fn for_each(&self, mut visit: impl FnMut(u32, &'t [u8], &Request<'t>)) {
        let (mut part, mut position) = (self.0, 0);
        let mut next = |key, operation, ttl_ms| {
            (part.operation, part.options.ttl_ms) = (operation, ttl_ms);
            visit(position, key, &part);
            position += 1;
            if let Some(session) = &mut part.options.session {
                // Decoding has checked that the last part's number does not overflow.
                session.seq = session.seq.saturating_add(1);
            }
        };
        match self.0.operation {
            Operation::MultiGet(keys) => keys.iter().for_each(|key| next(key, Operation::Get { key }, None)),
            Operation::MultiDelete(keys) => keys.iter().for_each(|key| next(key, Operation::Delete { key }, None)),
            Operation::MultiPut(items) => items.iter().for_each(|item| {
                let (key, value) = (item.key, item.value);
                next(key, Operation::Put { key, value }, item.ttl_ms);
            }),
            _ => {}
        }
    }
}
