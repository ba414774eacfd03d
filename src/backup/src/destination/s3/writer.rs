//! Writes an object of unknown length: in one request if it is short, and otherwise as a multipart upload, which is aborted unless it
//! completes. Either way the object appears whole or not at all.

use std::time::Duration;

use futures_util::TryStreamExt;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};
use tokio::task::JoinSet;

use super::S3;
use crate::Error;
use crate::destination::common::cancelled;
use crate::destination::shard_file::Chunks;

/// The length of every part but the last. Some servers insist that they are equal.
const PART_LEN: usize = 8 << 20;
/// The limit of S3.
const MAX_PARTS: usize = 10_000;
const PARTS_IN_FLIGHT: usize = 2;
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

// S3 refuses shorter parts.
const _: () = assert!(PART_LEN >= 5 << 20);

/// Returns the object's length.
pub(super) async fn write(place: &S3, path: &Path, chunks: Chunks<'_>) -> Result<u64, Error> {
    let mut parts = Parts {
        chunks: Some(chunks),
        rest: bytes::Bytes::new(),
        len: 0,
    };
    let first = parts.next().await?;
    if first.content_length() < PART_LEN {
        place.put(path, first).await?;
        return Ok(parts.len);
    }
    let upload = place.store.put_multipart(path).await;
    let mut unfinished = Unfinished(None);
    let upload = unfinished
        .0
        .insert(upload.map_err(|error| place.failed("write", path, &error))?);
    let result = send(place, path, upload.as_mut(), first, &mut parts).await;
    if let Some(upload) = unfinished.0.take()
        && result.is_err()
    {
        abort(upload).await;
    }
    result.map(|()| parts.len)
}

async fn send(
    place: &S3,
    path: &Path,
    upload: &mut dyn MultipartUpload,
    mut part: PutPayload,
    parts: &mut Parts<'_>,
) -> Result<(), Error> {
    let failed = |error| place.failed("write", path, &error);
    // Tasks make progress while the next part is collected, and are cancelled with the set.
    let mut in_flight = JoinSet::<object_store::Result<()>>::new();
    while part.content_length() > 0 {
        if parts.len > (MAX_PARTS * PART_LEN) as u64 {
            return Err(Error::Refused(format!(
                "{} would be longer than {MAX_PARTS} parts of {PART_LEN} bytes; back up to a directory",
                place.url(path)
            )));
        }
        if in_flight.len() == PARTS_IN_FLIGHT
            && let Some(result) = in_flight.join_next().await
        {
            result.map_err(cancelled)?.map_err(failed)?;
        }
        in_flight.spawn(upload.put_part(part));
        part = parts.next().await?;
    }
    while let Some(result) = in_flight.join_next().await {
        result.map_err(cancelled)?.map_err(failed)?;
    }
    upload.complete().await.map(drop).map_err(failed)
}

/// Cuts chunks into parts, without copying.
struct Parts<'a> {
    /// `None` after the last chunk.
    chunks: Option<Chunks<'a>>,
    rest: bytes::Bytes,
    /// The length of all parts so far.
    len: u64,
}

impl Parts<'_> {
    /// [`PART_LEN`] bytes, or all that are left.
    async fn next(&mut self) -> Result<PutPayload, Error> {
        let (mut pieces, mut len) = (Vec::new(), 0);
        while len < PART_LEN
            && let Some(chunks) = &mut self.chunks
        {
            if self.rest.is_empty() {
                match chunks.try_next().await? {
                    Some(chunk) => self.rest = chunk,
                    None => self.chunks = None,
                }
            } else {
                let piece = self.rest.split_to(self.rest.len().min(PART_LEN - len));
                len += piece.len();
                pieces.push(piece);
            }
        }
        self.len += len as u64;
        Ok(pieces.into_iter().collect())
    }
}

/// Aborts an upload whose writer is cancelled. The server would keep its parts, and charge for them.
struct Unfinished(Option<Box<dyn MultipartUpload>>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let (Some(upload), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(abort(upload));
        }
    }
}

async fn abort(mut upload: Box<dyn MultipartUpload>) {
    if !matches!(tokio::time::timeout(ABORT_TIMEOUT, upload.abort()).await, Ok(Ok(()))) {
        tracing::warn!("a multipart upload could not be aborted; a lifecycle rule of the bucket can remove its parts");
    }
}
