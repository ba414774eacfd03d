//! `MOVE` between shards below format 9, whose leaders cannot lock a key.
//!
//! ```text
//! source  its version ─▶ DUMP at that version ─┐            ┌─▶ DEL at that version ─┐ it has changed
//! target                                       └─▶ RESTORE ─┘                        └─▶ DEL of the copy, and again
//! ```
//!
//! Others may see the value in both databases, and a failure may leave it there. No write of theirs is lost, because
//! each deletion holds only for the version that this command has seen.

use super::{MAX_ATTEMPTS, Next, Side, done, is_restored, number};
use crate::command::Command;
use crate::plan::Context;
use crate::value::Error;

const CONTENDED: Error = Error::new("TRYAGAIN The command was not executed: other clients keep changing its key");

/// The request that is under way.
#[derive(Debug, Default)]
enum Phase {
    #[default]
    Watching,
    Dumping,
    Restoring,
    Removing,
    /// The copy is taken back, because of this error or else of a change of the source.
    Undoing(Option<Error>),
}

/// The progress of a move without a lock.
#[derive(Debug, Default)]
pub(super) struct Move {
    phase: Phase,
    restarts: u32,
    source_version: u64,
    target_version: u64,
}

impl Move {
    pub(super) const fn note_version(&mut self, version: u64) {
        if matches!(self.phase, Phase::Restoring) {
            self.target_version = version;
        }
    }

    pub(super) fn follow(
        &mut self,
        mut reply: &[u8],
        source: &Side,
        target: &Side,
        cx: &Context,
    ) -> Result<Next, Error> {
        let delete = |side: &Side, version| side.run(side.block(Some(version)), &[Command::Del]);
        // A block whose watch has failed is answered with nil.
        let (is_aborted, error) = (matches!(reply, b"*-1\r\n" | b"_\r\n"), Error::of_reply(reply));
        let next;
        (self.phase, next) = match std::mem::take(&mut self.phase) {
            Phase::Watching => {
                self.source_version = number(&mut reply, b':')?.cast_unsigned();
                (Phase::Dumping, source.dump(source.block(Some(self.source_version))))
            }
            Phase::Dumping if !is_aborted => {
                number(&mut reply, b'*')?;
                let Some(unit) = target.restore(reply, false, cx)? else {
                    return Ok(done(Ok(false)));
                };
                (Phase::Restoring, Next::Run(unit, target.place))
            }
            Phase::Restoring if is_restored(reply)? => (Phase::Removing, delete(source, self.source_version)),
            Phase::Restoring => return Ok(done(Ok(false))),
            Phase::Removing if is_aborted || error.is_some() => {
                (Phase::Undoing(error), delete(target, self.target_version))
            }
            Phase::Removing => return Ok(done(Ok(true))),
            Phase::Undoing(cause) if is_aborted || error.is_some() => {
                return Err(error.or(cause).unwrap_or(CONTENDED).after_partial_effect());
            }
            Phase::Undoing(Some(cause)) => return Err(cause),
            Phase::Dumping | Phase::Undoing(None) => {
                self.restarts += 1;
                if self.restarts == MAX_ATTEMPTS {
                    return Err(CONTENDED);
                }
                (Phase::Watching, source.read_version())
            }
        };
        Ok(next)
    }
}
