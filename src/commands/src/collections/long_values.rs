//! Strings and elements that are too long for one log entry. A function writes them on a fiber, a piece in each slice, and a
//! native client reads them in pieces.

use std::ops::Range;

use bytes::Bytes;
use generation_proto::collection::{Items, Kind};

use super::pace::{Keys, LONG, SLICE_WORK};
use super::{Call, Element, Held, span};
use crate::rope::{PADDING_BYTES, PIECE_BYTES};
use crate::value::{Error, out_of_memory};

impl Call<'_> {
    /// Whether a value of this length is left for a second run on a fiber. The reply of this run is then void, and it edits nothing.
    #[inline]
    pub(super) fn defers(&self, len: usize) -> bool {
        let defers = self.is_long(len) && matches!(self.keys, Keys::Whole(_)) && !self.has_edited;
        if defers {
            self.deferred_bytes.set(len);
        }
        defers
    }

    #[inline]
    const fn is_long(&self, len: usize) -> bool {
        len > self.setting.limits.max_value_len + PIECE_BYTES / 16 && self.setting.has_long_values()
    }

    /// Stored bytes without a copy, if they are long. They are empty if they are [deferred](Self::defers).
    #[inline]
    pub(super) fn share(&self, bytes: &[u8]) -> Option<Bytes> {
        match bytes.len() {
            len if !self.is_long(len) => None,
            len if self.defers(len) => Some(Bytes::new()),
            _ => self.keys.get().share(bytes),
        }
    }

    pub(crate) fn deferred_bytes(&self) -> Option<usize> {
        Some(self.deferred_bytes.get()).filter(|len| *len > 0)
    }

    /// The result, or [`LONG`] if a value has been [deferred](Self::defers).
    #[inline]
    pub(crate) fn unless_deferred<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if self.deferred_bytes.get() == 0 {
            result
        } else {
            Err(LONG)
        }
    }

    #[cold]
    pub(super) fn check_long_len(&self, len: usize) -> Result<(), Error> {
        if len > self.setting.max_long_len {
            return Err(Error::too_long(self.setting.longest_value()));
        }
        check_budget(len, self.setting.budget_bytes)
    }

    /// Whether it can write in pieces. The error is [`LONG`] if it can once it has started again on a fiber.
    pub(super) const fn in_pieces(&self) -> Result<bool, Error> {
        match self.keys {
            _ if !self.setting.has_long_values() => Ok(false),
            Keys::Lent(..) => Ok(true),
            Keys::Whole(_) if self.has_edited => Ok(false),
            Keys::Whole(_) => Err(LONG),
        }
    }

    /// [`Call::splice`] with an edit for each element. The bytes of a long one are logged before its edit.
    #[cold]
    pub(super) fn splice_long(
        &mut self,
        (key, kind): (usize, Kind),
        mut ranks: Range<u64>,
        added: &[Element<'_>],
    ) -> Result<(), Error> {
        for &(name, value) in added {
            let is_long = name.len() + value.len() > PIECE_BYTES;
            let mut has_more = is_long;
            while has_more {
                self.edit(|keys| keys.stage((name, value), PIECE_BYTES).map(|more| has_more = more))?;
                self.end_slice()?;
            }
            let place = self.place(key);
            let next = ranks.start + 1;
            self.edit(|keys| keys.splice(place, kind, ranks, &[(name, value)]))?;
            ranks = next..next;
            if is_long {
                self.end_slice()?;
            }
        }
        Ok(())
    }

    /// Gives the first key a string of any length.
    pub(super) fn put_string(&mut self, string: &[u8]) -> Result<(), Error> {
        self.write_string(None, string)
    }

    /// Does the same, and pins the key until a time in milliseconds since the Unix epoch.
    pub(super) fn put_pinned(&mut self, string: &[u8], until_ms: u64) -> Result<(), Error> {
        self.edit(|keys| keys.pin_empty(0, until_ms))?;
        self.write_string(Some(0), string)
    }

    /// Writes a string from its start. `first_offset` is 0 to keep the key's expiry and pin, and `None` to clear them.
    fn write_string(&mut self, first_offset: Option<u32>, string: &[u8]) -> Result<(), Error> {
        if string.len() <= self.setting.limits.max_value_len || !self.in_pieces()? {
            return self.edit(|keys| keys.write(0, first_offset, string));
        }
        for (piece, offset) in string.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
            let offset = if offset == 0 { first_offset } else { Some(offset) };
            self.edit(|keys| keys.write(0, offset, piece))?;
            self.end_slice()?;
        }
        Ok(())
    }

    /// Pads the first key's string of `len` bytes with zeros, until one write can reach `end`.
    #[inline]
    pub(super) fn approach(&mut self, mut len: usize, end: usize) -> Result<(), Error> {
        if end <= len + self.setting.limits.max_value_len || !self.in_pieces()? {
            return Ok(());
        }
        while len + PADDING_BYTES < end {
            len += PADDING_BYTES;
            self.edit(|keys| keys.write(0, Some(len as u32 - 1), &[0]))?;
            self.end_slice()?;
        }
        Ok(())
    }

    /// Pauses until what has been written is logged.
    fn end_slice(&mut self) -> Result<(), Error> {
        self.spend(self.budget.max(SLICE_WORK));
        self.pace()
    }
}

/// Appends the piece from `offset` on of the first key's string, or of the page with only its item of this rank. Returns the next offset
/// or 0, unless there is no such thing.
pub(crate) fn write_piece(
    call: &Call<'_>,
    (rank, offset): (u64, usize),
    wants_expiry: bool,
    out: &mut Vec<u8>,
) -> Option<u64> {
    let end = offset + PIECE_BYTES;
    let mut len = 0;
    let add = |bytes: &[u8]| {
        let clamp = |at: usize| at.saturating_sub(len).min(bytes.len());
        out.extend_from_slice(&bytes[clamp(offset)..clamp(end)]);
        len += bytes.len();
    };
    match call.held(0) {
        Held::Absent => return None,
        Held::String(whole) => {
            out.extend_from_slice(&call.read(0, offset.min(whole)..end.min(whole)));
            len = whole;
        }
        Held::Collection(kind, count) => {
            let items = span::Itemized::new(call, kind, count);
            let mut head = Vec::new();
            items.begin_page(call, &mut head).filter(|total| rank < *total)?;
            let (name, value) = call.element(0, items.ranks.start + rank);
            let expiry = items
                .expiry(call, name)
                .ok()?
                .filter(|_| wants_expiry && items.may_expire());
            let (name, value) = kind.item(name, value)?;
            Items::put_head(&mut head, (name.len(), value.len()), expiry);
            [&head, name, &value].into_iter().for_each(add);
        }
    }
    Some(if end < len { end as u64 } else { 0 })
}

/// Refuses a value that no eviction could make room for, before it has caused any.
pub(crate) fn check_budget(len_bytes: usize, budget_bytes: u64) -> Result<(), Error> {
    if len_bytes <= PIECE_BYTES || (len_bytes + len_bytes / 32) as u64 <= budget_bytes {
        return Ok(());
    }
    let reason = format!("a value of {len_bytes} bytes does not fit the node's {budget_bytes}: raise `memory.budget`");
    Err(out_of_memory(&reason).into())
}
