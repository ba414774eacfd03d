//! Puts a staged element together while its parts are applied, so that its edit copies and hashes nothing.
//!
//! The staged bytes of a unit are encoded elements, and each begins with a part. An assembly follows from those parts alone. It is not
//! replicated: a clone is empty, and catches up when it is next used.

use std::sync::Arc;

use super::Saved;
use crate::collection::{Arriving, LongElement};

#[derive(Debug, Default)]
pub(super) struct Assembly {
    seen_parts: usize,
    element: Option<Arriving>,
}

impl Clone for Assembly {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Assembly {
    /// Takes in the parts that it has not seen.
    pub(super) fn follow(&mut self, parts: &[Arc<Saved>]) {
        let unseen = parts.iter().skip(self.seen_parts).map(|part| &part.staged[..]);
        for piece in unseen.filter(|piece| !piece.is_empty()) {
            let begun = self.element.take().filter(|element| !element.is_complete());
            let element = begun.or_else(|| Arriving::of(piece));
            self.element = element.and_then(|mut element| element.push(piece).map(|()| element));
        }
        self.seen_parts = parts.len();
    }

    /// The last element of these parts, if it is complete.
    pub(super) fn take(&mut self, parts: &[Arc<Saved>]) -> Option<LongElement> {
        self.follow(parts);
        self.element.take()?.finish()
    }
}
