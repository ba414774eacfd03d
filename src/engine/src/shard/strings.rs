//! Writes long strings.
//!
//! A string that is written whole is hashed in one piece, as in every release. One that is edited page by page, or moved, has the digest of
//! its pages until it is written whole again. Replicas compare digests, so the log entry says how strings are edited
//! ([`Shard::set_page_edits`]).

#[cfg(test)]
mod tests;

use super::undo::Stamp;
use super::{Shard, view_digest};
use crate::arena::Ref;
use crate::collection::pages::{FLAT_BYTES, Pages, Text};
use crate::entry::Form;

impl Shard {
    /// Says whether the log entry that is executed next edits strings page by page. That needs [`crate::format::Feature::LongValues`], and
    /// the entry must be [marked](crate::batch::BatchWriter::mark_page_edits) alike.
    #[inline]
    pub const fn set_page_edits(&mut self, has_page_edits: bool) {
        self.has_page_edits = has_page_edits;
    }

    /// Whether the current log entry edits strings page by page.
    pub const fn has_page_edits(&self) -> bool {
        self.has_page_edits
    }

    /// Gives a key of the selected database a string, whatever the budget. One that comes as pages gets their digest.
    #[inline]
    pub(super) fn store_string(&mut self, (hash, key, found): (u64, &[u8], Option<Ref>), text: Text<'_>, stamp: Stamp) {
        if text.len() > FLAT_BYTES {
            return self.store_long((hash, key, found), text, stamp);
        }
        let old = found.map(|old| (old, self.store.cost(old), view_digest(hash, &self.store.view(old))));
        self.store_entry(stamp.version, hash, old, key, &text.to_cow(), stamp.lifetime);
    }

    /// [`Shard::store_string`] for one that is held as pages.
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
