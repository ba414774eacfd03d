//! Builds a long element from its staged pieces while the parts of a long unit are applied. The edit that finally
//! inserts it then has nothing to copy or hash.
//!
//! A unit's staged bytes are encoded elements, and each element starts at the beginning of a part. The assembly is
//! derived from the parts alone, and is not replicated. A clone starts empty, and catches up when it is next used.

use std::sync::Arc;

use super::Saved;
use crate::collection::{Arriving, LongElement};

/// Progress in building the most recently staged element.
#[derive(Debug, Default)]
pub(super) struct Assembly {
    /// Number of parts that have been processed.
    seen_parts: usize,
    /// The element so far.
    element: Option<Arriving>,
}

impl Clone for Assembly {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Assembly {
    /// Adds the staged bytes of the parts that have not been processed yet.
    pub(super) fn follow(&mut self, parts: &[Arc<Saved>]) {
        let unseen = parts.iter().skip(self.seen_parts).map(|part| &part.staged[..]);
        for piece in unseen.filter(|piece| !piece.is_empty()) {
            let begun = self.element.take().filter(|element| !element.is_complete());
            let element = begun.or_else(|| Arriving::of(piece));
            self.element = element.and_then(|mut element| element.push(piece).map(|()| element));
        }
        self.seen_parts = parts.len();
    }

    /// Takes the last element that these parts have staged, if it is complete.
    pub(super) fn take(&mut self, parts: &[Arc<Saved>]) -> Option<LongElement> {
        self.follow(parts);
        self.element.take()?.finish()
    }
}
