//! Entries, backups and assertions for all destinations.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use generation_backup::destination::{Batches, Destination, open_with};
use generation_backup::{Entry, Error};
use generation_health::BackupId;
use generation_testkit::s3::NO_DEFAULT_ENDPOINTS;

/// Valid JSON that any normalisation would change.
pub(crate) const MANIFEST: &[u8] = "{ \"z\": 1.0,\r\n\t\"a\": \"é \\u0000 ' \\\\\", \"z\": 2 }\n".as_bytes();

/// Asserts that a result is an error of one kind whose message contains some texts, and evaluates to the message.
macro_rules! assert_fails {
    ($result:expr, $kind:ident $(, $text:expr)*) => {{
        let Err(error) = $result else {
            panic!("{} succeeded", stringify!($result));
        };
        assert!(matches!(error, generation_backup::Error::$kind { .. }), "{error:?}");
        let message = error.to_string();
        $(assert!(message.contains($text), "{message}");)*
        message
    }};
}
pub(crate) use assert_fails;

/// Opens a destination that sees only the variables in `env`, and [`NO_DEFAULT_ENDPOINTS`].
pub(crate) fn open(address: &str, env: &[(&str, &str)]) -> Result<Arc<dyn Destination>, Error> {
    let env = [&NO_DEFAULT_ENDPOINTS, env].concat();
    let has_fixed_host = |(name, _): &(&str, &str)| *name == "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
    assert!(!env.iter().any(has_fixed_host), "its host is not on loopback");
    open_with(address, &|name| {
        let (_, value) = env.iter().rfind(|(known, _)| *known == name)?;
        Some((*value).to_owned())
    })
}

/// A new id that sorts by `second`.
pub(crate) fn id(second: u64) -> BackupId {
    BackupId::new(UNIX_EPOCH + Duration::from_secs(1_900_000_000 + second))
}

pub(crate) fn entry(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Entry {
    Entry {
        key: key.into(),
        value: value.into(),
        version: 7,
        expires_at_ms: None,
        database: 0,
        is_pinned: false,
    }
}

/// Entries of uneven length, whose keys are not in order.
pub(crate) fn entries(count: usize) -> Vec<Entry> {
    (0..count)
        .map(|n| entry(format!("key-{}", count - n), vec![n as u8; n * 37 % 300]))
        .collect()
}

/// Entries of a mebibyte each that do not compress.
pub(crate) fn noise(count: usize) -> Vec<Entry> {
    let mut value = vec![0; 1 << 20];
    getrandom::fill(&mut value).unwrap();
    let value = Bytes::from(value);
    (0..count).map(|n| entry(format!("noise-{n}"), value.clone())).collect()
}

pub(crate) fn batches(entries: &[Entry]) -> Batches<'_> {
    stream::iter(entries.chunks(1000))
        .map(|batch| Ok(batch.to_vec()))
        .boxed()
}

/// Stores a complete backup with one shard, number 0.
pub(crate) async fn store(place: &dyn Destination, id: &BackupId, entries: &[Entry]) {
    let mut upload = place.begin(id).await.unwrap();
    upload.write(0, batches(entries)).await.unwrap();
    upload.commit(MANIFEST.to_vec()).await.unwrap();
}

/// Stores a complete backup with one file, number 0.
pub(crate) async fn store_file(place: &dyn Destination, id: &BackupId, bytes: &'static str) {
    let mut upload = place.begin(id).await.unwrap();
    let chunks = stream::iter([Ok(bytes.into())]).boxed();
    upload.write_file(0, chunks).await.unwrap();
    upload.commit(MANIFEST.to_vec()).await.unwrap();
}

pub(crate) async fn read_file(place: &dyn Destination, id: &BackupId, number: u16) -> Result<Vec<u8>, Error> {
    place.read_file(id, number).await?.map_ok(Vec::from).try_concat().await
}

pub(crate) async fn read(place: &dyn Destination, id: &BackupId, shard: u16) -> Result<Vec<Entry>, Error> {
    place.read(id, shard).await?.try_concat().await
}

/// Asserts what a shard holds, without printing megabytes if it does not.
pub(crate) async fn assert_holds(place: &dyn Destination, id: &BackupId, shard: u16, wanted: &[Entry]) {
    let found = read(place, id, shard).await.unwrap();
    assert_eq!(found.len(), wanted.len(), "shard {shard}");
    assert_eq!(
        found.iter().zip(wanted).position(|(a, b)| a != b),
        None,
        "shard {shard}"
    );
}

/// Whether a backup is complete, if it is listed.
pub(crate) async fn is_complete(place: &dyn Destination, id: &BackupId) -> Option<bool> {
    let listed = place.list().await.unwrap();
    listed
        .iter()
        .find(|stored| stored.id == *id)
        .map(|stored| stored.complete)
}
