//! Cuts the work of a function into slices.
//!
//! A function runs either *in one piece* on keys that are all open, or on a [fiber](super::fiber). It calls [`Call::pace`] in every loop.
//! When its budget is spent, a fiber pauses there. In one piece, a read fails with [`LONG`] and is run again on a fiber; a write runs in
//! one piece only if its arguments bound its work, and has no budget.
//!
//! Each turn of a fiber opens its keys anew, so it has at most [`WINDOW`] open beside the first. [`Call::open`] moves that window.

use std::ops::Range;

use generation_proto::collection::Kind;

use super::fiber::{Lease, OwnedKey, Pause};
use super::{Access, BYTES_PER_WORK, Call, Element, Keyspace};
use crate::value::{Error, ErrorKind};

/// The work of a slice, in Lua instructions: about 2 ms.
pub(crate) const SLICE_WORK: usize = 100_000;

pub(crate) const WINDOW: usize = 64;

/// The elements and the bytes after which an edit takes no more.
pub(super) const BATCH_ELEMENTS: usize = 1_024;
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// Ends a read that is too long for one piece. No client sees it: the gateway sends the read again as a procedure.
/// Gateways compare its text, also those of 0.8.0, so that never changes.
pub const LONG: Error =
    Error::new("ERR this read is long, and needs every node to run this release: finish the upgrade first")
        .of_kind(ErrorKind::NeedsSlices);

/// How a function reaches its keys.
pub(crate) enum Keys<'a> {
    Whole(&'a mut dyn Keyspace),
    /// With all keys of the command.
    Lent(Lease<'a>, &'a [(u8, &'a [u8], Access)]),
}

impl Keys<'_> {
    #[inline]
    pub(super) fn get(&self) -> &dyn Keyspace {
        match self {
            Self::Whole(keys) => *keys,
            Self::Lent(lease, _) => lease.keys(),
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self) -> &mut dyn Keyspace {
        match self {
            Self::Whole(keys) => *keys,
            Self::Lent(lease, _) => lease.keys_mut(),
        }
    }
}

/// The first of some keys, and a window of those that follow `skipped` others.
pub(crate) fn window(keys: &[(u8, &[u8], Access)], skipped: usize) -> Vec<OwnedKey> {
    let shown = keys.iter().take(1).chain(keys.iter().skip(1 + skipped).take(WINDOW));
    shown
        .map(|&(database, key, access)| (database, key.to_vec(), access))
        .collect()
}

impl Call<'_> {
    #[inline]
    pub(super) fn is_spent(&self) -> bool {
        self.work.get() >= self.budget
    }

    /// Pauses if the slice is over.
    #[inline]
    pub(super) fn pace(&mut self) -> Result<(), Error> {
        if self.is_spent() { self.pause(None) } else { Ok(()) }
    }

    /// Announces work that will use [`Call::proceed`].
    pub(super) fn expect(&self, work: usize) -> Result<(), Error> {
        match self.keys {
            Keys::Whole(_) if self.work.get().saturating_add(work) > self.budget => Err(LONG),
            _ => Ok(()),
        }
    }

    /// Counts work that cannot fail, and pauses if the slice is over and there is a fiber.
    pub(super) fn proceed(&mut self, work: usize) {
        self.spend(work);
        let _ = self.pace();
    }

    #[cold]
    fn pause(&mut self, keys: Option<Vec<OwnedKey>>) -> Result<(), Error> {
        let Keys::Lent(lease, _) = &mut self.keys else {
            return Err(LONG);
        };
        let work = self.work.take();
        self.budget = lease.pause(Pause { work, keys });
        Ok(())
    }

    /// Precedes the use of a key by a command that may have many. It may pause, and close any other key but the first.
    #[inline]
    pub(super) fn open(&mut self, key: usize) -> Result<(), Error> {
        match self.keys {
            Keys::Lent(_, all) if key > 0 && !(self.skipped + 1..=self.skipped + WINDOW).contains(&key) => {
                self.skipped = (key - 1) / WINDOW * WINDOW;
                self.pause(Some(window(all, self.skipped)))
            }
            _ => self.pace(),
        }
    }

    /// Opens each key once, so that a caller who lacks a permission learns nothing.
    pub(crate) fn open_all(&mut self, count: usize) -> Result<(), Error> {
        (1..count).step_by(WINDOW).rev().try_for_each(|key| self.open(key))
    }

    /// Opens up to [`WINDOW`] keys of the selected database for reading, at the positions from 1 on, instead of the command's own.
    pub(super) fn open_others(&mut self, keys: Vec<Vec<u8>>) -> Result<(), Error> {
        let Keys::Lent(_, all) = self.keys else {
            return Err(LONG);
        };
        let mut opened = window(&all[..1], 0);
        opened.extend(keys.into_iter().map(|key| (self.setting.database, key, Access::Read)));
        self.skipped = 0;
        self.pause(Some(opened))
    }

    /// Undoes [`Call::open_others`].
    pub(super) fn open_own(&mut self) -> Result<(), Error> {
        let Keys::Lent(_, all) = self.keys else { return Ok(()) };
        self.pause(Some(window(all, 0)))
    }

    /// The position of an open key in the keyspace.
    #[inline]
    pub(super) fn place(&self, key: usize) -> usize {
        debug_assert!(
            key == 0 || matches!(self.keys, Keys::Whole(_)) || (1..=WINDOW).contains(&key.wrapping_sub(self.skipped)),
            "a key is opened before it is used"
        );
        key.saturating_sub(self.skipped)
    }

    /// Visits the elements of these ranks until `visit` returns `false`, in as many slices as that takes.
    pub(super) fn walk(
        &mut self,
        key: usize,
        mut ranks: Range<u64>,
        is_backwards: bool,
        mut visit: impl FnMut(&Self, Element<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        while !ranks.is_empty() {
            self.pace()?;
            let mut seen = 0;
            let mut goes_on = Ok(false);
            self.visit(key, ranks.clone(), is_backwards, |name, value| {
                (seen, goes_on) = (seen + 1, visit(self, (name, value)));
                matches!(goes_on, Ok(true)) && !self.is_spent()
            });
            match (goes_on?, is_backwards) {
                (false, _) => break,
                (true, false) => ranks.start += seen,
                (true, true) => ranks.end -= seen,
            }
        }
        Ok(())
    }

    /// Inserts elements at a rank, in as many edits and slices as that takes.
    pub(super) fn insert<'e>(
        &mut self,
        (key, kind): (usize, Kind),
        mut rank: u64,
        elements: impl Iterator<Item = Element<'e>>,
    ) -> Result<(), Error> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for element in elements {
            let len = element.0.len() + element.1.len();
            if batch.len() == BATCH_ELEMENTS || (bytes + len > BATCH_BYTES && !batch.is_empty()) {
                self.splice(key, kind, rank..rank, &batch)?;
                self.pace()?;
                (rank, bytes) = (rank + batch.len() as u64, 0);
                batch.clear();
            }
            batch.push(element);
            bytes += len;
        }
        self.splice(key, kind, rank..rank, &batch)
    }

    /// Counts bytes that are copied, hashed or compared.
    #[inline]
    pub(super) fn spend_bytes(&self, len: usize) {
        self.spend(len / BYTES_PER_WORK);
    }
}
