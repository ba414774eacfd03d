//! Writes that apply only while their key holds what is expected: fills, and the renewals and removals of placeholders.
//!
//! Those of one batch are sent together first, as one `MultiTxn` for each leader. A write to which that gives no final answer is sent alone.
//! This covers a node of protocol 1.15, a request that is refused whole for one of its keys, a value that needs pieces, and a failover.
//!
//! # Invariants
//! - A write has the same condition in both forms. So it may be repeated, also after a doubt.

use std::time::Duration;

use bytes::Bytes;
use generation_proto::txn::{Action, Expiry, Relation, Step, Test};
use tokio::time::Instant;

use super::store::{Encoded, Store, with_ttl};
use super::stored;
use crate::core::error::{Error, Rejected};
use crate::core::reply::WriteReply;
use crate::front::handle::Client;
use crate::front::locks::lease::is_transient;
use crate::front::operations::multi::write_steps;
use crate::front::requests::options::ttl_ms;
use crate::front::state::outages::Access;

/// What has become of a write that was to be sent with others.
pub(super) enum Progress {
    Ended(Result<WriteReply, Error>),
    /// It has to be sent alone, with this timeout.
    Alone(Duration),
}

/// Sends writes by multi-key requests, if they [may share those](Store::may_batch).
pub(super) async fn send_together(store: &Store, steps: Vec<Step<'_>>, timeout: Duration) -> Vec<Progress> {
    if !store.may_batch(steps.len()) {
        return steps.iter().map(|_| Progress::Alone(timeout)).collect();
    }
    let deadline = Instant::now() + timeout;
    // Boxed, so that it does not make the future of every load larger.
    let results = Box::pin(write_steps(&store.plain, &steps, timeout)).await;
    let left = deadline.saturating_duration_since(Instant::now());
    let progress = |result| match &result {
        Ok(_)
        | Err(Error::Rejected(Rejected::ConditionFailed { .. } | Rejected::WrongType | Rejected::OutOfMemory)) => {
            Progress::Ended(result)
        }
        Err(error) if !is_transient(error) => Progress::Alone(timeout),
        Err(_) if left.is_zero() => Progress::Ended(result),
        Err(_) => Progress::Alone(left),
    };
    results.into_iter().map(progress).collect()
}

/// What a fill requires its key to hold.
#[derive(Clone, Copy)]
pub(super) enum Expected<'v> {
    Value(&'v [u8]),
    Version(u64),
}

/// The write of a loaded value.
pub(super) struct Fill<'a> {
    key: &'a [u8],
    /// The value in its stored form.
    value: Bytes,
    ttl: Option<Duration>,
    expected: Expected<'a>,
}

impl<'a> Fill<'a> {
    pub(super) fn new(key: &'a [u8], (encoded, ttl): Encoded, expected: Expected<'a>) -> Self {
        let value = stored::escape(encoded);
        Self {
            key,
            value,
            ttl,
            expected,
        }
    }

    /// Its form for [`send_together`].
    pub(super) fn step(&self) -> Step<'_> {
        let put = Action::Put {
            value: &self.value,
            expiry: self.ttl.map_or(Expiry::Never, |ttl| Expiry::After(ttl_ms(ttl))),
            pin: false,
        };
        Step::new(self.key, put).when(match self.expected {
            Expected::Value(placeholder) => Test::Value(Relation::Equal, placeholder),
            Expected::Version(version) => Test::Version(Relation::Equal, version),
        })
    }

    /// Sends it as a request of its own.
    pub(super) async fn send_alone(&self, store: &Store, timeout: Duration) -> Result<WriteReply, Error> {
        store.catch_up_for_load(self.key).await?;
        let send = |client, timeout| {
            let put = Client::put(client, self.key, self.value.clone());
            let put = with_ttl(put.timeout(timeout), self.ttl);
            match self.expected {
                Expected::Value(placeholder) => put.if_value(placeholder).into_future(),
                Expected::Version(version) => put.if_version(version).into_future(),
            }
        };
        let write = store.repeatable(timeout, send);
        store.guarded(self.key, Access::Write, write).await
    }
}
