//! A connection whose client does not read its replies while it sends; see [`read_ahead`].

use super::{Connection, Phase, Refusal};
use crate::command::Command;
use crate::gateway::intake::Intake;
use crate::gateway::read_ahead::{self, Lack, REFUSE_AFTER, REFUSED, START_AFTER};
use crate::gateway::room::BACKLOG_BYTES;
use crate::gateway::shared::Shared;
use crate::parser::{ParseLimits, Remainder};
use crate::rope::PIECE_BYTES;

/// The errors that are added to the output at once.
const ERRORS_PER_RUN: usize = 1_024;

impl Connection {
    /// Whether it keeps more input than usual.
    pub(super) const fn reads_ahead(&self) -> bool {
        self.input_limit > BACKLOG_BYTES
    }

    /// Adjusts how far it reads ahead. Returns whether it takes more input than before.
    pub(super) fn review_read_ahead(&mut self, shared: &mut Shared) -> bool {
        let is_unread = self.phase == Phase::Open && self.sending > 0 && self.sent_at + START_AFTER <= shared.now;
        if !is_unread {
            // The end of a held connection's input comes behind its commands.
            let is_held = self.client.held_since.is_some() && shared.messages.gate().hold.is_on();
            self.input_limit = if is_held {
                shared.pressure.request_bytes.max(BACKLOG_BYTES)
            } else {
                self.backlog_limit(shared)
            };
            return false;
        }
        let waiting = self.input.rest().len();
        if self.is_starved || waiting < self.input_limit || self.refusal.is_some() {
            return false;
        }
        let timeout = match read_ahead::grant(self.client.id, self.input.size(), &mut self.intake, shared) {
            Ok(more) => {
                self.input_limit = waiting + more;
                self.input.reserve(self.input.size() + more, read_ahead::MAX_BYTES);
                return true;
            }
            Err(Lack::Turn) => shared.config.io_timeout / 2,
            Err(Lack::Memory) => REFUSE_AFTER.min(shared.config.io_timeout / 2),
        };
        if self.sent_at.max(self.received_at) + timeout > shared.now {
            return false;
        }
        self.refusal = Some(Box::new(Refusal::Pipeline(0, None)));
        true
    }

    /// The bytes that it may read ahead and has not received yet.
    pub(in crate::gateway) fn granted_bytes(&self) -> usize {
        let granted = self.input_limit.saturating_sub(self.input.rest().len());
        if self.reads_ahead() && self.intake != Intake::HasTurn {
            granted
        } else {
            0
        }
    }

    /// Whether it refuses the end of a pipeline.
    pub(super) fn owes_errors(&self) -> bool {
        matches!(self.refusal.as_deref(), Some(Refusal::Pipeline(..)))
    }

    /// Whether refused commands can be counted, or their errors added.
    #[cold]
    pub(super) fn can_refuse(&self) -> bool {
        self.owes_errors() && (!self.is_starved || self.has_room_for_errors())
    }

    /// Whether its client has taken all replies, and so has sent all of its pipeline.
    fn has_room_for_errors(&self) -> bool {
        self.is_idle() && !self.client.is_busy() && self.unsent() == 0
    }

    /// Counts the commands at the start of `input` beside `count` earlier ones, and adds the errors that have room.
    /// `rest` is what is left of the last one. Returns the bytes that it has used.
    #[cold]
    pub(super) fn refuse_pipeline(&mut self, (mut count, mut rest): (usize, Option<Remainder>), input: &[u8]) -> usize {
        let mut used = 0;
        let limits = ParseLimits {
            arguments: BACKLOG_BYTES,
            bytes: BACKLOG_BYTES,
        };
        let mut is_starved = input.is_empty();
        while !is_starved && used < PIECE_BYTES {
            let step = match &mut rest {
                Some(remainder) => {
                    let skipped = remainder.skip(&input[used..]);
                    rest.take_if(|_| matches!(skipped, Ok((_, true))));
                    skipped
                }
                None => match self.parser.parse(&input[used..], limits) {
                    Ok(None) => Ok((0, false)),
                    Ok(Some((args, len))) => {
                        count += usize::from(!args.is_empty());
                        self.client.transaction.refuse(args.get(0).and_then(Command::find));
                        Ok((len, true))
                    }
                    Err(error) if error.is_limit() => {
                        (count, rest) = (count + 1, Some(self.parser.abandon()));
                        self.client.transaction.refuse(None);
                        Ok((0, true))
                    }
                    Err(error) => Err(error),
                },
            };
            let Ok((len, has_ended)) = step else {
                self.halt();
                return input.len();
            };
            used += len;
            is_starved = !has_ended || used == input.len();
        }
        self.is_starved = is_starved;
        if self.has_room_for_errors() {
            let answered = count.min(ERRORS_PER_RUN);
            (0..answered).for_each(|_| self.pipeline.push_reply(&REFUSED.into()));
            count -= answered;
        }
        self.refusal = match (count, rest) {
            (0, None) => None,
            (0, Some(rest)) => Some(Box::new(Refusal::Command(rest, None))),
            _ => Some(Box::new(Refusal::Pipeline(count, rest))),
        };
        used
    }
}
