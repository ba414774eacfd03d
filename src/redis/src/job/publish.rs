//! `PUBLISH` and `SPUBLISH` in a script or a block. The message joins the unit's result, so it is sent only if the unit is committed.

use super::calls::{Calls, Halt};
use super::stopped;
use crate::command::Command;
use crate::message::Message;
use crate::parser::Args;
use crate::value::Value;

/// What a message counts as, in Lua instructions. That also bounds their number.
const MESSAGE_WORK: usize = 4_000;

impl Calls<'_> {
    /// Keeps a message for the current unit. Its own errors are its reply.
    pub(super) fn publish(
        &mut self,
        command: Command,
        args: Args<'_>,
        count_at: Option<u32>,
    ) -> Result<Value<'static>, Halt> {
        let limits = self.context.limits;
        let message = match Message::new(command, args, self.database, limits.max_value_len) {
            Ok(message) => Message { count_at, ..message },
            Err(error) => return Ok(error.into()),
        };
        self.draft.check_publish(self.database, message.channel)?;
        message.encode(&mut self.messages);
        self.work += MESSAGE_WORK;
        if self.messages.len() > limits.max_txn_len() {
            return Err(stopped(&format_args!("its messages exceeded {} bytes", limits.max_txn_len())).into());
        }
        Ok(Value::Integer(0))
    }
}
