//! A transaction's body as a shard's log stores it: well formed, and checked for nothing else.
//!
//! [`Body::parse`] decides whether a stored log can be replayed, so it never becomes stricter and depends on no [`Limits`]. Rules for
//! requests belong to [`Txn`](super::Txn). A new code in `codec` changes the log's format too, and needs a feature of the engine.
//!
//! [`Limits`]: crate::Limits

use super::{Action, Compare, Step, codec};
use crate::error::RequestError;
use crate::limits::MAX_TXN_STEPS;
use crate::opcode::Opcode;

const _: () = assert!(MAX_TXN_STEPS <= Body::MAX_STEPS, "a log holds every valid request");

/// An encoded transaction that is well formed from end to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Body<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) layout: Layout,
}

/// The offsets and sizes of a body's two lists of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    then_at: u32,
    otherwise_at: u32,
    most_steps: u16,
    most_changes: u16,
}

impl Layout {
    /// Reads a body of at most `max_steps` comparisons and steps, and passes each to its check. The first error ends the pass.
    #[inline]
    pub(super) fn read<'a>(
        bytes: &'a [u8],
        max_steps: usize,
        mut check_compare: impl FnMut(&Compare<'a>) -> Result<(), RequestError>,
        mut check_step: impl FnMut(&Step<'a>) -> Result<(), RequestError>,
    ) -> Result<Self, RequestError> {
        let malformed = RequestError::BodyLength(Opcode::Txn, bytes.len());
        let mut rest = bytes;
        let head = codec::head(&mut rest)?;
        super::check_count(head.compares + head.then + head.otherwise, max_steps)?;
        for _ in 0..head.compares {
            check_compare(&codec::compare(&mut rest).ok_or(malformed)?)?;
        }
        let mut starts = [0; 2];
        let mut most_changes = 0;
        for (start, count) in starts.iter_mut().zip([head.then, head.otherwise]) {
            *start = u32::try_from(bytes.len() - rest.len()).or(Err(malformed))?;
            let mut changes = 0;
            for _ in 0..count {
                let step = codec::step(&mut rest).ok_or(malformed)?;
                check_step(&step)?;
                changes += match step.action {
                    Action::Get => 0,
                    Action::Rename { .. } => 2,
                    _ => 1,
                };
            }
            most_changes = changes.max(most_changes);
        }
        let layout = Self {
            then_at: starts[0],
            otherwise_at: starts[1],
            most_steps: head.then.max(head.otherwise) as u16,
            most_changes,
        };
        rest.is_empty().then_some(layout).ok_or(malformed)
    }

    /// The layout of a body of `len` bytes that has only one step, which makes one change.
    pub(super) const fn of_one_change(len: u32) -> Self {
        Self {
            then_at: codec::HEAD_LEN as u32,
            otherwise_at: len,
            most_steps: 1,
            most_changes: 1,
        }
    }

    pub(super) const fn has_compares(self) -> bool {
        self.then_at as usize > codec::HEAD_LEN
    }

    pub(super) const fn is_read_only(self) -> bool {
        self.most_changes == 0
    }
}

impl<'a> Body<'a> {
    /// Most comparisons and steps in a stored transaction. Unlike [`MAX_TXN_STEPS`], it is part of the log's format.
    pub const MAX_STEPS: usize = 1024;

    /// Reads a body with 1 to [`Body::MAX_STEPS`] comparisons and steps, and no empty key. `None` if `bytes` are anything else.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let require_key = |key: &[u8]| match key {
            [] => Err(RequestError::BodyLength(Opcode::Txn, bytes.len())),
            _ => Ok(()),
        };
        let layout = Layout::read(
            bytes,
            Self::MAX_STEPS,
            |compare| require_key(compare.key),
            |step| step.keys().try_for_each(require_key),
        );
        layout.ok().map(|layout| Self { bytes, layout })
    }

    /// The encoded bytes.
    pub const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// As [`Program::continue_on_error`](super::Program::continue_on_error).
    pub const fn continues_on_error(&self) -> bool {
        self.bytes[0] & codec::CONTINUE_ON_ERROR != 0
    }

    /// The number of steps in the longer list.
    pub const fn most_steps(&self) -> usize {
        self.layout.most_steps as usize
    }

    /// The most changes that either list makes. A rename makes two.
    pub const fn most_changes(&self) -> usize {
        self.layout.most_changes as usize
    }

    /// The comparisons, in order.
    #[inline]
    pub fn compares(&self) -> impl Iterator<Item = Compare<'a>> + use<'a> {
        let mut rest = &self.bytes[codec::HEAD_LEN..self.layout.then_at as usize];
        std::iter::from_fn(move || codec::compare(&mut rest))
    }

    /// The steps that run if the comparisons have `succeeded`, or if they have not.
    #[inline]
    pub fn steps(&self, succeeded: bool) -> impl Iterator<Item = Step<'a>> + use<'a> {
        let (before, otherwise) = self.bytes.split_at(self.layout.otherwise_at as usize);
        let mut rest = if succeeded {
            &before[self.layout.then_at as usize..]
        } else {
            otherwise
        };
        std::iter::from_fn(move || codec::step(&mut rest))
    }

    /// Every key that it names, in order, with repetitions.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let steps = self.steps(true).chain(self.steps(false));
        let compared = self.compares().map(|compare| compare.key);
        compared.chain(steps.flat_map(|step| step.keys()))
    }
}
