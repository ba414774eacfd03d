//! Serves the dry run of a deletion by prefix as a read.
//!
//! A deletion sends such *searches* ahead of its steps ([`generation_proto::prefix::Walk`]), so that only steps which delete something are
//! logged. A search counts keys only if the first of them is at its cursor. Otherwise it moves the cursor to that key. So a step that starts
//! where a search has counted finds a key, however few entries it examines.

use generation_engine::{Cursor, Shard};
use generation_proto::prefix::Deleted;
use generation_proto::request::Scan;
use generation_proto::{ReplyOptions, Status};

use super::Executor;
use crate::service::batcher::Reader;

impl Executor<'_> {
    /// Answers a search, and returns whether it met entries that are due by the clock. As with a page, only a leader answers then.
    pub(super) fn search(&mut self, state: &mut Shard, leads: bool, reader: &Reader, scan: &Scan<'_>) -> bool {
        let page_work = self.node_limits.page_work;
        let now_ms = self.time.now_ms;
        let (found, is_late) = state.in_database(reader.database, |state| find(state, scan, page_work, now_ms));
        if leads || !is_late {
            let mut meta = self.replies.meta(Status::Ok);
            (meta.shard, meta.index) = (scan.shard, state.applied_index());
            self.replies
                .reply(reader.origin, &meta, &ReplyOptions::default(), &found.to_bytes());
        }
        is_late
    }
}

/// Returns the reply, and whether its count leaves out entries that have expired by `now_ms`.
fn find(state: &Shard, scan: &Scan<'_>, page_work: usize, now_ms: u64) -> (Deleted, bool) {
    let cursor = Cursor::from(scan.cursor);
    let mut first = None;
    let next = state.scan(cursor, scan.prefix, 1, usize::MAX, page_work, |key, _| {
        first = Some(state.hash(key));
    });
    if first != Some(scan.cursor) {
        let next = first.or(next.map(Cursor::get));
        return (Deleted { count: 0, next }, false);
    }
    let limit = scan.limit as usize;
    let mut count = 0;
    let mut is_late = false;
    let next = state.scan(cursor, scan.prefix, limit, usize::MAX, limit, |key, entry| {
        let is_due = state.is_expired_by_clock(key, &entry, now_ms);
        is_late |= is_due;
        count += u32::from(!is_due);
    });
    let next = next.map(Cursor::get);
    (Deleted { count, next }, is_late)
}
