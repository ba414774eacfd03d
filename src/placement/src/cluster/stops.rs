//! The request that reserves the stop of a node. It travels as the setting `node.ID.stop`, which that node answers itself. It is no record.
//!
//! The value is `release`, or a holder's number and the milliseconds of its reservation, with a space between them.

use std::time::Duration;

/// The longest reservation.
pub const MAX_DURATION: Duration = Duration::from_hours(24);

/// A change of a node's reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Replaces one holder's reservation.
    Reserve {
        /// A random number, so that a command which withdraws leaves the reservations of others.
        holder: u64,
        /// The time from now until it ends. Zero withdraws it.
        duration: Duration,
    },
    /// Ends the reservations of all holders.
    Release,
}

impl Request {
    /// The setting's value.
    #[must_use]
    pub fn value(self) -> String {
        match self {
            Self::Reserve { holder, duration } => format!("{holder} {}", duration.as_millis()),
            Self::Release => "release".to_owned(),
        }
    }

    /// Reads a [value](Self::value). Returns `None` if it is malformed or exceeds [`MAX_DURATION`].
    #[must_use]
    pub fn parse(value: &str) -> Option<Self> {
        if value == "release" {
            return Some(Self::Release);
        }
        let (holder, ms) = value.split_once(' ')?;
        let holder = holder.parse().ok()?;
        let duration = Duration::from_millis(ms.parse().ok()?);
        (duration <= MAX_DURATION).then_some(Self::Reserve { holder, duration })
    }
}

/// The setting's name for a node.
#[must_use]
pub fn setting_name(node: u64) -> String {
    format!("node.{node}.stop")
}

/// The node and the value, if a setting has a [`setting_name`].
#[must_use]
pub fn requested_in<'a>((name, value): (&str, &'a str)) -> Option<(u64, &'a str)> {
    Some((name.strip_prefix("node.")?.strip_suffix(".stop")?.parse().ok()?, value))
}
