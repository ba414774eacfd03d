//! Writes an object of unknown length: in one request if it is short, and otherwise as a multipart upload, which is aborted unless it
//! completes. Either way the object appears whole or not at all.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStoreExt, WriteMultipart};

use super::S3;
use crate::Error;
use crate::destination::Chunks;

/// The length of every part but the last. Some servers insist that they are equal.
const PART_LEN: usize = 8 << 20;
/// The limit of S3.
const MAX_PARTS: usize = 10_000;
const PARTS_IN_FLIGHT: usize = 2;
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

// S3 refuses shorter parts.
const _: () = assert!(PART_LEN >= 5 << 20);

/// Returns the object's length.
pub(super) async fn write(place: &S3, path: &Path, mut chunks: Chunks<'_>) -> Result<u64, Error> {
    let mut first = Vec::new();
    let mut len = 0;
    while len < PART_LEN {
        let Some(chunk) = chunks.try_next().await? else {
            return place.put(path, first.into_iter().collect()).await.map(|()| len as u64);
        };
        len += chunk.len();
        first.push(chunk);
    }
    let failed = |error| place.failed("write", path, &error);
    let upload = place.store.put_multipart(path).await.map_err(failed)?;
    let mut unfinished = Unfinished(None);
    let writer = unfinished
        .0
        .insert(WriteMultipart::new_with_chunk_size(upload, PART_LEN));
    let sent = send(place, path, writer, stream::iter(first).map(Ok).chain(chunks).boxed()).await;
    let writer = unfinished.0.take().expect("invariant: it was inserted above");
    if sent.is_ok() {
        writer.finish().await.map_err(failed)?;
    } else {
        abort(writer).await;
    }
    sent
}

/// Sends all whole parts, and returns the length of the chunks.
async fn send(place: &S3, path: &Path, writer: &mut WriteMultipart, mut chunks: Chunks<'_>) -> Result<u64, Error> {
    let failed = |error| place.failed("write", path, &error);
    let mut len = 0;
    while let Some(mut chunk) = chunks.try_next().await? {
        len += chunk.len();
        if len > MAX_PARTS * PART_LEN {
            return Err(Error::Refused(format!(
                "{} would be longer than {MAX_PARTS} parts of {PART_LEN} bytes; back up to a directory",
                place.url(path)
            )));
        }
        while !chunk.is_empty() {
            writer.wait_for_capacity(PARTS_IN_FLIGHT).await.map_err(failed)?;
            writer.put(chunk.split_to(chunk.len().min(PART_LEN)));
        }
    }
    writer.wait_for_capacity(0).await.map_err(failed)?;
    Ok(len as u64)
}

/// Aborts an upload whose writer is cancelled. The server would keep its parts, and charge for them.
struct Unfinished(Option<WriteMultipart>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let (Some(upload), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(abort(upload));
        }
    }
}

async fn abort(upload: WriteMultipart) {
    if !matches!(tokio::time::timeout(ABORT_TIMEOUT, upload.abort()).await, Ok(Ok(()))) {
        tracing::warn!("a multipart upload could not be aborted; a lifecycle rule of the bucket can remove its parts");
    }
}
