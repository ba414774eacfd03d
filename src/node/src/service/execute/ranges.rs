//! Encodes a page of a range of keys from a shard's ordered index. `lookups` sends it like any other page.

use std::ops::{Bound, ControlFlow};

use generation_engine::{KeyRange, Shard, Unordered};
use generation_proto::Status;
use generation_proto::collection::Kind;
use generation_proto::range::{Range, RangeEntry, RangePage};

use super::Executor;
use crate::service::batcher::Reader;

impl Executor<'_> {
    /// Encodes the page into the scratch buffer. Returns the number of its entries, and whether it left any out that are due by the clock.
    /// `None`: the request has been refused.
    pub(super) fn encode_range(&mut self, state: &mut Shard, reader: &Reader, body: &[u8]) -> Option<(u32, bool)> {
        let range = Range::decode(body).expect("invariant: the request was decoded when it arrived");
        let database = usize::from(reader.database);
        let home = state.rules()[database].database.home();
        match state.in_database(reader.database, |state| self.walk_range(state, &range, home)) {
            Ok(listed) => return Some(listed),
            Err(Unordered::NotOrdered) if !self.databases.get()[database].is_ordered => {
                let message = format!(
                    "database {database} is not ordered: run `generation database set {database} --ordered`, or list it without an order"
                );
                self.replies
                    .fail(range.shard, reader.origin, Status::InvalidArgument, &message);
            }
            // A shard gets the setting a moment after the node knows it.
            Err(Unordered::NotOrdered | Unordered::Building) => {
                let message = "the shard is still building the ordered index of this database";
                self.replies.fail(range.shard, reader.origin, Status::Busy, message);
            }
        }
        None
    }

    fn walk_range(&mut self, state: &Shard, range: &Range<'_>, home: Option<u16>) -> Result<(u32, bool), Unordered> {
        let keys = KeyRange {
            lower: Bound::Included(range.start),
            upper: match range.end {
                [] => Bound::Unbounded,
                end => Bound::Excluded(end),
            },
            is_descending: range.is_descending,
        };
        let limits = self.node_limits;
        let max_bytes = range.max_bytes as usize;
        let time = self.time;
        let page = &mut self.scratch.page;
        RangePage::begin(page);
        let mut count = 0;
        let mut late = false;
        let last = state.scan_ordered(keys, limits.page_work, |key, entry| {
            if state.is_expired_by_clock(key, &entry, time.now_ms) {
                late = true;
                return ControlFlow::Continue(());
            }
            let has_value = range.has_values && !entry.is_collection && entry.value.len() <= max_bytes;
            let value = has_value.then(|| entry.value.to_cow());
            let listed = RangeEntry {
                key,
                value: value.as_deref(),
                kind: Kind::from_code(entry.kind()),
                len_bytes: u32::try_from(entry.len_bytes()).unwrap_or(u32::MAX),
                version: entry.version.get(),
                expires_at_ms: time.to_wall(entry.expires_at_ms),
            };
            listed.encode(page);
            count += 1;
            if count == range.limit || page.len() >= max_bytes.min(limits.page_bytes) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        RangePage { home, last }.finish(page);
        Ok((count, late))
    }
}
