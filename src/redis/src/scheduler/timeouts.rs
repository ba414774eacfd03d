//! Gives up the attempts that the node does not answer in time.
//!
//! A call's deadline only ends its retries. An attempt can still wait for a node that has stopped without being suspected yet, so each
//! attempt has a timeout of its own. That is not what is left until the deadline: the last attempt would then be in doubt instead of being
//! refused.
//!
//! # Invariants
//! - Waits are counted in ticks, so a request that is answered promptly pays nothing for them.
//! - The id of an attempt that was given up is not used again until the node has answered it.

use std::time::Duration;

use generation_commands::procedure::timing::{TRANSFER_TIME_PER_BYTE, WAIT_FACTOR, time_for_parcel};
use generation_proto::submission::Submission;
use generation_proto::{Operation, Request, RequestOptions};

use super::{Call, Carrier, Ending, Owner, Scheduler};
use crate::value::Error;

/// The shortest timeout of an attempt, so that a short time for retries leaves no write on a slow disk in doubt.
const LEAST_TIMEOUT: Duration = Duration::from_secs(1);

/// The most that one tick counts. After a longer gap this core has not run, and its replies may be about to arrive.
const LONGEST_TICK: Duration = Duration::from_millis(500);

const UNANSWERED: Error =
    Error::new("TRYAGAIN The command was not executed: its shard has not answered in `redis.request_timeout`");

/// The settings from which the timeout of an attempt follows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) request: Duration,
    pub(crate) script: Duration,
}

impl Scheduler {
    /// Counts the time since the last tick, and returns the calls whose attempt has timed out.
    pub(crate) fn tick(&mut self, timeouts: Timeouts) -> Vec<usize> {
        let elapsed = self.now - std::mem::replace(&mut self.ticked_at, self.now);
        if self.calls.is_empty() {
            return Vec::new();
        }
        let elapsed_ms = elapsed.min(LONGEST_TICK).as_millis() as u32;
        for (_, call) in &mut self.calls {
            call.waited_ms = call.waited_ms.saturating_add(elapsed_ms);
        }
        let paused = self.waiting.iter().map(|pause| pause.0.1);
        for key in paused.chain(self.pacing.waiting()) {
            self.calls[key].waited_ms = 0;
        }
        // An attempt's first tick has also counted the time before it.
        let least = timeouts.request.max(LEAST_TIMEOUT) + LONGEST_TICK;
        let is_overdue = |call: &Call| {
            let waited = Duration::from_millis(call.waited_ms.into());
            call.owner != Owner::Nobody && waited >= least && waited >= least + allowance(call, timeouts.script)
        };
        let overdue = self.calls.iter().filter(|(_, call)| is_overdue(call));
        overdue.map(|(key, _)| key).collect()
    }

    /// The client on whose channel a call's attempts are sent.
    pub(crate) fn carrier_of(&self, key: usize) -> Carrier {
        self.calls[key].carrier
    }

    /// Ends a call whose attempt has timed out. A call of the same carrier and without an owner takes its place, and gets the late reply.
    pub(crate) fn give_up(&mut self, key: usize) -> (Call, Ending) {
        let ping = Request {
            id: 0,
            options: RequestOptions::default(),
            operation: Operation::Ping { payload: &[] },
        };
        let placeholder = Call::without_owner(self.calls[key].carrier, self.chunks.frame(&ping, 0).into(), self.now);
        let call = std::mem::replace(&mut self.calls[key], placeholder);
        let mut may_have_run = call.request.is_write();
        if let (Some(sessions), Some((shard, ticket))) = (&mut self.sessions, call.shard.zip(call.ticket)) {
            // While its session is being opened, the write itself has not been sent.
            may_have_run = call.is_in_doubt || sessions.option(shard, ticket).is_none_or(|(_, is_open)| is_open);
            sessions.release(shard, ticket, self.now);
        }
        if let Some(shard) = call.shard {
            self.pacing.unsent(shard, key);
            self.send_paced(self.now);
        }
        let ending = if may_have_run {
            Ending::InDoubt
        } else {
            Ending::TimedOut(UNANSWERED)
        };
        (call, ending)
    }
}

/// The time that a call gets for its length, and for running long.
fn allowance(call: &Call, script_time: Duration) -> Duration {
    let transfer = TRANSFER_TIME_PER_BYTE * call.request.len_bytes() as u32;
    match &call.request {
        // Only short commands are invocations.
        Submission::Procedure(procedure) if !call.has_invocations() => {
            transfer + WAIT_FACTOR * (script_time + time_for_parcel(&procedure.program))
        }
        _ => transfer,
    }
}
