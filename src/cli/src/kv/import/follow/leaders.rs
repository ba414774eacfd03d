//! Applies the writes of a followed Redis server to the cluster exactly once, despite lost replies and changes of leader.
//!
//! `kv import --follow` groups the source's writes by *lane*, which is one slot of a sharded database or a whole unsharded database. This
//! module sends the writes of a lane to its shard's leader as one atomic [block](generation_commands::procedure::follower).
//!
//! The block also sets the lane's *marker*, a key that holds the replication offset of the last write applied. The leader skips a block
//! whose first write the marker already covers. A block can therefore be resent safely, and is resent until it gets a reply or has failed
//! for `OUTAGE_LIMIT`.
//!
//! The entry points block the calling thread, so another thread must drive the tokio runtime.

use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::{Client, Error};
use generation_commands::procedure::follower::{Block, Progress};
use generation_proto::procedure::ProcedureReply;
use generation_proto::txn::Outcome as Refusal;
use redis::{FromRedisValue, Value};
use tokio::runtime::Handle;

use super::state::Lane;
use super::writes::{Effect, Write};
use super::{OUTAGE_LIMIT, RETRY_PAUSE, cannot_resume};
use crate::{Exit, Failure};

/// The most blocks in flight for one primary of the source.
const WINDOW: usize = 2_048;

/// A key or field that the source deletes counts as expired if its time to live here is at most this many milliseconds.
///
/// The margin is needed because the source's clock may be ahead.
const EXPIRING_MS: i64 = 2_000;

/// One or more writes of one lane, with the name of the lane's marker key.
pub(super) struct Call<'a> {
    pub(super) marker: String,
    pub(super) writes: &'a [Write],
}

/// The outcome of a [`Call`], which is applied completely or not at all.
pub(super) enum Outcome {
    /// The writes were applied. `changes` counts them, without those that only deleted expired keys or fields.
    Applied { changes: u64 },
    /// Nothing was applied, because the lane's marker is already at `offset`, which covers the call's first write.
    Covered { offset: u64 },
    /// Nothing was applied, because the write at `index` failed.
    Failed { index: usize, reason: String },
    /// Nothing was applied, because the block exceeded a limit. The string gives the reason.
    Stopped(String),
}

/// The reason why the leader rolled back a block, when resending the same block would not help.
struct Aborted {
    /// The index within the block of the command that failed, if the cause was one command.
    place: Option<usize>,
    reason: String,
}

/// Sends blocks to the leaders of their shards, and retries them.
#[derive(Clone)]
pub(super) struct Leaders {
    client: Client,
    runtime: Handle,
}

impl Leaders {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            runtime: Handle::current(),
        }
    }

    pub(super) const fn client(&self) -> &Client {
        &self.client
    }

    /// Runs calls of different lanes, and returns the outcome of each.
    pub(super) fn apply(&self, calls: &[Call<'_>]) -> Result<Vec<Outcome>, Failure> {
        let outcomes = stream::iter(calls).map(|call| self.apply_one(call)).buffered(WINDOW);
        self.runtime.block_on(outcomes.try_collect())
    }

    /// Runs a block that has no lasting effect, and returns the replies of its commands. The inner error is the reason why it was aborted.
    pub(super) fn read<T: FromRedisValue>(
        &self,
        lane: Lane,
        fill: impl FnOnce(&mut Block),
    ) -> Result<Result<T, String>, Failure> {
        let mut block = Block::new(lane.database, None);
        fill(&mut block);
        Ok(match self.runtime.block_on(self.send(lane, block))? {
            Ok(value) => Ok(T::from_redis_value(value).map_err(|error| unreadable(&error))?),
            Err(aborted) => Err(aborted.reason),
        })
    }

    async fn apply_one(&self, Call { marker, writes }: &Call<'_>) -> Result<Outcome, Failure> {
        let first = &writes[0];
        let last = &writes[writes.len() - 1];
        let mut block = Block::new(first.lane.database, Some((marker.as_bytes(), first.offset)));
        // The index of each write's first command. A deletion takes two commands, because a `PTTL` first finds out whether the key had
        // expired.
        let mut places = Vec::with_capacity(writes.len());
        let mut count = 0;
        for write in *writes {
            places.push(count);
            count += 1 + usize::from(write.effect == Effect::Deletion);
            match write.effect {
                Effect::Write | Effect::FieldDeletion => block.add(&write.words),
                Effect::Deletion => {
                    block.add(&[b"PTTL", &write.words[1][..]]);
                    block.add(&write.words);
                }
            }
        }
        let expired_fields = self.count_field_expiries(writes).await?;
        block.add(&["SET", marker, &last.offset.to_string()]);
        Ok(match self.send(first.lane, block).await? {
            Ok(Value::Int(offset)) => Outcome::Covered {
                offset: offset.cast_unsigned(),
            },
            Ok(Value::Array(replies)) if replies.len() > count => {
                // A source that no application writes to still deletes expired keys, so those deletions do not count as changes.
                let has_expired = |place: usize| is_expiring(&replies[place]);
                let writes = writes.iter().zip(places);
                let changes = writes.filter(|(write, place)| write.effect != Effect::Deletion || !has_expired(*place));
                Outcome::Applied {
                    changes: (changes.count() - expired_fields) as u64,
                }
            }
            Ok(_) => return Err(unreadable(&"it is not that of a block")),
            Err(Aborted { place: None, reason }) => Outcome::Stopped(reason),
            Err(Aborted {
                place: Some(place),
                reason,
            }) => Outcome::Failed {
                index: places.partition_point(|first| *first <= place) - 1,
                reason,
            },
        })
    }

    /// Counts the writes that delete only expired hash fields.
    ///
    /// The fields' times to live are read in a separate block, because a block with a marker returns only integers. The count only serves
    /// to detect an idle source, so it is skipped, and 0 is returned, if the call also has ordinary writes.
    async fn count_field_expiries(&self, writes: &[Write]) -> Result<usize, Failure> {
        let has = |effect| writes.iter().any(|write| write.effect == effect);
        if has(Effect::Write) || !has(Effect::FieldDeletion) {
            return Ok(0);
        }
        let mut block = Block::new(writes[0].lane.database, None);
        for write in writes.iter().filter(|write| write.effect == Effect::FieldDeletion) {
            let key = &write.words[1];
            let fields = &write.words[2..];
            let count = fields.len().to_string();
            let mut words: Vec<&[u8]> = vec![b"HPTTL", key, b"FIELDS", count.as_bytes()];
            words.extend(fields.iter().map(Vec::as_slice));
            block.add(&words);
        }
        let Ok(Value::Array(replies)) = self.send(writes[0].lane, block).await? else {
            return Ok(0);
        };
        let is_expiry = |reply: &&Value| matches!(reply, Value::Array(ttls) if ttls.iter().all(is_expiring));
        Ok(replies.iter().filter(is_expiry).count())
    }

    async fn send(&self, lane: Lane, mut block: Block) -> Result<Result<Value, Aborted>, Failure> {
        let slot = lane.slot.or_else(|| self.client.placement().home(lane.database));
        let place = (lane.database, slot.unwrap_or_default());
        let mut failing_since = None;
        loop {
            let program = block.program(|| getrandom::u64().unwrap_or(1));
            let sent_at = Instant::now();
            let problem = match self.client.ask_procedure(place, &program).await {
                Ok(body) => {
                    let reply = ProcedureReply::decode(&body).map_err(|error| unreadable(&error))?;
                    match (reply.refusal, block.progress(&reply)) {
                        (_, Progress::Ended(reply)) if !reply.starts_with(b"-TRYAGAIN") => return result_of(reply),
                        (_, Progress::Continues) => continue,
                        (Some(Refusal::OutOfMemory), _) => return Err(no_room(Refusal::OutOfMemory.message())),
                        (refusal, _) => refusal
                            .map_or("its leader does not run them", Refusal::message)
                            .to_owned(),
                    }
                }
                Err(error @ (Error::InDoubt(_) | Error::NotSent(_))) => error.to_string(),
                Err(error) => return Err(error.into()),
            };
            if failing_since.get_or_insert(sent_at).elapsed() >= OUTAGE_LIMIT {
                let message = format!(
                    "cannot apply writes to database {}: {problem}\nSee `generation status`; the same command resumes",
                    lane.database
                );
                return Err(Failure::new(Exit::Unavailable, message));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Whether a time to live is that of a key or a field which is absent, has expired, or is about to.
const fn is_expiring(ttl_ms: &Value) -> bool {
    matches!(ttl_ms, Value::Int(-2 | 0..=EXPIRING_MS))
}

/// Parses the reply to a block. The outer error ends the import, and the inner one concerns only this block.
fn result_of(reply: &[u8]) -> Result<Result<Value, Aborted>, Failure> {
    let Some(error) = reply.strip_prefix(b"-") else {
        return redis::parse_redis_value(reply)
            .map(Ok)
            .map_err(|error| unreadable(&error));
    };
    let error = String::from_utf8_lossy(error.trim_ascii_end());
    let failed = error.strip_prefix("FAILED ").and_then(|rest| rest.split_once(' '));
    let (place, error) = failed.map_or((None, &*error), |(place, error)| (place.parse().ok(), error));
    let reason = match error.split_once(' ').unwrap_or_default() {
        ("OOM", reason) => return Err(no_room(reason)),
        ("NOTFOLLOWED", _) => {
            return Err(cannot_resume(
                "a database of this import is no longer followed, so its keys may have expired",
            ));
        }
        ("ERR", reason) => reason.to_owned(),
        _ => error.to_owned(),
    };
    Ok(Err(Aborted { place, reason }))
}

fn no_room(reason: &str) -> Failure {
    let message = format!(
        "cannot apply writes: {reason}\nNothing is evicted from a followed database. Raise the quota or the memory budget; the same \
         command then resumes"
    );
    Failure::new(Exit::Rejected, message).with_code("out_of_memory")
}

fn unreadable(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(
        Exit::Rejected,
        format!("internal error: cannot read the reply to a block: {error}"),
    )
}
