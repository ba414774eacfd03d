//! Turns the bytes of a snapshot, from a node or from a file, into entries. Every chunk is checked before it is used.

use bytes::BytesMut;
use generation_engine::databases::Databases;
use generation_engine::machine::{Head, HeadError};
use generation_engine::snapshot_file::payload::{decode_entry, decode_state};
use generation_engine::snapshot_file::{CHUNK_HEADER_BYTES, ChunkFault, ChunkKind, Decoder, SnapshotHeader, chunk_len};

use crate::{Entry, Error};

/// A snapshot that is being read. It holds at most one incomplete chunk.
#[derive(Debug)]
pub(crate) struct Parser {
    /// What errors call it.
    part: String,
    buffer: BytesMut,
    decoder: Decoder,
    head: Option<Head>,
    /// The databases' settings, once the head has come.
    pub(crate) databases: Databases,
    /// The entries that the state announces and that have not come yet.
    outstanding: u64,
    is_complete: bool,
}

impl Parser {
    pub(crate) fn new(part: String) -> Self {
        Self {
            part,
            buffer: BytesMut::new(),
            decoder: Decoder::new(),
            head: None,
            databases: Databases::default(),
            outstanding: 0,
            is_complete: false,
        }
    }

    /// What the snapshot is of, once its first two chunks have come.
    pub(crate) fn heads(&self) -> Option<(&SnapshotHeader, &Head)> {
        self.decoder.header().zip(self.head.as_ref())
    }

    /// Whether the footer has come.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes the next bytes, and returns the entries that they complete, without those that had expired. Empty `bytes` are the end.
    ///
    /// Expiry times are `lead_ms` ahead of the wall clock; `None` takes that from the snapshot.
    pub(crate) fn feed(&mut self, bytes: &[u8], lead_ms: Option<i64>) -> Result<Vec<Entry>, Error> {
        if bytes.is_empty() && !self.is_complete {
            return Err(self.corrupt("it is truncated"));
        }
        self.buffer.extend_from_slice(bytes);
        let mut entries = Vec::new();
        while self.buffer.len() >= CHUNK_HEADER_BYTES {
            let len = chunk_len(&self.buffer).map_err(|fault| self.fault(fault))?;
            if self.buffer.len() < len {
                break;
            }
            let chunk = self.buffer.split_to(len).freeze();
            let (kind, mut payload) = self.decoder.chunk(&chunk).map_err(|fault| self.fault(fault))?;
            match (kind, self.head) {
                (ChunkKind::State, None) => {
                    let (state, head) = decode_state(payload).map_err(|error| match error {
                        HeadError::UnsupportedVersion { .. } => self.newer(&error),
                        HeadError::Malformed => self.corrupt(&error.to_string()),
                    })?;
                    (self.head, self.outstanding) = (Some(head), state.records);
                    self.databases = state.rules.map(|rule| rule.database);
                }
                (ChunkKind::Entries, Some(head)) => {
                    let lead_ms = lead_ms.unwrap_or(head.clock_offset_ms.cast_signed());
                    while !payload.is_empty() {
                        let decoded = decode_entry(payload).filter(|_| self.outstanding > 0);
                        let (entry, rest) = decoded.ok_or_else(|| self.corrupt("its entries are malformed"))?;
                        (payload, self.outstanding) = (rest, self.outstanding - 1);
                        let expiry = Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0);
                        if expiry.is_none_or(|at_ms| at_ms > head.time_ms) {
                            entries.push(Entry {
                                key: chunk.slice_ref(entry.key),
                                value: chunk.slice_ref(entry.value),
                                version: entry.version.get(),
                                expires_at_ms: expiry.map(|at_ms| at_ms.saturating_sub_signed(lead_ms).max(1)),
                                database: entry.database,
                                is_pinned: entry.is_pinned,
                            });
                        }
                    }
                }
                (ChunkKind::Footer, Some(_)) if self.outstanding == 0 => self.is_complete = true,
                (ChunkKind::Header | ChunkKind::Sessions | ChunkKind::Keys, _) => {}
                _ => return Err(self.corrupt("its chunks do not match its state")),
            }
        }
        Ok(entries)
    }

    fn fault(&self, fault: ChunkFault) -> Error {
        let offset = self.decoder.resume().map_or(0, |resume| resume.offset);
        match fault {
            ChunkFault::UnsupportedVersion(_) => self.newer(&fault),
            _ => self.corrupt(&format!("{fault} at offset {offset}")),
        }
    }

    fn newer(&self, error: &dyn std::fmt::Display) -> Error {
        Error::Usage(format!("{}: {error}; use a newer release", self.part))
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::Corrupt {
            part: self.part.clone(),
            problem: problem.to_owned(),
        }
    }
}
