//! Imports an [append-only log](crate::kv::import::append_only) as a server loads it: its base, and then its writes, while nothing expires.
//!
//! The writes are translated more than once. The first pass changes nothing, and finds their databases and most of what cannot be
//! applied. Where a database has keys already, a second deletes those that the writes name, which must find them as the server did.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::HumanCount;
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::destination::has_keys;
use super::lag::Gauge;
use super::replica::{Feed, Replica, Target};
use super::state::{Position, SlotRanges};
use super::writes::{Barrier, Batch, CANNOT_APPLY, NEEDS_SNAPSHOT, Rules, Translator};
use super::{QUEUED_BATCHES, blocking, stopped};
use crate::connection::Connection;
use crate::kv::import::Args;
use crate::kv::import::append_only::{Log, Part};
use crate::kv::import::keys::Mapping;
use crate::kv::output::{print, warn};
use crate::{Exit, Failure};

/// How often the applier is asked whether it has reached the end.
const POLL: Duration = Duration::from_millis(20);

#[derive(Serialize)]
struct Summary {
    /// The writes after the base.
    applied: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "applied {} logged writes", HumanCount(self.applied))
    }
}

pub(in crate::kv::import) async fn run(
    log: Log,
    args: &Args,
    connection: &Connection,
    json: bool,
) -> Result<Exit, Failure> {
    if args.ttl.is_some() || args.if_absent || args.skip_collections {
        return Err(Failure::usage(
            "--ttl, --if-absent and --skip-collections do not go with an append-only log: let a server load it, and import from that",
        ));
    }
    if args.from_database.is_none() && args.destination()?.is_some() {
        return Err(Failure::usage(
            "name the log's database with --from-database: --database and --into-database need it",
        ));
    }
    let mapping = Mapping::new(args.from_database, args.destination()?)?;
    let target = Target::connect(mapping, args, connection, json).await?;
    let result = import(log, &target).await;
    target.client.close().await;
    result.map_err(|mut failure| {
        if [NEEDS_SNAPSHOT, CANNOT_APPLY].contains(&failure.code) {
            failure.message += "\nOr let a server load the log, and import from that server";
            failure.code = CANNOT_APPLY;
        }
        failure
    })
}

async fn import(log: Log, target: &Target<'_>) -> Result<Exit, Failure> {
    // Every server since Redis 7 writes a manifest.
    let source_rules = target.rules(!log.has_manifest);
    let Log { name, base, parts, .. } = log;
    let Target {
        args, json, mapping, ..
    } = *target;
    let dump = base.map(|base| base.admit(mapping, args, json)).transpose()?;
    let quiet = Rules {
        warns: None,
        ..source_rules.clone()
    };
    let rules = quiet.clone();
    let checked = parts.clone();
    let (mut databases, flushed, translator) = blocking(move || {
        let mut databases = BTreeSet::new();
        let mut flushed = BTreeSet::new();
        let translator = translate(&checked, rules, |batch| {
            databases.extend(batch.databases());
            if let Some(Barrier::Flush(database)) = batch.barrier {
                flushed.insert(database);
            }
            Ok(())
        })?;
        Ok((databases, flushed, translator))
    })
    .await?;
    if let len_bytes @ 1.. = translator.unfinished_bytes() {
        let message = format!(
            "{name} ends with {len_bytes} bytes of an unfinished command or block, which are left out, as a server does"
        );
        warn("truncated", &message, json);
    }
    databases.extend(dump.iter().flat_map(|dump| &dump.used));
    let kept = kept_databases(target, &databases, &flushed).await?;
    let mut earlier = target.store.load().await?;
    earlier.retain(|checkpoint| checkpoint.source == name);
    let mut replica = Replica::begin(target, &earlier, databases, kept.clone()).await?;
    if !kept.is_empty() {
        let named = parts.clone();
        let cleared = replica.with(move |destination| {
            let clear = |batch: Batch| {
                kept.iter()
                    .try_for_each(|&one| destination.delete(one, batch.keys(one)))
            };
            translate(&named, quiet, clear).map(drop)
        });
        cleared.await?;
    }
    let checkpoint = replica
        .store(
            dump,
            (name, SlotRanges::default()),
            (String::new(), Position::default()),
        )
        .await?;
    let (sender, batches) = std::sync::mpsc::sync_channel(QUEUED_BATCHES);
    let gauge = Arc::new(Gauge::new(String::new(), 0));
    let rules = source_rules;
    spawn_blocking(move || {
        if let Err(failure) = translate(&parts, rules, |batch| sender.send(Ok(batch)).map_err(|_| stopped())) {
            // The applier is gone only if it has failed too.
            let _ = sender.send(Err(failure));
        }
    });
    replica.attach(
        checkpoint,
        0,
        Feed {
            gauge: Arc::clone(&gauge),
            batches,
        },
    );
    while gauge.applied.load(Ordering::SeqCst) < translator.position.offset {
        if let Ok(failure) = tokio::time::timeout(POLL, replica.failure()).await {
            return Err(replica.abort(failure).await);
        }
    }
    replica.finish().await?;
    let applied = gauge.changes.load(Ordering::SeqCst);
    print(&Summary { applied }, json).map(|()| Exit::Ok)
}

/// Those of the log's databases that have keys which are to stay. It fails if the log empties one of them, or with `None` all.
async fn kept_databases(
    target: &Target<'_>,
    databases: &BTreeSet<u8>,
    flushed: &BTreeSet<Option<u8>>,
) -> Result<BTreeSet<u8>, Failure> {
    let mut kept = BTreeSet::new();
    for &database in databases {
        if target.args.follow.replace || !has_keys(&target.client.in_database(database)).await? {
            continue;
        }
        if flushed.contains(&None) || flushed.contains(&Some(database)) {
            return Err(Failure::usage(format!(
                "the log empties database {database}, which has keys here: pass --replace to delete them, or choose another with \
                 --from-database and --into-database"
            )));
        }
        kept.insert(database);
    }
    Ok(kept)
}

/// Sends the writes of all parts, of which only the last may end within a command or a block. It blocks.
fn translate(
    parts: &[Part],
    rules: Rules,
    mut send: impl FnMut(Batch) -> Result<(), Failure>,
) -> Result<Translator, Failure> {
    let mut translator = Translator::new(rules, Position::default());
    for (number, part) in (1..).zip(parts) {
        part.read(|bytes| translator.feed(bytes, &mut send))?;
        if number < parts.len() && translator.unfinished_bytes() > 0 {
            let message = format!(
                "cannot import {}: it ends too early; get a new copy of it",
                part.path.display()
            );
            return Err(Failure::new(Exit::Corruption, message).with_code("bad_dump"));
        }
    }
    Ok(translator)
}
