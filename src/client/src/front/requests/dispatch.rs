//! The retry loop of a request: choose a target, make an attempt, and repeat where that is safe.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use generation_proto::{Operation, RequestOptions};
use tokio::time::Instant;
use tracing::Instrument;

use super::attempt::{To, is_administrative_change, request_len};
use super::hedging::Read;
use crate::core::choice::{Turn, falls_back};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, Rejected};
use crate::core::retry::{Attempts, Causes, Doubt, MAX_MISMATCHES};
use crate::core::routing::Target;
use crate::core::zone;
use crate::front::connections::answer::{Answer, Failure, is_silence};
use crate::front::routing::detours::BYPASS_AFTER;
use crate::front::state::Inner;

/// Timeout of one attempt at a read that another replica can serve. A healthy node never takes this long.
const READ_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// A first attempt that has failed.
pub(crate) struct Failed {
    pub(crate) start: Instant,
    pub(crate) target: Target,
    pub(crate) failure: Failure,
}

impl Inner {
    /// Sends a request, and retries while that is safe and time and budget remain.
    pub(crate) async fn call(
        self: &Arc<Self>,
        to: To,
        operation: Operation<'_>,
        options: RequestOptions,
        consistency: Option<&Consistency>,
        mut allowed: Option<Duration>,
    ) -> Result<Answer, Error> {
        if !self.first_map.is_known() {
            allowed = Some(Box::pin(self.wait_for_map(allowed)).await?);
        }
        let span = tracing::debug_span!("request", operation = ?operation.opcode(), ?to);
        self.attempts(to, operation, options, consistency, allowed, None)
            .instrument(span)
            .await
    }

    /// The retry loop. It begins with the second attempt if the first has `failed` already.
    pub(crate) async fn attempts(
        self: &Arc<Self>,
        to: To,
        operation: Operation<'_>,
        mut options: RequestOptions,
        consistency: Option<&Consistency>,
        allowed: Option<Duration>,
        mut failed: Option<Box<Failed>>,
    ) -> Result<Answer, Error> {
        let allowed = self.allowed(allowed);
        let start = failed.as_ref().map_or_else(Instant::now, |failed| failed.start);
        let deadline = start + allowed;
        let is_repeatable = is_administrative_change(&operation) || is_search(&operation);
        let mut attempts = Attempts::new(allowed, is_repeatable).tolerating_mismatches(self.mismatches(to));
        let mut doubt = Doubt::default();
        let is_read = matches!(
            operation,
            Operation::Get { .. }
                | Operation::TxnRead(_)
                | Operation::Query(_)
                | Operation::Keys(_)
                | Operation::Entries(_)
                | Operation::Range(_)
        );
        if is_read {
            attempts = attempts.of_read();
        } else if operation.opcode().is_write() {
            attempts = attempts.of_write(allowed);
        }
        let mut causes = Causes::default();
        let is_any_replicas = consistency.is_some_and(Consistency::is_any_replicas);
        let hedged = self
            .settings
            .hedge
            .filter(|policy| is_any_replicas || policy.linearizable);
        let mut asked = None;
        let mut is_silent = false;
        self.budget.deposit();
        loop {
            if let (To::Shard(shard), Some(consistency)) = (to, consistency) {
                options.consistency = self.on_wire(consistency, shard);
            }
            let number = attempts.retries();
            let shard = to.shard().filter(|_| number == 0 && failed.is_none());
            let follower =
                shard.and_then(|at| self.zone_target(&self.read_routes(), at, options.database, consistency));
            let target = match to {
                _ if let Some(follower) = follower => Ok(follower),
                To::Shard(shard) if is_any_replicas => self.replica(&self.read_routes(), shard, number, asked),
                // A leader that does not answer this client may still answer a follower.
                To::Shard(shard) if is_read && is_silent => self.instead_of(shard, asked, number),
                _ => self.target(to, operation.opcode(), number),
            };
            let failure = match (failed.take(), target) {
                (Some(first), _) => {
                    asked = Some(first.target.node);
                    first.failure
                }
                (None, Ok(target)) => {
                    asked = Some(target.node);
                    let len = request_len(&operation);
                    let begun = if number == 0 { start } else { Instant::now() };
                    let until = follower.map(|_| begun + zone::attempt_timeout(allowed));
                    let until = until.unwrap_or_else(|| self.until(&operation, begun, deadline));
                    let times = (deadline, until);
                    let answer = match (operation, hedged) {
                        (Operation::Get { key }, Some(policy)) => {
                            let read = Read {
                                to,
                                key,
                                options,
                                times,
                                allowed,
                            };
                            // Boxed to keep other requests' futures small.
                            Box::pin(self.hedged(policy, is_any_replicas, target, &read)).await
                        }
                        _ => self.attempt(to, target, operation, len, options, times, allowed).await,
                    };
                    match answer {
                        Ok(answer) => return Ok(answer),
                        Err(failure) if follower.is_some() => self.leave_zone(target, begun, failure),
                        Err(failure) => failure,
                    }
                }
                // There is no target.
                (None, Err(error)) => return Err(doubt.outweighs(error)),
            };
            doubt.note(&failure.error);
            let fell_back = is_any_replicas && Turn::of_attempt(number) == Turn::Replica && falls_back(&failure.error);
            let has_ended = self.ends_in_outage(&failure.error, operation.opcode().is_write());
            let delay = attempts.after(
                &failure.error,
                failure.redirected || fell_back,
                start.elapsed(),
                &self.settings.retry,
                &self.budget,
                self.random(),
            );
            let Some(delay) = delay.filter(|_| !has_ended) else {
                return Err(doubt.outweighs(causes.explain(failure.error)));
            };
            tracing::debug!(error = %failure.error, ?delay, "trying again");
            self.counters.note_attempt(delay);
            causes.note(&failure.error, delay, allowed.saturating_sub(start.elapsed()));
            // A known new leader takes precedence over a follower.
            is_silent = is_silence(&failure.error) && !failure.redirected;
            if !delay.is_zero() {
                Box::pin(self.pause(to.shard(), &failure.error, delay)).await;
            }
        }
    }

    /// How many attempts of a request may meet a misconfigured node: none where no other node can serve it.
    pub(crate) fn mismatches(&self, to: To) -> u32 {
        let has_others = !matches!(to, To::Node(_)) && self.is_replicated.load(Ordering::Relaxed);
        if has_others { MAX_MISMATCHES } else { 0 }
    }

    /// The end of an attempt that begins at `begun`. A read that another replica can serve does not spend its whole timeout on a silent
    /// one, as long as there is spare retry budget.
    pub(crate) fn until(&self, operation: &Operation<'_>, begun: Instant, deadline: Instant) -> Instant {
        let timeout = match operation {
            Operation::Get { .. } | Operation::MultiGet(_) | Operation::TxnRead(_) => READ_ATTEMPT_TIMEOUT,
            // A page can be megabytes.
            Operation::Keys(_) | Operation::Entries(_) | Operation::Range(_) | Operation::Query(_) => {
                READ_ATTEMPT_TIMEOUT.max(deadline.saturating_duration_since(begun) / 2)
            }
            _ if is_search(operation) => READ_ATTEMPT_TIMEOUT,
            _ => return deadline,
        };
        if self.is_replicated.load(Ordering::Relaxed) && self.budget.has_spare() {
            deadline.min(begun + timeout)
        } else if self.is_cache_of_single_copies() && self.budget.has_spare() {
            // If the node has died, another can report that.
            deadline.min(begun + BYPASS_AFTER)
        } else {
            deadline
        }
    }
}

/// Whether a request is the dry run of a deletion by prefix. It is routed as a write, but can be repeated.
const fn is_search(operation: &Operation<'_>) -> bool {
    matches!(operation, Operation::DeletePrefix(step) if step.dry_run)
}

/// Rejects keys that no node accepts, before they are encoded.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Error> {
    let limit = generation_proto::limits::MAX_KEY_LEN;
    match key.len() {
        0 => Err(Rejected::EmptyKey.into()),
        len if len > limit => Err(Rejected::KeyTooLarge { len, limit }.into()),
        _ => Ok(()),
    }
}
