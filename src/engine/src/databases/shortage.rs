//! Entries that would not fit a shard's part of a quota, and the quotas that would be enough.

use std::fmt;

use super::Database;
use crate::config::{DATABASES, PINNED_SHARE};
use crate::units::size_text;

/// The share that an advised quota leaves for growth.
const SPARE_SHARE: u64 = 8;

/// See the module. It reads as one example, and then what to do about all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    example: Example,
    /// By database; 0: its quota is enough.
    advised_mib: [u32; DATABASES as usize],
}

/// The order prefers the one that needs the largest quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Example {
    least_quota_bytes: u64,
    database: u8,
    shard: u16,
    is_of_pins: bool,
    bytes: u64,
    room_bytes: u64,
}

impl Shortage {
    /// That of a `shard` with one of so many `parts` of a quota, unless it can hold `bytes` of the database, and pin `pinned_bytes`.
    #[must_use]
    pub fn of(
        (shard, parts): (u16, u16),
        (number, database): (u8, &Database),
        bytes: u64,
        pinned_bytes: u64,
    ) -> Option<Self> {
        let part = database.shard_quota_bytes(parts);
        let needed = bytes.max(pinned_bytes.saturating_mul(PINNED_SHARE));
        if part == 0 || needed <= part {
            return None;
        }
        let is_of_pins = needed > bytes;
        let least_quota_bytes = needed.saturating_mul(if database.is_unsharded { 1 } else { parts.into() });
        let advised = least_quota_bytes.saturating_add(least_quota_bytes / SPARE_SHARE);
        let mut advised_mib = [0; DATABASES as usize];
        advised_mib[usize::from(number)] = advised.div_ceil(1 << 20).try_into().unwrap_or(u32::MAX);
        let example = Example {
            least_quota_bytes,
            database: number,
            shard,
            is_of_pins,
            bytes: if is_of_pins { pinned_bytes } else { bytes },
            room_bytes: if is_of_pins { part / PINNED_SHARE } else { part },
        };
        Some(Self { example, advised_mib })
    }

    /// Both together.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            example: self.example.max(other.example),
            advised_mib: std::array::from_fn(|number| self.advised_mib[number].max(other.advised_mib[number])),
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Example { database, shard, .. } = self.example;
        let held = self.example.bytes.div_ceil(1 << 10);
        let room = self.example.room_bytes >> 10;
        let what = if self.example.is_of_pins {
            "pinned entries of "
        } else {
            ""
        };
        let advised = |number: u8| u64::from(self.advised_mib[usize::from(number)]) << 20;
        write!(
            f,
            "shard {shard} would hold {held}KiB of {what}database {database}, and its part of the quota allows {room}KiB: run \
             `generation database set {database} --quota {}`",
            size_text(advised(database))
        )?;
        let others = (0..DATABASES).filter(|number| *number != database && advised(*number) > 0);
        for (place, number) in others.enumerate() {
            let joint = if place == 0 { " and the same with" } else { "," };
            write!(f, "{joint} {} for database {number}", size_text(advised(number)))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::databases::Setting;

    #[test]
    fn it_names_a_quota_for_each_database_that_is_enough_for_its_fullest_shard() {
        let sharded = Database::default().with(Setting::Quota(4 << 20));
        let unsharded = sharded.with(Setting::Unsharded(true));
        let of =
            |shard, database, bytes: u64, pinned: u64| Shortage::of((shard, 4), database, bytes << 20, pinned << 20);
        assert_eq!([of(0, (1, &sharded), 1, 0), of(0, (2, &unsharded), 4, 1)], [None; 2]);
        let all = [
            of(0, (1, &sharded), 2, 0),
            of(1, (1, &sharded), 4, 0),
            of(2, (2, &unsharded), 8, 0),
            of(3, (5, &sharded), 2, 2),
        ];
        assert_eq!(
            all.into_iter().flatten().reduce(Shortage::and).unwrap().to_string(),
            "shard 3 would hold 2048KiB of pinned entries of database 5, and its part of the quota allows 256KiB: run `generation \
             database set 5 --quota 36MiB` and the same with 18MiB for database 1, 9MiB for database 2"
        );
    }
}
