//! What a restore needs to know of collections: their items and their cost.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use generation_client::command::CommandError;
use generation_client::{Client, Collection, CollectionItem, Error as ClientError, NotSent, Rejected, Retryable as _};
use generation_engine::collection::{Size, element};
use generation_proto::collection::expiry::Indexed;
use generation_proto::collection::{Kind, POSITION_LEN, stream};

use crate::cluster::{REQUEST_TIMEOUT, persist};
use crate::entry::Part;
use crate::{Entry, Error};

/// The longest part whose items are sure to fit one request: an element has at least 2 bytes, and its item at most 8 more.
const MAX_SMALL_BYTES: usize = 32 << 10;

/// Whether an entry is a whole collection that one request writes.
pub(super) fn is_small(part: Part<'_>) -> bool {
    part.number == 0 && part.is_last && part.elements.len() <= MAX_SMALL_BYTES
}

/// Turns the parts of one collection into items. It holds the expiries of a hash's fields until those come.
#[derive(Debug, Default)]
pub(super) struct Unpacker {
    /// By stored name, if it is a marked hash.
    expiries: Option<BTreeMap<Vec<u8>, u64>>,
}

impl Unpacker {
    /// The items of the next part. One that holds only an index has none.
    pub(super) fn items(&mut self, part: Part<'_>) -> Vec<CollectionItem> {
        if part.begins_marked_hash() {
            self.expiries = Some(BTreeMap::new());
        }
        let items = element::each(part.elements).filter_map(|(name, value)| {
            let expiry = match (&mut self.expiries, Indexed::decode(name, value)) {
                (None, _) => None,
                (Some(expiries), None) => expiries.remove(name),
                (Some(expiries), Some(Indexed::ByField(at_ms, field))) => {
                    expiries.insert(field.to_vec(), at_ms);
                    return None;
                }
                (Some(_), Some(Indexed::Mark | Indexed::ByTime(..))) => return None,
            };
            let (name, value) = part.kind.item(name, value)?;
            Some(CollectionItem::new(Bytes::copy_from_slice(name), value.into_owned()).expiring(expiry))
        });
        items.collect()
    }
}

/// The `max_value` that a cluster needs for the items of a part.
pub(super) fn max_value(part: Part<'_>) -> usize {
    let items = element::each(part.elements).filter_map(|(name, value)| part.kind.item(name, value));
    let len = |(name, value): (&[u8], Cow<'_, [u8]>)| match (part.kind, name.first()) {
        (Kind::SortedSet, _) => name.len(),
        (Kind::Stream, Some(&stream::ENTRY)) => stream::Fields(&value).iter().map(<[u8]>::len).sum(),
        (Kind::Stream, _) => 0,
        _ => name.len() + value.len(),
    };
    items.map(len).max().unwrap_or(0)
}

/// Writes a [small](is_small) collection.
pub(super) async fn load(client: &Client, entry: &Entry, part: Part<'_>) -> Result<(), ClientError> {
    let client = client.in_database(entry.database_number());
    let items = Unpacker::default().items(part);
    let mut request = client
        .load_collection(&entry.key, part.kind, &items)
        .timeout(REQUEST_TIMEOUT);
    if let Some(at_ms) = entry.expires_at_ms {
        request = request.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms));
    }
    request.await.map_err(|error| named(error, entry, part.kind))?;
    pin(&client, entry).await
}

/// Pins a collection that has just been written to `client`'s database, if it was pinned in the backup.
pub(super) async fn pin(client: &Client, entry: &Entry) -> Result<(), ClientError> {
    if !entry.is_pinned {
        return Ok(());
    }
    let refused = |reason: &str| {
        let key = entry.key.escape_ascii();
        Err(Rejected::InvalidArgument(format!("cannot pin the queue \"{key}\": {reason}")).into())
    };
    let request = client.command("XGROUP").arg("PIN").key(&entry.key);
    match request.timeout(REQUEST_TIMEOUT).fetch::<bool>().await {
        Ok(false) if entry.expires_at_ms.is_none() => refused("it was evicted or deleted while it was written"),
        Ok(_) => Ok(()),
        Err(CommandError::Request(error)) => Err(error),
        Err(error) if error.is_retryable() => Err(NotSent::Timeout { after: REQUEST_TIMEOUT }.into()),
        Err(error) => refused(&error.to_string()),
    }
}

/// Adds the key to a refusal of its items.
pub(super) fn named(error: ClientError, entry: &Entry, kind: Kind) -> ClientError {
    let ClientError::Rejected(Rejected::InvalidArgument(reason)) = error else {
        return error;
    };
    let key = entry.key.escape_ascii();
    Rejected::InvalidArgument(format!("cannot restore the {} \"{key}\": {reason}", kind.name())).into()
}

/// Adds up the parts of one collection after another.
#[derive(Debug, Default)]
pub(super) struct Costs(Size);

impl Costs {
    /// What the entry's key counts against a budget, once its last part has come.
    pub(super) fn add(&mut self, entry: &Entry) -> Option<u64> {
        let Some(part) = entry.part() else {
            return Some(generation_engine::cost(entry.key.len(), entry.value.len()));
        };
        if part.number == 0 {
            self.0 = Size::default();
        }
        self.0.count += element::each(part.elements).count() as u64;
        self.0.bytes += part.elements.len() as u64;
        part.is_last.then(|| self.0.cost(entry.key.len()))
    }
}

/// What a collection of the cluster counts against a budget at least; 0 if the key holds none.
pub(super) async fn cost_of_existing(
    client: &Client,
    database: u8,
    key: &[u8],
    timeout: Duration,
) -> Result<u64, Error> {
    let client = client.in_database(database);
    let measure = async || {
        let mut size = Size::default();
        let add = |page: &Collection| {
            if page.offset == 0 {
                size = Size::default();
            }
            let (elements, extra) = match page.kind {
                Kind::Set | Kind::Hash => (1, POSITION_LEN),
                Kind::SortedSet => (2, 3),
                _ => (1, 0),
            };
            // Each element has two lengths of at least a byte.
            let lens = page
                .items
                .iter()
                .map(|item| 2 + extra + item.name.len() + item.value.len());
            size.count += elements * page.items.len() as u64;
            size.bytes += elements * lens.sum::<usize>() as u64;
            Ok(())
        };
        match client.collection(key).for_each_page(add).await {
            Ok(Some(_)) => Ok(size.cost(key.len())),
            Ok(None) | Err(ClientError::Rejected(Rejected::WrongType)) => Ok(0),
            Err(error) => Err(error),
        }
    };
    persist(timeout, measure).await
}
