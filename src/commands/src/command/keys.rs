//! Which arguments of a command are keys, and what it needs of each.

use std::ops::Range;

use crate::collections::geo::search;
use crate::collections::stream::read::Reading;
use crate::collections::{Access, sort};
use crate::parser::Args;
use crate::word::integer;

/// What a command needs of its keys, or where it runs if that says it all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    Read,
    /// Its steps may need more.
    Write,
    /// To read and write them.
    Update,
    /// To write the first, and read the others.
    Store,
    /// To read and write the first, and read the others.
    Merge,
    /// To read the first, and write the second.
    Copy,
    /// To read and write the first, and write the second.
    Move,
    Script,
    Constant,
    Server,
}

impl Permission {
    pub(super) const fn of_key(self, is_first: bool) -> Access {
        match (self, is_first) {
            (Self::Read | Self::Server, _) | (Self::Store | Self::Merge, false) | (Self::Copy, true) => Access::Read,
            (Self::Write, _) | (Self::Store, true) | (Self::Copy | Self::Move, false) => Access::Write,
            _ => Access::Update,
        }
    }
}

/// Which arguments are keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// No argument.
    None,
    /// The first argument.
    First,
    /// The first argument, in two databases.
    FirstTwice,
    /// The first two arguments.
    Two,
    /// All arguments.
    All,
    /// Each is followed by its value.
    Pairs,
    /// Their number is the second argument.
    Counted,
    /// Their number is the first argument.
    CountedFirst,
    /// The first argument, and as many more as the second says.
    FirstAndCounted,
    /// Their number is the first argument, and each is followed by its value.
    CountedPairs,
    /// The first argument, and the one that `SORT` stores in.
    FirstAndSorted,
    /// The first argument, and the one that `GEORADIUS` stores in.
    FirstAndNearby,
    /// The argument after a subcommand.
    Second,
    /// All but the first argument.
    FromSecond,
    /// All but the last argument.
    AllButLast,
    /// Half of what follows `STREAMS`.
    Streams,
}

impl Keys {
    /// Whether their positions depend on other arguments.
    pub(super) const fn are_movable(self) -> bool {
        matches!(
            self,
            Self::Counted
                | Self::CountedFirst
                | Self::CountedPairs
                | Self::FirstAndCounted
                | Self::FirstAndSorted
                | Self::FirstAndNearby
                | Self::Streams
        )
    }

    /// Their positions. A command with an invalid number of keys has none.
    #[inline]
    pub(super) fn positions(self, args: Args<'_>) -> Positions {
        if self == Self::First {
            return Positions {
                has_first: true,
                others: 0..0,
                step: 1,
            };
        }
        self.find_positions(args)
    }

    /// As [`Keys::positions`], with a key once for each of its databases.
    #[inline]
    pub(super) fn used_positions(self, args: Args<'_>) -> Positions {
        let mut positions = self.positions(args);
        positions.has_first |= self == Self::FirstTwice;
        positions
    }

    fn find_positions(self, args: Args<'_>) -> Positions {
        let counted = |at: usize| -> Range<usize> {
            let count = integer(args.at(at)).ok().and_then(|count| usize::try_from(count).ok());
            at + 1..at + 1 + count.filter(|count| *count < args.len() - at).unwrap_or(0)
        };
        let first_and = |other: Option<usize>| other.map_or((1..2, 1), |other| (1..other + 1, other - 1));
        let (others, step) = match self {
            Self::None => (0..0, 1),
            Self::First | Self::FirstTwice => (1..2, 1),
            Self::Two => (1..3, 1),
            Self::All => (1..args.len(), 1),
            Self::Pairs => (1..args.len(), 2),
            Self::Counted | Self::FirstAndCounted => (counted(2), 1),
            Self::CountedFirst => (counted(1), 1),
            Self::CountedPairs => (
                Some(2..2 + 2 * counted(1).len())
                    .filter(|pairs| pairs.end <= args.len())
                    .unwrap_or(0..0),
                2,
            ),
            Self::FirstAndSorted => first_and(sort::destination(args)),
            Self::FirstAndNearby => first_and(search::destination(args)),
            Self::Second => (2..args.len().min(3), 1),
            Self::FromSecond => (2..args.len(), 1),
            Self::AllButLast => (1..args.len() - 1, 1),
            Self::Streams => (Reading::new(args).map_or(0..0, |reading| reading.keys), 1),
        };
        Positions {
            has_first: self == Self::FirstAndCounted && !others.is_empty(),
            others,
            step,
        }
    }
}

/// The positions of a command's keys.
pub(super) struct Positions {
    /// The first argument comes before the others.
    has_first: bool,
    others: Range<usize>,
    step: usize,
}

impl Iterator for Positions {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if std::mem::take(&mut self.has_first) {
            return Some(1);
        }
        let next = Some(self.others.start).filter(|next| *next < self.others.end)?;
        self.others.start += self.step;
        Some(next)
    }
}
