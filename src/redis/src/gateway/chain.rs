//! A *chain* is the writes, blocks and scripts of one connection that wait for the same slot. They travel as one procedure, which keeps
//! their order without a round trip for each. Every one stays a unit of its own, so a watcher sees what it would see without the chain.

use bytes::BytesMut;
use generation_proto::procedure::{Procedure, ProcedureReply};
use generation_proto::submission::Submission;
use generation_proto::txn::{Outcome, Program};
use generation_proto::{Frame, Operation, Reply, RequestOptions};

use super::calls::ConnectionId;
use super::frames::plain_step;
use super::pipeline::{Class, NO_SLOT, Pipeline, State};
use super::shared::{Leaders, Shared};
use crate::plan::error_of;
use crate::procedure::program::{Asks, ProgramWriter, UnitResult};
use crate::value::Error;

/// Units of a chain, and the bytes after which it takes no more.
const MAX_UNITS: usize = 256;
const MAX_BYTES: usize = 256 << 10;

/// After so many attempts, a script that keeps choosing other channels runs without their counts.
pub(super) const MAX_RECOUNTS: u8 = 5;

/// Makes a procedure of an entry and those that wait behind it. Returns it with the number of its entries, unless the entry is better sent
/// as it is.
pub(super) fn build(
    pipeline: &mut Pipeline,
    (id, first): (ConnectionId, u64),
    shared: &mut Shared,
) -> Option<(Frame, usize)> {
    let head = pipeline.get(first)?;
    let (slot, is_procedure) = (head.slot, matches!(head.state, State::HeldProcedure(_)));
    let most = match shared.leaders {
        _ if matches!(&head.state, State::HeldProcedure(unit) if unit.is_parcel()) => 1,
        Leaders::RunJobs if !head.is_alone => MAX_UNITS,
        Leaders::RunTransactions if slot != NO_SLOT => return None,
        _ => 1,
    };
    let (mut program, mut buffer) = (ProgramWriter::default(), BytesMut::new());
    let (mut seq, mut count, mut needs_counts) = (first, 0, false);
    while let Some(entry) = pipeline.get(seq)
        && (count == 0 || (count < most && !entry.is_alone && program.len_bytes() + entry.size() <= MAX_BYTES))
    {
        match (&entry.state, entry.class) {
            (State::HeldProcedure(unit), _) => {
                program.add(unit, entry.resends > 0);
                needs_counts |=
                    entry.resends < MAX_RECOUNTS && unit.scripts.iter().any(|script| !script.ignores_counts());
            }
            (State::Held(request), Class::Write) if entry.size() <= MAX_BYTES => {
                let Some(body) = transaction_of(request, shared, &mut buffer) else {
                    break;
                };
                program.add_transaction(entry.database, body);
            }
            _ => break,
        }
        (seq, count) = (entry.next, count + 1);
    }
    if count < 2 && !is_procedure {
        return None;
    }
    let asks = Asks {
        wants_events: shared.is_labelling(),
        wants_reads: shared.tracking.wants_reads(id, first),
        needs_counts: needs_counts && shared.is_upgraded,
        counts: if let State::HeldProcedure(unit) = &head.state {
            &unit.counts
        } else {
            &[]
        },
    };
    let bytes = program.finish(pipeline.protocol, asks);
    seq = first;
    for _ in 0..count {
        let entry = pipeline.get_mut(seq)?;
        entry.state = std::mem::replace(&mut entry.state, State::Started).chained();
        seq = entry.next;
    }
    let procedure = Procedure {
        slot: (slot != NO_SLOT).then_some(slot),
        databases: program.databases,
        program: &bytes,
        caller: &[],
    };
    Some((
        shared
            .frames
            .request(Operation::Job(procedure), RequestOptions::default()),
        count,
    ))
}

/// The body of the transaction that does what a write does. `None` for one that may have to be [split](super::split), which later writes
/// must not overtake.
fn transaction_of<'a>(request: &'a Submission, shared: &Shared, buffer: &'a mut BytesMut) -> Option<&'a [u8]> {
    let limits = &shared.context.limits;
    let request = request.decode(limits).ok()?;
    if let Operation::Txn(txn) = request.operation {
        return (txn.then().filter(|step| step.returns_value).count() < 2).then(|| txn.body());
    }
    let program = Program {
        continue_on_error: true,
        then: &[plain_step(&request)?],
        ..Program::default()
    };
    program.build(limits, buffer).ok().map(|txn| txn.body())
}

/// What became of one entry of a chain.
#[derive(Debug)]
pub(super) enum Fate<'r> {
    Result(UnitResult<'r>),
    /// The shard has refused it.
    Refused(Error),
    /// It has had no effect, and is to be sent again.
    NotRun,
    /// It may have had an effect, and its result is not known.
    Forgotten,
}

/// The fates of an executed chain's entries, in their order. It does not end.
pub(super) fn fates<'r>(reply: &Reply<'r>) -> impl Iterator<Item = Fate<'r>> + use<'r> {
    let procedure = ProcedureReply::decode(reply.body).unwrap_or(ProcedureReply {
        applied: u16::MAX,
        refusal: Some(Outcome::TooLarge),
        results: None,
    });
    // Without its results, a procedure that has written nothing is as good as not run.
    let is_void = procedure.results.is_none() && reply.meta.version == 0 && procedure.applied != u16::MAX;
    let (mut results, explained) = (
        procedure.results.unwrap_or_default(),
        super::render::lack_of_room(reply),
    );
    (0..).map(
        move |place: usize| match (place.cmp(&procedure.applied.into()), procedure.refusal) {
            (std::cmp::Ordering::Less, _) if is_void => Fate::NotRun,
            (std::cmp::Ordering::Less, _) => UnitResult::take(&mut results).map_or(Fate::Forgotten, Fate::Result),
            (std::cmp::Ordering::Equal, Some(reason)) if place == 0 || !is_void => {
                Fate::Refused(explained.clone().unwrap_or_else(|| error_of(reason)))
            }
            (std::cmp::Ordering::Equal, None) => UnitResult::take(&mut results).map_or(Fate::NotRun, Fate::Result),
            _ => Fate::NotRun,
        },
    )
}
