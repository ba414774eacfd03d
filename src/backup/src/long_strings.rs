//! Writes a string that is too long for one request. It appears whole, at once.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use generation_client::{Client, CollectionItem, CollectionKind, Error};

/// The options of [`put_long`].
#[derive(Debug, Clone, Copy)]
pub struct LongOptions {
    /// The expiry, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// Whether the string is kept from eviction, which needs an expiry.
    pub is_pinned: bool,
    /// Whether a key that exists stays as it is.
    pub if_absent: bool,
    /// The timeout of each piece.
    pub timeout: Duration,
}

/// Stores a string in `client`'s database.
pub async fn put_long(client: &Client, key: &[u8], value: &Bytes, options: LongOptions) -> Result<(), Error> {
    let items = [CollectionItem::new(Bytes::new(), value.clone())];
    let mut request = client
        .load_collection(key, CollectionKind::List, &items)
        .string(options.is_pinned)
        .timeout(options.timeout);
    if let Some(at_ms) = options.expires_at_ms {
        request = request.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms));
    }
    if options.if_absent {
        request = request.if_absent();
    }
    request.await.map(drop)
}

/// Whether the cluster stores values of such a length, judged by the leader of one key. Nothing is written.
pub async fn takes_long_values(client: &Client, key: &[u8]) -> Result<bool, Error> {
    client
        .load_collection(key, CollectionKind::List, &[])
        .may_be_long()
        .await
}
