//! An allocation that is written piece by piece, and not zeroed first.

use std::fmt;
use std::mem::MaybeUninit;
use std::sync::Arc;

/// Bytes of a known length, of which the first have been written.
pub(crate) struct Filling {
    /// It has no clones.
    bytes: Arc<[MaybeUninit<u8>]>,
    filled: usize,
}

impl Filling {
    pub(crate) fn new(len: usize) -> Self {
        Self {
            bytes: Arc::new_uninit_slice(len),
            filled: 0,
        }
    }

    /// Concatenates runs of bytes in one allocation, and copies each of them once.
    #[inline]
    pub(crate) fn of<'a>(runs: impl Iterator<Item = &'a [u8]> + Clone) -> Arc<[u8]> {
        let mut filling = Self::new(runs.clone().map(<[u8]>::len).sum());
        let filled = runs.filter(|run| !run.is_empty()).try_for_each(|run| filling.push(run));
        filled
            .and(filling.finish())
            .expect("invariant: it has room for exactly these")
    }

    /// The length that it will have.
    pub(crate) fn full_len(&self) -> usize {
        self.bytes.len()
    }

    /// Writes the next bytes. `None`: they do not fit.
    pub(crate) fn push(&mut self, piece: &[u8]) -> Option<()> {
        let room = Arc::get_mut(&mut self.bytes)?.get_mut(self.filled..self.filled + piece.len())?;
        // SAFETY: both have this length, and a unique reference overlaps no other.
        unsafe { std::ptr::copy_nonoverlapping(piece.as_ptr(), room.as_mut_ptr().cast(), piece.len()) };
        self.filled += piece.len();
        Some(())
    }

    /// What has been written.
    pub(crate) fn filled(&self) -> &[u8] {
        // SAFETY: `push` has initialised so many bytes.
        unsafe { std::slice::from_raw_parts(self.bytes.as_ptr().cast(), self.filled) }
    }

    /// Its bytes, if all have been written.
    pub(crate) fn finish(self) -> Option<Arc<[u8]>> {
        // SAFETY: `push` has initialised all of them.
        (self.filled == self.bytes.len()).then(|| unsafe { self.bytes.assume_init() })
    }
}

impl fmt::Debug for Filling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} bytes", self.filled, self.bytes.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_shows_only_what_was_written() {
        assert_eq!(Filling::new(1).finish(), None);
        let mut filling = Filling::new(5);
        assert_eq!((filling.push(b"abc"), filling.push(b"def")), (Some(()), None));
        assert_eq!(filling.filled(), b"abc");
        filling.push(b"de").unwrap();
        assert_eq!(filling.finish().as_deref(), Some(&b"abcde"[..]));
    }
}
