//! Observes the Redis commands, blocks and scripts that run as procedures or queries.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use generation_commands::procedure::{commands_in, units_in, visit_some_uses, visit_uses};
use generation_env::types::origin::Origin;
use generation_proto::Opcode;
use generation_proto::collection::Query;
use generation_proto::diagnostics::SlowRequest;
use generation_raft::runtime::current;

use super::{Observer, Subject, micros};

/// The units of a sampled procedure that are read, and the keys of those that are counted. They stand for all.
const SAMPLED_KEYS: usize = 8;

/// The work from which a query is timed, in Lua instructions: some tens of microseconds.
const TIMED_WORK: usize = 10_000;

/// A procedure that has ended at its shard's leader, whatever its outcome.
#[derive(Debug, Clone, Copy)]
pub(in crate::service) struct EndedProcedure<'a> {
    /// `None` for a procedure without keys.
    pub(in crate::service) shard: Option<u16>,
    /// It names the commands, their databases and their keys.
    pub(in crate::service) program: &'a [u8],
    /// The place of the unit that ran longest, if that is known, or else 0.
    pub(in crate::service) slowest_unit: usize,
    /// Who sent it, such as `token/app`.
    pub(in crate::service) identity: &'a str,
    /// When it was queued, and when it ended.
    pub(in crate::service) arrival: Instant,
    pub(in crate::service) end: Instant,
    /// The part of that time for which it was executed.
    pub(in crate::service) running: Duration,
}

impl Observer {
    /// Logs a procedure if it was slow, and notes the keys of a sample as candidates for the largest. Otherwise it costs two comparisons.
    #[inline]
    pub(in crate::service) fn procedure_ended(&mut self, procedure: &EndedProcedure<'_>) {
        if self.slow.is_slow(procedure.arrival, procedure.end) {
            self.log_procedure(procedure);
        }
        if self.procedure_sampler.next(0, 1).is_some() {
            self.suspect_keys(procedure);
        }
    }

    /// Logs a query of so much `work` if it has kept the turn that began at `since` busy for too long.
    #[inline]
    pub(in crate::service) fn query_ended(
        &mut self,
        (shard, database, origin): (u16, u8, Origin),
        query: &Query<'_>,
        work: usize,
        since: Instant,
    ) {
        if work < TIMED_WORK || self.has_logged_turn {
            return;
        }
        let now = current().now();
        if self.slow.is_slow(since, now) {
            self.has_logged_turn = true;
            let request = SlowRequest {
                shard: Some(shard),
                opcode: Opcode::Query.code(),
                requests: 1,
                apply_us: micros(since, now),
                ..SlowRequest::default()
            };
            self.slow.add(
                request,
                Subject::of_query(query.program, database, query.key()),
                Some(origin),
            );
        }
    }

    /// Counts the keys of a procedure that a client of this core has sent, as a sample of this weight.
    pub(super) fn count_procedure(&mut self, program: &[u8], weight: u64) {
        let units = self.choose_among(units_in(program));
        let mut count = 0_usize;
        visit_some_uses(program, units, &mut |used| {
            count += usize::from(!used.key.is_empty());
            ControlFlow::Continue(())
        });
        let (chosen, stride) = self.choose_among(count);
        let mut place = 0;
        let weight = weight * (units.1 * stride) as u64;
        visit_some_uses(program, units, &mut |used| {
            if !used.key.is_empty() {
                if place % stride == chosen {
                    self.hot.count((used.database, used.key), weight, used.is_write);
                }
                place += 1;
            }
            ControlFlow::Continue(())
        });
    }

    /// The first of a sample among so many, and the distance to the next.
    fn choose_among(&mut self, count: usize) -> (usize, usize) {
        let stride = count.div_ceil(SAMPLED_KEYS).max(1);
        (self.sampler.below(stride as u32) as usize, stride)
    }

    #[cold]
    fn log_procedure(&mut self, procedure: &EndedProcedure<'_>) {
        let running_us = procedure.running.as_micros() as u64;
        let request = SlowRequest {
            shard: procedure.shard,
            opcode: Opcode::Job.code(),
            requests: commands_in(procedure.program) as u32,
            queue_us: micros(procedure.arrival, procedure.end).saturating_sub(running_us),
            apply_us: running_us,
            client: procedure.identity.to_owned(),
            ..SlowRequest::default()
        };
        self.slow.add(
            request,
            Subject::of_procedure(procedure.program, procedure.slowest_unit),
            None,
        );
    }

    #[inline(never)]
    fn suspect_keys(&mut self, procedure: &EndedProcedure<'_>) {
        let Some(shard) = procedure.shard else { return };
        let mut left = 2 * SAMPLED_KEYS;
        visit_uses(procedure.program, &mut |used| {
            if used.is_write && !used.key.is_empty() {
                self.large.note_edit(shard, used.database, used.key);
            }
            left -= 1;
            if left == 0 {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
    }
}
