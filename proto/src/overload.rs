//! Admission by delay: the rule by which a shard, and everything that sends to it, limits its unanswered requests.
//!
//! A [`Window`] has no limit until a queue *stands*: as in `CoDel`, even the fastest answer has been late for a while. So a stall that has
//! ended does not count. A delay that grows fast sets a limit earlier, because a sender cannot take back what it has sent. From then on
//! the limit is what has been answered within the target delay (Little's law), plus a constant, by which several senders converge to
//! equal shares, as in FAST TCP.

use std::ops::{Add, Sub};
use std::time::Duration;

use crate::{Reply, Status};

/// The message of a `Busy` that asks its sender to have fewer requests in flight. Its bytes are part of the protocol.
pub const OVERLOADED: &str = "the shard is overloaded: send less at a time";

/// The least limit, in bytes.
pub const MIN_WINDOW_BYTES: usize = 16 << 10;

/// What a request counts for beyond its bytes, at a sender.
pub const REQUEST_BYTES: usize = 512;

/// A limit that has kept nothing back for so long is lifted.
const UNUSED_TIME: Duration = Duration::from_secs(1);

/// In the round after a refusal the limit grows by 2^-3 of itself. That part doubles with each further round, up to the whole.
const CAUTIOUS_ROUNDS: u32 = 3;

/// A point in time on the caller's clock.
pub trait Time: Copy + Ord + Add<Duration, Output = Self> + Sub<Output = Duration> {}

impl<T: Copy + Ord + Add<Duration, Output = Self> + Sub<Output = Duration>> Time for T {}

/// Whether a reply refuses its request for overload.
#[inline]
pub fn is_refusal(reply: &Reply<'_>) -> bool {
    reply.meta.status == Status::Busy.code() && reply.options.message == Some(OVERLOADED)
}

/// The delay that a sender aims at for requests with this timeout.
#[inline]
pub fn target_of(timeout: Duration) -> Duration {
    timeout / 3
}

/// When a request that has waited `since` then is given up, so that an answer which takes `delay` still arrives by its `deadline`.
pub fn latest_start<T: Time>(since: T, deadline: T, delay: Duration) -> T {
    let eighth = (deadline.max(since) - since) / 8;
    since + (8 * eighth).saturating_sub((2 * delay).clamp(eighth, 6 * eighth))
}

/// How a request, or a batch of them, has ended.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// The bytes that were executed.
    pub bytes: usize,
    /// How long the answer took.
    pub delay: Duration,
    /// How long it should take at most.
    pub target: Duration,
    /// It was [refused for overload](is_refusal).
    pub is_refused: bool,
}

impl Sample {
    /// Whether it is so far within its target that no queue can be building up.
    #[inline]
    pub fn is_timely(&self) -> bool {
        !self.is_refused && self.delay.as_nanos() * 16 <= self.target.as_nanos()
    }
}

/// The answers within the time that one of them has taken, or within the target.
#[derive(Debug, Clone, Copy)]
struct Round<T> {
    since: T,
    bytes: usize,
    has_refusal: bool,
    first_delay: Duration,
    least_delay: Duration,
    most_delay: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Limit<T> {
    bytes: usize,
    /// When it has last kept a request back, or a request was refused.
    used_at: T,
    /// Rounds until it may double again.
    caution: u32,
}

/// The limit on one sender's unanswered bytes. The sender counts them.
#[derive(Debug)]
pub struct Window<T> {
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
    /// Whether it has no limit, and a [timely](Sample::is_timely) sample would change nothing.
    #[inline]
    pub const fn is_idle(&self) -> bool {
        self.round.is_none()
    }

    /// Its limit, if it has one.
    #[inline]
    pub fn limit_bytes(&self) -> Option<usize> {
        self.limit.map(|limit| limit.bytes)
    }

    /// How long answers have lately taken, while there is a limit.
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Whether another request of any size may join so many unanswered bytes.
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

    /// Learns from an answer.
    #[inline]
    pub fn observe(&mut self, now: T, sample: Sample) {
        if self.limit.is_none() && sample.is_timely() {
            self.round = None;
        } else {
            self.adapt(now, sample);
        }
    }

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
        let within = |time: Duration| {
            usize::try_from(ended.bytes as u128 * time.as_nanos() / elapsed.as_nanos()).unwrap_or(usize::MAX)
        };
        let Some(limit) = &mut self.limit else {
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
        let (mut window, mut queue, mut now) = (Window::default(), VecDeque::new(), Duration::ZERO);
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
        let (mut window, mut now) = (Window::default(), Duration::ZERO);
        (0..1_000).for_each(|_| window.observe(now, after(3_000 * MS)));
        for delay in [MS, 900 * MS].repeat(100) {
            now += 10 * MS;
            window.observe(now, after(delay));
            assert_eq!(window.limit_bytes(), None);
        }
    }

    #[test]
    fn a_refusal_sets_a_limit_at_once() {
        let (mut window, is_refused) = (Window::default(), true);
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
