//! A collection that an import has read whole, before anything of it is written.
//!
//! It is held as the parts that are sent. All but the last are in a temporary file, so memory does not depend on its size.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;

use generation_client::core::collection::has_room;
use generation_client::{CollectionItem, CollectionKind};

use crate::Failure;
use crate::kv::output::spool_failed;

/// See the module.
#[derive(Debug)]
pub(crate) struct Collected {
    pub(crate) kind: CollectionKind,
    /// The number of items.
    pub(crate) count: u64,
    /// The bytes of their names and values.
    pub(crate) len_bytes: usize,
    file: Option<File>,
    /// The lengths of the parts in the file.
    stored: Vec<usize>,
    last: Vec<CollectionItem>,
    last_bytes: usize,
}

impl Collected {
    pub(crate) const fn new(kind: CollectionKind) -> Self {
        Self {
            kind,
            count: 0,
            len_bytes: 0,
            file: None,
            stored: Vec::new(),
            last: Vec::new(),
            last_bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, item: CollectionItem) -> Result<(), Failure> {
        if !has_room(self.last.len(), self.last_bytes, &item) {
            self.store().map_err(|error| spool_failed(&error))?;
        }
        self.count += 1;
        self.len_bytes += item.name.len() + item.value.len();
        self.last_bytes += item.encoded_len();
        self.last.push(item);
        Ok(())
    }

    /// Whether one request writes it.
    pub(crate) const fn is_one_part(&self) -> bool {
        self.stored.is_empty()
    }

    /// The items of each request.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Result<Vec<CollectionItem>, Failure>> {
        let mut position = 0;
        let stored = self
            .file
            .iter()
            .flat_map(|file| self.stored.iter().map(move |len| (file, *len)));
        let stored = stored.map(move |(file, len)| {
            let mut encoded = vec![0; len];
            file.read_exact_at(&mut encoded, position)
                .map_err(|error| spool_failed(&error))?;
            position += len as u64;
            CollectionItem::decode_all(&encoded.into()).ok_or_else(|| spool_failed(&io::ErrorKind::InvalidData.into()))
        });
        stored.chain(std::iter::once_with(|| Ok(self.last.clone())))
    }

    fn store(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(tempfile::tempfile()?),
        };
        file.write_all(&CollectionItem::encode_all(&std::mem::take(&mut self.last)))?;
        self.stored.push(std::mem::take(&mut self.last_bytes));
        Ok(())
    }
}
