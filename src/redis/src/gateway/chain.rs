//! A *chain* is the entries of one connection that wait for the same slot, if one of them writes. They travel as one procedure, which keeps
//! their order without a round trip for each. Every one stays a unit of its own, so a watcher sees what it would see without the chain.
//!
//! Its reads are *brief*: the leader stops at one whose reply is too long for the log, and that is sent by itself.
//! Reads without a write make no chain. They overlap, need no session, and are served by any replica.

use bytes::BytesMut;
use generation_mutants::{Mutant, active};
use generation_proto::Consistency;
use generation_proto::format::Feature;
use generation_proto::submission::OwnedProcedure;

use super::pipeline::{Class, Entry, NO_SLOT, Pipeline, State};
use super::render::Render;
use super::shared::Shared;
use crate::procedure::program::{Asks, ProgramWriter};
use crate::scheduler::{ConnectionId, add_request, procedure_of};

/// Units of a chain, and the bytes after which it takes no more.
pub(super) const MAX_UNITS: usize = 1_024;
const MAX_BYTES: usize = 256 << 10;

/// After so many attempts, a script that keeps choosing other channels runs without their counts.
pub(super) const MAX_RECOUNTS: u8 = 5;

/// Makes a procedure of a connection's entry and those that wait behind it. Returns it with the number of its entries, unless the entry is
/// better sent as it is.
pub(super) fn build(
    pipeline: &mut Pipeline,
    (id, first): (ConnectionId, u64),
    shared: &Shared,
) -> Option<(Box<OwnedProcedure>, usize)> {
    let head = pipeline.get(first)?;
    if head.class == Class::Read && !leads_to_write(pipeline, head, shared) {
        return None;
    }
    let (slot, is_procedure) = (head.slot, matches!(head.state, State::HeldProcedure(_)));
    let most = match &head.state {
        State::HeldProcedure(unit) if unit.is_parcel() => 1,
        _ if shared.supports(Feature::Procedures) && !head.is_alone => MAX_UNITS.min(head.max_chain_len.into()),
        _ if shared.lacks(Feature::Procedures) && slot != NO_SLOT => return None,
        _ => 1,
    };
    let (mut program, mut buffer) = (ProgramWriter::with_capacity(256), BytesMut::new());
    let (mut seq, mut count, mut needs_counts, mut has_write) = (first, 0, false, false);
    while let Some(entry) = pipeline.get(seq)
        && (count == 0 || (count < most && !entry.is_alone && program.len_bytes() + entry.size() <= MAX_BYTES))
        && (entry.class == Class::Write || (!entry.skips_chains && takes_reads(id, shared)))
    {
        match &entry.state {
            State::HeldProcedure(unit) => {
                program.add(unit, entry.resends > 0);
                needs_counts |=
                    entry.resends < MAX_RECOUNTS && unit.scripts.iter().any(|script| !script.ignores_counts());
            }
            State::Held(request) if entry.size() <= MAX_BYTES => {
                let shape = match &entry.render {
                    Render::Command(shape) => Some(shape),
                    // Its connection needs more of the reply than a chain passes on.
                    Render::Watch(_) => break,
                    _ => None,
                };
                if add_request(
                    &mut program,
                    (request, entry.database),
                    shape,
                    &shared.context,
                    &mut buffer,
                )
                .is_none()
                {
                    break;
                }
            }
            _ => break,
        }
        has_write |= entry.class == Class::Write;
        (seq, count) = (entry.next, count + 1);
    }
    if !has_write || (count < 2 && !is_procedure) {
        return None;
    }
    let asks = Asks {
        wants_events: shared.messages.is_labelling(),
        wants_reads: shared.messages.tracking().wants_reads(id, first)
            && shared.supports(Feature::ReadReports)
            && !active(Mutant::ScriptReadsUnreported),
        needs_counts: needs_counts && shared.supports(Feature::QueueCommands),
        counts: if let State::HeldProcedure(unit) = &head.state {
            &unit.counts
        } else {
            &[]
        },
    };
    let procedure = procedure_of(&program, (slot != NO_SLOT).then_some(slot), pipeline.protocol, asks);
    seq = first;
    for _ in 0..count {
        let entry = pipeline.get_mut(seq)?;
        entry.state = std::mem::replace(&mut entry.state, State::Started).chained();
        seq = entry.next;
    }
    Some((procedure, count))
}

/// Whether the reads of a connection join its chains.
fn takes_reads(id: ConnectionId, shared: &Shared) -> bool {
    // The replies of a chain cannot wait for memory, and do not tell tracking which of its writes each read has seen.
    shared.supports(Feature::MixedChains) && !shared.pressure.is_short() && shared.messages.tracking().get(id).is_none()
}

/// Whether a read may lead a chain. It does not while it overlaps an earlier one, or if its own node answers it without a round trip.
fn leads_to_write(pipeline: &Pipeline, head: &Entry, shared: &Shared) -> bool {
    let waits = |entry: &&Entry| {
        matches!(entry.state, State::Held(_) | State::HeldProcedure(_)) && !entry.is_alone && !entry.skips_chains
    };
    let entries = std::iter::successors(Some(head), |entry| pipeline.get(entry.next));
    pipeline.blocker(head).is_none()
        && shared.context.routing.consistency(head.database) == Consistency::Linearizable
        && entries.take_while(waits).any(|entry| entry.class == Class::Write)
}
