//! Reads one shard's image from one node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use generation_client::Client;
use generation_engine::slots::Slots;
use generation_proto::backup::{Backup, MAX_PIECE_LEN, Piece};
use tokio::time::Instant;

use crate::cluster::{REQUEST_TIMEOUT, malformed};
use crate::progress::{Limiter, wait_for};
use crate::recency::Recency;
use crate::snapshot::Parser;
use crate::{Error, Item};

/// The longest pause between two requests for a piece that is not ready.
const MAX_POLL: Duration = Duration::from_millis(50);

/// The shortest and the first length of a piece. It doubles while pieces arrive within [`QUICK`], and halves after a slow one.
const MIN_PIECE_LEN: u64 = 16 << 10;
const FIRST_PIECE_LEN: u64 = 128 << 10;
const QUICK: Duration = Duration::from_secs(1);

/// An image that is being read.
#[derive(Debug)]
pub(crate) struct Download {
    client: Client,
    pub(crate) node: u64,
    shard: u16,
    name: u64,
    offset: u64,
    piece_len: u64,
    parser: Parser,
    /// When the node last delivered bytes, or got on with its snapshot.
    pub(crate) progressed_at: Instant,
    /// The bytes of a snapshot that the node has last reported as written.
    written_bytes: Option<u64>,
    has_begun: Arc<AtomicBool>,
}

impl Download {
    /// Nothing is sent yet.
    pub(crate) fn new(client: &Client, node: u64, shard: u16) -> Self {
        Self {
            client: client.clone(),
            node,
            shard,
            name: getrandom::u64().unwrap_or_else(|_| crate::cluster::now_ms()),
            offset: 0,
            piece_len: FIRST_PIECE_LEN,
            parser: Parser::new(format!("the image of shard {shard} on node {node}")),
            progressed_at: Instant::now(),
            written_bytes: None,
            has_begun: Arc::default(),
        }
    }

    /// Has the node start on the image. A failure shows again in [`Download::next`].
    pub(crate) async fn start(&mut self, timeout: Duration) -> Result<(), Error> {
        self.ask(0, 1, timeout).await.map(drop)
    }

    /// A flag that is set once the node has begun the image's snapshot, so that later writes are not in it.
    pub(crate) fn has_begun(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.has_begun)
    }

    /// The next entries; `None` after the last. It fails once the node has made no progress for `timeout`.
    pub(crate) async fn next(&mut self, limiter: &mut Limiter, timeout: Duration) -> Result<Option<Vec<Item>>, Error> {
        if self.parser.is_complete() {
            return Ok(None);
        }
        let len = self.piece_len.min(limiter.burst_bytes());
        wait_for(limiter.reserve(0)).await;
        let start = Instant::now();
        let mut written = None;
        self.progressed_at = start;
        loop {
            let sent = Instant::now();
            let body = self.ask(self.offset, len, timeout).await?;
            let piece = Piece::decode(&body).ok_or_else(malformed)?;
            if let Some(bytes) = piece.bytes {
                limiter.reserve(bytes.len() as u64);
                self.offset += bytes.len() as u64;
                let next_len = if sent.elapsed() < QUICK { len * 2 } else { len / 2 };
                self.piece_len = next_len.clamp(MIN_PIECE_LEN, MAX_PIECE_LEN.into());
                let entries = self.parser.feed_items(bytes, Some(piece.lead_ms))?;
                if self.parser.ownership.following.is_some() {
                    return Err(Error::Unavailable(
                        "its replica has not finished a split yet".to_owned(),
                    ));
                }
                return Ok(Some(entries));
            }
            let progress = Piece::decode_progress(&body);
            if std::mem::replace(&mut written, progress) != progress {
                self.progressed_at = Instant::now();
            }
            if self.progressed_at.elapsed() >= timeout {
                return Err(Error::Unavailable(format!(
                    "its image has made no progress for {}; its disk may be full, or busy with other backups",
                    humantime::format_duration(timeout)
                )));
            }
            tokio::time::sleep((start.elapsed() / 8).min(MAX_POLL)).await;
        }
    }

    /// Keeps the image open, by reading its last byte again. A failure shows in [`Download::next`].
    pub(crate) async fn keep_alive(&mut self) {
        let _ = self.ask(self.offset.saturating_sub(1), 1, REQUEST_TIMEOUT).await;
    }

    /// Keeps long values in files of this directory.
    pub(crate) fn spool_in(&mut self, directory: Option<&Path>) {
        self.parser.spool_directory = directory.map(Path::to_owned);
    }

    /// Leaves out the entries of these slots.
    pub(crate) fn leave_out(&mut self, slots: Vec<Slots>) {
        self.parser.taken = slots;
    }

    /// The image's slots, if its shard took part in a split.
    pub(crate) const fn slots(&self) -> Option<Slots> {
        self.parser.ownership.slots
    }

    /// The index of the last write in the image, once entries have come.
    pub(crate) fn index(&self) -> u64 {
        self.parser
            .heads()
            .map_or(0, |(_, head)| head.index + head.index_offset)
    }

    /// The log entry that has ended the last move from the shard to another, once entries have come.
    pub(crate) const fn unlocked_index(&self) -> u64 {
        self.parser.unlocked_index
    }

    /// The databases' settings in the image, once entries have come.
    pub(crate) const fn databases(&self) -> &generation_engine::databases::Databases {
        &self.parser.databases
    }

    /// The shard's catalog in the image, once entries have come.
    pub(crate) const fn catalog(&self) -> &generation_engine::Catalog {
        &self.parser.catalog
    }

    /// Whether a hash has come whose fields may expire.
    pub(crate) const fn has_expiring_fields(&self) -> bool {
        self.parser.has_expiring_fields
    }

    /// Whether a pinned collection has come.
    pub(crate) const fn has_pinned_collections(&self) -> bool {
        self.parser.has_pinned_collections
    }

    /// The number of collections that have come.
    pub(crate) const fn collections(&self) -> u64 {
        self.parser.collections
    }

    /// Takes the levels of the keys that have come, if there are any.
    pub(crate) fn take_recency(&mut self) -> Option<Recency> {
        self.parser.recency.take().filter(|recency| !recency.is_empty())
    }

    /// Releases the image. The node does that by itself if the request fails.
    pub(crate) async fn close(self) {
        let close = Backup::Close {
            shard: self.shard,
            image: self.name,
        };
        let _ = self.client.ask_backup(Some(self.node), close, QUICK).await;
    }

    async fn ask(&mut self, offset: u64, len: u64, timeout: Duration) -> Result<bytes::Bytes, Error> {
        let read = Backup::Read {
            shard: self.shard,
            image: self.name,
            offset,
            len: len as u32,
        };
        let timeout = timeout.min(REQUEST_TIMEOUT);
        let (_, body) = self.client.ask_backup(Some(self.node), read, timeout).await?;
        let written = Piece::decode_progress(&body);
        // The snapshot that was running at the first request is too old for the image.
        let is_new = |(before, now): (u64, u64)| now > 0 && (before == 0 || now < before);
        let has_new_snapshot = std::mem::replace(&mut self.written_bytes, written)
            .zip(written)
            .is_some_and(is_new);
        if has_new_snapshot || Piece::decode(&body).is_some_and(|piece| piece.bytes.is_some()) {
            self.has_begun.store(true, Ordering::Relaxed);
        }
        Ok(body)
    }
}
