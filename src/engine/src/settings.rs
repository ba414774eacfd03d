//! Settings that must be the same on every node: eviction, budgets, sessions and the longest value.
//!
//! # Encoding
//! One little-endian u64 per [`Key`], in the order of [`Key::ALL`]; 0 means not set. The policy is 1 for `lru`, 2 for `s3-fifo` and 3 for
//! `no-evict`. Budgets are per shard (the even share that it starts with), and a record limit of `u64::MAX` means none.

use std::ops::RangeInclusive;

use crate::batch::Configuration;
pub use crate::config::SHARD_BYTES;
use crate::config::{MAX_VALUE_BYTES, Policy};
use crate::session::{SESSION_WINDOW, SessionLimits};
use crate::slots::{SLOTS, Slots};
use crate::units::{milliseconds, parse_size, size_text, time_text};

const POLICIES: [(Policy, &str); 3] = [
    (Policy::Lru, "lru"),
    (Policy::S3Fifo, "s3-fifo"),
    (Policy::NoEvict, "no-evict"),
];

const UNLIMITED: u64 = u64::MAX;

/// A session's window. Clients send up to 256 keys in one request.
pub const SESSION_WINDOWS: RangeInclusive<u64> = 256..=SESSION_WINDOW;

/// A session's idle timeout in milliseconds: a second to a week.
pub const SESSION_IDLE_MS: RangeInclusive<u64> = 1_000..=7 * 24 * 3_600_000;

/// One setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// The eviction policy.
    Policy,
    /// The memory budget.
    Budget,
    /// The limit on the number of entries.
    MaxRecords,
    /// The longest value that is accepted.
    MaxValue,
    /// How long a session may be idle.
    SessionIdle,
    /// How many writes of a session may be unacknowledged.
    SessionWindow,
}

impl Key {
    /// All keys.
    pub const ALL: [Self; 6] = [
        Self::Policy,
        Self::Budget,
        Self::MaxRecords,
        Self::MaxValue,
        Self::SessionIdle,
        Self::SessionWindow,
    ];

    /// Its name in `generation cluster config`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Budget => "memory_budget",
            Self::MaxRecords => "max_records",
            Self::MaxValue => "max_value",
            Self::SessionIdle => "session_idle_timeout",
            Self::SessionWindow => "session_window",
        }
    }

    /// Its name in a node's configuration file.
    pub const fn file_name(self) -> &'static str {
        match self {
            Self::Policy => "memory.policy",
            Self::Budget => "memory.budget",
            Self::MaxRecords => "memory.max_records",
            Self::MaxValue => "limits.max_value",
            Self::SessionIdle => "sessions.idle_timeout",
            Self::SessionWindow => "sessions.window",
        }
    }

    /// Its bit in a set of keys.
    pub const fn bit(self) -> u64 {
        1 << self as u64
    }

    /// A value as operators write it, for a cluster of `shards` shards. [`Key::parse`] reads it back.
    pub fn display(self, value: u64, shards: u16) -> String {
        let total = value.saturating_mul(shards.into());
        match self {
            Self::Policy => policy(value).map_or_else(|| value.to_string(), |(_, name)| name.to_owned()),
            Self::Budget => {
                // Dividing among the shards may have dropped a few bytes of a round size.
                let round = total.checked_next_multiple_of(1 << 10);
                let round = round.filter(|round| round - total < u64::from(shards));
                size_text(round.unwrap_or(total))
            }
            Self::MaxRecords if value == UNLIMITED => "unlimited".to_owned(),
            Self::MaxRecords => total.to_string(),
            Self::MaxValue => size_text(value),
            Self::SessionIdle => time_text(value),
            Self::SessionWindow => value.to_string(),
        }
    }

    /// Reads a value for a cluster of `shards` shards. The error says what was expected.
    pub fn parse(self, text: &str, shards: u16) -> Result<u64, &'static str> {
        self.parse_after_splits(text, shards, shards)
    }

    /// Reads a value for a cluster that began with `founding` shards and has `present` ones. A value is always stored as the part of one
    /// founding shard, which may be more than one shard can hold.
    pub fn parse_after_splits(self, text: &str, founding: u16, present: u16) -> Result<u64, &'static str> {
        let per_shard = |total: u64| total / u64::from(founding.max(1));
        let most_bytes = per_shard(SHARD_BYTES.end() * u64::from(present.max(founding).max(1)));
        let within = |value: Option<u64>, range: RangeInclusive<u64>| value.filter(|value| range.contains(value));
        match self {
            Self::Policy => {
                let found = POLICIES.iter().find(|(_, name)| *name == text);
                found
                    .map(|(policy, _)| policy_code(*policy))
                    .ok_or("lru, s3-fifo or no-evict")
            }
            Self::Budget => within(parse_size(text).map(per_shard), *SHARD_BYTES.start()..=most_bytes)
                .ok_or("a size like 512MiB or 4GiB that gives each shard 64KiB to 26GiB"),
            Self::MaxRecords if text == "unlimited" => Ok(UNLIMITED),
            Self::MaxRecords => within(text.parse().ok().map(per_shard), 1..=UNLIMITED)
                .ok_or("`unlimited`, or a whole number that is at least the number of shards"),
            Self::MaxValue => {
                within(parse_size(text), 1..=MAX_VALUE_BYTES as u64).ok_or("a size like 16KiB or 8MiB, below 16MiB")
            }
            Self::SessionIdle => {
                within(milliseconds(text), SESSION_IDLE_MS).ok_or("a time like 90s or 10m, from 1s to 168h")
            }
            Self::SessionWindow => within(text.parse().ok(), SESSION_WINDOWS).ok_or("a whole number from 256 to 1024"),
        }
    }
}

/// Values for some or all of the keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Settings([u64; Key::ALL.len()]);

impl Settings {
    /// The length of the encoding.
    pub const BYTES: usize = 8 * Key::ALL.len();

    /// The settings that are part of a shard's replicated state.
    pub fn of_shard(configuration: &Configuration) -> Self {
        Self::default()
            .with(Key::Policy, policy_code(configuration.policy))
            .with(Key::Budget, configuration.budget_bytes)
            .with(Key::MaxRecords, configuration.max_records.unwrap_or(UNLIMITED))
            .with(Key::SessionIdle, configuration.sessions.idle_ms)
    }

    /// The value of a key, if it is set.
    pub fn get(&self, key: Key) -> Option<u64> {
        Some(self.0[key as usize]).filter(|value| *value != 0)
    }

    /// The eviction policy, if it is set.
    pub fn policy(&self) -> Option<Policy> {
        self.get(Key::Policy).and_then(policy).map(|(policy, _)| policy)
    }

    /// The same settings, with `policy` if they have none.
    #[must_use]
    pub fn or_policy(self, policy: Option<Policy>) -> Self {
        self.or(Self::default().with(Key::Policy, policy.map_or(0, policy_code)))
    }

    /// The same settings with `key` set to `value`; 0 unsets it.
    #[must_use]
    pub const fn with(mut self, key: Key, value: u64) -> Self {
        self.0[key as usize] = value;
        self
    }

    /// The same settings, with the values of `fallback` for keys that are not set.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        Self(Key::ALL.map(|key| self.get(key).or(fallback.get(key)).unwrap_or(0)))
    }

    /// The values that at least `quorum` of `all` have in common. `quorum` is more than half of them.
    pub fn common(all: &[Self], quorum: usize) -> Self {
        Self(Key::ALL.map(|key| {
            let values = || all.iter().map(|settings| settings.0[key as usize]);
            let is_common = |value: &u64| values().filter(|other| other == value).count() >= quorum;
            values().find(is_common).unwrap_or(0)
        }))
    }

    /// For the keys that decide what a shard removes, the values among `all` that remove the least.
    pub fn most_lenient(all: &[Self]) -> Self {
        Self(Key::ALL.map(|key| match key {
            Key::MaxValue | Key::SessionWindow => 0,
            // Of the policies, `no-evict` has the highest code.
            _ => all.iter().map(|settings| settings.0[key as usize]).max().unwrap_or(0),
        }))
    }

    /// A shard's configuration with the keys that are set replaced.
    pub fn applied_to(&self, configuration: Configuration) -> Configuration {
        let max_records = self
            .get(Key::MaxRecords)
            .map(|limit| (limit != UNLIMITED).then_some(limit));
        Configuration {
            policy: self.policy().unwrap_or(configuration.policy),
            budget_bytes: self.get(Key::Budget).unwrap_or(configuration.budget_bytes),
            max_records: max_records.unwrap_or(configuration.max_records),
            sessions: SessionLimits {
                idle_ms: self.get(Key::SessionIdle).unwrap_or(configuration.sessions.idle_ms),
                ..configuration.sessions
            },
        }
    }

    /// The limit on the entries of a shard that a split has left with `slots`, if there is one. The shards that a founding shard has
    /// become share its limit by their slots. Keys are not spread quite evenly, so a shard keeps an `applied` limit that is within four
    /// standard deviations of its share: a split has given it that, to avoid evictions.
    pub fn max_records_after_split(&self, founding: u16, slots: Slots, applied: Option<u64>) -> Option<u64> {
        let Some(limit) = self.get(Key::MaxRecords) else {
            return applied;
        };
        let total = u128::from(limit) * u128::from(founding);
        let share = ((total * u128::from(slots.count()) / u128::from(SLOTS)) as u64).clamp(1, limit.max(1));
        let kept = applied.filter(|applied| applied.abs_diff(share) <= 4 * share.isqrt());
        (limit != UNLIMITED).then(|| kept.unwrap_or(share))
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.0.iter().flat_map(|value| value.to_le_bytes()));
    }

    /// Reads what [`Settings::encode`] wrote.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        Self(std::array::from_fn(|place| u64::from_le_bytes(words[place])))
    }
}

fn policy(code: u64) -> Option<(Policy, &'static str)> {
    POLICIES.into_iter().find(|(policy, _)| policy_code(*policy) == code)
}

const fn policy_code(policy: Policy) -> u64 {
    match policy {
        Policy::Lru => 1,
        Policy::S3Fifo => 2,
        Policy::NoEvict => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_displayed_as_they_are_parsed() {
        for (key, text, value) in [
            (Key::Policy, "no-evict", 3),
            (Key::Budget, "4GiB", 1 << 30),
            (Key::MaxRecords, "1000", 250),
            (Key::MaxRecords, "unlimited", u64::MAX),
            (Key::MaxValue, "16KiB", 16_384),
            (Key::MaxValue, "1000B", 1_000),
            (Key::SessionIdle, "90s", 90_000),
            (Key::SessionWindow, "512", 512),
        ] {
            assert_eq!(key.parse(text, 4), Ok(value), "{text}");
            assert_eq!(key.display(value, 4), text);
        }
    }

    #[test]
    fn values_out_of_range_are_refused() {
        for (key, text) in [
            (Key::Policy, "LRU "),
            (Key::Budget, "128KiB"),
            (Key::Budget, "1TiB"),
            (Key::Budget, "1.5GiB"),
            (Key::MaxRecords, "3"),
            (Key::MaxValue, "0"),
            (Key::MaxValue, "16MiB"),
            (Key::SessionIdle, "999ms"),
            (Key::SessionWindow, "255"),
        ] {
            assert!(key.parse(text, 4).is_err(), "{text}");
        }
    }

    #[test]
    fn a_budget_may_be_as_large_as_the_present_shards_can_hold() {
        assert!(Key::Budget.parse("100GiB", 3).is_err());
        let each = Key::Budget.parse_after_splits("100GiB", 3, 4).unwrap();
        assert_eq!(Key::Budget.display(each, 3), "100GiB");
        assert!(Key::Budget.parse_after_splits("105GiB", 3, 4).is_err());
    }

    #[test]
    fn the_halves_of_a_shard_share_its_limit_on_entries() {
        let settings = Settings::default().with(Key::MaxRecords, 20_000);
        let half = Slots::even(0, 8);
        let limits = [None, Some(20_000), Some(10_300), Some(9_700)];
        let limits = limits.map(|applied| settings.max_records_after_split(4, half, applied));
        assert_eq!(limits, [10_000, 10_000, 10_300, 9_700].map(Some));
        let unlimited = Settings::default().with(Key::MaxRecords, UNLIMITED);
        assert_eq!(unlimited.max_records_after_split(4, half, Some(7)), None);
    }

    #[test]
    fn a_budget_that_the_shards_do_not_divide_is_shown_as_it_was_set() {
        let each = Key::Budget.parse("16MiB", 3).unwrap();
        assert_eq!(Key::Budget.display(each, 3), "16MiB");
        assert_eq!(Key::Budget.display(each - 1, 3), "16777212B");
    }

    #[test]
    fn only_values_that_a_quorum_shares_are_common() {
        let usual = Settings::default().with(Key::Policy, 1).with(Key::Budget, 1 << 20);
        let all = [usual.with(Key::Budget, 7), usual, usual];
        assert_eq!(Settings::common(&all, 2), usual);
        assert_eq!(Settings::common(&all, 3), usual.with(Key::Budget, 0));
        assert_eq!(Settings::common(&all[..1], 2), Settings::default());
    }
}
