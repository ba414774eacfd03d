//! Retry decisions and backoff.
//!
//! Retries are limited by the request's deadline, by safety (a write in doubt is retried only in a session), and by a budget that all
//! requests of a client share, so that retries cannot multiply the load on a failing cluster. A failure to connect sends nothing and
//! is not charged to the budget; the delay between connection attempts limits those. The budget is a token bucket that is filled by
//! requests instead of by time, like Finagle's `RetryBudget` and gRPC's retry throttling (proposal A6).
//!
//! An empty budget only slows a [numbered](Attempts::numbered) write down. Giving it up could lose its result, such as a popped element.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use generation_proto::Status;
use generation_proto::retry::Attempt;

use super::error::{Error, NotSent, State};

/// The backoff and the budget of retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Wait before the first retry; it doubles with each.
    pub initial_backoff: Duration,
    /// The longest backoff. A delay that a node asks for is added to it.
    pub max_backoff: Duration,
    /// The retries or hedges that 100 requests add to the budget. For example, 20 allows one for every five requests in the long run.
    pub budget_percent: u32,
    /// The initial and maximum size of the budget, in retries. 0 disables retries and hedges. Otherwise an exactly-once write is
    /// retried without budget too, after the longest backoff.
    pub budget_capacity: u32,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_millis(5),
            max_backoff: Duration::from_millis(500),
            budget_percent: 20,
            budget_capacity: 1000,
        }
    }
}

/// The token bucket all requests of a client share.
#[derive(Debug)]
pub struct Budget {
    /// Thousandths of a retry.
    tokens: AtomicU32,
    capacity: u32,
    earned: u32,
}

/// Thousandths of a retry that one retry costs.
const RETRY_COST: u32 = 1000;

impl Budget {
    /// A full bucket.
    pub fn new(policy: &RetryPolicy) -> Self {
        let capacity = policy.budget_capacity.saturating_mul(RETRY_COST);
        Self {
            tokens: AtomicU32::new(capacity),
            capacity,
            earned: policy.budget_percent.saturating_mul(RETRY_COST / 100),
        }
    }

    /// Adds one request's share of a retry.
    pub fn deposit(&self) {
        // A bucket that is full, which is the usual case, is only read.
        let mut tokens = self.tokens.load(Ordering::Relaxed);
        while tokens < self.capacity {
            let more = tokens.saturating_add(self.earned).min(self.capacity);
            match self
                .tokens
                .compare_exchange_weak(tokens, more, Ordering::Relaxed, Ordering::Relaxed)
            {
                Ok(_) => break,
                Err(now) => tokens = now,
            }
        }
    }

    /// Adds a whole retry, for one that cannot add load because it waits for room in a window.
    pub fn grant(&self) {
        let add = |tokens: u32| Some(tokens.saturating_add(RETRY_COST).min(self.capacity));
        let _ = self.tokens.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// Takes one retry from the budget. Returns `false` if none is left.
    pub fn withdraw(&self) -> bool {
        self.tokens
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |tokens| {
                tokens.checked_sub(RETRY_COST)
            })
            .is_ok()
    }

    /// Takes one token for optional work such as a hedge, but only while the budget is more than half full. The rest is reserved for
    /// retries.
    pub fn withdraw_spare(&self) -> bool {
        let floor = self.spare_above();
        self.tokens
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |tokens| {
                (tokens > floor).then(|| tokens - RETRY_COST)
            })
            .is_ok()
    }

    /// Whether [`Budget::withdraw_spare`] would succeed.
    pub fn has_spare(&self) -> bool {
        self.tokens.load(Ordering::Relaxed) > self.spare_above()
    }

    fn spare_above(&self) -> u32 {
        (self.capacity / 2).max(RETRY_COST)
    }

    /// The number of whole retries left.
    pub fn left(&self) -> u32 {
        self.tokens.load(Ordering::Relaxed) / RETRY_COST
    }
}

/// The retry state of one request.
#[derive(Debug, Clone, Copy)]
pub struct Attempts {
    deadline: Duration,
    /// The time before the deadline in which no retry that has waited begins.
    margin: Duration,
    /// Whether a retry of what is in doubt is deduplicated by the cluster.
    in_session: bool,
    /// Whether it is a read whose attempts may have less time than the request.
    is_read: bool,
    /// `Some` for a numbered write: whether an attempt may have been executed.
    is_in_doubt: Option<bool>,
    /// Attempts after the first.
    made: u32,
    /// Those of them that waited.
    paced: u32,
    /// Those that followed a redirect, as far as they count.
    redirects: u32,
    /// How many more attempts may meet a misconfigured node.
    mismatches: u32,
}

/// How many attempts of a request may reach a misconfigured node if there are other replicas. A request that only such nodes can serve
/// fails within about 100 ms.
pub const MAX_MISMATCHES: u32 = 4;

/// Redirects that are followed at once. A chain longer than this means that leadership is moving about: wait.
const FREE_REDIRECTS: u32 = 4;

/// The time that a retry of a write needs at least, unless that is more than a fifth of its timeout.
const WRITE_MARGIN: Duration = Duration::from_millis(100);

/// A write in doubt is not retried in the last part of its timeout that is this long.
const LAST_RETRY: Duration = Duration::from_millis(10);

/// An attempt that times out sooner has not shown that its node is silent.
const FAIR_ATTEMPT: Duration = Duration::from_secs(1);

impl Attempts {
    /// The state of a request that must finish by `deadline`.
    pub const fn new(deadline: Duration, in_session: bool) -> Self {
        Self {
            deadline,
            margin: Duration::ZERO,
            in_session,
            is_read: false,
            is_in_doubt: None,
            made: 0,
            paced: 0,
            redirects: 0,
            mismatches: 0,
        }
    }

    /// Marks the request as a read, whose timed-out attempts are retried even if the budget is empty.
    #[must_use]
    pub const fn of_read(self) -> Self {
        Self { is_read: true, ..self }
    }

    /// Marks the request as a write with this timeout. It is not retried just before its deadline, which would turn a refusal into a doubt.
    #[must_use]
    pub fn of_write(self, timeout: Duration) -> Self {
        let margin = WRITE_MARGIN.min(timeout / 5);
        Self { margin, ..self }
    }

    /// Marks the request as a write with a session number. An empty budget does not end it, and once it is in doubt, it is retried up to
    /// its deadline whatever delay a node asks for.
    #[must_use]
    pub const fn numbered(self) -> Self {
        Self {
            is_in_doubt: Some(false),
            ..self
        }
    }

    /// Records whether a numbered write is in doubt, where that does not follow from its errors.
    pub fn set_in_doubt(&mut self, is_in_doubt: bool) {
        self.is_in_doubt = self.is_in_doubt.map(|_| is_in_doubt);
    }

    /// The timeout by which an attempt that begins `now` is paced, if the request began at zero. The pacer refuses a request that has used
    /// most of its timeout, so a write in doubt counts only what is left.
    pub fn allowed(&self, now: Duration) -> Duration {
        match self.is_in_doubt {
            Some(true) => self.deadline.saturating_sub(now).max(FAIR_ATTEMPT).min(self.deadline),
            _ => self.deadline,
        }
    }

    /// Allows `count` retries after a misconfigured node: one that rejects this client's certificate, has an invalid certificate, or
    /// has another cluster or protocol version.
    #[must_use]
    pub const fn tolerating_mismatches(self, count: u32) -> Self {
        Self {
            mismatches: count,
            ..self
        }
    }

    /// The request's deadline.
    pub const fn deadline(&self) -> Duration {
        self.deadline
    }

    /// The number of attempts after the first.
    pub const fn retries(&self) -> u32 {
        self.made
    }

    /// Records that an attempt failed with `error`. Returns the delay before the next attempt, or `None` if the error is final.
    ///
    /// `redirected` means that a better node is known: a newer leader, or another replica. The next attempt is then immediate and is
    /// not charged to the budget. `random` is 64 random bits.
    pub fn after(
        &mut self,
        error: &Error,
        redirected: bool,
        now: Duration,
        policy: &RetryPolicy,
        budget: &Budget,
        random: u64,
    ) -> Option<Duration> {
        if !self.classify(error, redirected).may_resend(true, self.in_session) || now >= self.deadline {
            return None;
        }
        if error.state() == State::InDoubt {
            self.set_in_doubt(true);
        }
        if redirected && self.redirects < FREE_REDIRECTS {
            self.redirects += 1;
            self.made += 1;
            return Some(Duration::ZERO);
        }
        let backoff = jittered(backoff(policy, self.paced), random);
        // The node's advice is a floor, and the jitter on top of it keeps the refused from coming back all at once.
        let mut delay = self.fit(error.retry_after().map_or(backoff, |floor| floor + backoff), now)?;
        if let Error::NotSent(NotSent::Connect(cause)) = error {
            self.mismatches -= u32::from(cause.is_mismatch());
            // A redirect that could not be followed has closed no circle.
            self.redirects = self.redirects.saturating_sub(1);
        } else if !budget.withdraw() && !self.gave_up(error) {
            if self.is_in_doubt.is_none() || policy.budget_capacity == 0 {
                return None;
            }
            let longest = jittered(policy.max_backoff, random);
            delay = delay.max(longest.min(self.deadline.saturating_sub(now + self.margin) / 2));
        }
        self.paced += 1;
        self.made += 1;
        Some(delay)
    }

    /// The delay before a retry that should wait for `delay`. `None`: it would be too late.
    fn fit(&self, delay: Duration, now: Duration) -> Option<Duration> {
        let left = self.deadline.saturating_sub(now);
        match self.is_in_doubt {
            Some(true) => (left >= LAST_RETRY).then(|| delay.min(left / 2)),
            _ => (delay + self.margin < left).then_some(delay),
        }
    }

    /// Whether a read gave up an attempt before its time. It did so while there was budget, and must not fail for it now.
    const fn gave_up(&self, error: &Error) -> bool {
        self.is_read && matches!(error, Error::NotSent(NotSent::Timeout { .. }))
    }

    /// What `error` says about the attempt. Only a write is ever [`Error::InDoubt`].
    fn classify(&self, error: &Error, redirected: bool) -> Attempt {
        let error = match error {
            Error::Rejected(_) => return Attempt::Refused,
            Error::InDoubt(_) => return Attempt::InDoubt,
            Error::NotSent(error) => error,
        };
        let transient_if = |is_transient| {
            if is_transient {
                Attempt::Transient
            } else {
                Attempt::Refused
            }
        };
        let status = match error {
            NotSent::Timeout { .. } => Status::DeadlineExceeded,
            NotSent::ReadOnly { .. } => Status::ReadOnly,
            NotSent::DiskFailed { .. } => Status::DiskFailed,
            NotSent::Busy { .. } => Status::Busy,
            NotSent::NoQuorum { .. } => Status::NoQuorum,
            NotSent::NoLeader { .. } => Status::Moved,
            // The client chooses the node, so these two depend on whether it has another.
            NotSent::TooStale { .. } => return transient_if(redirected),
            NotSent::ShuttingDown { .. } => return Attempt::Transient,
            NotSent::Connect(error) => {
                return transient_if(error.is_transient() || (error.is_mismatch() && self.mismatches > 0));
            }
            NotSent::ConnectionLost { .. } | NotSent::Conflict { .. } | NotSent::Other { .. } => {
                return Attempt::Transient;
            }
            NotSent::Protocol { .. } | NotSent::Closed => return Attempt::Refused,
        };
        Attempt::of_status(status.code())
    }
}

/// Whether an earlier attempt at a write in a session may have been executed.
#[derive(Debug, Clone, Default)]
pub struct Doubt(Option<Error>);

impl Doubt {
    /// Records a failed attempt.
    pub fn note(&mut self, error: &Error) {
        if self.0.is_none() && error.state() == State::InDoubt {
            self.0 = Some(error.clone());
        }
    }

    /// Whether no attempt can have been executed. Only then may the write get a new sequence number in a new session.
    pub const fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// The error to report: that of the first attempt in doubt if there was one, and otherwise `last`.
    pub fn outweighs(self, last: Error) -> Error {
        self.0.unwrap_or(last)
    }
}

/// Whether a retry that waits for `delay`, of the time that is `left`, may time out on a healthy node.
pub fn is_hurried(delay: Duration, left: Duration) -> bool {
    !delay.is_zero() && left < delay + FAIR_ATTEMPT
}

/// The errors of a request's earlier attempts that can say more than that of its last.
#[derive(Debug, Clone, Default)]
pub struct Causes {
    /// The connection error of the node that others name as the leader.
    unreachable: Option<Box<Error>>,
    /// What the last [hurried](is_hurried) retry was made for.
    before_hurry: Option<Box<Error>>,
}

impl Causes {
    /// Records an attempt that is retried after `delay`, of the time that is `left`.
    pub fn note(&mut self, error: &Error, delay: Duration, left: Duration) {
        if matches!(error, Error::NotSent(NotSent::Connect(_))) {
            self.unreachable = Some(Box::new(error.clone()));
        }
        if is_hurried(delay, left) && error.state() == State::NotSent {
            self.before_hurry = Some(Box::new(error.clone()));
        }
    }

    /// The error to report for a request whose last attempt failed with `last`. A hurried retry that times out does not hide the reason
    /// for it. A client that cannot reach the leader sees "no leader", so the connection error is reported instead.
    pub fn explain(self, last: Error) -> Error {
        let last = match (last, self.before_hurry) {
            (Error::NotSent(NotSent::Timeout { .. }), Some(cause)) => *cause,
            (last, _) => last,
        };
        match (last, self.unreachable) {
            (Error::NotSent(NotSent::NoLeader { .. }), Some(unreachable)) => *unreachable,
            (last, _) => last,
        }
    }
}

/// Exponential backoff: the `n`-th wait without jitter.
pub fn backoff(policy: &RetryPolicy, n: u32) -> Duration {
    policy
        .initial_backoff
        .saturating_mul(1 << n.min(20))
        .min(policy.max_backoff)
}

/// Between half of `delay` and all of it ("equal jitter": M. Brooker, Exponential Backoff and Jitter, AWS 2015).
pub fn jittered(delay: Duration, random: u64) -> Duration {
    let half = delay / 2;
    let part = (half.as_nanos() as u64).saturating_add(1);
    half + Duration::from_nanos(random % part)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::error::{ConnectError, InDoubt, Refusal, Rejected};

    const NOW: Duration = Duration::from_secs(100);
    const DEADLINE: Duration = Duration::from_secs(101);

    fn busy(retry_after_ms: u64) -> Error {
        NotSent::Busy {
            peer: String::new(),
            retry_after: Duration::from_millis(retry_after_ms),
        }
        .into()
    }

    fn lost() -> Error {
        InDoubt::ConnectionLost {
            peer: String::new(),
            reason: String::new(),
        }
        .into()
    }

    #[test]
    fn what_is_in_doubt_is_repeated_in_a_session_only() {
        let policy = RetryPolicy::default();
        let budget = Budget::new(&policy);
        let mut plain = Attempts::new(DEADLINE, false);
        assert_eq!(plain.after(&lost(), false, NOW, &policy, &budget, 1), None);
        assert_eq!(plain.after(&lost(), true, NOW, &policy, &budget, 1), None);
        let mut session = Attempts::new(DEADLINE, true);
        assert!(session.after(&lost(), false, NOW, &policy, &budget, 1).is_some());
    }

    #[test]
    fn every_status_is_retried_as_the_protocol_says() {
        let policy = RetryPolicy::default();
        let budget = Budget::new(&policy);
        for status in 0..=u8::MAX {
            for (is_write, in_session) in [(false, false), (true, false), (true, true)] {
                let refusal = Refusal {
                    status,
                    shard: 0,
                    version: 0,
                    peer: "",
                    message: "",
                    retry_after: None,
                    age: None,
                    is_write,
                    timeout: NOW,
                };
                let delay = Attempts::new(DEADLINE, in_session).after(&refusal.error(), true, NOW, &policy, &budget, 1);
                let has_other_node = status == Status::ShuttingDown.code();
                let expected = has_other_node || Attempt::of_status(status).may_resend(is_write, in_session);
                assert_eq!(delay.is_some(), expected, "{refusal:?}, in a session: {in_session}");
            }
        }
    }

    #[test]
    fn an_earlier_doubt_outweighs_a_later_refusal() {
        let mut doubt = Doubt::default();
        doubt.note(&busy(1));
        assert!(doubt.is_none());
        assert_eq!(
            doubt.clone().outweighs(Rejected::SessionExpired.into()),
            Rejected::SessionExpired.into()
        );
        doubt.note(&lost());
        doubt.note(&busy(1));
        assert!(!doubt.is_none());
        assert_eq!(doubt.outweighs(Rejected::SessionExpired.into()), lost());
    }

    #[test]
    fn a_timeout_hides_a_refusal_only_if_its_attempt_had_time() {
        let timeout = Error::from(NotSent::Timeout { after: NOW });
        let explained = |delay_ms, left_ms, last: &Error| {
            let mut causes = Causes::default();
            causes.note(
                &busy(1),
                Duration::from_millis(delay_ms),
                Duration::from_millis(left_ms),
            );
            causes.explain(last.clone())
        };
        assert_eq!(explained(80, 81, &timeout), busy(1));
        assert_eq!(explained(80, 4_000, &timeout), timeout);
        assert_eq!(explained(0, 81, &timeout), timeout, "a redirect is no reason");
        assert_eq!(explained(80, 81, &lost()), lost());
    }

    #[test]
    fn a_write_is_not_retried_just_before_its_deadline() {
        let policy = RetryPolicy::default();
        let budget = Budget::new(&policy);
        let retries = |mut attempts: Attempts, left_ms| {
            let now = DEADLINE.saturating_sub(Duration::from_millis(left_ms));
            attempts.after(&busy(1), false, now, &policy, &budget, 1).is_some()
        };
        let attempts = Attempts::new(DEADLINE, false);
        let write = |timeout_ms| attempts.of_write(Duration::from_millis(timeout_ms));
        assert!(retries(attempts.of_read(), 10));
        assert!(!retries(write(5_000), 100) && retries(write(5_000), 110));
        assert!(!retries(write(100), 20) && retries(write(100), 30));
    }

    #[test]
    fn a_numbered_write_is_slowed_by_an_empty_budget_and_in_doubt_only_at_its_deadline() {
        let policy = RetryPolicy {
            budget_capacity: 1,
            budget_percent: 0,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        let timeout = Duration::from_secs(30);
        let numbered = || Attempts::new(timeout, true).of_write(timeout).numbered();
        assert!(budget.withdraw());
        let after =
            |attempts: &mut Attempts, error: &Error, now| attempts.after(error, false, now, &policy, &budget, 7);
        assert!(after(&mut numbered(), &busy(0), Duration::ZERO).unwrap() >= policy.max_backoff / 2);
        assert_eq!(after(&mut numbered(), &busy(60_000), Duration::ZERO), None);
        for (later, most_retries) in [(lost(), 130), (busy(60_000), 15)] {
            let mut attempts = numbered();
            let mut now = after(&mut attempts, &lost(), Duration::ZERO).unwrap();
            while let Some(delay) = after(&mut attempts, &later, now) {
                now += delay;
            }
            assert!(now < timeout && now + LAST_RETRY > timeout, "{now:?}");
            assert!(attempts.retries() <= most_retries, "{}", attempts.retries());
        }
    }

    #[test]
    fn a_rejection_is_final() {
        let policy = RetryPolicy::default();
        let budget = Budget::new(&policy);
        let error = Rejected::NotANumber.into();
        assert_eq!(
            Attempts::new(DEADLINE, true).after(&error, false, NOW, &policy, &budget, 1),
            None
        );
    }

    #[test]
    fn retry_after_is_a_floor_and_the_deadline_a_ceiling() {
        let policy = RetryPolicy::default();
        let budget = Budget::new(&policy);
        for random in [0, 1, u64::MAX] {
            let mut attempts = Attempts::new(DEADLINE, false);
            let delay = attempts
                .after(&busy(200), false, NOW, &policy, &budget, random)
                .unwrap();
            assert!(
                delay >= Duration::from_millis(200) && delay <= Duration::from_millis(205),
                "{delay:?}"
            );
            assert_eq!(attempts.after(&busy(2000), false, NOW, &policy, &budget, random), None);
            assert_eq!(
                attempts.after(&busy(0), false, DEADLINE, &policy, &budget, random),
                None
            );
        }
    }

    #[test]
    fn redirects_are_free_until_they_go_in_circles() {
        let policy = RetryPolicy {
            budget_capacity: 1,
            budget_percent: 0,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        let moved = NotSent::NoLeader { shard: 0 }.into();
        let mut attempts = Attempts::new(DEADLINE, false);
        for _ in 0..FREE_REDIRECTS {
            assert_eq!(
                attempts.after(&moved, true, NOW, &policy, &budget, 7),
                Some(Duration::ZERO)
            );
        }
        assert!(attempts.after(&moved, true, NOW, &policy, &budget, 7).unwrap() > Duration::ZERO);
        assert_eq!(
            attempts.after(&moved, true, NOW, &policy, &budget, 7),
            None,
            "the budget is spent"
        );
    }

    #[test]
    fn after_a_timeout_only_a_read_is_retried_without_budget() {
        let policy = RetryPolicy {
            budget_capacity: 1,
            budget_percent: 0,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        let timeout = NotSent::Timeout { after: NOW }.into();
        let mut write = Attempts::new(DEADLINE, false);
        assert!(write.after(&timeout, false, NOW, &policy, &budget, 1).is_some());
        assert_eq!(write.after(&timeout, false, NOW, &policy, &budget, 1), None);
        let mut read = Attempts::new(DEADLINE, false).of_read();
        for left in [0, 0] {
            assert!(read.after(&timeout, false, NOW, &policy, &budget, 1).is_some());
            assert_eq!(budget.left(), left);
        }
        assert_eq!(
            read.after(&busy(1), false, NOW, &policy, &budget, 1),
            None,
            "others do fail for it"
        );
        assert_eq!(read.after(&timeout, false, DEADLINE, &policy, &budget, 1), None);
    }

    #[test]
    fn what_found_no_connection_costs_nothing_of_the_budget() {
        let policy = RetryPolicy {
            budget_capacity: 1,
            budget_percent: 0,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        let mut attempts = Attempts::new(DEADLINE, false);
        let unreachable = |transient| {
            let peer = String::new();
            Error::from(if transient {
                ConnectError::NoAnswer {
                    peer,
                    after: Duration::ZERO,
                }
            } else {
                ConnectError::ServerCertificate {
                    peer,
                    reason: String::new(),
                }
            })
        };
        let mut waited = Duration::ZERO;
        while let Some(delay) = attempts.after(&unreachable(true), false, NOW + waited, &policy, &budget, 7) {
            assert!(delay > Duration::ZERO, "it never spins");
            waited += delay;
        }
        assert!(
            waited > Duration::from_millis(400),
            "only the deadline ends it: {waited:?}"
        );
        assert_eq!(budget.left(), 1);
        let mut attempts = Attempts::new(DEADLINE, false);
        assert_eq!(
            attempts.after(&unreachable(false), false, NOW, &policy, &budget, 7),
            None
        );
    }

    #[test]
    fn requests_earn_retries_up_to_the_capacity() {
        let policy = RetryPolicy {
            budget_capacity: 2,
            budget_percent: 50,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        assert!(budget.withdraw() && budget.withdraw() && !budget.withdraw());
        budget.deposit();
        assert!(!budget.withdraw());
        budget.deposit();
        assert!(budget.withdraw());
        for _ in 0..100 {
            budget.deposit();
        }
        assert_eq!(budget.left(), 2);
    }

    #[test]
    fn hedges_leave_half_of_the_budget_to_retries() {
        let policy = RetryPolicy {
            budget_capacity: 10,
            budget_percent: 0,
            ..RetryPolicy::default()
        };
        let budget = Budget::new(&policy);
        let hedges = (0..20).filter(|_| budget.withdraw_spare()).count();
        assert_eq!((hedges, budget.left()), (5, 5));
        let retries = (0..20).filter(|_| budget.withdraw()).count();
        assert_eq!(retries, 5);
        let none = Budget::new(&RetryPolicy {
            budget_capacity: 0,
            ..policy
        });
        assert!(!none.withdraw_spare() && !none.withdraw());
    }

    #[test]
    fn backoff_doubles_up_to_its_bound_and_never_overflows() {
        let policy = RetryPolicy::default();
        assert_eq!(backoff(&policy, 0), Duration::from_millis(5));
        assert_eq!(backoff(&policy, 3), Duration::from_millis(40));
        assert_eq!(backoff(&policy, u32::MAX), policy.max_backoff);
    }
}
