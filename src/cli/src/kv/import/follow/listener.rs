//! Runs the applying script (`listener.lua`) through the cluster's Redis listeners.
//!
//! It starts with the node of `--via`, learns the others from it, and turns to the next when one fails.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use redis::{FromRedisValue as _, RedisError, RedisResult, Value};

use super::writes::{Effect, Write};
use super::{OUTAGE_LIMIT, RETRY_PAUSE};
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
        /// The indexes of the writes that did not find their keys as the source had them.
        suspects: Vec<usize>,
    },
    /// It exceeded a limit of scripts, and changed nothing.
    Stopped(String),
}

/// See the module.
pub(super) struct Listener {
    via: Server,
    /// The first is the one in use.
    addresses: VecDeque<Address>,
    /// With the script's digest.
    connection: Option<(Link, String)>,
}

impl Listener {
    pub(super) fn new(via: Server) -> Self {
        Self {
            addresses: [via.address.clone()].into(),
            via,
            connection: None,
        }
    }

    /// Fails unless the listener can be used, and sees a key that was written to the cluster. It blocks.
    pub(super) fn check(mut self, database: u8, key: &str) -> Result<(), Failure> {
        let (mut link, _) = self.connect()?;
        link.ask::<()>(&["SELECT", &database.to_string()])?;
        // A script reads at the leader, whatever the database's setting for reads.
        if link.ask(&["EVAL", "return redis.call('EXISTS', KEYS[1])", "1", key])? {
            return Ok(());
        }
        Err(Failure::usage(
            "--via is not a Redis listener of the cluster that the configuration names",
        ))
    }

    fn connect(&mut self) -> Result<(Link, String), Failure> {
        let mut link = self.via.connect(&self.addresses[0], 0)?;
        let digest = link.ask(&["SCRIPT", "LOAD", SCRIPT])?;
        let others: Vec<BTreeMap<String, String>> = link.ask(&["SENTINEL", "SENTINELS", "db0"]).unwrap_or_default();
        for mut other in others {
            let address = other
                .remove("ip")
                .zip(other.get("port").and_then(|port| port.parse().ok()));
            self.addresses
                .extend(address.filter(|address| !self.addresses.contains(address)));
        }
        Ok((link, digest))
    }

    /// Runs calls of different lanes, and all of them again until each has an outcome. It blocks.
    pub(super) fn run(&mut self, calls: &[Call<'_>], is_behind: bool) -> Result<Vec<Outcome>, Failure> {
        let mut failing_since = None;
        loop {
            match self.attempt(calls, is_behind) {
                Err(failure) if failure.exit == Exit::Unavailable => {
                    if failing_since.get_or_insert_with(Instant::now).elapsed() > OUTAGE_LIMIT {
                        return Err(failure);
                    }
                    self.addresses.rotate_left(1);
                    std::thread::sleep(RETRY_PAUSE);
                }
                result => return result,
            }
        }
    }

    fn attempt(&mut self, calls: &[Call<'_>], is_behind: bool) -> Result<Vec<Outcome>, Failure> {
        let (mut link, digest) = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let (mut pipeline, mut selected) = (redis::pipe(), None);
        for call in calls {
            let database = call.writes[0].lane.database;
            if selected.replace(database) != Some(database) {
                pipeline.cmd("SELECT").arg(database);
            }
            pipeline.cmd("EVALSHA").arg(&digest).arg(1).arg(&call.marker);
            for write in call.writes {
                // Far behind the source, a key that has expired here may also have been created again.
                let effect = match write.effect {
                    Effect::Expiry if is_behind => Effect::Renewal,
                    effect => effect,
                };
                pipeline
                    .arg(write.offset)
                    .arg(&[effect as u8][..])
                    .arg(write.words.len());
                for word in &write.words {
                    pipeline.arg(&word[..]);
                }
            }
        }
        let replies = link.ask_all::<Value>("applying writes", &mut pipeline)?;
        let replies = replies.into_iter().filter(|reply| !matches!(reply, Ok(Value::Okay)));
        let outcomes = replies.map(|reply| outcome(reply).map_err(|error| failure(&link, &error)));
        let outcomes = outcomes.collect::<Result<_, _>>()?;
        self.connection = Some((link, digest));
        Ok(outcomes)
    }
}

fn failure(link: &Link, error: &RedisError) -> Failure {
    let mut failure = link.failure("applying writes", error);
    if error.code() == Some("OOM") {
        failure.exit = Exit::Rejected;
        failure.message += "\nRaise the quota or the memory budget; the same command then resumes";
    }
    failure
}

fn outcome(reply: RedisResult<Value>) -> RedisResult<Outcome> {
    let mut values = match reply {
        Err(error) if error.code() == Some("ERR") => {
            return Ok(Outcome::Stopped(error.detail().unwrap_or_default().to_owned()));
        }
        reply => Vec::<Value>::from_redis_value(reply?)?,
    };
    let suspects = Vec::<usize>::from_redis_value(Value::Array(values.split_off(values.len().min(3))))?;
    let (changes, failed, reason) = <(u64, usize, String)>::from_redis_value(Value::Array(values))?;
    Ok(Outcome::Ran {
        changes,
        failure: failed.checked_sub(1).map(|index| (index, reason)),
        suspects: suspects
            .into_iter()
            .filter_map(|number| number.checked_sub(1))
            .collect(),
    })
}
