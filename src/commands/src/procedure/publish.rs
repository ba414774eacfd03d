//! `PUBLISH` and `SPUBLISH` in a script or a block. The message joins the unit's result, so it is sent only if the unit is committed.
//!
//! A block gets its counts when its messages have been delivered. A script needs them while it runs, and a leader knows no subscribers. So a
//! script that has published on a channel without a count is discarded, and the gateway sends it again with the counts.

use std::collections::BTreeSet;

use super::calls::{Calls, Halt, MAX_REPLY_BYTES};
use super::stopped;
use crate::command::Command;
use crate::message::Message;
use crate::parser::Args;
use crate::value::Value;

/// What a message counts as, in Lua instructions.
const MESSAGE_WORK: usize = 4_000;

/// The channels of one unit that are counted.
const MAX_COUNTED: usize = 256;

impl Calls<'_> {
    /// Keeps a message for the current unit. Its own errors are its reply.
    pub(super) fn publish(
        &mut self,
        command: Command,
        args: Args<'_>,
        count_at: Option<u32>,
    ) -> Result<Value<'static>, Halt> {
        let message = match Message::new(command, args, self.database, &self.context) {
            Ok(message) => Message { count_at, ..message },
            Err(error) => return Ok(error.into()),
        };
        self.draft.check_publish(self.database, message.channel)?;
        message.encode(&mut self.messages);
        self.work += MESSAGE_WORK;
        if self.messages.len() > MAX_REPLY_BYTES {
            return Err(stopped(&format_args!("its messages exceeded {MAX_REPLY_BYTES} bytes")).into());
        }
        Ok(Value::count(
            self.count_of(&message).filter(|_| count_at.is_none()).unwrap_or(0),
        ))
    }

    /// Checks, at the end of a unit, that its scripts were given the true count of every channel.
    #[inline]
    pub(super) fn check_counts(&self) -> Result<(), Halt> {
        if self.messages.is_empty() || !self.asks.needs_counts {
            return Ok(());
        }
        let mut seen = BTreeSet::new();
        let mut channels = Vec::new();
        let mut is_whole = true;
        for message in Message::decode_all(&self.messages).filter(|message| message.count_at.is_none()) {
            if seen.len() < MAX_COUNTED && seen.insert(message.address()) {
                is_whole &= self.count_of(&message).is_some();
                Message {
                    payload: &[],
                    ..message
                }
                .encode(&mut channels);
            }
        }
        if is_whole {
            Ok(())
        } else {
            Err(Halt::NeedsCounts(channels))
        }
    }

    fn count_of(&self, message: &Message<'_>) -> Option<u32> {
        Message::decode_all(self.asks.counts)
            .find(|known| known.address() == message.address())?
            .count_at
    }
}
