//! `kv export redis://…`: writes keys to a running Redis or Valkey with `RESTORE`, each to the primary of its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use generation_client::Client;
use generation_proto::slot::slot_of;
use generation_rdb::{NEWEST_WRITTEN, payload};
use redis::Value;

use super::{Args, Summary, values};
use crate::kv::output::{Stop, millis, quoted};
use crate::kv::remote::{Address, Link, Server, Slots, info_field, refusal};
use crate::{Exit, Failure, State};

/// The keys and the bytes after which a pipeline is sent.
const PIPELINE_KEYS: usize = 1_024;
const PIPELINE_BYTES: usize = 1 << 20;

/// The longest argument that a server takes by default (`proto-max-bulk-len`).
const MAX_PAYLOAD_BYTES: usize = 512 << 20;

/// Copies the keys. The server and its databases are checked before anything is written.
pub(super) async fn write(client: &Client, args: &Args, server: &Server) -> Result<Summary, Stop> {
    server.require_other_cluster(client).await?;
    let databases = match (args.database, server.database) {
        (None, Some(number)) => [own_number(number)?].into(),
        _ => values::databases(client, args).await?,
    };
    let target_of = |database: u8| server.database.unwrap_or(database.into());
    let targets: BTreeSet<u32> = databases.iter().copied().map(target_of).collect();
    let (slots, addresses) = server.primaries()?;
    let (mut primaries, mut newest, mut are_recent) = (BTreeMap::new(), NEWEST_WRITTEN, true);
    for address in addresses {
        let mut link = server.connect(&address, 0)?;
        if slots.is_some() {
            link.check_settled()?;
        }
        let info: String = link.ask(&["INFO", "server"])?;
        let (redis, valkey) = (release(&info, "redis_version"), release(&info, "valkey_version"));
        newest = newest.min(match redis {
            Some((0..7, _)) => 9,
            Some((7, 0..2)) => 10,
            _ => NEWEST_WRITTEN,
        });
        are_recent &= redis >= Some((8, 8)) || valkey >= Some((9, 1));
        let keyspace = link.keyspace()?;
        for database in &targets {
            link.ask::<()>(&["SELECT", &database.to_string()])?;
            if keyspace.contains_key(database) && !args.merge && !args.replace {
                let problem = format!(
                    "its database {database} has keys: pass --replace to delete them first, or --merge to keep those that the export \
                     does not overwrite"
                );
                return Err(refusal(Exit::Usage, &address, &problem).into());
            }
        }
        primaries.insert(address, Primary::new(link));
    }
    if args.replace && !values::has_keys(client, args, &databases).await? {
        return Err(
            Failure::usage("there is no key to export, so --replace would only delete; check --database").into(),
        );
    }
    for primary in primaries.values_mut().filter(|_| args.replace) {
        for database in &targets {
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
        let (address, mut body) = (primary_of(server, slots.as_ref(), value.key)?, Vec::new());
        value.body.copy(|piece| {
            body.extend_from_slice(piece);
            let too_large = || {
                Failure::new(
                    Exit::Rejected,
                    format!(
                        "the key {} has more than 512 MiB: export a dump file",
                        quoted(value.key)
                    ),
                )
            };
            (body.len() < MAX_PAYLOAD_BYTES)
                .then_some(())
                .ok_or_else(|| too_large().into())
        })?;
        let primary = primaries
            .get_mut(address)
            .expect("invariant: every primary is connected");
        primary.add(Pending {
            database: target_of(value.database),
            key: value.key.to_vec(),
            payload: payload::encode(value.head, &body),
            ttl_ms: value.lifetime.map(|lifetime| (lifetime.ttl_ms, Instant::now())),
        })?;
        Ok(true)
    };
    let summary = values::read(client, args, (&databases, newest), add).await;
    let sent = summary.and_then(|summary| Ok(primaries.values_mut().try_for_each(Primary::send).map(|()| summary)?));
    sent.map_err(|stop| match stop {
        Stop::Failure(mut failure) => {
            failure.message += "\nThe copy may be incomplete. Run the export again with --merge or --replace";
            failure.with_state(State::InDoubt).into()
        }
        Stop::Closed => stop,
    })
}

fn own_number(database: u32) -> Result<u8, Failure> {
    let number = u8::try_from(database)
        .ok()
        .filter(|number| *number < generation_proto::keyspace::DATABASES);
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
    payload: Vec<u8>,
    /// With the moment from which it counts. The server's clock may differ from the cluster's.
    ttl_ms: Option<(u64, Instant)>,
}

/// A connection, and the keys that wait for it.
struct Primary {
    link: Link,
    pending: Vec<Pending>,
    pending_bytes: usize,
}

impl Primary {
    const fn new(link: Link) -> Self {
        Self {
            link,
            pending: Vec::new(),
            pending_bytes: 0,
        }
    }

    fn add(&mut self, next: Pending) -> Result<(), Failure> {
        if self
            .pending
            .first()
            .is_some_and(|first| first.database != next.database)
        {
            self.send()?;
        }
        self.pending_bytes += next.key.len() + next.payload.len();
        self.pending.push(next);
        if self.pending.len() >= PIPELINE_KEYS || self.pending_bytes >= PIPELINE_BYTES {
            self.send()?;
        }
        Ok(())
    }

    fn send(&mut self) -> Result<(), Failure> {
        let Some(first) = self.pending.first() else {
            return Ok(());
        };
        // By itself, so that no key goes to another database if it fails.
        self.link.ask::<()>(&["SELECT", &first.database.to_string()])?;
        let mut pipeline = redis::Pipeline::with_capacity(self.pending.len());
        for pending in &self.pending {
            let ttl_ms = pending.ttl_ms.map_or(0, |(ttl_ms, since)| {
                ttl_ms.saturating_sub(millis(since.elapsed())).max(1)
            });
            pipeline
                .cmd("RESTORE")
                .arg(&pending.key[..])
                .arg(ttl_ms)
                .arg(&pending.payload[..])
                .arg("REPLACE");
        }
        let replies = self.link.ask_all::<Value>("RESTORE", &mut pipeline)?;
        self.pending_bytes = 0;
        for (pending, reply) in self.pending.drain(..).zip(replies) {
            reply.map_err(|error| {
                self.link
                    .failure(&format!("RESTORE of the key {}", quoted(&pending.key)), &error)
            })?;
        }
        Ok(())
    }
}
