//! `kv import --verify`: compares the keys of a Redis or of its dump with the cluster's, and changes nothing.
//!
//! Each key of the source is looked up here. Then this side is scanned for the keys that the source did not have. Keys and items are
//! remembered by 64-bit hashes under a random key, so memory is about 20 bytes for each key, and for each item of the collections in flight.

use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::stream::Record;
use generation_client::{Client, Collection, CollectionItem, CollectionKind, Error, Meta, Rejected};
use generation_proto::Status;
use indicatif::HumanCount;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::Args;
use super::follow::STATE_PREFIX;
use super::keys::{Chunk, Receiver, expires_at_ms};
use crate::kv::output::{escape, millis, print, put_bytes, warn};
use crate::kv::progress::Progress;
use crate::kv::records::{Collected, Entry, Expiry};
use crate::{Exit, Failure, State};

/// By how much two expiry times may differ, unless the user says otherwise. An import sets each with the delay of a request.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(2);

/// Collections that are compared at once.
const IN_FLIGHT: usize = 16;

/// Keys that a page of the scan is asked for.
const PAGE_KEYS: u32 = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Difference {
    /// Only the source has the key.
    Missing,
    /// Only the cluster has it.
    Extra,
    Type,
    Value,
    Expiry,
}

/// A line of the output.
struct Differing<'a> {
    database: u8,
    key: &'a [u8],
    difference: Difference,
}

impl Serialize for Differing<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("database", &self.database)?;
        put_bytes(&mut map, "key", "key_b64", self.key)?;
        map.serialize_entry("difference", &self.difference)?;
        map.end()
    }
}

impl fmt::Display for Differing<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.difference {
            Difference::Missing => "is only in the source",
            Difference::Extra => "is only in Generation",
            Difference::Type => "has another type",
            Difference::Value => "has another value",
            Difference::Expiry => "has another expiry",
        };
        write!(f, "{}\t{}\t{what}", self.database, escape(self.key))
    }
}

#[derive(Debug, Default, Serialize)]
struct Summary {
    /// Keys of the source that were compared.
    compared: u64,
    /// Keys of either side that differ, and libraries of the source that do.
    different: u64,
    /// Keys of the source that were not compared, because of their type.
    skipped: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "compared {} keys: {} differ",
            HumanCount(self.compared),
            HumanCount(self.different)
        )?;
        if self.skipped > 0 {
            write!(f, "; skipped {} of other types", HumanCount(self.skipped))?;
        }
        Ok(())
    }
}

/// Compares the source's keys, and then looks for others in `databases`.
pub(super) async fn run(
    client: &Client,
    mut receiver: Receiver,
    databases: &[u8],
    progress: Progress,
    args: &Args,
    json: bool,
) -> Result<Exit, Failure> {
    let mut verifier = Verifier {
        hasher: RandomState::new(),
        seen: HashSet::new(),
        tolerance_ms: millis(args.expiry_tolerance.unwrap_or(EXPIRY_TOLERANCE)),
        summary: Summary::default(),
        progress: progress.labelled("comparing"),
        json,
    };
    while let Some(chunk) = receiver.next().await? {
        match chunk.libraries {
            Some(found) => verifier.summary.different += super::libraries::compare(client, found, args, json).await?,
            None => verifier.compare(&client.in_database(chunk.database), &chunk).await?,
        }
    }
    // Counting the keys of all databases needs a permission for all.
    let occupied = generation_backup::occupied_databases(client, args.bulk.timeout)
        .await
        .ok();
    for database in databases {
        if occupied.as_ref().is_none_or(|occupied| occupied.contains(database)) {
            verifier
                .find_extra(&client.in_database(*database), args.skip_collections)
                .await?;
        }
    }
    verifier.progress.finish();
    print(&verifier.summary, json)?;
    if verifier.summary.different == 0 {
        return args.check_skipped(verifier.summary.skipped).map(|()| Exit::Ok);
    }
    let message = "the two sides differ; a key that was written during the comparison may differ only because of that";
    Err(Failure::new(Exit::Rejected, message)
        .with_code("different")
        .with_state(State::Rejected))
}

struct Verifier {
    hasher: RandomState,
    /// The hash of each key of the source, with its database.
    seen: HashSet<u64>,
    tolerance_ms: u64,
    summary: Summary,
    progress: Progress,
    json: bool,
}

/// What the cluster has under a key of the source.
enum Found {
    Nothing(Meta),
    OtherType,
    OtherValue,
    /// With its expiry time.
    Same(Meta, Option<u64>),
}

impl Verifier {
    async fn compare(&mut self, client: &Client, chunk: &Chunk) -> Result<(), Failure> {
        for (code, message) in &chunk.warnings {
            self.progress.suspend(|| warn(code, message, self.json));
        }
        let tolerance_ms = self.tolerance_ms;
        self.summary.skipped += chunk.other_types.len() as u64;
        for (key, _) in &chunk.bad {
            self.judge(chunk.database, key, Some(Difference::Missing))?;
        }
        let (collections, strings): (Vec<_>, Vec<_>) =
            chunk.entries.iter().partition(|(entry, _)| entry.collection.is_some());
        let replies = client
            .multi_get(strings.iter().map(|(entry, _)| &entry.key))
            .no_failure_miss()
            .await;
        for ((entry, read_at), reply) in strings.into_iter().zip(replies) {
            let is_long = |error: &Error| matches!(error, Error::Rejected(Rejected::Other { status, .. }) if status == Status::ValueTooLarge.name());
            if reply.as_ref().is_err_and(is_long) {
                let found = look_up_long(client, &entry.key, &entry.value).await;
                self.judge(
                    chunk.database,
                    &entry.key,
                    difference(entry, *read_at, found, tolerance_ms)?,
                )?;
                continue;
            }
            let found = reply.map(|reply| match reply.entry {
                None => Found::Nothing(reply.meta),
                Some(here)
                    if here.value == entry.value
                        || generation_commands::collections::hyperloglog::is_same_hyperloglog(
                            &here.value,
                            &entry.value,
                        ) =>
                {
                    Found::Same(reply.meta, here.expires_at_ms)
                }
                Some(_) => Found::OtherValue,
            });
            self.judge(
                chunk.database,
                &entry.key,
                difference(entry, *read_at, found, tolerance_ms)?,
            )?;
        }
        let hasher = &self.hasher.clone();
        let compared = stream::iter(collections).map(|(entry, read_at)| async move {
            let items = entry.collection.as_deref().expect("invariant: these are collections");
            let theirs = digest_of(hasher, items)?;
            let found = look_up(client, hasher, &entry.key, (items.kind, &theirs)).await;
            Ok::<_, Failure>((&entry.key, difference(entry, *read_at, found, tolerance_ms)?))
        });
        for (key, difference) in compared.buffered(IN_FLIGHT).try_collect::<Vec<_>>().await? {
            self.judge(chunk.database, key, difference)?;
        }
        self.progress.update(chunk.offset, self.summary.compared);
        Ok(())
    }

    /// Counts a key of the source, unless its scan has returned it before.
    fn judge(&mut self, database: u8, key: &[u8], difference: Option<Difference>) -> Result<(), Failure> {
        if !self.seen.insert(self.hasher.hash_one((database, key))) {
            return Ok(());
        }
        self.summary.compared += 1;
        difference.map_or(Ok(()), |difference| self.list(database, key, difference))
    }

    fn list(&mut self, database: u8, key: &[u8], difference: Difference) -> Result<(), Failure> {
        self.summary.different += 1;
        let line = Differing {
            database,
            key,
            difference,
        };
        let mut printed = Ok(());
        self.progress.suspend(|| printed = print(&line, self.json));
        printed
    }

    async fn find_extra(&mut self, client: &Client, skips_collections: bool) -> Result<(), Failure> {
        let scan = client.keys().page_size(PAGE_KEYS);
        let database = client.database();
        let mut cursor = Some(scan.first());
        while let Some(at) = cursor {
            let page = scan.listing(at).await?;
            let strings = page.strings.iter().map(|entry| (&entry.key, entry.expires_at_ms));
            let collections = page.collections.iter().filter(|_| !skips_collections);
            for (key, expires_at_ms) in strings.chain(collections.map(|listed| (&listed.key, listed.expires_at_ms))) {
                let is_ignored =
                    key.starts_with(STATE_PREFIX.as_bytes()) || is_ending(expires_at_ms, &page.meta, self.tolerance_ms);
                if !is_ignored && self.seen.insert(self.hasher.hash_one((database, &key[..]))) {
                    self.list(database, key, Difference::Extra)?;
                }
            }
            cursor = page.next;
        }
        Ok(())
    }
}

/// Whether a key is so near its expiry that one side may have removed it.
fn is_ending(expires_at_ms: Option<u64>, meta: &Meta, tolerance_ms: u64) -> bool {
    expires_at_ms.is_some_and(|at_ms| at_ms <= meta.server_time_ms.saturating_add(tolerance_ms))
}

fn difference(
    entry: &Entry,
    read_at: Instant,
    found: Result<Found, Error>,
    tolerance_ms: u64,
) -> Result<Option<Difference>, Failure> {
    let theirs = |meta: &Meta| expires_at_ms(entry, read_at, meta.server_time_ms);
    Ok(match found {
        Ok(Found::Nothing(meta)) => (!is_ending(theirs(&meta), &meta, tolerance_ms)).then_some(Difference::Missing),
        Ok(Found::OtherType) | Err(Error::Rejected(Rejected::WrongType)) => Some(Difference::Type),
        Ok(Found::OtherValue) => Some(Difference::Value),
        Ok(Found::Same(meta, ours)) => {
            let distance_ms = theirs(&meta).unwrap_or(u64::MAX).abs_diff(ours.unwrap_or(u64::MAX));
            // A time to live was read at some moment since then.
            let unknown_ms = matches!(entry.expiry, Some(Expiry::After(_))).then(|| millis(read_at.elapsed()));
            (distance_ms.saturating_sub(unknown_ms.unwrap_or(0)) > tolerance_ms).then_some(Difference::Expiry)
        }
        Err(Error::Rejected(Rejected::EmptyKey | Rejected::KeyTooLarge { .. })) => Some(Difference::Missing),
        Err(error) => return Err(error.into()),
    })
}

/// Compares a string that no reply holds.
async fn look_up_long(client: &Client, key: &[u8], theirs: &[u8]) -> Result<Found, Error> {
    Ok(match client.collection(key).string().await? {
        None => Found::Nothing(client.get(key).no_failure_miss().await?.meta),
        Some((ours, expires_at_ms, meta)) if ours == theirs => Found::Same(meta, expires_at_ms),
        Some(_) => Found::OtherValue,
    })
}

async fn look_up(
    client: &Client,
    hasher: &RandomState,
    key: &[u8],
    (kind, theirs): (CollectionKind, &HashSet<u64>),
) -> Result<Found, Error> {
    let mut ours = HashSet::new();
    let add = |page: &Collection| {
        if page.offset == 0 {
            ours.clear();
        }
        let items = (page.offset..).zip(&page.items);
        ours.extend(items.filter_map(|(place, item)| digest(hasher, page.kind, place, item)));
        Ok::<_, Error>(())
    };
    Ok(match client.collection(key).for_each_page(add).await? {
        None => Found::Nothing(client.get(key).no_failure_miss().await?.meta),
        Some(last) if last.kind != kind => Found::OtherType,
        Some(last) if ours == *theirs => Found::Same(last.meta, last.expires_at_ms),
        Some(_) => Found::OtherValue,
    })
}

fn digest_of(hasher: &RandomState, collection: &Collected) -> Result<HashSet<u64>, Failure> {
    let mut digests = HashSet::new();
    let mut places = 0..;
    for part in collection.parts() {
        let items = part?.into_iter().zip(&mut places);
        digests.extend(items.filter_map(|(item, place)| digest(hasher, collection.kind, place, &item)));
    }
    Ok(digests)
}

/// The hash of what a replica has the same of an item. That leaves out a stream's times and counters, and consumers without pending entries:
/// servers do not replicate a read that delivers nothing new.
fn digest(hasher: &RandomState, kind: CollectionKind, place: u64, item: &CollectionItem) -> Option<u64> {
    Some(match kind {
        CollectionKind::List => hasher.hash_one((place, &item.value)),
        // The sum makes both zeros one.
        CollectionKind::SortedSet => hasher.hash_one((&item.name, (item.score()? + 0.0).to_bits())),
        CollectionKind::Stream => match item.record()? {
            Record::Entry(..) => hasher.hash_one((&item.name, &item.value)),
            Record::State(state) => hasher.hash_one((&item.name, state.last_id)),
            Record::Group(_, group) => hasher.hash_one((&item.name, group.last_id)),
            Record::Consumer(..) => return None,
            Record::Pending(_, _, pending) => hasher.hash_one((&item.name, pending.consumer)),
        },
        _ => hasher.hash_one((&item.name, &item.value, item.expires_at_ms)),
    })
}
