//! Writes a string that is too long for one request. It appears whole, at once.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use generation_client::{Client, CollectionItem, CollectionKind, Error};

/// Stores a string in `client`'s database, with an expiry in milliseconds since the Unix epoch. `timeout` is that of each piece.
pub async fn put_long(
    client: &Client,
    (key, value): (&[u8], &Bytes),
    (expires_at_ms, if_absent): (Option<u64>, bool),
    timeout: Duration,
) -> Result<(), Error> {
    let items = [CollectionItem::new(Bytes::new(), value.clone())];
    let mut request = client
        .load_collection(key, CollectionKind::List, &items)
        .string()
        .timeout(timeout);
    if let Some(at_ms) = expires_at_ms {
        request = request.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms));
    }
    if if_absent {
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
