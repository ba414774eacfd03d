//! The options that single writes, batches and transactions share.

use generation_client::Op;

use super::params;
use crate::error::ApiError;

/// The options of a write beyond its key and value, from JSON or from a query.
#[derive(Debug, Default)]
pub(super) struct Options {
    pub(super) ttl_ms: Option<u64>,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) keep_ttl: bool,
    pub(super) pin: bool,
    pub(super) previous: bool,
    pub(super) min: Option<i64>,
    pub(super) max: Option<i64>,
}

impl Options {
    /// Whether nothing is set but a time to live.
    pub(super) const fn is_only_ttl(&self) -> bool {
        let is_bounded = self.min.is_some() || self.max.is_some();
        !(self.expires_at_ms.is_some() || self.keep_ttl || self.pin || self.previous || is_bounded)
    }

    pub(super) fn apply(&self, op: Op) -> Result<Op, ApiError> {
        let mut op = match (self.ttl_ms, self.expires_at_ms, self.keep_ttl) {
            (None, None, false) => op,
            (Some(ttl_ms), None, false) => op.ttl(std::time::Duration::from_millis(ttl_ms)),
            (None, Some(at_ms), false) => op.expires_at(params::expiry(at_ms)?),
            (None, None, true) => op.keep_ttl(),
            _ => {
                return Err(ApiError::invalid(
                    "give only one of a time to live, `expires_at_ms` and `keep_ttl`",
                ));
            }
        };
        if self.pin {
            op = op.pinned();
        }
        if self.previous {
            op = op.returning_previous();
        }
        if let Some(min) = self.min {
            op = op.at_least(min);
        }
        if let Some(max) = self.max {
            op = op.at_most(max);
        }
        Ok(op)
    }
}
