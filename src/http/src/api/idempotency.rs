//! `Idempotency-Key`, built on the shards' replicated state, so that it holds on every node and across a failover.
//!
//! A request first claims its key in the key's home shard, which refuses a different request. Its writes then carry an id, which is a hash of
//! the identity, the key and the writes, and a sequence number. A retry computes the same ones, and gets the receipts of the first attempt.
//! The writes also carry the date of the claim, by which a shard tells whether a receipt that it lacks may have expired.

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_proto::limits::MAX_KEY_LEN as MAX_ENTRY_KEY_LEN;
use generation_proto::txn::{Program, Step, TxnReply};
use generation_proto::{
    Idempotency, Limits, Opcode, Operation, Reply, ReplyMeta, ReplyOptions, Request, RequestOptions, Session,
    ShardSession, Status,
};
use http::{HeaderMap, StatusCode};
use ring::digest::{Context, SHA256, digest};
use tokio::time::Instant;

use super::params::{Param, single};
use crate::binding::Binding;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::pipe::Answer;
use crate::state::Routes;

const MAX_KEY_LEN: usize = 255;

/// Writes that share an id: the smallest `sessions.window` that a cluster can have.
const WRITES_PER_SESSION: u64 = 256;

pub(super) const IDEMPOTENCY_KEY: Param = Param::header(
    "Idempotency-Key",
    "",
    "A unique text of up to 255 ASCII characters, such as a UUID. The same request with the same key is executed once, and repeats its first reply. Another request with that key gets 422.",
);

/// A request with an idempotency key. Every release must compute the same hashes, since a retry may reach any node.
pub(super) struct Keyed {
    owner: u32,
    /// A hash of the identity and the key.
    key: u128,
    /// Of the identity, the key and the writes.
    writes: Context,
    /// Of a batch's reads, with their places.
    reads: Context,
    /// By shard: the writes numbered so far.
    counts: BTreeMap<u16, u64>,
    /// Set once the key is claimed.
    option: Option<Idempotency>,
}

impl Keyed {
    /// `None` for a request without the header.
    pub(super) fn of(headers: &HeaderMap, identity: &str) -> Result<Option<Self>, ApiError> {
        let Some(key) = single(headers, "idempotency-key")? else {
            return Ok(None);
        };
        if key.is_empty() || key.len() > MAX_KEY_LEN {
            let message = format!("Idempotency-Key must have 1 to {MAX_KEY_LEN} characters");
            return Err(ApiError::invalid(message));
        }
        let mut writes = Context::new(&SHA256);
        for part in [identity, key] {
            writes.update(&(part.len() as u64).to_le_bytes());
            writes.update(part.as_bytes());
        }
        Ok(Some(Self {
            owner: u32::from_le_bytes(head(digest(&SHA256, identity.as_bytes()).as_ref())),
            key: session_id(writes.clone()),
            writes,
            reads: Context::new(&SHA256),
            counts: BTreeMap::new(),
            option: None,
        }))
    }

    /// Adds a write to the request's fingerprint. All are added before the key is claimed.
    pub(super) fn add(&mut self, operation: Operation<'_>, options: RequestOptions) {
        self.writes.update(&encoded(0, operation, options));
    }

    /// The same for Redis commands in RESP.
    pub(super) fn add_commands(&mut self, database: u8, commands: &[u8]) {
        // No frame begins with this length.
        self.writes.update(&[0xff, 0xff, 0xff, 0xff, database]);
        self.writes.update(commands);
    }

    /// Adds the read at this place of a batch. Its consistency may differ between attempts.
    pub(super) fn add_read(&mut self, place: usize, operation: Operation<'_>, options: RequestOptions) {
        self.reads
            .update(&encoded(place as u64, operation, linearizable(options)));
    }

    /// Binds the key to this request.
    pub(super) async fn claim(
        &mut self,
        caller: &Caller,
        deadline: Instant,
        routes: &Routes,
        database: u8,
    ) -> Result<(), ApiError> {
        let key = Idempotency {
            owner: self.owner,
            request: u64::from_le_bytes(head(self.whole().finish().as_ref())),
            claimed_at_s: 0,
        };
        let binding = Binding::new(key, &caller.settled_placement(database, deadline).await?, database);
        let home = ShardSession {
            id: self.key,
            shard: routes.founding.shard_of(&self.key.to_le_bytes()),
        };
        let claim = |binding: Binding| {
            let options = RequestOptions {
                idempotency: Some(binding.0),
                ..RequestOptions::default()
            };
            caller.call_until(deadline, Operation::OpenSession(home), options)
        };
        let answer = claim(binding).await?;
        match answer.status() {
            Some(Status::ConditionFailed) if claim(binding.other()).await?.status() == Some(Status::Ok) => {
                Err(Binding::broken())
            }
            Some(Status::ConditionFailed) => Err(ApiError::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "idempotency_key_reused",
                "this Idempotency-Key was sent with a different request: repeat that one exactly, or use a new key",
            )),
            _ => {
                let claimed_at_s = answer.ok()?.reply().body.try_into().map_or(0, u32::from_le_bytes);
                self.option = Some(Idempotency {
                    claimed_at_s,
                    ..binding.0
                });
                Ok(())
            }
        }
    }

    /// Numbers the next write to a shard, once the key is claimed.
    pub(super) fn number(&mut self, shard: u16, options: &mut RequestOptions) {
        let count = self.counts.entry(shard).or_default();
        let mut hash = self.writes.clone();
        hash.update(&(*count / WRITES_PER_SESSION).to_le_bytes());
        let id = session_id(hash);
        let seq = *count % WRITES_PER_SESSION + 1;
        *count += 1;
        options.session = Some(numbered(id, seq));
        options.idempotency = self.option;
    }

    /// Marks the read at this place of a batch for [`read`], once the key is claimed.
    pub(super) fn number_read(&self, place: usize, options: &mut RequestOptions) {
        let mut hash = self.whole();
        hash.update(&(place as u64).to_le_bytes());
        *options = RequestOptions {
            session: Some(numbered(session_id(hash), 1)),
            idempotency: self.option,
            ..linearizable(*options)
        };
    }

    fn whole(&self) -> Context {
        let mut hash = self.writes.clone();
        hash.update(self.reads.clone().finish().as_ref());
        hash
    }
}

/// Reads a key through the log, so that the read leaves a receipt. The answer is that of a `Get`.
pub(super) async fn read(
    caller: &Caller,
    deadline: Instant,
    key: &[u8],
    options: RequestOptions,
) -> Result<Answer, ApiError> {
    let then = &[Step::get(key)];
    let mut buffer = BytesMut::new();
    let program = Program {
        then,
        ..Program::default()
    };
    // The node applies its own limit.
    let limits = Limits {
        max_key_len: MAX_ENTRY_KEY_LEN,
        ..Limits::default()
    };
    let txn = program
        .build(&limits, &mut buffer)
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    let answer = caller.call_until(deadline, Operation::Txn(txn), options).await?.ok()?;
    let reply = answer.reply();
    let results = TxnReply::decode(reply.body)?;
    let Some(result) = results.results.first().filter(|_| !results.values_omitted) else {
        let message = "the value was too long to keep for a repetition; get this key separately";
        return Err(ApiError::new(StatusCode::GONE, "previous_value_lost", message));
    };
    Ok(Answer::of(&Reply {
        opcode: Opcode::Get.code(),
        meta: ReplyMeta {
            status: result.outcome.status().code(),
            version: result.version,
            ..reply.meta
        },
        options: ReplyOptions {
            expires_at_ms: Some(result.expires_at_ms).filter(|at_ms| *at_ms != 0),
            ..ReplyOptions::default()
        },
        body: result.value.unwrap_or_default(),
        ..reply
    }))
}

fn encoded(id: u64, operation: Operation<'_>, options: RequestOptions) -> BytesMut {
    let mut encoded = BytesMut::new();
    Request { id, options, operation }.encode(&mut encoded);
    encoded
}

fn linearizable(options: RequestOptions) -> RequestOptions {
    RequestOptions {
        consistency: generation_proto::Consistency::Linearizable,
        ..options
    }
}

const fn numbered(id: u128, seq: u64) -> Session {
    Session {
        id,
        seq,
        first_unacked: 1,
    }
}

fn session_id(hash: Context) -> u128 {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&ShardSession::KEY_PREFIX.to_be_bytes());
    id[4..].copy_from_slice(&hash.finish().as_ref()[..12]);
    u128::from_be_bytes(id)
}

fn head<const N: usize>(hash: &[u8]) -> [u8; N] {
    *hash.first_chunk().expect("invariant: SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyed(name: &str, key: &str, delta: i64) -> Keyed {
        let headers = HeaderMap::from_iter([("idempotency-key".parse().unwrap(), key.parse().unwrap())]);
        let mut keyed = Keyed::of(&headers, name).unwrap().unwrap();
        keyed.add(Operation::Incr { key: b"n", delta }, RequestOptions::default());
        keyed
    }

    fn next(keyed: &mut Keyed) -> Session {
        let mut options = RequestOptions::default();
        keyed.number(3, &mut options);
        options.session.unwrap()
    }

    #[test]
    fn identity_key_and_request_all_choose_the_id_as_in_every_release() {
        let id = next(&mut keyed("ab", "c", 1)).id;
        assert_eq!(id, 0x4944_454d_f5e1_8c0d_7710_8309_1208_adab);
        for mut other in [keyed("a", "bc", 1), keyed("ab", "d", 1), keyed("ab", "c", 2)] {
            assert_ne!(next(&mut other).id, id);
        }
    }

    #[test]
    fn a_long_batch_stays_within_the_smallest_window() {
        let mut keyed = keyed("a", "b", 1);
        let numbers: Vec<Session> = (0..=WRITES_PER_SESSION).map(|_| next(&mut keyed)).collect();
        assert_eq!((numbers[255].id, numbers[255].seq), (numbers[0].id, 256));
        assert!(numbers[256].id != numbers[0].id && numbers[256].seq == 1);
    }
}
