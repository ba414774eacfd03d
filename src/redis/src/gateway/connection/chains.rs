//! Connects the entries of a pipeline with the units of the procedures that carry them.
//!
//! A short write goes to the scheduler as an invocation, and the entries that wait for one slot go as a [chain]. A leader may run only a
//! part of a procedure. So when one ends, the entries that it has run are answered, and the others are sent again.

use std::time::Instant;

use generation_commands::procedure::BRIEF_REPLY_BYTES;
use generation_commands::procedure::program::{Unit, UnitResult};
use generation_proto::Reply;
use generation_proto::command::Program;

use super::{Connection, MAX_RESENDS};
use crate::gateway::chain;
use crate::gateway::oversized::unit_of;
use crate::gateway::pipeline::{Class, Entry, State};
use crate::gateway::shared::Shared;
use crate::plan::{Place, is_too_large};
use crate::scheduler::{Ending, Invocation, MAX_MEMBER_BYTES, Numbering, ReplyTo, UnitOutcome, outcomes};
use crate::value::Error;

const NOT_RUN: Error =
    Error::new("TRYAGAIN The command was not executed: the shard's leader has no room for its reply");

/// Lower bound on the length limit of a retried chain.
const MIN_RETRIED_CHAIN_LEN: usize = 8;

/// The entries of a chain that are to be sent again.
#[derive(Debug, Default)]
struct Rest {
    first: Option<u64>,
    /// The most units of their next chain. Without a limit, a pipeline that is cut often would be sent as often.
    max_chain_len: u16,
    has_write: bool,
}

impl Rest {
    /// Adds the entry at a place in a chain of `count`. Reads before the first write overlap instead of joining the next chain, which would
    /// stop at them again if their replies are long.
    fn add(&mut self, (seq, entry): (u64, &mut Entry), (place, count): (usize, usize)) {
        if self.first.is_none() {
            (self.first, self.max_chain_len) = (Some(seq), MIN_RETRIED_CHAIN_LEN.max(count / 2).max(2 * place) as u16);
        }
        self.has_write |= entry.class == Class::Write;
        entry.skips_chains |= !self.has_write;
        entry.max_chain_len = self.max_chain_len;
    }
}

impl Connection {
    /// Whether an entry that is about to start would be a short procedure of one unit.
    pub(super) fn fits_batch(&self, entry: &Entry) -> bool {
        entry.next == 0
            && !entry.is_late
            && !entry.is_alone
            && entry.size() <= MAX_MEMBER_BYTES
            && matches!(&entry.state, State::HeldProcedure(unit) if !unit.is_parcel() && unit.databases.is_power_of_two())
            // Tracking needs the version of each write, and a reply has only the highest.
            && !self.client.modes.is_tracking()
            // A proxy's only write runs under its client's session number and deadline. The gateway numbers those of a pipeline.
            && self.client.native.as_ref().is_none_or(|native| native.has(Program::PIPELINE))
    }

    /// Gives the unit of an entry that [fits a batch](Self::fits_batch) to the scheduler. That happens only once for an entry.
    pub(super) fn submit(&mut self, seq: u64, deadline: Instant, shared: &mut Shared) {
        let entry = self.pipeline.get_mut(seq).expect("invariant: it fits a batch");
        let State::HeldProcedure(unit) = std::mem::replace(&mut entry.state, State::Started) else {
            unreachable!("invariant: it fits a batch");
        };
        entry.may_batch = false;
        self.pending += 1;
        let connection = self.client.id;
        shared.scheduler.submit(Invocation {
            unit,
            place: Place::new(entry.slot, entry.database),
            protocol: self.pipeline.protocol,
            may_batch: true,
            numbering: Numbering::Gateway,
            deadline,
            reply_to: ReplyTo::Pipeline { connection, seq },
        });
    }

    /// Answers an entry that a batch has run, or may have. Its messages can only be keyspace events, which the gateway takes.
    #[inline]
    pub(in crate::gateway) fn member_ended(
        &mut self,
        (seq, unit): (u64, Box<Unit>),
        outcome: UnitOutcome<'_>,
        reply: &Reply<'_>,
        shared: &mut Shared,
    ) {
        self.pending -= 1;
        if let Some(native) = &mut self.client.native {
            native.meta = reply.meta;
        }
        match outcome {
            UnitOutcome::Result(UnitResult::Reply(bytes) | UnitResult::Published { reply: bytes, .. }) => {
                self.finish_unit((seq, State::HeldProcedure(unit)), bytes, reply, shared);
            }
            UnitOutcome::Refused(error) => self.finish(seq, &error.into(), shared),
            _ => self.fail(seq, Ending::InDoubt, shared),
        }
    }

    /// Takes back the unit of an invocation that has travelled alone. Its call then ends as that of a chain of one entry.
    pub(in crate::gateway) fn restore_unit(&mut self, seq: u64, unit: Box<Unit>) {
        if let Some(entry) = self.pipeline.get_mut(seq) {
            entry.state = State::ChainedProcedure(unit);
        }
    }

    pub(super) fn chain_ended(
        &mut self,
        first: u64,
        count: usize,
        reply: &Reply<'_>,
        ending: &Ending,
        shared: &mut Shared,
    ) {
        // What may be committed may have published.
        if (*ending == Ending::InDoubt && self.may_have_published(shared))
            || (self.is_ended() && !self.salvage_messages(first, count, reply, ending))
        {
            shared.messages.outbox_mut().flush(true);
        }
        let mut seq = first;
        let mut rest = Rest::default();
        let protocol = self.pipeline.protocol;
        let spanning = self.pipeline.order.end_chain(first);
        for (place, outcome) in outcomes(reply).take(count).enumerate() {
            let Some(mut held) = self.pipeline.begin(seq).and_then(State::unchained) else {
                // The connection has ended.
                return;
            };
            let outcome = self.unless_over_limit(seq, outcome, shared);
            let entry = self.pipeline.get_mut(seq).expect("invariant: it was there just now");
            let next = spanning.get(place + 1).copied().unwrap_or(entry.next);
            let this = std::mem::replace(&mut seq, next);
            let is_read = entry.class == Class::Read;
            let value = match (ending, outcome) {
                (Ending::Executed, UnitOutcome::Result(UnitResult::Reply(bytes))) => {
                    count_scripts(&held, shared);
                    self.finish_unit((this, held), bytes, reply, shared);
                    continue;
                }
                (Ending::Executed, UnitOutcome::Result(UnitResult::Transaction(body))) => {
                    if is_too_large(body)
                        && let State::Held(request) = &held
                        && let Some(unit) = unit_of(entry, request, (shared.context, protocol))
                    {
                        rest.add((this, entry), (place, count));
                        self.pipeline.make_procedure(this, unit);
                        continue;
                    }
                    entry.render.body(body, reply.meta.server_time_ms)
                }
                (Ending::Executed, UnitOutcome::Result(UnitResult::Published { reply: bytes, messages })) => {
                    count_scripts(&held, shared);
                    if !self.hold_messages(this, bytes, messages) {
                        self.finish_unit((this, held), bytes, reply, shared);
                    }
                    continue;
                }
                (Ending::Executed, UnitOutcome::Result(UnitResult::NeedsCounts(channels))) => {
                    entry.resends += 1;
                    // The scripts behind it would ask for counts again.
                    entry.is_alone |= entry.resends >= chain::MAX_RECOUNTS;
                    entry.state = held.chained();
                    self.ask_for_counts(this, channels, shared);
                    continue;
                }
                (Ending::Executed, UnitOutcome::Refused(error)) => Some(error.into()),
                (Ending::Executed, UnitOutcome::Forgotten) => {
                    shared.messages.outbox_mut().flush(true);
                    None
                }
                (Ending::Executed, _) if entry.resends == MAX_RESENDS => Some(NOT_RUN.into()),
                (Ending::Executed, outcome) => {
                    if let UnitOutcome::Result(UnitResult::NeedsSlot(slot)) = outcome {
                        // It is the connection's only entry.
                        entry.slot = slot;
                    }
                    let has_advanced = prepare_resend(&outcome, &mut held, entry.resends > 0);
                    let has_failed = !has_advanced && !self.awaits_memory;
                    entry.resends +=
                        u8::from(has_failed && (this == first || matches!(outcome, UnitOutcome::Result(_))));
                    entry.state = held;
                    rest.add((this, entry), (place, count));
                    continue;
                }
                // The reason may concern only one of them.
                (Ending::Refused(_), _) if count > 1 => {
                    (entry.state, entry.is_alone, entry.skips_chains) = (held, !is_read, is_read);
                    rest.add((this, entry), (place, count));
                    continue;
                }
                // Reads may be served while writes are not. From the first of them on, each entry gets one more attempt.
                (Ending::TimedOut(_), _) if is_read || rest.first.is_some() => {
                    (entry.state, entry.is_late, entry.skips_chains) = (held, true, is_read);
                    rest.add((this, entry), (place, count));
                    continue;
                }
                _ => {
                    self.fail(this, ending.clone(), shared);
                    continue;
                }
            };
            count_scripts(&held, shared);
            match value {
                Some(value) => self.finish(this, &value, shared),
                None => self.fail(this, Ending::InDoubt, shared),
            }
        }
        // A connection that waits for room starts them when they are first.
        if let Some(seq) = rest.first.filter(|_| !self.awaits_memory) {
            self.start(seq, shared);
            // A dependent whose predecessor has run is in no list that leads to it.
            for seq in spanning {
                self.start(seq, shared);
            }
        }
    }

    /// Drops a long reply of a read if there is no room for it. Its chain has ended with it and has written nothing, so it can be repeated.
    #[inline]
    fn unless_over_limit<'r>(&mut self, seq: u64, outcome: UnitOutcome<'r>, shared: &mut Shared) -> UnitOutcome<'r> {
        let UnitOutcome::Result(UnitResult::Reply(bytes) | UnitResult::Transaction(bytes)) = outcome else {
            return outcome;
        };
        if bytes.len() <= BRIEF_REPLY_BYTES || self.pipeline.get(seq).is_none_or(|entry| entry.class == Class::Write) {
            return outcome;
        }
        if self.has_room_for_read(seq, shared) {
            if self.admits_reply(bytes.len(), shared) {
                return outcome;
            }
            self.await_memory();
        }
        UnitOutcome::NotRun
    }
}

/// Gives a procedure what its outcome asks for, before it is sent again. Returns whether it has advanced to a further piece.
fn prepare_resend(outcome: &UnitOutcome<'_>, held: &mut State, was_resent: bool) -> bool {
    match (outcome, held) {
        (UnitOutcome::Result(UnitResult::NeedsPiece(offset)), State::HeldProcedure(unit)) => {
            unit.seek(*offset as usize)
        }
        (UnitOutcome::Result(UnitResult::NeedsFullProcedure), State::HeldProcedure(unit)) => {
            unit.widen(was_resent);
            false
        }
        _ => false,
    }
}

#[inline]
fn count_scripts(held: &State, shared: &mut Shared) {
    if let State::HeldProcedure(unit) = held {
        shared.counters.scripts += unit.scripts.len() as u64;
    }
}
