//! Runs the applying script (`listener.lua`) through the cluster's Redis listeners.
//!
//! It starts with the node of `--via`, learns the others from it, and turns to the next when one fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use redis::{FromRedisValue, RedisError, RedisResult, Value};

use super::writes::Write;
use super::{OUTAGE_LIMIT, RETRY_PAUSE, cannot_resume};
use crate::kv::remote::{Address, Link, Server};
use crate::{Exit, Failure};

const SCRIPT: &str = include_str!("listener.lua");

/// One run of the script.
pub(super) struct Call<'a> {
    pub(super) marker: String,
    /// Of one lane, and at least one.
    pub(super) writes: &'a [Write],
}

/// What became of a [`Call`].
pub(super) enum Outcome {
    Ran {
        /// The writes that were applied now, and changed something.
        changes: u64,
        /// The index of the write at which it stopped, and the error.
        failure: Option<(usize, String)>,
    },
    /// It exceeded a limit of scripts, and changed nothing.
    Stopped(String),
}

/// See the module.
pub(super) struct Listener {
    via: Server,
    /// The nodes that are known, beginning with that of `--via`. Siblings share them, because that node may be gone when one first connects.
    addresses: Arc<Mutex<Vec<Address>>>,
    /// How often it has turned to the next of them.
    turns: usize,
    /// With the script's digest.
    connection: Option<(Link, String)>,
}

impl Listener {
    pub(super) fn new(via: Server) -> Self {
        Self {
            addresses: Arc::new(Mutex::new(vec![via.address.clone()])),
            turns: 0,
            via,
            connection: None,
        }
    }

    /// Another one for the same nodes, with a connection of its own.
    pub(super) fn sibling(&self) -> Self {
        Self {
            via: self.via.clone(),
            addresses: Arc::clone(&self.addresses),
            turns: 0,
            connection: None,
        }
    }

    fn addresses(&self) -> MutexGuard<'_, Vec<Address>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails unless the listener can be used, and sees a key that was written to the cluster. It blocks.
    pub(super) fn check(self, database: u8, key: &str) -> Result<(), Failure> {
        let mut link = self.via.connect(&self.via.address, 0)?;
        link.ask::<()>(&["SELECT", &database.to_string()])?;
        // A script reads at the leader, whatever the database's setting for reads.
        if link.ask(&["EVAL", "return redis.call('EXISTS', KEYS[1])", "1", key])? {
            return self.connect().map(drop).map_err(|mut failure| {
                if failure.message.contains("shebang") {
                    failure.message += "; every node must run this release";
                }
                failure
            });
        }
        Err(Failure::usage(
            "--via is not a Redis listener of the cluster that the configuration names",
        ))
    }

    fn connect(&self) -> Result<(Link, String), Failure> {
        let known = self.addresses().clone();
        let mut link = self.via.connect(&known[self.turns % known.len()], 0)?;
        let digest = link.ask(&["SCRIPT", "LOAD", SCRIPT])?;
        let others: Vec<BTreeMap<String, String>> = link.ask(&["SENTINEL", "SENTINELS", "db0"]).unwrap_or_default();
        let mut known = self.addresses();
        for mut other in others {
            let address = other
                .remove("ip")
                .zip(other.get("port").and_then(|port| port.parse().ok()));
            let address = address.filter(|address| !known.contains(address));
            known.extend(address);
        }
        Ok((link, digest))
    }

    /// Runs calls of different lanes, and all of them again until each has an outcome. It blocks.
    pub(super) fn run(&mut self, calls: &[Call<'_>]) -> Result<Vec<Outcome>, Failure> {
        self.persist(|link, digest| {
            let (mut pipeline, mut selected) = (redis::pipe(), None);
            for call in calls {
                let database = call.writes[0].lane.database;
                if selected.replace(database) != Some(database) {
                    pipeline.cmd("SELECT").arg(database);
                }
                pipeline.cmd("EVALSHA").arg(digest).arg(1).arg(&call.marker);
                for write in call.writes {
                    pipeline
                        .arg(write.offset)
                        .arg(&[write.effect as u8][..])
                        .arg(write.words.len());
                    for word in &write.words {
                        pipeline.arg(&word[..]);
                    }
                }
            }
            let replies = link.ask_all::<Value>("applying writes", &mut pipeline)?;
            let replies = replies.into_iter().filter(|reply| !matches!(reply, Ok(Value::Okay)));
            replies
                .map(|reply| outcome(reply).map_err(|error| failure(link, &error)))
                .collect()
        })
    }

    /// Runs a script that leaves no write behind, in the slot of `key`. It sees expired keys too. The inner error is its own. It blocks.
    pub(super) fn evaluate<T: FromRedisValue>(
        &mut self,
        (database, key): (u8, &[u8]),
        script: &str,
        arguments: &[&[u8]],
    ) -> Result<Result<T, String>, Failure> {
        let mut pipeline = redis::pipe();
        pipeline.cmd("SELECT").arg(database);
        pipeline
            .cmd("EVAL")
            .arg(format!("#!lua flags=follower\n{script}"))
            .arg(1)
            .arg(key);
        for argument in arguments {
            pipeline.arg(*argument);
        }
        self.persist(|link, _| {
            let mut replies = link.ask_all::<Value>("reading keys", &mut pipeline)?.into_iter();
            match replies
                .try_fold(Value::Nil, |_, reply| reply)
                .and_then(|reply| Ok(T::from_redis_value(reply)?))
            {
                Err(error) if matches!(error.code(), Some("ERR" | "WRONGTYPE")) => {
                    Ok(Err(error.detail().unwrap_or_default().to_owned()))
                }
                reply => reply.map(Ok).map_err(|error| failure(link, &error)),
            }
        })
    }

    /// Repeats an attempt at one node after the other while they are unavailable. It is given the digest of the applying script.
    fn persist<T>(&mut self, mut attempt: impl FnMut(&mut Link, &str) -> Result<T, Failure>) -> Result<T, Failure> {
        let mut failing_since = None;
        loop {
            let result = self
                .connection
                .take()
                .map_or_else(|| self.connect(), Ok)
                .and_then(|(mut link, digest)| {
                    attempt(&mut link, &digest).inspect(|_| self.connection = Some((link, digest)))
                });
            match result {
                Err(failure) if failure.exit == Exit::Unavailable => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > OUTAGE_LIMIT {
                        return Err(failure);
                    }
                    self.turns += 1;
                    std::thread::sleep(RETRY_PAUSE);
                }
                result => return result,
            }
        }
    }
}

fn failure(link: &Link, error: &RedisError) -> Failure {
    let mut failure = link.failure("applying writes", error);
    match error.code() {
        Some("OOM") => {
            failure.exit = Exit::Rejected;
            failure.message += "\nNothing is evicted from a followed database. Raise the quota or the memory budget; the same command \
                then resumes";
            failure
        }
        Some("NOTFOLLOWED") => {
            cannot_resume("a database of this import is no longer followed, so its keys may have expired")
        }
        _ => failure,
    }
}

fn outcome(reply: RedisResult<Value>) -> RedisResult<Outcome> {
    let (changes, failed, reason) = match reply {
        Err(error) if error.code() == Some("ERR") => {
            return Ok(Outcome::Stopped(error.detail().unwrap_or_default().to_owned()));
        }
        reply => <(u64, usize, String)>::from_redis_value(reply?)?,
    };
    let failure = failed.checked_sub(1).map(|index| (index, reason));
    Ok(Outcome::Ran { changes, failure })
}
