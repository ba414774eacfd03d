//! The set of numbered databases that a grant covers.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Invalid;

/// How many databases there are. They are numbered from 0.
pub const DATABASES: u8 = 16;

/// A set of databases, never empty. In a policy it is a list of numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Vec<u64>", into = "Vec<u64>")]
pub struct Databases(u16);

impl Databases {
    /// Whether it holds `database`.
    pub const fn contains(self, database: u8) -> bool {
        database < DATABASES && self.0 >> database & 1 == 1
    }
}

fn checked(number: u64) -> Result<u64, Invalid> {
    if number < DATABASES.into() {
        return Ok(number);
    }
    let last = DATABASES - 1;
    Err(Invalid(format!(
        "there is no database {number}: databases are 0 to {last}"
    )))
}

impl TryFrom<Vec<u64>> for Databases {
    type Error = Invalid;

    fn try_from(numbers: Vec<u64>) -> Result<Self, Invalid> {
        if numbers.is_empty() {
            return Err(Invalid(
                "`databases` is empty: name at least one, or leave it out".to_owned(),
            ));
        }
        let mask = numbers
            .into_iter()
            .try_fold(0, |mask, number| Ok(mask | 1 << checked(number)?));
        mask.map(Self)
    }
}

impl From<Databases> for Vec<u64> {
    fn from(databases: Databases) -> Self {
        let held = (0..DATABASES).filter(|database| databases.contains(*database));
        held.map(u64::from).collect()
    }
}

impl FromStr for Databases {
    type Err = Invalid;

    /// Parses numbers and ranges, such as `0,4-7`.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = || {
            Invalid(format!(
                "{text:?} is not a list of databases: expected numbers or ranges, such as 0,4-7"
            ))
        };
        let number = |text: &str| text.trim().parse().map_err(|_| invalid()).and_then(checked);
        let mut numbers = Vec::new();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let range = number(first)?..=number(last)?;
            if range.is_empty() {
                return Err(invalid());
            }
            numbers.extend(range);
        }
        numbers.try_into()
    }
}

impl fmt::Display for Databases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<String> = Vec::from(*self).iter().map(u64::to_string).collect();
        let plural = if numbers.len() == 1 { "" } else { "s" };
        write!(f, "database{plural} {}", numbers.join(", "))
    }
}
