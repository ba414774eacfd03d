//! Reads the commands of a client that sends a whole pipeline before it takes a reply.
//!
//! Such a client waits to send while its connection waits for its replies to be read. So the connection keeps what
//! arrives, which is far less than the replies would be: first in the core's buffers, and then with the
//! [turn](super::intake).
//!
//! ```text
//! replies are not taken, and input waits ─▶ the input may double at each tick ─▶ no memory: the rest is refused
//! ```
//!
//! A refused command is only counted. Its error follows the replies, so the client learns which commands were executed.

use std::time::Duration;

use super::intake::Intake;
use super::room::BACKLOG_BYTES;
use super::shared::Shared;
use crate::scheduler::ConnectionId;
use crate::value::Error;

/// For how long a client has taken no reply before its commands are read ahead, and before they are refused for lack of
/// memory.
pub(super) const START_AFTER: Duration = Duration::from_millis(20);
pub(super) const REFUSE_AFTER: Duration = Duration::from_secs(2);

/// The most input that is read ahead, as in Redis, and the first step towards it, in bytes.
pub(super) const MAX_BYTES: usize = 1 << 30;
const FIRST_BYTES: usize = 16 << 20;

/// The reply to each command that found no room.
pub(super) const REFUSED: Error = Error::new(
    "OOM The command was not executed: its pipeline does not fit the node's memory. Read replies sooner, or raise `memory.limit`",
);

/// Why no more is read ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    /// Another connection has the turn.
    Turn,
    Memory,
}

/// The bytes that a connection with `held_bytes` of input may add to them.
#[cold]
pub(super) fn grant(
    id: ConnectionId,
    held_bytes: usize,
    intake: &mut Intake,
    shared: &mut Shared,
) -> Result<usize, Lack> {
    let wanted = held_bytes.max(FIRST_BYTES).min(MAX_BYTES.saturating_sub(held_bytes));
    let mut granted = 0;
    if *intake != Intake::HasTurn {
        granted = shared.pressure.take_spare(wanted);
    }
    if granted < BACKLOG_BYTES {
        intake.take_turn(id, shared);
        if *intake != Intake::HasTurn {
            return Err(Lack::Turn);
        }
        // The input may have to be copied, and must leave room for its own execution.
        granted = wanted.min(shared.pressure.node_free_bytes.saturating_sub(held_bytes) / 2);
    }
    (granted >= BACKLOG_BYTES).then_some(granted).ok_or(Lack::Memory)
}
