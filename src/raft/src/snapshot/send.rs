//! Reading a snapshot in order to send it. Every chunk is checked first: what the disk has corrupted never leaves.

use std::io;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use generation_engine::snapshot_file::{ChunkKind, Decoder};
use generation_env::disk::File;

use super::precopy::Precopy;
use super::{LiveSource, SnapshotFile, damaged, read_chunk};
use crate::catch_up::Transfer;
use crate::runtime::{current, yield_now};
use crate::volatile::pipe;

/// A snapshot on its way out.
pub struct Outgoing {
    snapshot: SnapshotFile,
    file: File,
    len_bytes: u64,
    decoder: Decoder,
    /// The bytes checked so far.
    offset: u64,
    complete: bool,
    /// Set for a live snapshot.
    stream: Option<Stream>,
}

/// The image of a live snapshot, which can be read only once.
struct Stream {
    id: u128,
    /// Until the first read: the state, and the file that it is to write.
    unstarted: Option<(Rc<dyn LiveSource>, File)>,
    /// The last read with its offset, for a reader that asks again.
    last: Option<(u64, Bytes)>,
    precopy: Option<Rc<Precopy>>,
}

impl Outgoing {
    /// Begins to read. After an error here or in [`Outgoing::read`] the snapshot is marked as damaged, and another has to be taken.
    pub async fn open(snapshot: &SnapshotFile) -> io::Result<Self> {
        let (file, len_bytes, stream) = if let Some(source) = &snapshot.live {
            let mut id = [0; 16];
            let (writer, reader) = pipe();
            current().fill_random(&mut id);
            let stream = Stream {
                id: u128::from_le_bytes(id),
                unstarted: Some((Rc::clone(source), writer)),
                last: None,
                precopy: source.may_precopy().then(Rc::default),
            };
            (reader, source.len_bytes(), Some(stream))
        } else {
            let file = snapshot
                .open()
                .await
                .inspect_err(|error| snapshot.mark_damaged(error))?;
            let len_bytes = file.len().await.inspect_err(|error| snapshot.mark_damaged(error))?;
            (file, len_bytes, None)
        };
        Ok(Self {
            snapshot: snapshot.clone(),
            len_bytes,
            file,
            decoder: Decoder::new(),
            offset: 0,
            complete: false,
            stream,
        })
    }

    /// The id of the image that is read.
    pub(crate) fn id(&self) -> u128 {
        self.stream.as_ref().map_or(self.snapshot.id, |stream| stream.id)
    }

    /// The state of the image, if it is a pre-copy. The log behind its cut is kept for as long as that lives.
    pub(crate) fn precopy(&self) -> Option<&Rc<Precopy>> {
        self.stream.as_ref()?.precopy.as_ref()
    }

    /// Whether the image is to be sent without pauses.
    pub(crate) fn is_urgent(&self) -> bool {
        self.snapshot.live.as_ref().is_some_and(|source| source.is_stopping())
            || self.precopy().is_some_and(|precopy| precopy.is_urgent())
    }

    /// The term of the image's last entry, once reading has begun.
    pub(crate) fn term(&self) -> Option<u64> {
        Some(self.decoder.header()?.last_log_id?.term)
    }

    /// The progress of a receiver that has so many bytes.
    pub fn progress(&self, sent_bytes: u64) -> Transfer {
        let unsent_bytes = self.precopy().and_then(|precopy| precopy.unsent_bytes());
        let len_bytes = unsent_bytes.map_or(self.len_bytes, |unsent_bytes| sent_bytes + unsent_bytes);
        Transfer {
            index: self.snapshot.index().unwrap_or(0),
            sent_bytes: sent_bytes.min(len_bytes),
            len_bytes,
        }
    }

    /// Whole chunks from `offset` on, `least_bytes` of them unless the snapshot ends before; nothing from its end on. What lies in
    /// front of `offset` is read and checked too, where that has not happened yet.
    pub async fn read(&mut self, offset: u64, least_bytes: usize) -> io::Result<Bytes> {
        if let Some(stream) = &mut self.stream {
            if let Some((source, writer)) = stream.unstarted.take() {
                source.write_to(stream.id, writer, stream.precopy.as_ref().map(Rc::downgrade));
            }
            match &stream.last {
                Some((last, bytes)) if *last == offset => return Ok(bytes.clone()),
                _ if offset < self.offset => return Err(io::Error::other("a live snapshot cannot be read again")),
                _ => {}
            }
        }
        if offset < self.offset {
            self.decoder = Decoder::new();
            (self.offset, self.complete) = (0, false);
        }
        let mut bytes = BytesMut::new();
        while bytes.len() < least_bytes && !self.complete {
            let begin = self.offset;
            let chunk = self.next().await;
            let chunk = chunk.inspect_err(|error| {
                if self.stream.is_none() {
                    self.snapshot.mark_damaged(error);
                }
            })?;
            if begin >= offset {
                bytes.extend_from_slice(&chunk);
            } else {
                // Other tasks have their turn between chunks that are only checked.
                yield_now().await;
            }
        }
        let bytes = bytes.freeze();
        if let Some(stream) = &mut self.stream {
            stream.last = Some((offset, bytes.clone()));
            self.file.release_before(self.offset);
        }
        Ok(bytes)
    }

    async fn next(&mut self) -> io::Result<Vec<u8>> {
        let offset = self.offset;
        let chunk = read_chunk(&self.file, offset).await?;
        let chunk = chunk.ok_or_else(|| damaged(&format!("it ends at offset {offset}, before its footer")))?;
        let taken = self.decoder.chunk(&chunk);
        let (kind, _) = taken.map_err(|fault| damaged(&format!("{fault} at offset {offset}")))?;
        self.complete = kind == ChunkKind::Footer;
        self.offset += chunk.len() as u64;
        Ok(chunk)
    }
}
