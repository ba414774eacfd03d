//! A *chain* is the entries of one connection that wait for the same slot, if one of them writes. They travel as one procedure, which keeps
//! their order without a round trip for each. Every one stays a unit of its own, so a watcher sees what it would see without the chain.
//!
//! Its reads are *brief*: the leader stops at one whose reply is too long for the log, and that is sent by itself.
//! Reads without a write make no chain. They overlap, need no session, and are served by any replica.
//!
//! A chain goes on with the [dependent](super::write_order) of its last write if that is in another slot of the same shard. The leader stops
//! at a slot that it does not have, so the order also holds if the shard has been split meanwhile.

use bytes::BytesMut;
use generation_commands::procedure::program::{Asks, ProgramWriter};
use generation_mutants::{Mutant, active};
use generation_proto::Consistency;
use generation_proto::format::{self, Feature};
use generation_proto::submission::OwnedProcedure;

use super::pipeline::{Class, Entry, NO_SLOT, Pipeline, State};
use super::render::Render;
use super::shared::Shared;
use crate::scheduler::{ConnectionId, add_request, procedure_of};

/// Units of a chain, and the bytes after which it takes no more.
pub(super) const MAX_UNITS: usize = 1_024;
const MAX_BYTES: usize = 256 << 10;

/// After so many attempts, a script that keeps choosing other channels runs without their counts.
pub(super) const MAX_RECOUNTS: u8 = 5;

/// The dependent of a connection's write, if one chain may carry both.
#[inline]
pub(super) fn dependent(pipeline: &Pipeline, (id, write): (ConnectionId, u64), shared: &Shared) -> Option<u64> {
    if !pipeline.order.has_dependents() {
        return None;
    }
    let dependent = pipeline.order.dependent(write)?;
    let shard_of = |seq| pipeline.get(seq).map(|entry| shared.scheduler.shard_of(entry.slot));
    // Tracking takes the reply to a chain for that of one slot's entries.
    let may_span =
        format::supports(shared.format, Feature::ChainsAcrossSlots) && shared.messages.tracking().get(id).is_none();
    (may_span && shard_of(write) == shard_of(dependent)).then_some(dependent)
}

/// Chooses the entries of a chain, one after the other.
#[derive(Default)]
struct Path {
    /// The entries so far, in ascending order. They are listed only in a pipeline that has dependents.
    entries: Vec<u64>,
    /// The dependent of the last write, which comes after the reads that precede it.
    dependent: Option<u64>,
}

impl Path {
    /// Adds an entry, and returns the one that may come next, or 0.
    #[inline]
    fn add(&mut self, pipeline: &Pipeline, (id, seq): (ConnectionId, u64), entry: &Entry, shared: &Shared) -> u64 {
        if !pipeline.order.has_dependents() {
            return entry.next;
        }
        self.entries.push(seq);
        self.dependent = self.dependent.or_else(|| dependent(pipeline, (id, seq), shared));
        let in_slot = pipeline
            .get(entry.next)
            .filter(|next| !next.is_dependent)
            .map(|_| entry.next);
        let is_ready = |dependent: &u64| {
            pipeline.get(*dependent).is_some_and(|dependent| {
                pipeline.blocker(dependent).is_none() || self.entries.binary_search(&dependent.previous).is_ok()
            })
        };
        let due = self
            .dependent
            .take_if(|dependent| in_slot.is_none_or(|next| *dependent < next));
        due.filter(is_ready).or(in_slot).unwrap_or(0)
    }
}

/// Makes a procedure of a connection's entry and those that wait behind it. Returns it with the number of its entries, unless the entry is
/// a request that is better sent as it is.
pub(super) fn build(
    pipeline: &mut Pipeline,
    (id, first): (ConnectionId, u64),
    shared: &Shared,
) -> Option<(Box<OwnedProcedure>, usize)> {
    let head = pipeline.get(first)?;
    if head.class == Class::Read && !leads_to_write(pipeline, head, shared) {
        return None;
    }
    let slot = head.slot;
    let is_procedure = matches!(head.state, State::HeldProcedure(_));
    let most = match &head.state {
        State::HeldProcedure(unit) if unit.is_parcel() => 1,
        _ if head.is_alone => 1,
        _ => MAX_UNITS.min(head.max_chain_len.into()),
    };
    let mut program = ProgramWriter::with_capacity(256);
    let mut buffer = BytesMut::new();
    let mut seq = first;
    let mut count = 0;
    let mut needs_counts = false;
    let mut has_write = false;
    let mut path = Path::default();
    let mut last_slot = slot;
    let mut spans_slots = false;
    while let Some(entry) = pipeline.get(seq)
        && (count == 0 || (count < most && !entry.is_alone && program.len_bytes() + entry.size() <= MAX_BYTES))
        && (entry.class == Class::Write || (!entry.skips_chains && takes_reads(id, shared)))
    {
        let unit_start = program.len_bytes();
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
        if std::mem::replace(&mut last_slot, entry.slot) != entry.slot {
            program.change_slot(unit_start, entry.slot);
            spans_slots = true;
        }
        has_write |= entry.class == Class::Write;
        (seq, count) = (path.add(pipeline, (id, seq), entry, shared), count + 1);
    }
    if !has_write || (count < 2 && !is_procedure) {
        return None;
    }
    let asks = Asks {
        wants_events: shared.messages.is_labelling(),
        wants_reads: shared.messages.tracking().wants_reads(id, first) && !active(Mutant::ScriptReadsUnreported),
        needs_counts,
        counts: if let State::HeldProcedure(unit) = &head.state {
            &unit.counts
        } else {
            &[]
        },
    };
    let procedure = procedure_of(program, (slot != NO_SLOT).then_some(slot), pipeline.protocol, asks);
    seq = first;
    for place in 1..=count {
        let entry = pipeline.get_mut(seq)?;
        entry.state = std::mem::replace(&mut entry.state, State::Started).chained();
        seq = path.entries.get(place).copied().unwrap_or(entry.next);
    }
    if spans_slots {
        pipeline.order.begin_chain(path.entries);
    }
    Some((procedure, count))
}

/// Whether the reads of a connection join its chains.
fn takes_reads(id: ConnectionId, shared: &Shared) -> bool {
    // The replies of a chain cannot wait for memory, and do not tell tracking which of its writes each read has seen.
    !shared.pressure.is_short() && shared.messages.tracking().get(id).is_none()
}

/// Whether a read may lead a chain. It does not while it overlaps an earlier one, or if its own node answers it without a round trip.
fn leads_to_write(pipeline: &Pipeline, head: &Entry, shared: &Shared) -> bool {
    let waits = |entry: &&Entry| {
        matches!(entry.state, State::Held(_) | State::HeldProcedure(_))
            && !(entry.is_alone || entry.skips_chains || entry.is_dependent)
    };
    let entries = std::iter::successors(Some(head), |entry| pipeline.get(entry.next));
    pipeline.blocker(head).is_none()
        && shared.context.routing.consistency(head.database) == Consistency::Linearizable
        && entries.take_while(waits).any(|entry| entry.class == Class::Write)
}
