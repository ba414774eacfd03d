//! `Idempotency-Key`, built on the shards' replicated sessions, so that it holds on every node and across a failover.
//!
//! The session's id is a hash of the identity, the idempotency key and the writes of the request. A retry opens the same session, which keeps
//! its replies, and repeats the same sequence numbers. A different request is a different session, even under the same key: a shard cannot
//! see what the key was used for in other shards, so reuse cannot be refused reliably, and this way it never swallows a write.

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_proto::{Operation, Request, RequestOptions, Session, ShardSession};
use http::HeaderMap;
use ring::digest::{Context, SHA256};
use tokio::time::Instant;

use super::params::{Param, single};
use crate::caller::Caller;
use crate::error::ApiError;

const MAX_KEY_LEN: usize = 255;

/// Writes that share a session: the smallest `sessions.window` that a cluster can have.
const WRITES_PER_SESSION: u64 = 256;

pub(super) const IDEMPOTENCY_KEY: Param = Param::header(
    "Idempotency-Key",
    "",
    "A unique text of up to 255 ASCII characters, such as a UUID. The same request with the same key is executed once, and repeats its first result.",
);

/// Numbers the writes of one request. Every release must compute the same ids, since a retry may reach any node.
pub(super) struct Sessions {
    hash: Context,
    /// By shard: the writes numbered so far.
    counts: BTreeMap<u16, u64>,
}

impl Sessions {
    /// `None` for a request without the header.
    pub(super) fn of(headers: &HeaderMap, identity: &str) -> Result<Option<Self>, ApiError> {
        let Some(key) = single(headers, "idempotency-key")? else {
            return Ok(None);
        };
        if key.is_empty() || key.len() > MAX_KEY_LEN {
            let message = format!("Idempotency-Key must have 1 to {MAX_KEY_LEN} characters");
            return Err(ApiError::invalid(message));
        }
        let mut hash = Context::new(&SHA256);
        for part in [identity, key] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part.as_bytes());
        }
        let counts = BTreeMap::new();
        Ok(Some(Self { hash, counts }))
    }

    /// Adds a write to the request's fingerprint. All are added before the first is numbered.
    pub(super) fn add(&mut self, operation: Operation<'_>, options: RequestOptions) {
        let mut encoded = BytesMut::new();
        Request {
            id: 0,
            options,
            operation,
        }
        .encode(&mut encoded);
        self.hash.update(&encoded);
    }

    /// The session and sequence number of the next write to a shard.
    pub(super) fn number(&mut self, shard: u16) -> Session {
        let count = self.counts.entry(shard).or_default();
        let mut hash = self.hash.clone();
        hash.update(&(*count / WRITES_PER_SESSION).to_le_bytes());
        let mut id = [0; 16];
        id[..4].copy_from_slice(&ShardSession::LOW_PRIORITY.to_be_bytes());
        id[4..].copy_from_slice(&hash.finish().as_ref()[..12]);
        let seq = *count % WRITES_PER_SESSION + 1;
        *count += 1;
        Session {
            id: u128::from_be_bytes(id),
            seq,
            first_unacked: 1,
        }
    }
}

/// Opens a session, or renews it if it is open.
pub(super) async fn open(caller: &Caller, deadline: Instant, session: ShardSession) -> Result<(), ApiError> {
    let opened = caller.call_until(deadline, Operation::OpenSession(session), RequestOptions::default());
    opened.await?.ok().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions(name: &str, key: &str, delta: i64) -> Sessions {
        let headers = HeaderMap::from_iter([("idempotency-key".parse().unwrap(), key.parse().unwrap())]);
        let mut sessions = Sessions::of(&headers, name).unwrap().unwrap();
        sessions.add(Operation::Incr { key: b"n", delta }, RequestOptions::default());
        sessions
    }

    #[test]
    fn identity_key_and_request_all_choose_the_session() {
        let id = sessions("ab", "c", 1).number(0).id;
        assert_eq!(sessions("ab", "c", 1).number(0).id, id);
        assert!(ShardSession { id, shard: 0 }.is_low_priority());
        for mut other in [sessions("a", "bc", 1), sessions("ab", "d", 1), sessions("ab", "c", 2)] {
            assert_ne!(other.number(0).id, id);
        }
    }

    #[test]
    fn a_long_batch_stays_within_the_smallest_window() {
        let mut sessions = sessions("a", "b", 1);
        let numbers: Vec<Session> = (0..=WRITES_PER_SESSION).map(|_| sessions.number(3)).collect();
        assert_eq!((numbers[255].id, numbers[255].seq), (numbers[0].id, 256));
        assert!(numbers[256].id != numbers[0].id && numbers[256].seq == 1);
    }
}
