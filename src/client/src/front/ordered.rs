//! Listing a range of keys in order. [`Merge`] decides which pages are needed, and this module fetches them.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use generation_proto::collection::Kind;
use generation_proto::limits::MAX_KEY_LEN;

use super::connections::answer::Answer;
use super::requests::attempt::To;
use super::requests::options::{common_options, database_option, in_database, read_options};
use super::requests::pieces;
use super::runtime::lifetime::AbortOnDrop;
use super::runtime::tasks::spawn;
use super::state::Inner;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::merge::{Listed, Merge, PageRequest, Selection};
use crate::core::reply::{Meta, keep_both};
use crate::core::session::SessionToken;

/// The entries of a page without a limit.
const DEFAULT_PAGE_ENTRIES: u64 = 1000;

/// The bytes that all shards together are asked for at once, and at which a page ends.
const ROUND_BYTES: usize = 4 << 20;

/// The most shards that are asked at a time.
const CONCURRENT_PAGES: usize = 32;

/// An entry of an ordered listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OrderedEntry {
    /// The key.
    pub key: Bytes,
    /// The value; empty for a collection, and in a listing of keys.
    pub value: Bytes,
    /// The kind of a collection, which [`Client::collection`](crate::Client::collection) reads; `None` for a string.
    pub kind: Option<Kind>,
    /// The version.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// The metadata of the reply that had the entry.
    pub meta: Meta,
}

/// A page of an ordered listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OrderedPage {
    /// The entries, in order.
    pub entries: Vec<OrderedEntry>,
    /// The page's last key, to be passed to [`OrderedScan::after`]; `None` if the range has ended. The next page may be empty.
    pub next: Option<Bytes>,
}

/// A listing of a range of keys in the order of their bytes; see [`Client::ordered_keys`](crate::Client::ordered_keys) and
/// [`Client::ordered_entries`](crate::Client::ordered_entries).
///
/// A key that exists throughout is listed exactly once, also across failovers and splits. One that is added or removed meanwhile may or may
/// not be listed. The prefix, the bounds and the cursor all apply together, and an empty one restricts nothing. The timeout applies to each
/// request to a shard.
///
/// A database that is not ordered refuses the listing with [`Rejected::InvalidArgument`].
#[must_use = "a scan does nothing until a page or a stream is asked for"]
#[derive(Debug, Clone)]
pub struct OrderedScan {
    client: Arc<Inner>,
    selection: Selection,
    database: u8,
    limit: Option<u64>,
    consistency: Option<Consistency>,
    timeout: Option<Duration>,
}

impl OrderedScan {
    pub(super) fn new(client: Arc<Inner>, has_values: bool) -> Self {
        Self {
            client,
            selection: Selection {
                has_values,
                ..Selection::default()
            },
            database: 0,
            limit: None,
            consistency: None,
            timeout: None,
        }
    }

    common_options!();
    database_option!();
    read_options!();

    /// Lists only keys that begin with `prefix`.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.selection.prefix = prefix.as_ref().to_vec();
        self
    }

    /// Lists only `key` and greater keys, in either direction.
    pub fn start(mut self, key: impl AsRef<[u8]>) -> Self {
        self.selection.start = key.as_ref().to_vec();
        self
    }

    /// Lists only keys that are smaller than `key`, in either direction.
    pub fn end(mut self, key: impl AsRef<[u8]>) -> Self {
        self.selection.end = key.as_ref().to_vec();
        self
    }

    /// Begins with the greatest key.
    pub const fn descending(mut self) -> Self {
        self.selection.is_descending = true;
        self
    }

    /// Continues a listing whose last key was `key`, which need not exist any more.
    pub fn after(mut self, key: impl AsRef<[u8]>) -> Self {
        self.selection.after = key.as_ref().to_vec();
        self
    }

    /// Lists at most so many entries, from 1. Without a limit, a page has 1,000 and a stream has all.
    pub const fn limit(mut self, entries: u64) -> Self {
        self.limit = Some(entries);
        self
    }

    /// Fetches the first entries. A page ends before its limit only with the range, or once it has 4 MiB.
    pub async fn page(&self) -> Result<OrderedPage, Error> {
        let mut reader = Reader::open(self.clone(), DEFAULT_PAGE_ENTRIES).await?;
        let entries = reader.read(reader.left).await?;
        let last = entries.last().filter(|_| !reader.merge.is_done());
        let next = last.map(|entry| Bytes::copy_from_slice(&entry.key));
        Ok(OrderedPage { entries, next })
    }

    /// Returns a stream of the entries. It ends after an error; continue [after](OrderedScan::after) the last key that it has yielded.
    pub fn stream(self) -> OrderedStream {
        let batches = stream::try_unfold(None, move |reader: Option<Reader>| {
            let scan = self.clone();
            let step = async move {
                let mut reader = match reader {
                    Some(reader) => reader,
                    None => Reader::open(scan, u64::MAX).await?,
                };
                let entries = reader.read(1).await?;
                Ok((!entries.is_empty()).then(|| (stream::iter(entries).map(Ok), Some(reader))))
            };
            // A task fetches them, so that a stream which is not read leaves no request half done.
            let mut task = AbortOnDrop(spawn(step));
            async move {
                (&mut task.0)
                    .await
                    .unwrap_or_else(|_| Err(Error::from(NotSent::Closed)))
            }
        });
        OrderedStream(batches.try_flatten().fuse().boxed())
    }

    fn level(&self) -> &Consistency {
        self.consistency.as_ref().unwrap_or(&self.client.settings.consistency)
    }

    /// Fetches a shard's page, and a map that is as new as the reply.
    async fn fetch(&self, request: PageRequest) -> Result<(PageRequest, Answer), Error> {
        let to = To::Shard(request.shard);
        let options = in_database(self.database);
        let inner = &self.client;
        let answer = inner
            .call(to, request.operation(), options, Some(self.level()), self.timeout)
            .await?;
        inner.catch_up_with(&answer.meta, self.timeout).await?;
        Ok((request, answer))
    }

    /// Copies an entry out of its page, or reads it if its value was too long for that. `None`: that string is gone.
    async fn complete(&self, listed: Listed<Meta>) -> Result<Option<OrderedEntry>, Error> {
        let (key, value) = keep_both(&listed.key, listed.value.as_deref().unwrap_or_default());
        let entry = OrderedEntry {
            key,
            value,
            kind: listed.kind,
            version: listed.version,
            expires_at_ms: listed.expires_at_ms,
            meta: listed.meta,
        };
        if !self.selection.has_values || listed.kind.is_some() || listed.value.is_some() {
            return Ok(Some(entry));
        }
        let how = (Some(self.level()), self.timeout);
        let found = Box::pin(pieces::read_string(&self.client, (self.database, &entry.key), how)).await;
        match found {
            Ok(found) => Ok(found.map(|(answer, value)| OrderedEntry {
                value,
                version: answer.meta.version,
                expires_at_ms: answer.expires_at_ms,
                meta: answer.meta,
                ..entry
            })),
            Err(Error::Rejected(Rejected::WrongType)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// A listing in progress.
struct Reader {
    scan: OrderedScan,
    merge: Merge<Meta>,
    /// The entries that the limit still allows.
    left: u64,
}

impl Reader {
    async fn open(scan: OrderedScan, default_limit: u64) -> Result<Self, Error> {
        let selection = &scan.selection;
        let bounds = [&selection.prefix, &selection.start, &selection.end, &selection.after];
        if bounds.iter().any(|bound| bound.len() > MAX_KEY_LEN) {
            let message = format!("a prefix, bound or cursor has at most {MAX_KEY_LEN} bytes, as a key has");
            return Err(Rejected::InvalidArgument(message).into());
        }
        if scan.limit == Some(0) {
            return Err(Rejected::InvalidArgument("the limit of a listing is at least 1".to_owned()).into());
        }
        scan.client.wait_for_map(scan.timeout).await?;
        let merge = {
            let routes = scan.client.read_routes();
            Merge::new(selection, routes.map(), routes.placement().home(scan.database))
        };
        let left = scan.limit.unwrap_or(default_limit);
        Ok(Self { scan, merge, left })
    }

    /// Takes the entries that are at hand, and fetches pages while those are fewer than `at_least`. It stops at [`ROUND_BYTES`].
    async fn read(&mut self, at_least: u64) -> Result<Vec<OrderedEntry>, Error> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while self.left > 0 && bytes < ROUND_BYTES {
            if let Some(listed) = self.merge.pop() {
                if let Some(entry) = self.scan.complete(listed).await? {
                    self.left -= 1;
                    bytes += size_of::<OrderedEntry>() + entry.key.len() + entry.value.len();
                    entries.push(entry);
                }
            } else if self.merge.is_done() || entries.len() as u64 >= at_least {
                break;
            } else {
                self.fetch_pages().await?;
            }
        }
        Ok(entries)
    }

    async fn fetch_pages(&mut self) -> Result<(), Error> {
        let scan = &self.scan;
        let requests = stream::iter(self.merge.requests(self.left, ROUND_BYTES));
        let mut pages = requests
            .map(|request| scan.fetch(request))
            .buffer_unordered(CONCURRENT_PAGES);
        while let Some((request, answer)) = pages.try_next().await? {
            let routes = scan.client.read_routes();
            let accepted = self.merge.accept(&request, &answer.body(), &answer.meta, routes.map());
            accepted.map_err(|error| answer.malformed(&error))?;
        }
        Ok(())
    }
}

/// A stream of the entries of an ordered listing; see [`OrderedScan::stream`].
#[must_use = "a stream does nothing until it is read"]
pub struct OrderedStream(BoxStream<'static, Result<OrderedEntry, Error>>);

impl Stream for OrderedStream {
    type Item = Result<OrderedEntry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for OrderedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OrderedStream").finish_non_exhaustive()
    }
}
