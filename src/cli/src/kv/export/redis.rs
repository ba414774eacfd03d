//! `kv export redis://…`: writes keys to a running Redis or Valkey with `RESTORE`, each to the primary of its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write as _};
use std::time::Instant;

use generation_client::Client;
use generation_proto::keyspace::DATABASES;
use generation_proto::slot::slot_of;
use generation_rdb::{NEWEST_WRITTEN, REDIS_FIELD_EXPIRY, VALKEY, payload};
use redis::{RedisError, RedisResult, Value};
use tempfile::{SpooledData, SpooledTempFile};

use super::drained::to_be_emptied;
use super::{Args, Summary, libraries, values};
use crate::kv::output::{Stop, millis, quoted, spool_failed, warn};
use crate::kv::remote::{Address, Link, Server, Slots, info_field, refusal};
use crate::{Exit, Failure, State};

/// The keys and the bytes after which a pipeline is sent.
const PIPELINE_KEYS: usize = 1_024;
const PIPELINE_BYTES: usize = 1 << 20;

/// The longest argument that a server takes by default (`proto-max-bulk-len`).
const MAX_PAYLOAD_BYTES: usize = 512 << 20;

/// Copies the keys. The server and its databases are checked before anything is written.
pub(super) async fn write(client: &Client, args: &Args, server: &Server, json: bool) -> Result<Summary, Stop> {
    let has_probed = server.require_other_cluster(client).await?;
    let databases = match (args.database, server.database) {
        (None, Some(number)) => [own_number(number)?].into(),
        _ => values::databases(client, args).await?,
    };
    let target_of = |database: u8| server.database.unwrap_or(database.into());
    let targets: BTreeSet<u32> = databases.iter().copied().map(target_of).collect();
    let takes_all = args.database.is_none() && server.database.is_none();
    let (slots, addresses) = server.primaries()?;
    let mut primaries = BTreeMap::new();
    let mut newest = VALKEY;
    let mut are_recent = true;
    // The server's databases with keys that are empty here, as a queue is whose jobs are done.
    let mut drained = BTreeSet::new();
    for address in addresses {
        let mut link = server.connect(&address, 0)?;
        if slots.is_some() {
            link.check_settled()?;
        }
        let info: String = link.ask(&["INFO", "server"])?;
        let redis = release(&info, "redis_version");
        let valkey = release(&info, "valkey_version");
        newest = newest.min(match redis {
            _ if valkey >= Some((9, 0)) => VALKEY,
            Some((7, 4..) | (8.., _)) => REDIS_FIELD_EXPIRY,
            Some((0..7, _)) => 9,
            Some((7, 0..2)) => 10,
            _ => NEWEST_WRITTEN,
        });
        are_recent &= redis >= Some((8, 8)) || valkey >= Some((9, 1));
        let keyspace = link.keyspace()?;
        for database in &targets {
            link.ask::<()>(&["SELECT", &database.to_string()])?;
            if keyspace.contains(database) && !args.merge && !args.replace {
                let problem = format!(
                    "its database {database} has keys: pass --replace to delete them first, or --merge to keep those that the export \
                     does not overwrite"
                );
                return Err(refusal(Exit::Usage, &address, &problem).into());
            }
        }
        let is_drained = |database: &u32| takes_all && *database < DATABASES.into() && !targets.contains(database);
        drained.extend(keyspace.into_iter().filter(is_drained));
        primaries.insert(address.clone(), Primary::new(server, address, link)?);
    }
    if args.replace && !values::has_keys(client, args, &databases).await? {
        let message = "there is no key to export, so --replace would only delete; check --database, or empty the server with FLUSHDB";
        return Err(Failure::usage(message).into());
    }
    let ours = libraries::read(client, args, newest, json).await?;
    let mut plans = Vec::new();
    for Primary { address, link, .. } in primaries.values_mut() {
        plans.push((libraries::Plan::new(&ours, address, link, args.libraries, json)?, link));
    }
    plans.into_iter().try_for_each(|(plan, link)| plan.apply(link))?;
    let emptied = to_be_emptied(client, args, drained, has_probed, json).await;
    for primary in primaries.values_mut().filter(|_| args.replace) {
        for database in targets.union(&emptied) {
            primary.link.ask::<()>(&["SELECT", &database.to_string()])?;
            primary.link.ask::<()>(&["FLUSHDB", "ASYNC"])?;
        }
    }
    let add = |value: values::Value<'_>| {
        if let Some(message) = value.incompatibility().filter(|_| !are_recent) {
            return Err(Failure::new(Exit::Rejected, message)
                .with_code("needs_recent_server")
                .into());
        }
        let address = primary_of(server, slots.as_ref(), value.key)?;
        let primary = primaries
            .get_mut(address)
            .expect("invariant: every primary is connected");
        primary.restore(target_of(value.database), value).map(|()| true)
    };
    let summary = values::read(client, args, (&databases, newest), add, json).await;
    let sent = summary.and_then(|summary| Ok(primaries.values_mut().try_for_each(Primary::send).map(|()| summary)?));
    let summary = sent.map_err(|stop| match stop {
        Stop::Failure(mut failure) => {
            failure.message += "\nThe copy may be incomplete. Run the export again with --merge or --replace";
            failure.with_state(State::InDoubt).into()
        }
        Stop::Closed => stop,
    })?;
    primaries
        .values_mut()
        .try_for_each(|primary| primary.check_evictions(args.allow_eviction, json))?;
    Ok(summary)
}

fn own_number(database: u32) -> Result<u8, Failure> {
    let number = u8::try_from(database).ok().filter(|number| *number < DATABASES);
    number.ok_or_else(|| {
        Failure::usage(format!(
            "Generation has no database {database}: name the one to export with --database"
        ))
    })
}

/// The major and the minor number of a version in a reply to `INFO`.
fn release(info: &str, name: &str) -> Option<(u32, u32)> {
    let mut numbers = info_field(info, name)?.split('.').map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

fn primary_of<'a>(server: &'a Server, slots: Option<&'a Slots>, key: &[u8]) -> Result<&'a Address, Failure> {
    let (Some(slots), slot) = (slots, slot_of(key)) else {
        return Ok(&server.address);
    };
    let range = slots
        .range(..=(slot, u16::MAX))
        .next_back()
        .filter(|((_, last), _)| slot <= *last);
    let unserved = || {
        refusal(
            Exit::Unavailable,
            &server.address,
            &format!("no primary of its cluster has slot {slot}"),
        )
    };
    range.map(|(_, address)| address).ok_or_else(unserved)
}

struct Pending {
    database: u32,
    key: Vec<u8>,
    /// With the moment from which it counts. The server's clock may differ from the cluster's.
    ttl_ms: Option<(u64, Instant)>,
}

impl Pending {
    /// Its time to live by now, as `RESTORE` takes it.
    fn left_ms(&self) -> u64 {
        self.ttl_ms.map_or(0, |(ttl_ms, since)| {
            ttl_ms.saturating_sub(millis(since.elapsed())).max(1)
        })
    }
}

/// A connection, and the keys that wait for it.
struct Primary<'a> {
    server: &'a Server,
    address: Address,
    link: Link,
    /// Each with its payload.
    pending: Vec<(Pending, Vec<u8>)>,
    pending_bytes: usize,
    /// The keys that it had evicted before the export.
    evicted: u64,
}

fn evicted_keys(link: &mut Link) -> Result<u64, Failure> {
    let info: String = link.ask(&["INFO", "stats"])?;
    Ok(info_field(&info, "evicted_keys")
        .and_then(|count| count.parse().ok())
        .unwrap_or(0))
}

impl<'a> Primary<'a> {
    fn new(server: &'a Server, address: Address, mut link: Link) -> Result<Self, Failure> {
        Ok(Self {
            evicted: evicted_keys(&mut link)?,
            server,
            address,
            link,
            pending: Vec::new(),
            pending_bytes: 0,
        })
    }

    /// Fails if the server has evicted keys since. If that `is_allowed`, it is a warning.
    fn check_evictions(&mut self, is_allowed: bool, json: bool) -> Result<(), Failure> {
        let count @ 1.. = evicted_keys(&mut self.link)?.saturating_sub(self.evicted) else {
            return Ok(());
        };
        let problem = format!(
            "it evicted {count} keys during the export, so it may lack exported ones: raise its `maxmemory` and export again, \
             or pass --allow-eviction"
        );
        let failure = refusal(Exit::Rejected, &self.address, &problem)
            .with_code("evicted")
            .with_state(State::InDoubt);
        if is_allowed {
            warn(failure.code, &failure.message, json);
            return Ok(());
        }
        Err(failure)
    }

    /// Writes a key, or queues it. A long payload goes through a temporary file.
    fn restore(&mut self, database: u32, value: values::Value<'_>) -> Result<(), Stop> {
        let failed = |error: io::Error| Stop::from(spool_failed(&error));
        let next = Pending {
            database,
            key: value.key.to_vec(),
            ttl_ms: value.lifetime.map(|lifetime| (lifetime.ttl_ms, Instant::now())),
        };
        let mut writer = payload::Writer::new(value.head, SpooledTempFile::new(PIPELINE_BYTES)).map_err(failed)?;
        let mut len_bytes = 0;
        value.body.copy(|piece| {
            len_bytes += piece.len();
            if len_bytes >= MAX_PAYLOAD_BYTES {
                let message = format!(
                    "the key {} has more than 512 MiB: export a dump file",
                    quoted(&next.key)
                );
                return Err(Failure::new(Exit::Rejected, message).into());
            }
            writer.add(piece).map_err(failed)
        })?;
        match writer.finish().map_err(failed)?.into_inner() {
            SpooledData::InMemory(payload) => Ok(self.add(next, payload.into_inner())?),
            SpooledData::OnDisk(file) => self
                .stream(&next, file)
                .map_err(|error| self.refused(&next, len_bytes, &error).into()),
        }
    }

    /// Sends `RESTORE` with the payload in a file, on a connection of its own: the crate `redis` would hold it twice.
    fn stream(&self, pending: &Pending, mut file: File) -> RedisResult<()> {
        let mut socket = self.server.dial(&self.address)?;
        let mut parser = redis::Parser::new();
        let select = redis::cmd("SELECT").arg(pending.database).clone();
        for command in self.server.authentication().into_iter().chain([select]) {
            socket.write_all(&command.get_packed_command())?;
            socket.flush()?;
            parser.parse_value(&mut socket)?.extract_error()?;
        }
        let len_bytes = file.metadata()?.len();
        let ttl_ms = pending.left_ms().to_string();
        let mut out = BufWriter::with_capacity(PIPELINE_BYTES, &mut socket);
        write!(out, "*5\r\n$7\r\nRESTORE\r\n${}\r\n", pending.key.len())?;
        out.write_all(&pending.key)?;
        write!(out, "\r\n${}\r\n{ttl_ms}\r\n${len_bytes}\r\n", ttl_ms.len())?;
        file.rewind()?;
        io::copy(&mut file, &mut out)?;
        out.write_all(b"\r\n$7\r\nREPLACE\r\n")?;
        out.flush()?;
        drop(out);
        parser.parse_value(&mut socket)?.extract_error().map(drop)
    }

    /// The failure to restore a value of `len_bytes`, with the server's setting that may be too low for it.
    fn refused(&self, pending: &Pending, len_bytes: usize, error: &RedisError) -> Failure {
        let what = format!("RESTORE of the key {} ({len_bytes} bytes)", quoted(&pending.key));
        // A server closes the connection at an argument that is too long, and its error may not arrive.
        let is_closed = (error.is_connection_dropped() && !error.is_connection_refusal())
            || error
                .detail()
                .is_some_and(|detail| detail.starts_with("Protocol error"));
        let problem = if error.code() == Some("OOM") {
            "the server is out of memory (OOM). Raise its `maxmemory`: beside the data, it needs about twice the size \
             of a key while it restores that"
        } else if is_closed {
            "the server has closed the connection. Its `proto-max-bulk-len` and `client-query-buffer-limit` must be \
             above that size"
        } else {
            return self.link.failure(&what, error);
        };
        refusal(Exit::Unavailable, &self.address, &format!("{what} failed: {problem}"))
    }

    fn add(&mut self, next: Pending, payload: Vec<u8>) -> Result<(), Failure> {
        if self
            .pending
            .first()
            .is_some_and(|(first, _)| first.database != next.database)
        {
            self.send()?;
        }
        self.pending_bytes += next.key.len() + payload.len();
        self.pending.push((next, payload));
        if self.pending.len() >= PIPELINE_KEYS || self.pending_bytes >= PIPELINE_BYTES {
            self.send()?;
        }
        Ok(())
    }

    fn send(&mut self) -> Result<(), Failure> {
        let Some((first, _)) = self.pending.first() else {
            return Ok(());
        };
        // By itself, so that no key goes to another database if it fails.
        self.link.ask::<()>(&["SELECT", &first.database.to_string()])?;
        let mut pipeline = redis::Pipeline::with_capacity(self.pending.len());
        for (pending, payload) in &self.pending {
            pipeline
                .cmd("RESTORE")
                .arg(&pending.key[..])
                .arg(pending.left_ms())
                .arg(&payload[..])
                .arg("REPLACE");
        }
        let replies = self.link.ask_all::<Value>("RESTORE", &mut pipeline)?;
        self.pending_bytes = 0;
        for ((pending, payload), reply) in std::mem::take(&mut self.pending).into_iter().zip(replies) {
            reply.map_err(|error| self.refused(&pending, payload.len(), &error))?;
        }
        Ok(())
    }
}
