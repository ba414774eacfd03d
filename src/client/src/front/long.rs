//! `get` and `put` of a string that no frame holds. Both begin after the usual request was refused, so short values pay nothing.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use generation_proto::collection::{Kind, Resume};
use generation_proto::limits::{DEFAULT_MAX_VALUE_LEN, MAX_LONG_VALUE_LEN};
use generation_proto::txn::Expiry;

use super::collection::LoadCollection;
use super::handle::Client;
use super::pieces::{self, ATTEMPTS, is_too_long};
use super::staging::{self, Staging};
use crate::core::collection::CollectionItem;
use crate::core::consistency::Consistency;
use crate::core::error::{Error, NotSent, Rejected};
use crate::core::reply::{Entry, GetReply, SwapReply, WriteReply};
use crate::core::transaction::{Condition, Op};

/// Reads a string of any length from its leader. The timeout applies to each piece.
pub(super) async fn get(client: &Client, key: &[u8], timeout: Option<Duration>) -> Result<GetReply, Error> {
    let (name, start) = (
        (client.database, key),
        Resume {
            version: 0,
            skip: u64::MAX,
        },
    );
    for _ in 0..ATTEMPTS {
        let read = pieces::read(
            &client.inner,
            name,
            (start, false),
            (&Consistency::Linearizable, timeout),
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

/// The put of a long string.
pub(super) struct LongPut<'a> {
    client: &'a Client,
    /// The key and the options.
    op: &'a Op,
    items: [CollectionItem; 1],
    timeout: Option<Duration>,
}

impl<'a> LongPut<'a> {
    pub(super) fn new(
        client: &'a Client,
        op: &'a Op,
        value: &[u8],
        timeout: Option<Duration>,
    ) -> Result<Self, Rejected> {
        if value.len() > MAX_LONG_VALUE_LEN {
            return Err(Rejected::ValueTooLarge {
                len: value.len(),
                limit: MAX_LONG_VALUE_LEN,
            });
        }
        if op.pin && !matches!(op.expiry, Some(Expiry::After(_) | Expiry::At(_))) {
            return Err(Rejected::InvalidArgument(
                "a pinned entry needs an expiry: set `ttl` or `expires_at`".to_owned(),
            ));
        }
        let items = [CollectionItem::new(Bytes::new(), Bytes::copy_from_slice(value))];
        Ok(Self {
            client,
            op,
            items,
            timeout,
        })
    }

    pub(super) async fn send(self) -> Result<SwapReply, Error> {
        let result = if self.op.conditions.is_empty() && !self.needs_previous() {
            let reply = |write| SwapReply {
                previous: None,
                previous_version: 0,
                write,
            };
            Box::pin(self.replace()).await.map(reply)
        } else {
            Box::pin(self.stage()).await
        };
        result.map_err(|error| match error {
            // The refusal counts the item's header too.
            Error::Rejected(Rejected::ValueTooLarge { limit, .. }) => Rejected::ValueTooLarge {
                len: self.items[0].value.len(),
                limit,
            }
            .into(),
            other => other,
        })
    }

    fn needs_previous(&self) -> bool {
        self.op.returns_previous() || self.op.expiry == Some(Expiry::Keep)
    }

    fn upload<'k>(&'k self, client: &'k Client, key: &'k [u8], is_pinned: bool) -> LoadCollection<'k, &'k [u8]> {
        LoadCollection::new(client, key, Kind::List, &self.items)
            .string(is_pinned)
            .timeout(client.inner.allowed(self.timeout))
    }

    /// Writes straight to the key.
    async fn replace(&self) -> Result<WriteReply, Error> {
        let upload = self.upload(self.client, self.op.key(), self.op.pin);
        let at_ms = match self.op.expiry {
            Some(Expiry::At(at_ms)) => at_ms,
            Some(Expiry::After(ttl_ms)) => {
                let (_, now_ms) = staging::check(self.client, self.op.key(), &[], self.timeout).await?;
                now_ms.saturating_add(ttl_ms)
            }
            _ => return upload.await,
        };
        upload.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms)).await
    }

    /// Writes through a staging key. A write that depends on the previous entry begins again if that has changed.
    async fn stage(&self) -> Result<SwapReply, Error> {
        let (client, op, key) = (self.client, self.op, self.op.key());
        for _ in 0..ATTEMPTS {
            let (entry, now_ms) = staging::check(client, key, &op.conditions, self.timeout).await?;
            let mut previous = None;
            if op.returns_previous() && entry.found {
                previous = get(client, key, self.timeout).await?.into_value();
            }
            let (expiry, is_pinned) = match op.expiry {
                Some(Expiry::Keep) => (entry.expires_at_ms.map(Expiry::At), entry.pinned),
                expiry => (expiry, op.pin),
            };
            let mut conditions = op.conditions.clone();
            conditions.extend(self.needs_previous().then_some(Condition::version(entry.version)));
            let staging = Staging::new(client, key, now_ms);
            self.upload(&staging.client, &staging.key, is_pinned)
                .expires_at(staging.expires_at)
                .await?;
            match staging.commit(&conditions, expiry, self.timeout).await {
                Err(Error::Rejected(Rejected::ConditionFailed { .. })) if self.needs_previous() => {}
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
}
