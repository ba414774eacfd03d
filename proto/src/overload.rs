//! Admission control by delay: the rule by which a shard, and each sender to it, limits the bytes of its unanswered requests.
//!
//! The caller keeps a [`Window`]. It asks [`Window::admits`] before each request, and reports each reply to [`Window::observe`] with the
//! reply's *delay* and the *target*, which is the longest delay that it wants. Replies are evaluated in *rounds*, each of which lasts about
//! one delay, or the target if that is shorter.
//!
//! A window starts without a limit. It sets one in three cases:
//! - Even the fastest reply of a round has missed the target. As in `CoDel`, that shows a standing queue, whereas a stall that has ended
//!   or a few slow replies do not.
//! - The delay grows fast. A sender cannot take back what it has sent, so it must not wait until the target is missed.
//! - A request is refused for overload.
//!
//! After each round, the limit becomes the measured throughput times the target (Little's law), plus a constant. The constant makes
//! several senders converge to equal shares, as in FAST TCP. The limit at most doubles in a round, and grows more slowly after a refusal.
//! It is removed once it has held nothing back for a second and two delays.

use std::ops::{Add, Sub};
use std::time::Duration;

use crate::{Reply, Status};

/// The message of a `Busy` reply that asks the sender to keep fewer requests in flight. Senders compare this text, so it never changes.
pub const OVERLOADED: &str = "the shard is overloaded: send less at a time";

/// The lowest limit, which is also the constant that is added to every computed limit.
pub const MIN_WINDOW_BYTES: usize = 16 << 10;

/// The bytes that a sender adds to each request's length, for the work that a request costs whatever its size.
pub const REQUEST_BYTES: usize = 512;

/// How long a limit must have held nothing back, beyond two delays, before it is removed.
const UNUSED_TIME: Duration = Duration::from_secs(1);

/// The rounds of slow growth after a refusal. In them the limit grows by at most an eighth, a quarter and a half.
const CAUTIOUS_ROUNDS: u32 = 3;

/// A point in time on the caller's clock.
pub trait Time: Copy + Ord + Add<Duration, Output = Self> + Sub<Output = Duration> {}

impl<T: Copy + Ord + Add<Duration, Output = Self> + Sub<Output = Duration>> Time for T {}

/// Whether a reply refuses its request for overload.
#[inline]
pub fn is_refusal(reply: &Reply<'_>) -> bool {
    reply.meta.status == Status::Busy.code() && reply.options.message == Some(OVERLOADED)
}

/// A sender's target delay for requests with this timeout.
#[inline]
pub fn target_of(timeout: Duration) -> Duration {
    timeout / 3
}

/// The latest time at which a waiting request may start, so that its reply still arrives by `deadline`. After that it should be refused.
///
/// `since` is when the request began to wait, and `delay` is how long a reply is expected to take. The result leaves twice that delay
/// before the deadline, but at least an eighth and at most three quarters of the time from `since` to `deadline`.
pub fn latest_start<T: Time>(since: T, deadline: T, delay: Duration) -> T {
    let eighth = (deadline.max(since) - since) / 8;
    since + (8 * eighth).saturating_sub((2 * delay).clamp(eighth, 6 * eighth))
}

/// The measurement of one answered request, or of a batch of them.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The size of the request or batch. It is ignored after a refusal.
    pub bytes: usize,
    /// The time from the request to its reply.
    pub delay: Duration,
    /// The longest delay that the caller wants.
    pub target: Duration,
    /// Whether the request was [refused for overload](is_refusal).
    pub is_refused: bool,
}

impl Sample {
    /// Whether the request was not refused and took at most a sixteenth of its target, so that no queue can be building up.
    #[inline]
    pub fn is_timely(&self) -> bool {
        !self.is_refused && self.delay.as_nanos() * 16 <= self.target.as_nanos()
    }
}

/// The samples of one round.
#[derive(Debug, Clone, Copy)]
struct Round<T> {
    /// When the round began.
    since: T,
    /// The bytes of the requests that were executed in it.
    bytes: usize,
    has_refusal: bool,
    first_delay: Duration,
    least_delay: Duration,
    most_delay: Duration,
}

/// A limit that is in force.
#[derive(Debug, Clone, Copy)]
struct Limit<T> {
    bytes: usize,
    /// When the limit last held a request back, or a request was last refused.
    used_at: T,
    /// Slows the growth after a refusal. It falls by one in each round, and the limit then grows by at most `bytes >> caution`.
    caution: u32,
}

/// The adaptive limit on one sender's unanswered bytes. The sender counts those bytes itself.
#[derive(Debug)]
pub struct Window<T> {
    /// The current round; `None` while there is no limit and the latest sample was timely.
    round: Option<Round<T>>,
    limit: Option<Limit<T>>,
    delay: Duration,
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Self {
            round: None,
            limit: None,
            delay: Duration::ZERO,
        }
    }
}

impl<T: Time> Window<T> {
    /// Whether there is no limit and no round, so that the caller may skip [timely](Sample::is_timely) samples.
    #[inline]
    pub const fn is_idle(&self) -> bool {
        self.round.is_none()
    }

    /// The current limit, if there is one.
    #[inline]
    pub fn limit_bytes(&self) -> Option<usize> {
        self.limit.map(|limit| limit.bytes)
    }

    /// The longest delay of the previous round and the current one. It is meaningful only while there is a limit.
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Whether another request may be sent while `in_flight_bytes` are unanswered. Its own size does not count, so a request that is larger
    /// than the limit is admitted too.
    #[inline]
    pub fn admits(&mut self, now: T, in_flight_bytes: usize) -> bool {
        let Some(limit) = &mut self.limit else { return true };
        if in_flight_bytes >= limit.bytes {
            limit.used_at = now;
            return false;
        }
        if in_flight_bytes == 0 && limit.used_at + UNUSED_TIME + 2 * self.delay <= now {
            *self = Self::default();
        }
        true
    }

    /// Records a reply, and adjusts the limit if that ends a round.
    #[inline]
    pub fn observe(&mut self, now: T, sample: Sample) {
        if self.limit.is_none() && sample.is_timely() {
            self.round = None;
        } else {
            self.adapt(now, sample);
        }
    }

    /// Adds a sample to the round. If the round is over, it sets, adjusts or removes the limit.
    #[cold]
    fn adapt(&mut self, now: T, sample: Sample) {
        let new = Round {
            since: now,
            bytes: 0,
            has_refusal: false,
            first_delay: sample.delay,
            least_delay: sample.delay,
            most_delay: sample.delay,
        };
        let least = Limit {
            bytes: MIN_WINDOW_BYTES,
            used_at: now,
            caution: 0,
        };
        let round = self.round.get_or_insert(new);
        if sample.is_refused {
            round.has_refusal = true;
            self.limit.get_or_insert(least).used_at = now;
            return;
        }
        let elapsed = now.max(round.since) - round.since;
        round.bytes += sample.bytes;
        round.least_delay = round.least_delay.min(sample.delay);
        round.most_delay = round.most_delay.max(sample.delay);
        self.delay = self.delay.max(sample.delay);
        // Without a limit the delay may be growing, so the first delay sets the length of the round. Otherwise it might never end.
        let length = if self.limit.is_some() {
            sample.delay
        } else {
            round.first_delay
        };
        if elapsed.is_zero() || elapsed < length.min(sample.target) {
            return;
        }
        let ended = std::mem::replace(round, new);
        self.delay = ended.most_delay;
        // The bytes that are answered in `time` at the throughput of the round that has ended.
        let within = |time: Duration| {
            usize::try_from(ended.bytes as u128 * time.as_nanos() / elapsed.as_nanos()).unwrap_or(usize::MAX)
        };
        let Some(limit) = &mut self.limit else {
            // The delay has grown by more than half of the time that has passed, and enough bytes were measured to rely on that.
            let is_growing = sample.delay > ended.first_delay + elapsed / 2 && ended.bytes >= MIN_WINDOW_BYTES / 2;
            if is_growing || ended.least_delay > sample.target {
                let bytes = within(sample.delay.min(sample.target)) + MIN_WINDOW_BYTES;
                self.limit = Some(Limit { bytes, ..least });
            }
            return;
        };
        if sample.delay <= sample.target && limit.used_at + UNUSED_TIME + 2 * sample.delay <= now {
            *self = Self::default();
            return;
        }
        let most = if ended.has_refusal {
            limit.caution = CAUTIOUS_ROUNDS + 1;
            // What was in flight has caused a refusal, so the limit falls to seven eighths of it.
            within(sample.delay) / 8 * 7
        } else {
            limit.caution = limit.caution.saturating_sub(1);
            limit.bytes.saturating_add(limit.bytes >> limit.caution)
        };
        limit.bytes = most.min(within(sample.target)).saturating_add(MIN_WINDOW_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn after(delay: Duration) -> Sample {
        Sample {
            bytes: 1_000,
            delay,
            target: 100 * MS,
            is_refused: false,
        }
    }

    #[test]
    fn a_standing_queue_shrinks_to_the_target_and_the_limit_goes_with_the_load() {
        let mut window = Window::default();
        let mut queue = VecDeque::new();
        let mut now = Duration::ZERO;
        for _ in 0..5_000 {
            for _ in 0..10 {
                queue.extend(window.admits(now, queue.len() * 1_000).then_some(now));
            }
            now += MS;
            window.observe(
                now,
                after(now.saturating_sub(queue.pop_front().expect("the server never idles"))),
            );
        }
        assert!((100..125).contains(&queue.len()), "{}", queue.len());
        for _ in 0..1_100 {
            now += MS;
            window.observe(now, after(MS));
        }
        assert!(window.is_idle());
    }

    #[test]
    fn neither_a_stall_nor_slow_answers_among_fast_ones_set_a_limit() {
        let mut window = Window::default();
        let mut now = Duration::ZERO;
        (0..1_000).for_each(|_| window.observe(now, after(3_000 * MS)));
        for delay in [MS, 900 * MS].repeat(100) {
            now += 10 * MS;
            window.observe(now, after(delay));
            assert_eq!(window.limit_bytes(), None);
        }
    }

    #[test]
    fn a_refusal_sets_a_limit_at_once() {
        let mut window = Window::default();
        let is_refused = true;
        window.observe(
            Duration::ZERO,
            Sample {
                is_refused,
                ..after(MS)
            },
        );
        assert_eq!(window.limit_bytes(), Some(MIN_WINDOW_BYTES));
        assert_eq!(OVERLOADED, "the shard is overloaded: send less at a time");
    }

    #[test]
    fn a_request_waits_for_between_a_quarter_and_seven_eighths_of_its_time() {
        let wait = |delay| latest_start(Duration::ZERO, 800 * MS, delay * MS);
        assert_eq!([0, 200, 5_000].map(wait), [700 * MS, 400 * MS, 200 * MS]);
    }
}
