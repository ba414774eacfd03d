//! The options with which `kv keys` and `kv entries` list a range in order.

use std::ffi::OsString;

use generation_client::OrderedScan;

use super::{KeyOptions, Prefix};
use crate::Failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Direction {
    Asc,
    Desc,
}

/// The order and the range of a listing.
#[derive(Debug, clap::Args)]
pub(super) struct Order {
    /// List in the order of the keys' bytes. The database must be ordered: see `database set --ordered`.
    #[arg(long = "order", value_name = "DIRECTION")]
    direction: Option<Direction>,
    /// Only this key and greater ones, in order.
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// Only keys that are smaller than this one, in order.
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,
    /// Continue an ordered listing whose last key was this one.
    #[arg(long, value_name = "KEY")]
    after: Option<OsString>,
    #[command(flatten)]
    keys: KeyOptions,
}

/// The decoded [`Order`].
pub(super) struct Range {
    is_descending: bool,
    start: Vec<u8>,
    end: Vec<u8>,
    after: Vec<u8>,
}

impl Order {
    /// The bytes of the listing's prefix, which is encoded like its other keys.
    pub(super) fn prefix(&self, prefix: &Prefix) -> Result<Vec<u8>, Failure> {
        self.keys.key(&prefix.prefix)
    }

    /// The range, if any option asks for an order.
    pub(super) fn range(&self) -> Result<Option<Range>, Failure> {
        let key = |key: &Option<OsString>| key.as_ref().map_or(Ok(Vec::new()), |key| self.keys.key(key));
        let range = Range {
            is_descending: self.direction == Some(Direction::Desc),
            start: key(&self.start)?,
            end: key(&self.end)?,
            after: key(&self.after)?,
        };
        let is_asked = self.direction.is_some() || self.start.is_some() || self.end.is_some() || self.after.is_some();
        Ok(is_asked.then_some(range))
    }
}

impl Range {
    /// Restricts a scan to this range.
    pub(super) fn of(self, scan: OrderedScan) -> OrderedScan {
        let scan = scan.start(self.start).end(self.end).after(self.after);
        if self.is_descending { scan.descending() } else { scan }
    }
}
