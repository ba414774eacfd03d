//! Procedures: Redis scripts, blocks and runs of commands that a shard's leader executes on its own state.
//!
//! A node's gateway makes them, and nodes exchange them. Their programs and replies are opaque here, except for [commands](crate::command).

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32};

use crate::error::{ReplyError, RequestError, in_range};
use crate::limits::SLOTS;
use crate::opcode::Opcode;
use crate::txn::{Outcome, ReplyHead};
use crate::wire::{take, take_bytes};

/// The slot field of a procedure without keys.
const NO_SLOT: u16 = u16::MAX;

/// Body of `Job`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Procedure<'a> {
    /// The slot of all its keys. A procedure without one runs on the node that made it.
    pub slot: Option<u16>,
    /// The databases that it may use, a bit for each.
    pub databases: u16,
    /// What to run.
    pub program: &'a [u8],
    /// Who asks, and which keys they may use. The node that admits the procedure appends this.
    pub caller: &'a [u8],
}

impl<'a> Procedure<'a> {
    pub(crate) const fn len(&self) -> usize {
        8 + self.program.len() + self.caller.len()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.slot.unwrap_or(NO_SLOT));
        out.put_u16_le(self.databases);
        out.put_u32_le(self.program.len() as u32);
        out.put_slice(self.program);
        out.put_slice(self.caller);
    }

    pub(crate) fn decode(mut rest: &'a [u8]) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Job, rest.len());
        let [slot, databases]: &[U16; 2] = take(&mut rest).ok_or(cut)?;
        let len = take::<U32>(&mut rest).ok_or(cut)?.get();
        let program = take_bytes(&mut rest, len as usize).ok_or(cut)?;
        let slot = Some(slot.get()).filter(|slot| *slot != NO_SLOT);
        in_range("the slot", slot.unwrap_or(0).into(), 0, usize::from(SLOTS) - 1)?;
        Ok(Self {
            slot,
            databases: databases.get(),
            program,
            caller: rest,
        })
    }
}

/// Body of the reply to `Job`. The reply's version is the highest that the procedure has written, or 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcedureReply<'a> {
    /// How many of the procedure's units, from the first, have taken effect. The others have not.
    pub applied: u16,
    /// Why the shard refused the next unit, if it did.
    pub refusal: Option<Outcome>,
    /// The results of the units. `None`: they were not kept for a repetition, or there was no room for them.
    pub results: Option<&'a [u8]>,
}

impl<'a> ProcedureReply<'a> {
    /// The head of the body, which the results follow.
    #[inline]
    pub fn head(&self) -> ReplyHead {
        ReplyHead::new(false, self.refusal, self.applied).with_values_omitted(self.results.is_none())
    }

    /// Appends the body.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.head().to_bytes());
        out.put_slice(self.results.unwrap_or_default());
    }

    /// Reads the body.
    pub fn decode(body: &'a [u8]) -> Result<Self, ReplyError> {
        let malformed = ReplyError("procedure results");
        let mut results = body;
        let head = ReplyHead::take(&mut results).ok_or(malformed)?;
        let reason = Outcome::from_code(head.reason).ok_or(malformed)?;
        Ok(Self {
            applied: head.number,
            refusal: (reason != Outcome::Done).then_some(reason),
            results: (!head.values_omitted()).then_some(results),
        })
    }
}
