//! Holds a long value on its way to a destination.
//!
//! Destinations store a value's length before its bytes, and a snapshot gives the length only at their end. A node has no memory
//! for a second copy of its longest value, so its schedule keeps that in a file. The file has no name, and no failure leaves it behind.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::Error;

/// The bytes that are read from a file at a time.
const PIECE_LEN: usize = 1 << 20;

#[derive(Debug)]
enum Medium {
    Memory(Vec<Bytes>),
    /// With its directory.
    File(File, PathBuf),
}

/// Bytes that are written, and then read any number of times. Its calls block on the file system.
#[derive(Debug)]
pub struct Spool {
    medium: Medium,
    len_bytes: usize,
}

impl Spool {
    /// An empty one in a file of `directory`, or without that in memory.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn new(directory: Option<&Path>) -> Result<Self, Error> {
        let medium = match directory {
            None => Medium::Memory(Vec::new()),
            Some(path) => Medium::File(
                tempfile::tempfile_in(path).map_err(|error| failed(path, &error))?,
                path.to_owned(),
            ),
        };
        Ok(Self { medium, len_bytes: 0 })
    }

    /// Appends bytes, before any are read.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match &mut self.medium {
            Medium::Memory(pieces) => pieces.push(Bytes::copy_from_slice(bytes)),
            Medium::File(file, path) => file.write_all(bytes).map_err(|error| failed(path, &error))?,
        }
        self.len_bytes += bytes.len();
        Ok(())
    }

    pub(crate) const fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// An empty one in the same place.
    pub(crate) fn sibling(&self) -> Result<Self, Error> {
        Self::new(match &self.medium {
            Medium::Memory(_) => None,
            Medium::File(_, path) => Some(path),
        })
    }

    /// Its bytes, in pieces.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Result<Bytes, Error>> {
        (0..).map_while(|number| self.piece(number))
    }

    /// [`Spool::pieces`] that owns it.
    pub(crate) fn into_pieces(self) -> impl Iterator<Item = Result<Bytes, Error>> {
        (0..).map_while(move |number| self.piece(number))
    }

    fn piece(&self, number: usize) -> Option<Result<Bytes, Error>> {
        let (mut file, path) = match &self.medium {
            Medium::Memory(pieces) => return pieces.get(number).cloned().map(Ok),
            Medium::File(file, path) => (file, path),
        };
        let offset = Some(number * PIECE_LEN).filter(|offset| *offset < self.len_bytes)?;
        let mut piece = vec![0; PIECE_LEN.min(self.len_bytes - offset)];
        let read = file
            .seek(SeekFrom::Start(offset as u64))
            .and_then(|_| file.read_exact(&mut piece));
        Some(read.map(|()| piece.into()).map_err(|error| failed(path, &error)))
    }
}

fn failed(directory: &Path, error: &io::Error) -> Error {
    Error::Refused(format!(
        "cannot keep a long value in {}: {error}; a backup needs room there for twice the longest value",
        directory.display()
    ))
}
