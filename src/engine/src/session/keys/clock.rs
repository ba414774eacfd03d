//! The time by which idempotency keys age: shard time without the shard's outages.
//!
//! A client cannot repeat its request while a shard is down, so that time must not count. An outage leaves no trace in the log but a gap,
//! as idleness does. The leader of a shard that has keys therefore logs a reading [regularly](KeyClock::is_due), and the clock runs for at
//! most one *step* beyond its last reading. The rest of a longer gap is a *pause*.
//!
//! # Invariants
//! - It is a function of the log, and never runs faster than shard time.
//! - It equals shard time until its first reading, which needs [`Feature::DatedClaims`](generation_proto::format::Feature::DatedClaims).

use crate::codec::{Reader, put_at};

/// Steps in the retention of a key, so an outage takes at most this part of it.
const STEPS: u64 = 8;

/// The length of its record in an image.
pub(super) const BYTES: usize = super::IMAGE_BYTES;

/// See the module. Times are shard time, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct KeyClock {
    /// The last reading; 0 before the first.
    read_ms: u64,
    /// The length of all pauses until then.
    paused_ms: u64,
    /// The start and the end of the last pause.
    last_pause: [u64; 2],
}

impl KeyClock {
    pub(super) const fn is_started(self) -> bool {
        self.read_ms > 0
    }

    /// Its time at the shard time `now_ms`, for keys that are kept for `idle_ms`.
    pub(super) fn time_ms(self, now_ms: u64, idle_ms: u64) -> u64 {
        now_ms.saturating_sub(self.read(now_ms, idle_ms).paused_ms)
    }

    /// The clock after a reading.
    pub(super) fn read(self, now_ms: u64, idle_ms: u64) -> Self {
        let read_ms = now_ms.max(self.read_ms);
        let stopped_ms = self.read_ms.saturating_add(idle_ms / STEPS);
        if !self.is_started() {
            // No write with a dated claim has come before, so the time until now has cost none its receipt.
            Self {
                read_ms,
                paused_ms: 0,
                last_pause: [0, read_ms],
            }
        } else if stopped_ms < read_ms {
            Self {
                read_ms,
                paused_ms: self.paused_ms + (read_ms - stopped_ms),
                last_pause: [stopped_ms, read_ms],
            }
        } else {
            Self { read_ms, ..self }
        }
    }

    /// Whether it needs a reading so as not to pause.
    pub(super) const fn is_due(self, now_ms: u64, idle_ms: u64) -> bool {
        self.is_started() && self.read_ms.saturating_add(idle_ms / STEPS / 2) < now_ms
    }

    /// An upper bound on how far it has run from the shard time `since_ms` to its last reading.
    pub(super) fn elapsed_ms(self, since_ms: u64) -> u64 {
        let [start_ms, end_ms] = self.last_pause;
        self.read_ms.saturating_sub(since_ms) - end_ms.saturating_sub(start_ms.max(since_ms))
    }

    /// Its record in an image. A clock that has not started has none.
    pub(super) fn encoded(self) -> Option<[u8; BYTES]> {
        let [start_ms, end_ms] = self.last_pause;
        let mut bytes = [0; BYTES];
        let words = [self.read_ms, self.paused_ms, super::CLOCK.into(), start_ms, end_ms];
        for (place, word) in words.into_iter().enumerate() {
            put_at(&mut bytes, 8 * place, word.to_le_bytes());
        }
        self.is_started().then_some(bytes)
    }

    /// Takes the next record of an image, if that is a valid clock.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let mut ahead = reader.clone();
        let read_ms = ahead.u64()?;
        let paused_ms = ahead.u64()?;
        let kind = ahead.u64()?;
        let last_pause = [ahead.u64()?, ahead.u64()?];
        let clock = Self {
            read_ms,
            paused_ms,
            last_pause,
        };
        let is_ordered = last_pause[0] <= last_pause[1] && last_pause[1].max(paused_ms) <= read_ms;
        (kind == u64::from(super::CLOCK) && clock.is_started() && is_ordered).then(|| {
            *reader = ahead;
            clock
        })
    }
}
