//! What the leader does for a [follower](crate::procedure::follower)'s block beside running its commands.

use std::ops::ControlFlow;

use generation_proto::Limits;
use generation_proto::txn::Step;

use crate::procedure::calls::{Calls, Halt};
use crate::procedure::follower::is_block;
use crate::procedure::program::{Kind, Parsed};
use crate::procedure::stopped;
use crate::rope::{Insert, Rope};
use crate::value::Value;

/// The room in a frame for the heads of a reply.
const HEAD_BYTES: usize = 64;

/// A follower's block that has begun.
#[derive(Debug, Clone, Copy)]
pub(super) struct Following {
    has_marker: bool,
}

impl Following {
    /// Checks the block and its marker. It breaks with the reply of one that is not to run.
    pub(super) fn begin(unit: Parsed<'_>, calls: &mut Calls<'_>) -> Result<ControlFlow<Value<'static>, Self>, Halt> {
        let (true, Kind::Block(mut watches)) = (is_block(&unit), unit.kind) else {
            return Err(Halt::malformed());
        };
        calls.draft.act_as_follower();
        let Some((marker, first_offset)) = watches.next() else {
            return Ok(ControlFlow::Continue(Self { has_marker: false }));
        };
        calls.check_slot(marker)?;
        let offset = |text: &[u8]| str::from_utf8(text).ok()?.parse::<u64>().ok();
        Ok(
            match calls.step(Step::get(marker), |result| result.value.and_then(offset))? {
                Some(reached) if reached >= first_offset => ControlFlow::Break(Value::Integer(reached.cast_signed())),
                _ => ControlFlow::Continue(Self { has_marker: true }),
            },
        )
    }

    /// Looks at what has been added to the block's replies from `start` on, which makes them `count`.
    #[cold]
    pub(super) fn take_reply(
        self,
        (bytes, inserts): (&mut Vec<u8>, &mut Vec<Insert>),
        (start, count): (usize, usize),
        limits: &Limits,
    ) -> Result<(), Halt> {
        match &bytes[start..] {
            [] | [b':', ..] => {}
            [b'-', error @ ..] => {
                let error = String::from_utf8_lossy(error.trim_ascii_end());
                return Err(format!("FAILED {} {error}", count - 1).into());
            }
            _ if self.has_marker => {
                bytes.truncate(start);
                bytes.extend_from_slice(b":0\r\n");
                inserts.clear();
            }
            _ => {}
        }
        // A reply with a long string would become a parcel.
        let limit = limits.max_txn_len() - HEAD_BYTES;
        let is_long = |insert: &Insert| insert.range.len() > limits.max_value_len;
        if (Rope { bytes, inserts }).len_bytes() > limit || inserts.iter().any(is_long) {
            return Err(stopped(&format_args!(
                "its reply exceeded {} bytes",
                limit.min(limits.max_value_len)
            ))
            .into());
        }
        Ok(())
    }
}
