//! Decides whether a connection may receive a long command, as soon as its length is known.
//!
//! One connection of a core at a time has the *turn*: it may hold more than a core's connections share. Others wait for it without being
//! read from, and so does a command for memory that the node may be able to free. A command that is refused is skipped, so that its client gets the error and keeps its connection.

use std::time::{Duration, Instant};

use generation_commands::procedure::parcels::{check_memory, no_room_error};

use super::pressure::{ARGUMENT_BYTES, MAX_ARGUMENTS};
use super::shared::Shared;
use crate::scheduler::ConnectionId;
use crate::value::{Error, out_of_memory};

/// The copies of a long string that its node may hold at once: in the input, in the leader's parcel, and in the store.
pub(super) const STRING_COPIES: usize = 3;

/// Those of a long element, which is also staged, and which a set or a stream first gives its own form.
pub(super) const ELEMENT_COPIES: usize = 5;

/// For how long a command waits for the node to free the memory that it needs.
const MEMORY_WAIT: Duration = Duration::from_secs(3);

/// The error for a command with `count` arguments.
pub(super) fn too_many(count: usize, shared: &mut Shared) -> Error {
    if count > MAX_ARGUMENTS {
        return format!("ERR a command may have {MAX_ARGUMENTS} arguments: split it").into();
    }
    shared.pressure.has_refused = true;
    let needed_bytes = count * ARGUMENT_BYTES;
    let free_bytes = shared.pressure.node_free_bytes;
    let reason = format!(
        "a command of {count} arguments needs {needed_bytes} bytes of memory, and the node has {free_bytes} free: split it, or raise `memory.limit`"
    );
    out_of_memory(&reason).into()
}

/// What a connection does about a long command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Intake {
    #[default]
    Ordinary,
    /// It has waited for the turn, or for free memory, since then.
    Waiting(Instant),
    HasTurn,
}

impl Intake {
    /// Decides about a command of at least `len_bytes`, which needs `needed_bytes` of memory beyond what it holds.
    #[cold]
    pub(super) fn admit(
        &mut self,
        id: ConnectionId,
        (len_bytes, needed_bytes): (usize, usize),
        shared: &mut Shared,
    ) -> Result<(), Error> {
        let since = match std::mem::take(self) {
            Self::Waiting(since) => since,
            Self::Ordinary | Self::HasTurn => shared.now,
        };
        let is_new = shared.long_turn != Some(id);
        if len_bytes > shared.config.max_request_bytes {
            self.take_turn(id, shared);
        }
        if shared.long_turn == Some(id) {
            *self = Self::HasTurn;
        } else if len_bytes > shared.config.max_request_bytes {
            if since + shared.config.io_timeout <= shared.now {
                return Err(no_room_error(len_bytes));
            }
            *self = Self::Waiting(since);
            return Ok(());
        }
        let checked = check_memory(len_bytes, needed_bytes, shared.pressure.node_free_bytes);
        if checked.is_err() && needed_bytes <= shared.pressure.node_possible_bytes {
            shared.pressure.note_demand(needed_bytes);
            // A connection that already had the turn may hold more than one without it may.
            if is_new && shared.now < since + MEMORY_WAIT {
                shared.long_turn.take_if(|holder| *holder == id);
                *self = Self::Waiting(since);
                return Ok(());
            }
        }
        checked
    }

    /// Takes the turn if it is free.
    pub(super) fn take_turn(&mut self, id: ConnectionId, shared: &mut Shared) {
        if *shared.long_turn.get_or_insert(id) == id {
            *self = Self::HasTurn;
        }
    }
}
