//! Writes strings, which are stored as shared pages if they are long.
//!
//! A long string has one of two digests. If it was written whole, its bytes are hashed in one piece, as in every
//! release. Once it is edited page by page, or moved to another key, it has the combined digest of its pages until it
//! is written whole again. Replicas compare digests, so each log entry states which way of editing it uses
//! ([`Shard::set_page_edits`]).

#[cfg(test)]
mod tests;

use super::undo::Stamp;
use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::collection::pages::{FLAT_BYTES, Pages, Text};
use crate::entry::Form;

impl Shard {
    /// Sets whether the next log entry edits long strings page by page. The log entry must be
    /// [marked](crate::batch::BatchWriter::mark_page_edits) to match.
    #[inline]
    pub const fn set_page_edits(&mut self, has_page_edits: bool) {
        self.has_page_edits = has_page_edits;
    }

    /// Stores a string under a key of the selected database, without checking limits. A long string that is passed as
    /// pages gets the digest of its pages.
    #[inline]
    pub(super) fn store_string(&mut self, (hash, key, found): (u64, &[u8], Option<Ref>), text: Text<'_>, stamp: Stamp) {
        if text.len() > FLAT_BYTES {
            return self.store_long((hash, key, found), text, stamp);
        }
        let old = found.map(|old| (old, self.store.cost(old), view_digest(hash, &self.store.view(old))));
        self.store_entry(stamp.version, hash, old, key, &text.to_cow(), stamp.lifetime);
    }

    /// Does the work of [`Shard::store_string`] for a string that is long enough to be stored as pages.
    #[inline(never)]
    pub(super) fn store_long(&mut self, (hash, key, found): (u64, &[u8], Option<Ref>), text: Text<'_>, stamp: Stamp) {
        let pages = match text {
            Text::Flat(bytes) => Pages::hashed_whole(bytes),
            Text::Paged(_) => text.to_pages(),
        };
        self.remember(key, found);
        if self.ahead.is_recording() {
            self.ahead.undo.share_last(&pages);
        }
        let old = found.map(|old| {
            self.forget(hash, old);
            (old, self.store.cost(old))
        });
        let cost = self.cost(key.len(), pages.len());
        self.put_stored((hash, key, old), (Form::String, pages.text()), cost, stamp);
    }
}
