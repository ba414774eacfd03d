//! Listing keys and entries: shard by shard, page by page, and where to go on.
//!
//! A prefix with a whole `{tag}` is listed only in the shard of that tag. If a split or the database's placement turns out to have put it
//! into another shard, the scan starts over there.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use generation_proto::collection::Kind;
use generation_proto::limits::MAX_BATCH;
use generation_proto::reply::{Page, PageEntry, ReplyError};
use generation_proto::{Operation, RequestOptions, request};

use super::connections::answer::Answer;
use super::requests::attempt::To;
use super::requests::options::{common_options, database_option, read_options};
use super::requests::pieces;
use super::runtime::lifetime::AbortOnDrop;
use super::runtime::tasks::spawn;
use super::state::Inner;
use crate::core::collection::ListedCollection;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{Meta, ScanEntry, keep_both};
use crate::core::session::SessionToken;

/// Entries a page is asked for, unless set otherwise.
const DEFAULT_PAGE_ENTRIES: u32 = 1000;

/// The position from which a scan resumes. Its text form (`SHARD.POSITION`) can be stored, and is valid on every replica.
///
/// A scan fails at a cursor whose cluster has been initialised again since. The text form does not name the cluster's history.
///
/// ```
/// # mod fake { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake/mod.rs")); }
/// # fake::example(async |client| {
/// use futures_util::TryStreamExt;
/// use generation_client::Cursor;
///
/// client.multi_put([("a", "1"), ("b", "2"), ("c", "3")]).await;
/// let mut keys = client.keys().page_size(1).stream();
/// let first = keys.try_next().await?.unwrap();
/// // Store the text to resume after a restart.
/// let kept = keys.cursor().unwrap().to_string();
///
/// let cursor: Cursor = kept.parse()?;
/// let rest: Vec<_> = client.keys().resume(cursor).stream().try_collect().await?;
/// assert!(rest.len() == 2 && rest.iter().all(|entry| entry.key != first.key));
/// # Ok(())
/// # });
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Cursor {
    shard: u16,
    position: u64,
    source: Source,
}

/// The shard that has returned a cursor, and its epoch then; 0 if that is not known. Cursors are equal whatever their sources are.
#[derive(Debug, Clone, Copy, Eq, Default)]
struct Source {
    shard: u16,
    epoch: u32,
    /// A page up to the cursor has had a key.
    has_found: bool,
}

impl PartialEq for Source {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl std::hash::Hash for Source {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

impl Cursor {
    /// The beginning of the cluster's first shard.
    pub const START: Self = Self {
        shard: 0,
        position: 0,
        source: Source {
            shard: 0,
            epoch: 0,
            has_found: false,
        },
    };

    pub(super) fn in_any_history(self) -> Self {
        Self {
            source: Source::default(),
            ..self
        }
    }

    /// The shard the scan is in.
    pub const fn shard(&self) -> u16 {
        self.shard
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.shard, self.position)
    }
}

/// The text is not a valid cursor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a cursor: expected SHARD.POSITION, as returned by a scan")]
pub struct ParseCursorError(String);

impl FromStr for Cursor {
    type Err = ParseCursorError;

    fn from_str(text: &str) -> Result<Self, ParseCursorError> {
        let error = || ParseCursorError(text.to_owned());
        let (shard, position) = text.split_once('.').ok_or_else(error)?;
        Ok(Self {
            shard: shard.parse().map_err(|_| error())?,
            position: position.parse().map_err(|_| error())?,
            ..Self::START
        })
    }
}

/// A page of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanPage {
    /// The page's entries. A page other than the last can be empty, because a node limits its work per request.
    pub entries: Vec<ScanEntry>,
    /// The cursor of the next page; `None` after the last page.
    pub next: Option<Cursor>,
    /// The reply's metadata. Subtract its server time from an expiry to get the remaining time to live.
    pub meta: Meta,
}

/// A page of a scan, with its collections.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The keys that hold strings, with their values in a scan of entries.
    pub strings: Vec<ScanEntry>,
    /// The keys that hold collections. [`Client::collection`](crate::Client::collection) reads one.
    pub collections: Vec<ListedCollection>,
    /// The cursor of the next page; `None` after the last page.
    pub next: Option<Cursor>,
    /// The reply's metadata.
    pub meta: Meta,
}

impl Listing {
    /// Adds an entry of a page. In place of a value that was not asked for, a collection has its kind.
    fn add(&mut self, entry: &PageEntry<'_>, has_value: bool, shard: u16) -> Result<(), ReplyError> {
        let (key, value) = keep_both(entry.key, entry.value);
        let version = entry.version;
        let expires_at_ms = Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0);
        match value.first().filter(|_| !has_value) {
            None => self.strings.push(ScanEntry {
                key,
                value,
                version,
                expires_at_ms,
                shard,
            }),
            Some(&code) => {
                let kind = Kind::from_code(code).ok_or(ReplyError("the kind of a collection"))?;
                self.collections.push(ListedCollection {
                    key,
                    kind,
                    version,
                    expires_at_ms,
                    shard,
                });
            }
        }
        Ok(())
    }
}

/// A listing of keys or entries; see [`Client::keys`](crate::Client::keys) and [`Client::entries`](crate::Client::entries).
///
/// An entry that exists throughout the scan is listed at least once, in no particular order. One that is added or removed meanwhile
/// may or may not be listed.
#[must_use = "a scan does nothing until pages are asked for"]
#[derive(Debug, Clone)]
pub struct Scan {
    client: Arc<Inner>,
    with_values: bool,
    prefix: Vec<u8>,
    database: u8,
    only: Option<u16>,
    from: Option<Cursor>,
    page_entries: u32,
    consistency: Option<Consistency>,
    timeout: Option<Duration>,
    /// How many shards, from the first on, it has listed to their end. The client's map shows the splits that those had by then.
    finished: Arc<AtomicU16>,
}

impl Scan {
    pub(super) fn keys(client: Arc<Inner>) -> Self {
        Self {
            client,
            with_values: false,
            prefix: Vec::new(),
            database: 0,
            only: None,
            from: None,
            page_entries: DEFAULT_PAGE_ENTRIES,
            consistency: None,
            timeout: None,
            finished: Arc::default(),
        }
    }

    pub(super) fn entries(client: Arc<Inner>) -> Self {
        Self {
            with_values: true,
            ..Self::keys(client)
        }
    }

    common_options!();
    database_option!();
    read_options!();

    /// Lists only keys that begin with `prefix`. If it contains a whole `{tag}`, only the shard of that tag is read.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.prefix = prefix.as_ref().to_vec();
        self
    }

    /// Lists only one shard, by its number in the map. Keys that a split takes from it meanwhile may be missing.
    pub const fn shard(mut self, shard: u16) -> Self {
        self.only = Some(shard);
        self
    }

    /// Resumes where an earlier scan with the same prefix stopped.
    pub const fn resume(mut self, cursor: Cursor) -> Self {
        self.from = Some(cursor);
        self
    }

    /// The number of entries requested per page, from 1 to 65,536.
    pub const fn page_size(mut self, entries: u32) -> Self {
        self.page_entries = entries;
        self
    }

    /// Fetches the page at `cursor`, which starts at [`Scan::first`]. The timeout applies to each page.
    ///
    /// A page of keys has those of all types. A page of entries has only strings: see [`Scan::listing`].
    pub async fn page(&self, cursor: Cursor) -> Result<ScanPage, Error> {
        Ok(self.flatten(self.listing(cursor).await?).0)
    }

    /// As [`Scan::page`], with the strings apart from the collections, and with the kinds of those.
    pub async fn listing(&self, cursor: Cursor) -> Result<Listing, Error> {
        if self.prefix.len() > generation_proto::limits::MAX_KEY_LEN {
            return Err(Rejected::InvalidArgument("the prefix exceeds the maximum key length".to_owned()).into());
        }
        if self.page_entries == 0 || self.page_entries as usize > MAX_BATCH {
            let error = format!("a page has 1 to {MAX_BATCH} entries, not {}", self.page_entries);
            return Err(Rejected::InvalidArgument(error).into());
        }
        let inner = &self.client;
        inner.wait_for_map(self.timeout).await?;
        let known = inner.read_routes().shards();
        if self.only.is_none() && cursor.shard >= known {
            let shards = self
                .tag_shard()
                .map_or_else(|| self.unlisted(known), |shard| shard..shard + 1);
            Box::pin(self.probe(shards)).await?;
        }
        let mut cursor = cursor;
        if let Some(shard) = self.tag_shard().filter(|shard| *shard != cursor.shard) {
            (cursor.shard, cursor.position) = (shard, 0);
        }
        let shard = cursor.shard;
        let scan = request::Scan {
            shard,
            limit: self.page_entries,
            cursor: cursor.position,
            prefix: &self.prefix,
        };
        let operation = if self.with_values {
            Operation::Entries(scan)
        } else {
            Operation::Keys(scan)
        };
        let answer = self.call(shard, operation).await;
        self.check_history(cursor.source)?;
        let answer = answer?;
        let body = answer.body();
        let (page, entries) = Page::decode(&body).map_err(|error| answer.malformed(&error))?;
        cursor.source.has_found |= body.len() > Page::LEN;
        if page.done {
            inner.catch_up_with(&answer.meta, self.timeout).await?;
            let _ =
                self.finished
                    .compare_exchange(shard, shard.saturating_add(1), Ordering::Relaxed, Ordering::Relaxed);
            if self.tag_shard().is_some() {
                if !cursor.source.has_found {
                    inner.confirm_placement(&answer.meta, self.timeout).await?;
                }
            } else if self.only.is_none() && self.after(cursor, &page, &answer.meta).is_none() {
                Box::pin(self.probe(self.unlisted(shard))).await?;
            }
        }
        let mut listing = Listing {
            strings: Vec::new(),
            collections: Vec::new(),
            next: self.after(cursor, &page, &answer.meta),
            meta: answer.meta,
        };
        let passed = self.with_values.then(|| Page::collections(&body));
        let (long, collections): (Vec<_>, Vec<_>) = passed
            .into_iter()
            .flatten()
            .partition(|entry| entry.long_len().is_some());
        let entries = entries.map(|entry| Ok((entry?, self.with_values)));
        for entry in entries.chain(collections.into_iter().map(|entry| Ok((entry, false)))) {
            let added = entry.and_then(|(entry, has_value)| listing.add(&entry, has_value, shard));
            added.map_err(|error| answer.malformed(&error))?;
        }
        for entry in long {
            listing
                .strings
                .extend(Box::pin(self.long_entry(entry.key, shard)).await?);
        }
        Ok(listing)
    }

    fn check_history(&self, source: Source) -> Result<(), Rejected> {
        let routes = self.client.read_routes();
        // A shard that the map lacks was either split off, with a higher epoch than the first, or is of an earlier history.
        let shard = if source.shard < routes.shards() {
            source.shard
        } else {
            0
        };
        if source.epoch == 0 || routes.shard_epoch(shard) <= source.epoch {
            return Ok(());
        }
        let message = "the cluster was initialised again or recovered during this scan: start the scan again";
        Err(Rejected::InvalidArgument(message.to_owned()))
    }

    /// Reads a string that a page has passed over for its length, unless it is gone.
    async fn long_entry(&self, key: &[u8], shard: u16) -> Result<Option<ScanEntry>, Error> {
        let consistency = self.consistency.as_ref().unwrap_or(&self.client.settings.consistency);
        let how = (Some(consistency), self.timeout);
        let found = pieces::read_string(&self.client, (self.database, key), how).await?;
        Ok(found.map(|(answer, value)| ScanEntry {
            key: Bytes::copy_from_slice(key),
            value,
            version: answer.meta.version,
            expires_at_ms: answer.expires_at_ms,
            shard,
        }))
    }

    /// The shard of the prefix's tag, if it has one and no shard was named.
    fn tag_shard(&self) -> Option<u16> {
        let shard = self.client.shard_of_prefix(self.database, &self.prefix);
        shard.filter(|_| self.only.is_none())
    }

    /// The shards before `end` that this scan has not listed. Another client may have listed them by a newer map.
    fn unlisted(&self, end: u16) -> Range<u16> {
        self.finished.load(Ordering::Relaxed)..end
    }

    /// Learns of the splits of some shards.
    async fn probe(&self, shards: Range<u16>) -> Result<(), Error> {
        for shard in shards {
            let operation = Operation::Keys(request::Scan {
                shard,
                limit: 1,
                cursor: 0,
                prefix: &self.prefix,
            });
            let answer = self.call(shard, operation).await?;
            self.client.catch_up_with(&answer.meta, self.timeout).await?;
        }
        Ok(())
    }

    /// Sends a request to a shard with this scan's database, consistency and timeout.
    async fn call(&self, shard: u16, operation: Operation<'_>) -> Result<Answer, Error> {
        let inner = &self.client;
        let consistency = self.consistency.as_ref().unwrap_or(&inner.settings.consistency);
        let options = RequestOptions {
            database: self.database,
            ..RequestOptions::default()
        };
        inner
            .call(To::Shard(shard), operation, options, Some(consistency), self.timeout)
            .await
    }

    /// The page of a listing, and the number of collections that it leaves out.
    fn flatten(&self, listing: Listing) -> (ScanPage, u64) {
        let Listing {
            strings: mut entries,
            mut collections,
            next,
            meta,
        } = listing;
        if !self.with_values {
            entries.extend(collections.drain(..).map(|collection| ScanEntry {
                key: collection.key,
                value: Bytes::new(),
                version: collection.version,
                expires_at_ms: collection.expires_at_ms,
                shard: collection.shard,
            }));
        }
        (ScanPage { entries, next, meta }, collections.len() as u64)
    }

    /// The cursor of the first page.
    pub fn first(&self) -> Cursor {
        self.from.unwrap_or(Cursor {
            shard: self.only.unwrap_or(0),
            ..Cursor::START
        })
    }

    /// Returns a stream of the entries, which prefetches the next page. Each page is retried until its timeout, on another replica if
    /// necessary. The stream ends after an error; resume it from [`ScanStream::cursor`].
    pub fn stream(self) -> ScanStream {
        ScanStream {
            at: Some(self.first()),
            scan: self,
            entries: VecDeque::new(),
            taking: None,
            ahead: Ahead::Unasked,
            collections_passed: 0,
        }
    }

    fn after(&self, cursor: Cursor, page: &Page, meta: &Meta) -> Option<Cursor> {
        let source = Source {
            shard: cursor.shard,
            epoch: meta.shard_epoch,
            ..cursor.source
        };
        if !page.done {
            return Some(Cursor {
                shard: cursor.shard,
                position: page.next,
                source,
            });
        }
        let next = self.tag_shard().unwrap_or(cursor.shard + 1);
        let more = self.only.is_none() && next != cursor.shard && next < self.client.read_routes().shards();
        more.then_some(Cursor {
            shard: next,
            position: 0,
            source,
        })
    }
}

type Fetched = Result<Listing, Error>;

/// A stream of the entries of a scan.
///
/// It ends after an error. [`Scan::resume`] with [`ScanStream::cursor`] continues from there, and repeats the entries of the current
/// page.
pub struct ScanStream {
    scan: Scan,
    /// What is left of the page being taken, and where that page began.
    entries: VecDeque<ScanEntry>,
    taking: Option<Cursor>,
    /// The page after it; `None`: there is none.
    at: Option<Cursor>,
    ahead: Ahead,
    collections_passed: u64,
}

/// The page at [`ScanStream::at`].
enum Ahead {
    Unasked,
    /// A task fetches it, so that a stream which is not read leaves no request half done.
    Asked(AbortOnDrop<Fetched>, Need),
    Here(Fetched, Need),
    Failed,
}

/// Whether somebody waited for a page when it was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Now,
    /// Its failure may be long past when the entries before it have been taken.
    Later,
}

impl ScanStream {
    /// The cursor from which a new scan returns every entry that this one has not yet yielded; `None` if the scan is complete.
    pub const fn cursor(&self) -> Option<Cursor> {
        match self.taking {
            Some(cursor) => Some(cursor),
            None => self.at,
        }
    }

    /// The number of collections that a scan of entries has passed over so far. They have no value to yield.
    pub const fn collections_passed(&self) -> u64 {
        self.collections_passed
    }

    /// Sees that the next page is asked for, so that it travels while the current one is taken.
    fn look_ahead(&mut self, cx: &mut Context<'_>) {
        if let (Ahead::Unasked, Some(cursor)) = (&self.ahead, self.at) {
            let scan = self.scan.clone();
            let need = if self.entries.is_empty() {
                Need::Now
            } else {
                Need::Later
            };
            let task = spawn(async move { scan.listing(cursor).await });
            self.ahead = Ahead::Asked(AbortOnDrop(task), need);
        }
        if let Ahead::Asked(page, need) = &mut self.ahead
            && let Poll::Ready(page) = Pin::new(&mut page.0).poll(cx)
        {
            self.ahead = Ahead::Here(page.unwrap_or_else(|_| Err(NotSent::Closed.into())), *need);
        }
    }
}

impl Stream for ScanStream {
    type Item = Result<ScanEntry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if let Some(entry) = this.entries.pop_front() {
                if this.entries.is_empty() {
                    this.taking = None;
                }
                return Poll::Ready(Some(Ok(entry)));
            }
            this.look_ahead(cx);
            match std::mem::replace(&mut this.ahead, Ahead::Unasked) {
                Ahead::Here(Ok(listing), _) => {
                    let (page, passed) = this.scan.flatten(listing);
                    this.collections_passed += passed;
                    this.taking = this.at.filter(|_| !page.entries.is_empty());
                    this.at = page.next;
                    this.entries = page.entries.into();
                    this.look_ahead(cx);
                }
                // Now it has all its time.
                Ahead::Here(Err(_), Need::Later) => {}
                Ahead::Here(Err(error), Need::Now) => {
                    this.ahead = Ahead::Failed;
                    return Poll::Ready(Some(Err(error)));
                }
                Ahead::Unasked => return Poll::Ready(None),
                Ahead::Failed => {
                    this.ahead = Ahead::Failed;
                    return Poll::Ready(None);
                }
                asked @ Ahead::Asked(..) => {
                    this.ahead = asked;
                    return Poll::Pending;
                }
            }
        }
    }
}

impl fmt::Debug for ScanStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScanStream")
            .field("cursor", &self.cursor())
            .finish_non_exhaustive()
    }
}
