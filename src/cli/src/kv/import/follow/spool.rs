//! The bytes of a primary's stream that have arrived and are not translated yet, in a temporary file of bounded length.
//!
//! A primary drops a replica that does not read. With this between them, the link reads on while a snapshot is stored or the cluster is
//! away. The file is a ring, and starts at its beginning again whenever it is empty.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use crate::Failure;
use crate::kv::output::spool_failed;

/// The most that is taken out at once.
const PIECE_BYTES: u64 = 64 << 10;

/// The length beyond which the file is truncated when it is empty.
const KEPT_BYTES: u64 = 16 << 20;

/// See the module. One thread adds, and one takes.
pub(super) struct Spool {
    file: File,
    capacity_bytes: u64,
    ring: Mutex<Ring>,
    has_changed: Condvar,
}

#[derive(Default)]
struct Ring {
    /// The bytes that have been taken and added since it was last empty.
    taken: u64,
    added: u64,
    /// Why nothing more is added.
    end: Option<Failure>,
}

impl Spool {
    pub(super) fn new(capacity_bytes: u64) -> Result<Self, Failure> {
        Ok(Self {
            file: tempfile::tempfile().map_err(|error| spool_failed(&error))?,
            capacity_bytes,
            ring: Mutex::default(),
            has_changed: Condvar::new(),
        })
    }

    /// Adds the start of `bytes`, and returns its length. That is 0 while the spool is full.
    pub(super) fn add(&self, bytes: &[u8]) -> Result<usize, Failure> {
        let mut ring = self.lock();
        let at = ring.added % self.capacity_bytes;
        let room = self.capacity_bytes - (ring.added - ring.taken);
        let len = room.min(self.capacity_bytes - at).min(bytes.len() as u64);
        self.file
            .write_all_at(&bytes[..len as usize], at)
            .map_err(|error| spool_failed(&error))?;
        ring.added += len;
        self.has_changed.notify_one();
        Ok(len as usize)
    }

    /// Makes [`Spool::take`] fail once it has returned all bytes.
    pub(super) fn close(&self, failure: Failure) {
        self.lock().end = Some(failure);
        self.has_changed.notify_one();
    }

    /// Replaces `piece` by the next bytes. It blocks until there are some.
    pub(super) fn take(&self, piece: &mut Vec<u8>) -> Result<(), Failure> {
        let mut ring = self.lock();
        while ring.taken == ring.added {
            ring.end.take().map_or(Ok(()), Err)?;
            ring = self.has_changed.wait(ring).unwrap_or_else(PoisonError::into_inner);
        }
        let at = ring.taken % self.capacity_bytes;
        let len = (ring.added - ring.taken).min(self.capacity_bytes - at).min(PIECE_BYTES);
        piece.resize(len as usize, 0);
        self.file
            .read_exact_at(piece, at)
            .map_err(|error| spool_failed(&error))?;
        ring.taken += len;
        if ring.taken == ring.added {
            if ring.added > KEPT_BYTES {
                self.file.set_len(0).map_err(|error| spool_failed(&error))?;
            }
            (ring.taken, ring.added) = (0, 0);
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_come_out_in_order_and_the_file_stays_within_its_capacity() {
        let spool = Spool::new(100_000).unwrap();
        let mut piece = Vec::new();
        let mut taken = Vec::<u8>::new();
        let bytes: Vec<u8> = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            match spool.add(rest).unwrap() {
                0 => spool.take(&mut piece).map(|()| taken.extend(&piece)).unwrap(),
                len => rest = &rest[len..],
            }
            assert!(spool.file.metadata().unwrap().len() <= 100_000);
        }
        spool.close(Failure::usage("the end"));
        while spool.take(&mut piece).is_ok() {
            taken.extend(&piece);
        }
        assert!(taken == bytes);
    }
}
