//! Prints collections, for `get`, `entries` and `export`.
//!
//! A collection is printed as one version, whole or not at all. A read of several pages may begin again, so its lines are gathered in a
//! temporary file first.

use std::io::{self, Read as _, Seek as _};

use futures_util::{Stream, StreamExt as _, stream};
use generation_client::stream::Record;
use generation_client::{
    Client, Collection, CollectionItem, CollectionKind, Consistency, Error, GetReply, ListedCollection, Meta, NotSent,
    Rejected,
};
use generation_http::JsonItem;
use generation_rdb::{Encoder, Head};
use serde::ser::{Error as _, SerializeMap as _};
use serde::{Serialize, Serializer};
use tempfile::SpooledTempFile;

use super::output::{Stop, escape, put_bytes, spool_failed};
use crate::{Exit, Failure};

/// Collections of a listing whose first pages are read at once.
const READ_AHEAD: usize = 32;

/// The items that such a page is asked for.
const FIRST_ITEMS: u32 = 4096;

/// Bytes of a collection's lines that are kept in memory.
const SPOOL_BYTES: usize = 4 << 20;

/// How often a key may change its type while it is being read.
const TYPE_CHANGES: u32 = 8;

/// How a collection is printed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Style {
    /// One object a page, as `import` reads them.
    Export,
    /// The same, with `found` and `version`.
    Json,
    /// One line an item, with tabs between its columns.
    Items,
    /// The same, after the key and the type.
    KeyedItems,
    /// The body of a value in Redis's dump format, in a version up to this one.
    Dump { newest: u16 },
}

/// What a key holds that was seen with a collection.
pub(crate) enum Found {
    /// The lines of a collection.
    Collection(Box<Lines>),
    /// The key has a string by now, or is absent.
    Other(GetReply),
}

/// A printed collection.
pub(crate) struct Lines {
    spool: SpooledTempFile,
    /// The bytes of its items' names and values.
    pub(crate) item_bytes: u64,
    /// The number of its items.
    items: u64,
    /// For [`Style::Dump`], until the last page.
    encoder: Option<Encoder>,
    /// For that style, after the last page: the value's head, its expiry time, and the reply's metadata.
    pub(crate) dumped: Option<(Head, Option<u64>, Meta)>,
}

impl Lines {
    fn new() -> Self {
        let spool = SpooledTempFile::new(SPOOL_BYTES);
        Self {
            spool,
            item_bytes: 0,
            items: 0,
            encoder: None,
            dumped: None,
        }
    }

    /// Passes the lines to `write`, in pieces.
    pub(crate) fn copy(mut self, mut write: impl FnMut(&[u8]) -> Result<(), Stop>) -> Result<(), Stop> {
        let len = self.spool.stream_position().map_err(|error| spool_failed(&error))?;
        let mut piece = vec![0; len.min(64 << 10) as usize];
        self.spool.rewind().map_err(|error| spool_failed(&error))?;
        loop {
            match self.spool.read(&mut piece).map_err(|error| spool_failed(&error))? {
                0 => return Ok(()),
                len => write(&piece[..len])?,
            }
        }
    }

    fn add(&mut self, key: &[u8], page: &Collection, style: Style) -> Result<(), Stop> {
        if page.offset == 0 {
            *self = Self::new();
        }
        // A page may have had only fields that have expired.
        if page.items.is_empty() && (self.items == 0 || page.next.is_some()) {
            return Ok(());
        }
        let offset = self.items;
        self.items += page.items.len() as u64;
        let lens = page.items.iter().map(|item| item.name.len() + item.value.len());
        self.item_bytes += lens.sum::<usize>() as u64;
        let text = match style {
            Style::Export | Style::Json => serde_json::to_string(&Line {
                key,
                page,
                offset,
                style,
            })
            .ok()
            .map(|line| (line + "\n").into_bytes()),
            Style::Items => text_lines("", page),
            Style::KeyedItems => text_lines(&format!("{}\t{}\t", escape(key), page.kind.name()), page),
            Style::Dump { newest } => self.dump(page, newest),
        };
        let unreadable = || {
            Failure::new(
                Exit::Rejected,
                format!(
                    "cannot read the items of {}; use the same release as the nodes",
                    escape(key)
                ),
            )
        };
        io::Write::write_all(&mut self.spool, &text.ok_or_else(unreadable)?)
            .map_err(|error| spool_failed(&error).into())
    }

    fn dump(&mut self, page: &Collection, newest: u16) -> Option<Vec<u8>> {
        let mut encoder = self
            .encoder
            .take()
            .unwrap_or_else(|| Encoder::new(page.kind, newest, page.has_expiring_fields));
        let mut body = Vec::new();
        for item in &page.items {
            encoder.push((&item.name, &item.value, item.expires_at_ms), &mut body)?;
        }
        match page.next {
            Some(_) => self.encoder = Some(encoder),
            None => self.dumped = Some((encoder.finish(&mut body), page.expires_at_ms, page.meta)),
        }
        Some(body)
    }

    /// What the key holds, after the last page. A hash whose fields have all expired is absent.
    fn found(self, meta: Meta) -> Found {
        match self.items {
            0 => Found::Other(GetReply { entry: None, meta }),
            _ => Found::Collection(Box::new(self)),
        }
    }
}

/// Reads collections, and prints them in one style.
#[derive(Clone, Copy)]
pub(crate) struct Printer<'a> {
    pub(crate) client: &'a Client,
    pub(crate) consistency: &'a Consistency,
    pub(crate) style: Style,
}

impl<'a> Printer<'a> {
    /// Reads a key that was seen with a collection.
    pub(crate) async fn read(self, key: &[u8]) -> Result<Found, Stop> {
        for _ in 0..TYPE_CHANGES {
            let mut lines = Lines::new();
            let read = self.client.collection(key).consistency(self.consistency.clone());
            match read.for_each_page(|page| lines.add(key, page, self.style)).await {
                Ok(Some(last)) => return Ok(lines.found(last.meta)),
                Ok(None) => {}
                Err(Stop::Failure(failure)) if failure.code == Error::from(Rejected::WrongType).code() => {}
                Err(stop) => return Err(stop),
            }
            match self
                .client
                .get(key)
                .no_failure_miss()
                .consistency(self.consistency.clone())
                .await
            {
                Err(Error::Rejected(Rejected::WrongType)) => {}
                reply => return Ok(Found::Other(reply?)),
            }
        }
        Err(Error::from(NotSent::Conflict { attempts: TYPE_CHANGES }).into())
    }

    /// Reads the collections of a listing, in order. Small ones are read several at a time, and large ones alone.
    pub(crate) fn read_all(
        self,
        listed: &'a [ListedCollection],
    ) -> impl Stream<Item = Result<(&'a [u8], Found), Stop>> {
        let firsts = stream::iter(listed).map(move |listed| async move {
            let read = self
                .client
                .collection(&listed.key)
                .consistency(self.consistency.clone());
            (&listed.key[..], read.page(0, FIRST_ITEMS).await)
        });
        // All have ended before the next step, which may take longer than their timeout.
        let groups = firsts.chunks(READ_AHEAD).then(futures_util::future::join_all);
        groups.flat_map(stream::iter).then(move |(key, first)| async move {
            let found = match first {
                Ok(Some(page)) if page.next.is_none() => {
                    let mut lines = Lines::new();
                    lines.add(key, &page, self.style)?;
                    lines.found(page.meta)
                }
                Ok(_) | Err(Error::Rejected(Rejected::WrongType)) => self.read(key).await?,
                Err(error) => return Err(error.into()),
            };
            Ok((key, found))
        })
    }
}

/// A page as JSON. Every line but the last has `more`, and every line but the first `offset`.
struct Line<'a> {
    key: &'a [u8],
    page: &'a Collection,
    /// The items of the earlier lines.
    offset: u64,
    style: Style,
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let page = self.page;
        put_bytes(&mut map, "key", "key_b64", self.key)?;
        map.serialize_entry("type", page.kind.name())?;
        if matches!(self.style, Style::Json) {
            map.serialize_entry("found", &true)?;
            map.serialize_entry("version", &page.meta.version.to_string())?;
            map.serialize_entry("session_token", &page.meta.token().to_string())?;
        }
        if self.offset > 0 {
            map.serialize_entry("offset", &self.offset)?;
        } else if let Some(at_ms) = page.expires_at_ms {
            map.serialize_entry("ttl_ms", &at_ms.saturating_sub(page.meta.server_time_ms).max(1))?;
            map.serialize_entry("expires_at_ms", &at_ms)?;
        }
        if page.next.is_some() {
            map.serialize_entry("more", &true)?;
        }
        let items: Option<Vec<_>> = page.items.iter().map(|item| JsonItem::new(page.kind, item)).collect();
        map.serialize_entry("items", &items.ok_or_else(|| S::Error::custom("an item is malformed"))?)?;
        map.end()
    }
}

/// The lines of a page for people. Of a stream they show the entries.
fn text_lines(start: &str, page: &Collection) -> Option<Vec<u8>> {
    let mut text = String::new();
    for item in &page.items {
        let columns = columns(page.kind, item)?;
        if !columns.is_empty() {
            text.extend([start, &columns.join("\t"), "\n"]);
        }
    }
    Some(text.into_bytes())
}

fn columns(kind: CollectionKind, item: &CollectionItem) -> Option<Vec<String>> {
    Some(match kind {
        CollectionKind::List => vec![escape(&item.value)],
        CollectionKind::Set => vec![escape(&item.name)],
        CollectionKind::Hash => vec![escape(&item.name), escape(&item.value)],
        CollectionKind::SortedSet => vec![escape(&item.name), JsonItem::score_text(item.score()?)],
        _ => match item.record()? {
            Record::Entry(id, fields) => [id.to_string()].into_iter().chain(fields.iter().map(escape)).collect(),
            _ => Vec::new(),
        },
    })
}
