//! Reads the keys of every primary and database with `SCAN`.
//!
//! Lengths are asked for before values, so that a chunk is at most one value above [`BATCH_BYTES`].

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use generation_client::CollectionKind;
use generation_proto::keyspace::DATABASES;
use redis::{FromRedisValue as _, RedisError, Value};
use tokio::sync::mpsc::Sender;

use super::collections::{self, Fetched};
use super::server::{Address, Keyspace, Link, Server, refusal};
use crate::kv::import::BATCH_BYTES;
use crate::{Exit, Failure};

/// Keys that one `SCAN` asks for. It blocks the server for about a millisecond.
const SCAN_COUNT: &str = "1000";

/// Longer values are not read: no node can be configured to store them.
const MAX_VALUE_BYTES: usize = 16 << 20;

/// Keys of one database that were read together.
pub(super) struct Chunk {
    /// The database that they are stored in.
    pub(super) database: u8,
    /// Key, value, and the time to live in milliseconds at `read_at`.
    pub(super) strings: Vec<(Bytes, Bytes, Option<u64>)>,
    pub(super) read_at: Instant,
    pub(super) collections: Vec<Fetched>,
    /// The type of each key that is not copied.
    pub(super) other_types: Vec<String>,
    /// Key and length of each value above [`MAX_VALUE_BYTES`].
    pub(super) too_long: Vec<(Vec<u8>, usize)>,
    /// Keys that were gone when they were read.
    pub(super) vanished: u64,
    /// The code and the message of each warning about the source.
    pub(super) warnings: Vec<(&'static str, String)>,
}

/// See the module. Its last message is `None` or a failure.
pub(super) struct Reader {
    server: Server,
    into_database: Option<u8>,
    skips_collections: bool,
    sender: Sender<Result<Option<Chunk>, Failure>>,
}

impl Reader {
    pub(super) const fn new(
        server: Server,
        into_database: Option<u8>,
        skips_collections: bool,
        sender: Sender<Result<Option<Chunk>, Failure>>,
    ) -> Self {
        Self {
            server,
            into_database,
            skips_collections,
            sender,
        }
    }

    /// Reads until the end, a failure, or the end of the import. It blocks.
    pub(super) fn run(self) {
        // The receiver is gone only if the import has already failed.
        let _ = self.sender.blocking_send(self.read_all().map(|()| None));
    }

    fn read_all(&self) -> Result<(), Failure> {
        let server = &self.server;
        let slots = server.connect(&server.address, 0)?.slots()?;
        let primaries: BTreeSet<&Address> = slots
            .as_ref()
            .map_or_else(|| [&server.address].into(), |slots| slots.values().collect());
        // Every node is checked before anything is copied.
        let mut sources = Vec::new();
        for &primary in &primaries {
            let mut link = server.connect(primary, 0)?;
            if slots.is_some() {
                link.check_settled()?;
            }
            let (keyspace, databases) = match (link.keyspace(), server.database) {
                // With a database named, the user need not be allowed INFO.
                (keyspace, Some(database)) => (keyspace.unwrap_or_default(), vec![database]),
                (keyspace, None) => {
                    let keyspace = keyspace?;
                    let databases = keyspace.keys().copied().collect();
                    (keyspace, databases)
                }
            };
            self.send(Chunk {
                warnings: self.omissions(&keyspace, &databases),
                ..Chunk::new(0)
            })?;
            for database in databases {
                sources.push((primary, database, self.destination(primary, database)?));
            }
        }
        for (primary, database, destination) in sources {
            self.read_database(&mut server.connect(primary, database)?, destination)?;
        }
        for primary in primaries.into_iter().filter(|_| slots.is_some()) {
            server.connect(primary, 0)?.check_settled()?;
        }
        if slots.is_some() && server.connect(&server.address, 0)?.slots()? != slots {
            let problem = "slots have moved during the import, so keys may have been missed";
            return Err(refusal(Exit::Unavailable, &server.address, problem));
        }
        Ok(())
    }

    /// Warnings of what a copy of these `databases` lacks.
    fn omissions(&self, keyspace: &Keyspace, databases: &[u32]) -> Vec<(&'static str, String)> {
        let mut warnings = Vec::new();
        for database in databases {
            match keyspace.get(database) {
                None if !keyspace.is_empty() => {
                    let others: Vec<String> = keyspace.keys().map(u32::to_string).collect();
                    let message = format!(
                        "database {database} of the source is empty; its keys are in database {}",
                        others.join(", ")
                    );
                    warnings.push(("empty_database", message));
                }
                Some(&hashes) if hashes > 0 && !self.skips_collections => {
                    let message = format!(
                        "database {database} has {hashes} hashes with fields that expire; those fields are copied without their expiry"
                    );
                    warnings.push(("field_expiry", message));
                }
                _ => {}
            }
        }
        warnings
    }

    /// The database in which the keys of the source's `database` are stored.
    fn destination(&self, primary: &Address, database: u32) -> Result<u8, Failure> {
        let same = u8::try_from(database).ok().filter(|number| *number < DATABASES);
        self.into_database.or(same).ok_or_else(|| {
            let problem = format!(
                "database {database} cannot keep its number, because Generation has databases 0 to {}: import one database at a time, \
                 with /DATABASE at the end of the URL and --into-database",
                DATABASES - 1
            );
            refusal(Exit::Usage, primary, &problem)
        })
    }

    fn read_database(&self, link: &mut Link<'_>, destination: u8) -> Result<(), Failure> {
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

    fn read_keys(&self, link: &mut Link<'_>, database: u8, keys: Vec<Vec<u8>>) -> Result<(), Failure> {
        let lengths = link.ask_all::<usize>("STRLEN", &mut for_each(&["STRLEN"], &keys))?;
        let (mut strings, mut others, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut chunk = Chunk::new(database);
        for (key, len) in keys.into_iter().zip(lengths) {
            match len {
                Ok(len) if len > MAX_VALUE_BYTES => chunk.too_long.push((key, len)),
                Ok(len) => {
                    bytes += key.len() + len;
                    strings.push(key);
                }
                Err(error) if is_other_type(&error) => others.push(key),
                Err(error) => return Err(link.failure("STRLEN", &error)),
            }
            if bytes >= BATCH_BYTES {
                let mut full = Chunk::new(database);
                full.read_strings(link, std::mem::take(&mut strings), &mut others)?;
                self.send(full)?;
                bytes = 0;
            }
        }
        chunk.read_strings(link, strings, &mut others)?;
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
        self.send(chunk)?;
        self.read_collections(link, database, &typed)
    }

    fn read_collections(
        &self,
        link: &mut Link<'_>,
        database: u8,
        keys: &[(Vec<u8>, CollectionKind)],
    ) -> Result<(), Failure> {
        let (mut chunk, mut bytes) = (Chunk::new(database), 0);
        collections::read_all(link, keys, |read| {
            match read {
                Some(read) => {
                    bytes += read.key.len() + read.items.len_bytes;
                    chunk.collections.push(read);
                }
                None => chunk.vanished += 1,
            }
            if bytes >= BATCH_BYTES {
                bytes = 0;
                self.send(std::mem::replace(&mut chunk, Chunk::new(database)))?;
            }
            Ok(())
        })?;
        self.send(chunk)
    }

    fn send(&self, chunk: Chunk) -> Result<(), Failure> {
        let sent = self.sender.blocking_send(Ok(Some(chunk)));
        sent.map_err(|_| Failure::new(Exit::Rejected, "the import has stopped"))
    }
}

impl Chunk {
    fn new(database: u8) -> Self {
        Self {
            database,
            strings: Vec::new(),
            read_at: Instant::now(),
            collections: Vec::new(),
            other_types: Vec::new(),
            too_long: Vec::new(),
            vanished: 0,
            warnings: Vec::new(),
        }
    }

    /// Reads values and times to live. Keys that have another type by now are added to `others`.
    fn read_strings(
        &mut self,
        link: &mut Link<'_>,
        keys: Vec<Vec<u8>>,
        others: &mut Vec<Vec<u8>>,
    ) -> Result<(), Failure> {
        let replies = link.ask_all::<Value>("GET", &mut for_each(&["GET", "PTTL"], &keys))?;
        self.read_at = Instant::now();
        let mut replies = replies.into_iter();
        let pairs = std::iter::from_fn(|| replies.next().zip(replies.next()));
        for (key, (value, ttl_ms)) in keys.into_iter().zip(pairs) {
            let ttl_ms = ttl_ms.and_then(|ttl_ms| Ok(i64::from_redis_value(ttl_ms)?));
            let ttl_ms = ttl_ms.map_err(|error| link.failure("PTTL", &error))?;
            match value {
                // -1 is no expiry, and -2 no key.
                Ok(Value::BulkString(value)) if ttl_ms >= -1 => {
                    self.strings.push((key.into(), value.into(), ttl_ms.try_into().ok()));
                }
                Ok(_) => self.vanished += 1,
                Err(error) if is_other_type(&error) => others.push(key),
                Err(error) => return Err(link.failure("GET", &error)),
            }
        }
        Ok(())
    }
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
