//! Looks up keys, pages of scans and counts in a shard's store, and encodes the replies.
//!
//! This is the last step of a read, for standalone and replicated shards alike. The caller has already established that the state is recent
//! enough. Keys are looked up in batches, and each value is encoded directly from the store into the reply, without an intermediate copy
//! unless it is a large value that is stored in pages.
//!
//! A lookup is handed back to the caller unanswered in two cases. One is that there is no room for its reply. The other is that its entry
//! has expired by this node's clock but not by *shard time*, the time that the log has reached. Expiry goes through the log, so that all
//! replicas agree on it. A leader leaves such entries out of a page of a scan. A follower in contact with its leader does not answer that
//! page, because the leader may have extended their time to live.

use bytes::BytesMut;
use generation_engine::{Cursor, EntryRef, Purpose, Shard, Text, Version};
use generation_env::types::databases::is_elsewhere;
use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::keyspace::{KeyCount, KeyCounts, databases_in};
use generation_proto::limits::FRAME_OVERHEAD;
use generation_proto::reply::{Page, PageEntry, ReplyTemplate};
use generation_proto::request::Scan;
use generation_proto::txn::StepResult;
use generation_proto::{Consistency, Opcode, ReplyOptions, Status};

use super::{Executor, NOT_A_STRING};
use crate::service::batcher::Reader;
use crate::service::delivery::Delivery;
use crate::shard::group::PageKind;

/// The largest buffer for a paged string that is kept for the next reads.
const KEPT_BYTES: usize = 128 << 10;

/// How fresh the state is that reads are served from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Freshness {
    /// The newest, for every reader.
    Newest,
    /// As each reader required, and at most this many milliseconds old.
    AsAsked(u32),
    /// Like `AsAsked`, after no leader could be reached.
    Unconfirmed(u32),
}

impl Freshness {
    pub(super) fn age_ms(self) -> u32 {
        match self {
            Self::Newest => 0,
            Self::AsAsked(age_ms) | Self::Unconfirmed(age_ms) => age_ms,
        }
    }

    /// The age to put into a reply. Only stale reads get one.
    pub(super) fn reported(self, consistency: u8) -> Option<u32> {
        (consistency == Consistency::Stale { max_age_ms: 0 }.code()).then_some(self.age_ms())
    }
}

/// Whether a lookup is an [inspection](generation_proto::submission::Verb::Inspect). No other transaction becomes one.
#[inline]
const fn is_inspection(origin: Origin) -> bool {
    matches!(origin, Origin::Channel { opcode, .. } | Origin::Mesh { opcode, .. } if opcode == Opcode::TxnRead.code())
}

/// The result of inspecting an entry that expires at this wall-clock time. It does not say whether the entry is pinned.
#[inline]
fn inspected(entry: &EntryRef<'_>, expires_at_ms: u64) -> StepResult<'static> {
    StepResult {
        previous_version: entry.version.get(),
        version: entry.version.get(),
        expires_at_ms,
        number: if entry.is_collection {
            -i64::from(entry.kind())
        } else {
            (entry.value.len() as u64).cast_signed()
        },
        ..StepResult::default()
    }
}

impl Executor<'_> {
    /// Looks keys up and answers. Entries that are due by the clock, and reads without room for a reply, are left in the scratch lists.
    pub(super) fn read(
        &mut self,
        shard: u16,
        state: &mut Shard,
        (keys, hashes): (&[&[u8]], Option<&[u64]>),
        readers: &[Reader],
        freshness: Freshness,
    ) {
        let mut meta = self.replies.meta(Status::Ok);
        meta.shard = shard;
        meta.index = state.applied_index();
        let time = self.time;
        let longest = self.lengths().in_reply();
        let replies = &mut *self.replies;
        let late = &mut self.scratch.expired;
        let deferred = &mut self.scratch.deferred;
        let reads = &mut self.stats.reads;
        let joined = &mut self.scratch.joined;
        let newest = matches!(freshness, Freshness::Newest);
        let mut template = ReplyTemplate::new(&meta);
        let mut each = |place: usize, entry: Option<EntryRef<'_>>| {
            let reader = &readers[place];
            let (status, version, expires_at_ms, value) = match entry {
                Some(entry) => (Status::Ok, entry.version, entry.expires_at_ms, entry.value),
                None => (Status::NotFound, Version::ABSENT, 0, Text::EMPTY),
            };
            if expires_at_ms != 0 && expires_at_ms <= time.now_ms && !active(Mutant::ExpiredServed) {
                late.push((place, version));
                return Purpose::Discarded;
            }
            let description;
            let mut purpose = Purpose::Use;
            let value = match entry {
                Some(entry) if is_inspection(reader.origin) => {
                    description = inspected(&entry, time.to_wall(expires_at_ms)).to_body();
                    purpose = Purpose::Inspection;
                    Text::Flat(&description)
                }
                _ if value.len() > longest => {
                    replies.too_long(shard, reader.origin, value.len());
                    return purpose;
                }
                Some(entry) if entry.is_collection => {
                    replies.fail(shard, reader.origin, Status::WrongType, NOT_A_STRING);
                    return purpose;
                }
                _ => value,
            };
            let delivery = match (reader.origin, value) {
                (Origin::Channel { channel, id, opcode }, Text::Flat(value))
                    if reader.consistency == 0 && expires_at_ms == 0 =>
                {
                    let what = (status, version.get());
                    replies.reply_plainly((channel, id, opcode), (&meta, &mut template), what, value)
                }
                (origin, _) => {
                    let options = ReplyOptions {
                        age_ms: freshness.reported(reader.consistency),
                        expires_at_ms: (expires_at_ms != 0).then(|| time.to_wall(expires_at_ms)),
                        ..ReplyOptions::default()
                    };
                    let mut meta = meta;
                    if !newest {
                        meta.consistency = reader.consistency;
                    }
                    (meta.status, meta.version) = (status.code(), version.get());
                    if let (Origin::Channel { channel, id, opcode }, Text::Paged(_)) = (origin, value) {
                        replies.reply_paged((channel, id, opcode), &meta, &options, value)
                    } else {
                        replies.reply_read(origin, &meta, &options, value.joined(joined))
                    }
                }
            };
            match delivery {
                Delivery::Sent => {
                    *reads += 1;
                    return purpose;
                }
                Delivery::Refused => {}
                Delivery::Deferred => deferred.push(reader.place),
            }
            Purpose::Discarded
        };
        let mut first = 0;
        for run in readers.chunk_by(|a, b| a.database == b.database) {
            let places = first..first + run.len();
            let each = |place: usize, entry: Option<EntryRef<'_>>| each(first + place, entry);
            state.in_database(run[0].database, |state| match hashes {
                Some(hashes) => state.get_batch_hashed(&keys[places.clone()], &hashes[places.clone()], each),
                None => state.get_batch(&keys[places.clone()], each),
            });
            first = places.end;
        }
        if joined.capacity() > KEPT_BYTES {
            *joined = Vec::new();
        }
    }

    /// Answers a page, and returns whether it met entries that are due by the clock but not by shard time. Only a leader may leave those out.
    /// A follower does not answer then, because the leader may have extended them.
    pub(super) fn read_page(
        &mut self,
        state: &mut Shard,
        (leads, freshness): (bool, Freshness),
        reader: &Reader,
        kind: PageKind,
        scan: &Scan<'_>,
    ) -> bool {
        if !self.may_list((scan.shard, state), kind, reader.origin) {
            return false;
        }
        let encoded = match kind {
            PageKind::Count(databases) => {
                self.encode_counts(state, databases);
                Some((1, false))
            }
            PageKind::Search => return self.search(state, leads, reader, scan),
            PageKind::Range => self.encode_range(state, reader, scan.prefix),
            PageKind::Keys | PageKind::Entries | PageKind::Scan => {
                Some(state.in_database(reader.database, |state| self.encode_page(state, kind, scan)))
            }
        };
        let Some((count, late)) = encoded else {
            return false;
        };
        if late && !leads {
            return true;
        }
        let mut meta = self.replies.meta(Status::Ok);
        meta.shard = scan.shard;
        meta.index = state.applied_index();
        if !matches!(freshness, Freshness::Newest) {
            meta.consistency = reader.consistency;
        }
        let options = ReplyOptions {
            age_ms: freshness.reported(reader.consistency),
            ..ReplyOptions::default()
        };
        self.stats.reads += u64::from(count);
        let page = std::mem::take(&mut self.scratch.page);
        if self.replies.reply_read(reader.origin, &meta, &options, &page) == Delivery::Deferred {
            // Counted as heavy again when it comes back.
            if let Origin::Channel { channel, .. } = reader.origin
                && let Some(channel) = self.replies.channels_mut().get_mut(channel)
            {
                channel.undo_heavy();
            }
            self.scratch.deferred.push(reader.place);
        }
        self.scratch.page = page;
        late
    }

    fn encode_counts(&mut self, state: &Shard, databases: u16) {
        let mut counts = KeyCounts::default();
        for database in databases_in(databases).filter(|database| !is_elsewhere(state, *database)) {
            let generation_engine::KeyCount { keys, expiring } = state.settled_count(database);
            counts.0[usize::from(database)] = KeyCount { keys, expiring };
        }
        self.scratch.page.clear();
        counts.encode(&mut self.scratch.page);
    }

    /// Encodes a page into the scratch buffer. Returns the number of its entries, and whether it left any out that are due by the clock.
    fn encode_page(&mut self, state: &Shard, kind: PageKind, scan: &Scan<'_>) -> (u32, bool) {
        let limits = self.node_limits;
        let coarse_bits = if kind == PageKind::Scan { Cursor::COARSE_BITS } else { 0 };
        // A page may exceed its byte budget by its last entry, and must still fit a frame.
        let most = self.limits.max_frame_len() - FRAME_OVERHEAD / 2;
        let longest = self.lengths().in_reply();
        let page = &mut self.scratch.page;
        page.clear();
        page.resize(Page::LEN, 0);
        let time = self.time;
        let mut count = 0;
        let mut late = false;
        // What follows the entries: the lengths of their values, or the collections that a page of entries passes over.
        let mut resume = None;
        let mut trailer = BytesMut::new();
        let next = state.scan_coarsely(
            coarse_bits,
            Cursor::from(scan.cursor << coarse_bits),
            scan.prefix,
            (scan.limit as usize, limits.page_bytes, limits.page_work),
            |key, entry| {
                if state.is_expired_by_clock(key, &entry, time.now_ms) {
                    late = true;
                    return;
                }
                let code = [entry.kind()];
                let long = PageEntry::long_value(entry.value.len() as u32);
                let is_long = kind == PageKind::Entries && entry.value.len() > longest;
                let value = match kind {
                    _ if entry.is_collection => Text::Flat(&code),
                    _ if is_long => Text::Flat(&long),
                    PageKind::Entries if resume.is_none() => entry.value,
                    _ => Text::EMPTY,
                };
                let value = &*value.to_cow();
                let found = PageEntry {
                    key,
                    value,
                    version: entry.version.get(),
                    expires_at_ms: time.to_wall(entry.expires_at_ms),
                };
                // At least one entry, which may have been written under a higher value limit.
                let is_full = (count > 0 || !trailer.is_empty())
                    && page.len() + trailer.len() + PageEntry::OVERHEAD + key.len() + value.len() > most;
                if resume.is_some() || is_full {
                    resume.get_or_insert_with(|| Cursor::from(state.hash(key)));
                } else if is_long || (entry.is_collection && kind == PageKind::Entries) {
                    found.encode(&mut trailer);
                } else {
                    found.encode(page);
                    if kind == PageKind::Keys {
                        trailer.extend(u32::try_from(entry.len_bytes()).unwrap_or(u32::MAX).to_le_bytes());
                    }
                    count += 1;
                }
            },
        );
        page.extend_from_slice(&trailer);
        let next = resume.or(next);
        let head = Page {
            next: next.map_or(0, Cursor::get) >> coarse_bits,
            count,
            done: next.is_none(),
        };
        page[..Page::LEN].copy_from_slice(&head.to_bytes());
        (count, late)
    }
}
