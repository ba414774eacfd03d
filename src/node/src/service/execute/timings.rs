//! Reports to the observer how long log entries and reads have waited.

use std::time::Instant;

use generation_commands::procedure::command_of_operation;
use generation_proto::diagnostics::Key;
use generation_proto::range::Range;
use generation_proto::txn::Body as Program;
use generation_proto::{Opcode, Status};

use super::Executor;
use crate::service::observe::{Subject, Waited};
use crate::shard::group::{Group, PageKind, Read, Token, What};
use crate::shard::proposer::Answer;
use crate::shard::timing::Timeline;

impl Executor<'_> {
    /// Reports the entries of the proposer's last drain, which gave `answers`.
    pub(super) fn observe_entries(&mut self, shard: u16, group: &Group, answers: &[(Token, Answer)]) {
        let now = self.moment.now;
        for landed in group.proposer.landed() {
            let Some((opcode, command, database, key)) =
                landed.first.as_ref().filter(|_| self.observer.wants(landed.since, now))
            else {
                continue;
            };
            let answers = &answers[landed.answers.clone()];
            let index = landed.applied.map(|(index, ..)| index);
            let durable = group.replica().and_then(|replica| replica.durable_at(index));
            let waited = Waited {
                shard,
                timeline: landed.timeline(durable, now),
                origins: answers.iter().filter_map(|(token, _)| token.origin()),
                opcode: *opcode,
                subject: Subject::new(
                    command.or_else(|| command_of_operation(*opcode)),
                    *database,
                    key.clone(),
                ),
                failure: answers.first().and_then(|(_, answer)| match answer {
                    Answer::Applied { .. } | Answer::Read { .. } => None,
                    Answer::InDoubt => Some(Status::InDoubt),
                    Answer::NoQuorum => Some(Status::NoQuorum),
                    Answer::NotProposed(_) | Answer::Refused(_) => Some(Status::Busy),
                }),
            };
            self.observer.waited(&self.moment, waited);
        }
    }

    /// Reports reads that have waited together.
    pub(super) fn observe_reads(&mut self, shard: u16, timeline: Timeline, reads: &[Read], failure: Option<Status>) {
        let Some(first) = reads.first() else { return };
        if !self.observer.wants(timeline.since, self.moment.now) {
            return;
        }
        let mut program = None;
        let (opcode, key) = match &first.what {
            What::Entry(key) => (Opcode::Get, &key[..]),
            What::Txn(body) | What::UnconfirmedTxn(body, _) => {
                let key = Program::parse(body).and_then(|program| program.keys().next());
                (Opcode::TxnRead, key.unwrap_or_default())
            }
            What::Query(body) => {
                let query = generation_proto::collection::Query::decode(body, &self.limits).ok();
                program = query.map(|query| query.program);
                (Opcode::Query, query.map_or_default(|query| query.key()))
            }
            What::Executed(_) => (Opcode::Job, &[][..]),
            What::Page { kind, prefix, .. } => match kind {
                PageKind::Keys => (Opcode::Keys, &prefix[..]),
                PageKind::Entries => (Opcode::Entries, &prefix[..]),
                PageKind::Scan => (Opcode::Scan, &prefix[..]),
                PageKind::Range => (
                    Opcode::Range,
                    Range::decode(prefix).map_or_default(|range| range.prefix()),
                ),
                PageKind::Search => (Opcode::DeletePrefix, &prefix[..]),
                PageKind::Count(_) => (Opcode::Count, &prefix[..]),
            },
        };
        let waited = Waited {
            shard,
            timeline,
            origins: reads.iter().map(|read| read.origin),
            opcode,
            subject: match program {
                Some(program) => Subject::of_query(program, first.database, key),
                None => Subject::of_operation(opcode, first.database, Key::new(key)),
            },
            failure,
        };
        self.observer.waited(&self.moment, waited);
    }

    /// Reports session reads that have waited since `since` for this replica to apply their index.
    pub(super) fn observe_catch_up(&mut self, shard: u16, since: Instant, served: &[Read], late: &[Read]) {
        let timeline = Timeline {
            since,
            started: since,
            durable: since,
            decided: since,
            applied: self.moment.now,
        };
        if late.is_empty() {
            self.observe_reads(shard, timeline, served, None);
        } else {
            self.observe_reads(shard, timeline, late, Some(Status::TooStale));
        }
    }
}
