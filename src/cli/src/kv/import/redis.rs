//! Reads the keys of a running Redis or Valkey, from every primary and database, with `SCAN`.
//!
//! The copy is not a snapshot: a key that exists throughout is read, with a value that it had meanwhile. Lengths are asked for before
//! values, so that a chunk is at most one value above [`BATCH_BYTES`].

mod collections;
mod stream;

use std::time::Instant;

use bytes::Bytes;
use generation_client::CollectionKind;
use generation_commands::libraries::Libraries;
use generation_proto::limits::MAX_LONG_VALUE_LEN;
use redis::{FromRedisValue as _, RedisError, Value};

use self::collections::Fetched;
use super::BATCH_BYTES;
use super::keys::{Chunk, Mapping, Sender};
use crate::kv::records::Expiry;
use crate::kv::remote::{Keyspace, Link, Server, refusal};
use crate::{Exit, Failure};

/// Keys that one `SCAN` asks for. It blocks the server for about a millisecond.
const SCAN_COUNT: &str = "1000";

/// Sends the keys of the databases that `mapping` selects. It blocks.
pub(super) fn read(server: &Server, mapping: Mapping, skips_collections: bool, sender: &Sender) -> Result<(), Failure> {
    let reader = Reader {
        server,
        mapping,
        skips_collections,
        sender,
    };
    reader.read_all()
}

/// The chunk of a primary's libraries of functions. A server before Redis 7 has none.
fn libraries_of(link: &mut Link) -> Chunk {
    match link.try_ask::<Vec<u8>>(&["FUNCTION", "DUMP"]) {
        Ok(payload) => Chunk::of_libraries(Libraries::of_dump(&payload, Instant::now())),
        Err(error)
            if error
                .detail()
                .is_some_and(|detail| detail.starts_with("unknown command")) =>
        {
            Chunk::new(0)
        }
        Err(error) => {
            let mut chunk = Chunk::new(0);
            let message =
                format!("if the source has libraries of functions, they are left out: FUNCTION DUMP failed: {error}");
            chunk.warnings.push(("unknown_libraries", message));
            chunk
        }
    }
}

struct Reader<'a> {
    server: &'a Server,
    mapping: Mapping,
    skips_collections: bool,
    sender: &'a Sender,
}

impl Reader<'_> {
    fn read_all(&self) -> Result<(), Failure> {
        let server = self.server;
        let (slots, primaries) = server.primaries()?;
        // Every node is checked before anything is copied.
        let mut sources = Vec::new();
        for primary in &primaries {
            let mut link = server.connect(primary, 0)?;
            if slots.is_some() {
                link.check_settled()?;
            }
            link.check_attached()?;
            let (keyspace, databases) = match (link.keyspace(), server.database) {
                // With a database named, the user need not be allowed INFO.
                (keyspace, Some(database)) => (keyspace.unwrap_or_default(), vec![database]),
                (keyspace, None) => {
                    let keyspace = keyspace.map_err(|mut failure| {
                        failure.message += "; a /DATABASE at the end of the URL makes INFO unnecessary";
                        failure
                    })?;
                    let databases = keyspace.iter().copied().collect();
                    (keyspace, databases)
                }
            };
            let mut chunk = Chunk::new(0);
            chunk.warnings = Self::omissions(&keyspace, &databases);
            self.sender.send(chunk)?;
            for database in databases {
                sources.extend(
                    self.mapping
                        .destination(database)?
                        .map(|into| (primary, database, into)),
                );
            }
        }
        for primary in &primaries {
            self.sender.send(libraries_of(&mut server.connect(primary, 0)?))?;
        }
        for (primary, database, destination) in sources {
            let mut link = server.connect(primary, database)?;
            self.read_database(&mut link, destination)?;
            link.check_attached()?;
        }
        for primary in primaries.iter().filter(|_| slots.is_some()) {
            server.connect(primary, 0)?.check_settled()?;
        }
        if slots.is_some() && server.connect(&server.address, 0)?.slots()? != slots {
            let problem = "slots have moved during the import, so keys may have been missed";
            return Err(refusal(Exit::Unavailable, &server.address, problem));
        }
        Ok(())
    }

    /// Warnings of what a copy of these `databases` lacks.
    fn omissions(keyspace: &Keyspace, databases: &[u32]) -> Vec<(&'static str, String)> {
        let others: Vec<String> = keyspace.iter().map(u32::to_string).collect();
        let empty = databases
            .iter()
            .filter(|database| !others.is_empty() && !keyspace.contains(database));
        let message = |database| {
            format!(
                "database {database} of the source is empty; its keys are in database {}",
                others.join(", ")
            )
        };
        empty.map(|database| ("empty_database", message(database))).collect()
    }

    fn read_database(&self, link: &mut Link, destination: u8) -> Result<(), Failure> {
        let mut cursor = "0".to_owned();
        loop {
            let (next, keys): (String, Vec<Vec<u8>>) = link.ask(&["SCAN", &cursor, "COUNT", SCAN_COUNT])?;
            self.read_keys(link, destination, keys)?;
            if next == "0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    fn read_keys(&self, link: &mut Link, database: u8, keys: Vec<Vec<u8>>) -> Result<(), Failure> {
        let lengths = link.ask_all::<usize>("STRLEN", &mut for_each(&["STRLEN"], &keys))?;
        let mut strings = Vec::new();
        let mut others = Vec::new();
        let mut bytes = 0;
        let mut chunk = Chunk::new(database);
        for (key, len) in keys.into_iter().zip(lengths) {
            match len {
                Ok(len) if len > MAX_LONG_VALUE_LEN => chunk.refuse_long(&key, len as u64),
                Ok(len) => {
                    bytes += key.len() + len;
                    strings.push(key);
                }
                Err(error) if is_other_type(&error) => others.push(key),
                Err(error) => return Err(link.failure("STRLEN", &error)),
            }
            if bytes >= BATCH_BYTES {
                let mut full = Chunk::new(database);
                read_strings(&mut full, link, std::mem::take(&mut strings), &mut others)?;
                self.sender.send(full)?;
                bytes = 0;
            }
        }
        read_strings(&mut chunk, link, strings, &mut others)?;
        let kinds = link.ask_all::<String>("TYPE", &mut for_each(&["TYPE"], &others))?;
        let mut typed = Vec::new();
        for (key, kind) in others.into_iter().zip(kinds) {
            match kind.map_err(|error| link.failure("TYPE", &error))? {
                // The key that was seen is gone in both cases.
                kind if kind == "none" || kind == "string" => chunk.vanished += 1,
                name => match CollectionKind::from_name(&name).filter(|_| !self.skips_collections) {
                    Some(kind) => typed.push((key, kind)),
                    None => chunk.other_types.push(name),
                },
            }
        }
        self.sender.send(chunk)?;
        self.read_collections(link, database, &typed)
    }

    fn read_collections(
        &self,
        link: &mut Link,
        database: u8,
        keys: &[(Vec<u8>, CollectionKind)],
    ) -> Result<(), Failure> {
        let mut chunk = Chunk::new(database);
        collections::read_all(link, keys, |key, fetched| {
            match fetched {
                Fetched::Whole { items, ttl_ms, read_at } => {
                    chunk.add_collection(Bytes::copy_from_slice(key), items, ttl_ms.map(Expiry::After), read_at);
                }
                Fetched::Gone => chunk.vanished += 1,
                Fetched::Unfit(reason) => chunk.bad.push((key.to_vec(), reason)),
            }
            self.sender.send_if_full(&mut chunk)
        })?;
        self.sender.send(chunk)
    }
}

/// Reads values and times to live. Keys that have another type by now are added to `others`.
fn read_strings(
    chunk: &mut Chunk,
    link: &mut Link,
    keys: Vec<Vec<u8>>,
    others: &mut Vec<Vec<u8>>,
) -> Result<(), Failure> {
    let read_at = Instant::now();
    let mut replies = link
        .ask_all::<Value>("GET", &mut for_each(&["GET", "PTTL"], &keys))?
        .into_iter();
    let pairs = std::iter::from_fn(|| replies.next().zip(replies.next()));
    for (key, (value, ttl_ms)) in keys.into_iter().zip(pairs) {
        let ttl_ms = ttl_ms.and_then(|ttl_ms| Ok(i64::from_redis_value(ttl_ms)?));
        let ttl_ms = ttl_ms.map_err(|error| link.failure("PTTL", &error))?;
        match value {
            // -1 is no expiry, and -2 no key.
            Ok(Value::BulkString(value)) if ttl_ms >= -1 => {
                chunk.add_string(
                    key.into(),
                    value.into(),
                    ttl_ms.try_into().ok().map(Expiry::After),
                    read_at,
                );
            }
            Ok(_) => chunk.vanished += 1,
            Err(error) if is_other_type(&error) => others.push(key),
            Err(error) => return Err(link.failure("GET", &error)),
        }
    }
    Ok(())
}

/// The pipeline of `commands` for the first key, then for the second, and so on.
fn for_each(commands: &[&str], keys: &[Vec<u8>]) -> redis::Pipeline {
    let mut pipeline = redis::Pipeline::with_capacity(commands.len() * keys.len());
    for key in keys {
        for command in commands {
            pipeline.cmd(command).arg(&key[..]);
        }
    }
    pipeline
}

fn is_other_type(error: &RedisError) -> bool {
    error.code() == Some("WRONGTYPE")
}
