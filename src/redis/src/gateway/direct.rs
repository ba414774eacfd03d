//! Runs the short commands of native clients without a connection.
//!
//! A connection exists to parse a stream, to keep commands in order and to buffer their replies. Most [exchanges](super::native) of a
//! native client need none of that, because they carry one short command on one slot and have one short reply. Such a *direct command* goes
//! straight to the [scheduler](crate::scheduler): a read as its request, and a write as a plain request if it has no number and a Redis
//! client's would be one too. Any other write is an invocation, which may join a batch.
//!
//! Every other exchange runs on a proxy, which is a connection without a socket. So does a direct command that turns out to need more than
//! one request or one reply. It is then *handed over* with what its shard has answered, so that nothing is executed twice.
//!
//! # Invariants
//! - A command has the same reply whether it runs directly or on a proxy. One that the gateway would refuse or delay is left to a proxy.
//! - [`Gateway::poll_direct`] returns each direct command once, even if its client has gone. It has no request in flight then.

use std::time::Instant;

use generation_commands::procedure::parcels::Reference;
use generation_commands::procedure::program::UnitResult;
use generation_commands::procedure::query::is_long;
use generation_proto::command::{Outcome, Program};
use generation_proto::submission::Submission;
use generation_proto::txn::Test;
use generation_proto::{Reply, ReplyMeta};

use super::dispatch::{common_slot, is_held_at_gate};
use super::native::{Effect, Native, Standing, Terms};
use super::oversized::has_met_long_value;
use super::parts::Parts;
use super::pipeline::{Entry, State};
use super::pressure::LONG_REPLY_BYTES;
use super::render::Render;
use super::requests::overtakers::KeptReply;
use super::shared::Shared;
use super::{Gateway, queries};
use crate::command::{Command, Kind};
use crate::parser::{Args, Parser};
use crate::plan::{Place, Plan};
use crate::scheduler::{ConnectionId, Ending, Invocation, MAX_MEMBER_BYTES, Numbering, ReplyTo, Target, UnitOutcome};
use crate::value::Value;

/// A direct command.
pub struct Direct {
    /// The index that the node has given its client.
    pub client: usize,
    /// Its client's name for its exchange.
    pub exchange: u64,
    pub(super) native: Native,
    /// The entry that it would have in a pipeline. Once the command has ended, this is held again if a proxy has to continue it.
    entry: Entry,
    /// The reply from which that proxy continues. Without one, the proxy sends the entry again.
    kept: Option<KeptReply>,
    since: Instant,
    /// Its reply in RESP, once it has ended.
    output: Vec<u8>,
}

impl Gateway {
    /// Starts an exchange as a direct command, whose requests have the carrier `Carrier::Native(client)`, and returns its id. Returns
    /// `None`, without any effect, if the exchange needs a proxy.
    pub fn begin_direct(&mut self, (client, exchange): (usize, u64), terms: Terms, bytes: &[u8]) -> Option<usize> {
        self.follow_session_reads();
        let shared = &mut self.shared;
        let id = self.direct.vacant_key();
        if bytes.len() > MAX_MEMBER_BYTES || terms.flags & !Program::RESP2 != 0 || shared.introspection.is_recording() {
            return None;
        }
        let parsed = self.direct_parser.parse(bytes, shared.parse_limits()).ok().flatten();
        let Some((args, _)) = parsed.filter(|(args, len)| *len == bytes.len() && !args.is_empty()) else {
            // The parser would otherwise expect the rest of an incomplete command.
            self.direct_parser = Parser::default();
            return None;
        };
        let command = Command::of(args).ok()?;
        let mut native = Native::new(terms);
        let mut entry = entry_of(command, args, &terms, shared)?;
        let reply_to = ReplyTo::Request { client, id };
        let deadline = shared.scheduler.deadline();
        let is_in_slot = terms.session.is_none() || terms.slot == entry.slot;
        match (std::mem::replace(&mut entry.state, State::Started), command.spec().kind) {
            (State::Held(request), _) => {
                // The scheduler numbers no request with this target. That is left to the client, as for its procedures.
                let recipient = reply_to.of_call();
                shared.scheduler.start_call(recipient, Target::Node, request, deadline);
            }
            // Only a proxy runs a read as a procedure.
            (_, Kind::Read) => return None,
            (State::HeldProcedure(unit), _) if is_in_slot => shared.scheduler.submit(Invocation {
                unit,
                place: Place::new(entry.slot, entry.database),
                protocol: terms.protocol(),
                may_batch: entry.may_batch,
                numbering: Numbering::Client(terms.write_options(shared.now).into()),
                deadline,
                reply_to,
            }),
            // Its number is from the session of another slot, so the client must begin again.
            _ => {
                native.verdict = Some(Standing::Ended(Outcome::OtherSlot, entry.slot.to_le_bytes().into()));
                self.ended_direct.push(id);
            }
        }
        let effect = command.may_change().then_some(Effect::WritesSlot(entry.slot));
        (native.effect, native.command) = (effect.or(Some(Effect::Reads)), Some(command));
        shared.counters.commands += 1;
        shared.counters.received_bytes += bytes.len() as u64;
        Some(self.direct.insert(Box::new(Direct {
            client,
            exchange,
            native,
            entry,
            kept: None,
            since: shared.now,
            output: Vec::new(),
        })))
    }

    /// Sets the time at which the client of a direct command gives up. The command is not retried after that.
    pub fn set_direct_deadline(&mut self, id: usize, deadline: Instant) {
        self.direct[id].native.terms.deadline = deadline;
    }

    /// Handles the end of a direct command's call. `held` is its request or its unit, and `outcome` is what became of a unit.
    #[inline(never)]
    pub(super) fn end_direct(
        &mut self,
        id: usize,
        held: State,
        outcome: Option<UnitOutcome<'_>>,
        ended: (&Reply<'_>, &Ending),
    ) {
        let direct = &mut *self.direct[id];
        let shared = &mut self.shared;
        let (reply, ending) = ended;
        let has_parts =
            || matches!(direct.entry.render, Render::Query) && (is_long(reply.body) || Parts::has_more(reply));
        let lacks_memory = reply.body.len() >= LONG_REPLY_BYTES && shared.pressure.is_short();
        // This is the command's reply unless that is lost, or else the reply from which a proxy continues.
        let result = match (ending, outcome) {
            (Ending::Refused(error) | Ending::TimedOut(error), _) => Ok(Some(error.clone().into())),
            (Ending::InDoubt | Ending::Stopping, _) | (_, Some(UnitOutcome::Forgotten)) => Ok(None),
            (_, None) if has_met_long_value(reply) || has_parts() || lacks_memory => Err(Some(KeptReply::new(reply))),
            (_, None) => Ok(direct.entry.render.reply(reply)),
            // Its messages can only be keyspace events, which the gateway has taken.
            (_, Some(UnitOutcome::Result(UnitResult::Reply(body) | UnitResult::Published { reply: body, .. }))) => {
                Reference::decode(body).map_or(Ok(Some(Value::Encoded(body.into()))), |_| {
                    Err(Some(KeptReply::new(&Reply { body, ..*reply })))
                })
            }
            (_, Some(UnitOutcome::Refused(error))) => Ok(Some(error.into())),
            (_, Some(UnitOutcome::Result(_) | UnitOutcome::NotRun)) => Err(None),
        };
        direct.native.call_ended(reply, ending);
        match result {
            _ if direct.native.verdict.is_some() => {}
            Ok(Some(value)) => value.encode(direct.native.terms.protocol(), &mut direct.output),
            Ok(None) => {
                direct.native.verdict = Some(Standing::Lost);
                shared.counters.in_doubt += 1;
                // Subscribers may have missed the keyspace events of a write.
                if direct.native.written_slot().is_some() && shared.messages.is_labelling() {
                    shared.messages.outbox_mut().flush(true);
                }
            }
            Err(kept) => (direct.entry.state, direct.kept) = (held, kept),
        }
        if let Some(command) = direct.native.command {
            shared.introspection.count(command);
            shared.introspection.time(command, direct.since);
        }
        self.ended_direct.push(id);
    }

    /// Removes the next direct command that has ended, and returns it with its id.
    #[inline]
    pub fn poll_direct(&mut self) -> Option<(usize, Box<Direct>)> {
        self.ended_direct.pop().map(|id| (id, self.direct.remove(id)))
    }

    /// Takes the standing of a direct command's exchange, its shard's metadata and its reply, which then counts as sent. `None`: it must be
    /// [handed over](Self::hand_over), because it is unfinished or its reply is longer than `max_bytes`.
    pub fn take_answer<'d>(&mut self, direct: &'d Direct, max_bytes: usize) -> Option<(Standing, ReplyMeta, &'d [u8])> {
        if !matches!(direct.entry.state, State::Started) || direct.output.len() > max_bytes {
            return None;
        }
        self.shared.counters.sent_bytes += direct.output.len() as u64;
        let standing = direct.native.verdict.clone().unwrap_or(Standing::Open(Outcome::Done));
        Some((standing, direct.native.meta, &direct.output))
    }

    /// Continues a direct command on a proxy that is new or reusable.
    #[cold]
    pub fn hand_over(&mut self, direct: Direct, id: ConnectionId) {
        let progress = (direct.entry, direct.kept, direct.output);
        let shared = &mut self.shared;
        self.connections[id].take_over(direct.native, progress, shared);
        self.touch(id);
    }
}

/// The entry of a command that may run directly. That is a valid read or write of one slot that neither blocks nor has to wait.
fn entry_of(command: Command, args: Args<'_>, terms: &Terms, shared: &mut Shared) -> Option<Entry> {
    let spec = command.spec();
    let context = shared.context;
    let is_direct = matches!(spec.kind, Kind::Read | Kind::Write)
        && (spec.blocking.is_none() && command.target(args).is_none())
        && command.keys(args).next().is_some_and(|key| !key.is_empty())
        && !(context.has_long_argument(args) || is_held_at_gate(command, terms.database, shared));
    let slot = is_direct.then(|| common_slot(&context.routing.placement, terms.database, command.keys(args)))??;
    let place = Place::new(slot, terms.database);
    let plan = Plan::new(command, args, context).ok()?;
    // A write with a number is a unit, because its client may have to recover its reply from the log. So is one with a condition, because
    // only a unit may use the reserve of a full database for a worker's lock.
    if let Plan::One(step, shape) = &plan
        && (spec.kind == Kind::Write && step.writes() && step.condition == Test::Always && !terms.is_numbered())
        && let Some(plain) = shared.frames.plain(place, step)
    {
        let request = Submission::Plain(plain.with_deadline(terms.time_left_ms(shared.now)));
        return Some(Entry::of_request(request, Render::Command(*shape), place));
    }
    match plan {
        _ if spec.kind == Kind::Write => {
            let mut entry = queries::procedure(shared.unit(place.database, command, args), place, shared);
            entry.may_batch = command.never_pauses(args) && !terms.is_numbered();
            Some(entry)
        }
        Plan::Call(_) => Some(queries::entry(command, args, place, terms.protocol(), shared)),
        plan => {
            let (steps, shape) = plan.steps()?;
            let request = shared.frames.steps(place, steps, &context.limits).ok()?;
            Some(Entry::of_request(request, Render::Command(shape), place))
        }
    }
}
