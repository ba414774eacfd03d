//! `get` and `put` of a string that no frame holds. Both begin after the usual request was refused, so short values pay nothing.
//!
//! Every such put is [staged](super::staging). An upload straight to the key would take no condition and no relative expiry, and its reply
//! has the version of its last log entry, which is not the key's.

use std::time::Duration;

use generation_proto::collection::{Item, Resume};
use generation_proto::limits::{DEFAULT_MAX_VALUE_LEN, MAX_LONG_VALUE_LEN};
use generation_proto::txn::Expiry;

use super::collection::LoadCollection;
use super::staging::{self, Staging};
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{Entry, GetReply, SwapReply};
use crate::core::transaction::{Condition, Op};
use crate::front::handle::Client;
use crate::front::requests::pieces::{self, ATTEMPTS, is_too_long};

/// Reads a string of any length from its leader. The timeout applies to each piece.
pub(crate) async fn get(client: &Client, key: &[u8], timeout: Option<Duration>) -> Result<GetReply, Error> {
    let name = (client.database, key);
    let start = Resume {
        version: 0,
        skip: u64::MAX,
    };
    for _ in 0..ATTEMPTS {
        let read = pieces::read(
            &client.inner,
            name,
            (start, false),
            (Some(&Consistency::Linearizable), timeout),
        );
        if let Some((answer, value)) = read.await? {
            let entry = Entry {
                value,
                version: answer.meta.version,
                expires_at_ms: answer.expires_at_ms,
            };
            return Ok(GetReply {
                entry: Some(entry),
                meta: answer.meta,
            });
        }
        // The reply for an absent key has metadata too.
        match client.inner.get_latest(name, timeout).await {
            Err(error) if is_too_long(&error) => {}
            result => return result,
        }
    }
    Err(NotSent::Conflict { attempts: ATTEMPTS }.into())
}

/// Whether a put that was refused may succeed in pieces. A transaction that exceeds a frame is an invalid argument.
pub(super) fn needs_pieces(value: &[u8], refusal: &Error) -> bool {
    value.len() > DEFAULT_MAX_VALUE_LEN
        && (is_too_long(refusal)
            || matches!(
                refusal,
                Error::Rejected(Rejected::ValueTooLarge { .. } | Rejected::InvalidArgument(_))
            ))
}

/// Writes `value` with the key and the options of `op`, which has met `refusal`. A write that depends on the previous entry begins again
/// if that has changed.
pub(crate) async fn put(
    client: &Client,
    op: &Op,
    value: &[u8],
    refusal: Error,
    timeout: Option<Duration>,
) -> Result<SwapReply, Error> {
    let too_large = |limit| {
        Err(Rejected::ValueTooLarge {
            len: value.len(),
            limit,
        }
        .into())
    };
    if value.len() > MAX_LONG_VALUE_LEN {
        return too_large(MAX_LONG_VALUE_LEN);
    }
    if op.pin && !matches!(op.expiry, Some(Expiry::After(_) | Expiry::At(_))) {
        return Err(refusal);
    }
    let items: [Item<'_>; 1] = [(&[], value, None)];
    let key = op.key();
    let needs_previous = op.returns_previous() || op.expiry == Some(Expiry::Keep);
    for _ in 0..ATTEMPTS {
        let (entry, now_ms) = staging::check(client, key, &op.conditions, timeout).await?;
        let mut previous = None;
        if op.returns_previous() && entry.found {
            previous = Box::pin(get(client, key, timeout)).await?.into_value();
        }
        let (expiry, is_pinned) = match op.expiry {
            Some(Expiry::Keep) => (entry.expires_at_ms.map(Expiry::At), entry.pinned),
            expiry => (expiry, op.pin),
        };
        let mut conditions = op.conditions.clone();
        conditions.extend(needs_previous.then_some(Condition::version(entry.version)));
        let staging = Staging::new(client, key, now_ms);
        let upload = LoadCollection::of_string(&staging.client, &staging.key, is_pinned)
            .expires_at(staging.expires_at)
            .timeout(client.inner.allowed(timeout));
        match upload.send_part(0, &items).await {
            // In both cases the cluster stores no long values. In the second, this one still fits a frame.
            Err(Error::Rejected(Rejected::ValueTooLarge { limit, .. })) => return too_large(limit),
            Err(Error::Rejected(Rejected::InvalidArgument(_))) => return Err(refusal),
            // Only the staging key may have been written.
            uploaded => uploaded.map_err(Error::without_effect)?,
        };
        match staging.commit(&conditions, expiry, timeout).await {
            Err(Error::Rejected(Rejected::ConditionFailed { .. })) if needs_previous => {}
            result => {
                return result.map(|write| SwapReply {
                    previous,
                    previous_version: entry.version,
                    write,
                });
            }
        }
    }
    Err(NotSent::Conflict { attempts: ATTEMPTS }.into())
}
