//! Reads a stream with its groups, consumers and pending entries.
//!
//! The order is groups, pending entries, entries, state. So an entry that is delivered meanwhile is delivered again after the import,
//! and none is lost to its group.

use std::collections::{BTreeMap, BTreeSet};

use generation_client::CollectionKind;
use generation_client::stream::{Consumer, Fields, Group, Id, MAX_NAME_LEN, Pending, Record, State};
use redis::{FromRedisValue, Value};

use crate::Failure;
use crate::kv::import::keys::bad_key;
use crate::kv::output::now_ms;
use crate::kv::records::Collected;
use crate::kv::remote::Link;

/// The entries that a page is asked for.
const PAGE_ENTRIES: usize = 512;

/// A reply of `XINFO`.
type Info = BTreeMap<String, Value>;

/// `None`: the key is gone.
pub(super) fn read(link: &mut Link, key: &[u8]) -> Result<Option<Collected>, Failure> {
    let mut items = Collected::new(CollectionKind::Stream);
    let groups: Option<Vec<Info>> = link.ask_key("XINFO", redis::cmd("XINFO").arg("GROUPS").arg(key))?;
    for mut info in groups.into_iter().flatten() {
        let name = name(&mut info)?;
        let group = Group {
            last_id: id(field(&mut info, "last-delivered-id"))?,
            entries_read: field(&mut info, "entries-read"),
        };
        items.push(Record::Group(&name, group).into())?;
        read_group(link, key, &name, &mut items)?;
    }
    let mut start = Some(Id(0));
    let mut count = 0;
    while let Some(from) = start {
        let mut range = redis::cmd("XRANGE");
        range
            .arg(key)
            .arg(from.to_string())
            .arg("+")
            .arg("COUNT")
            .arg(PAGE_ENTRIES);
        // A vector of pairs would be read as a flat list.
        let page: Vec<Value> = link.ask_key("XRANGE", &range)?.unwrap_or_default();
        let is_full = page.len() == PAGE_ENTRIES;
        let mut last = from;
        for entry in page {
            let entry = <(String, Vec<Vec<u8>>)>::from_redis_value(entry);
            let (text, texts) = entry.map_err(|error| bad_key(format!("an entry cannot be read: {error}")))?;
            let mut fields = Vec::new();
            for text in texts {
                Fields::put(&mut fields, &text);
            }
            (last, count) = (id(Some(text))?, count + 1);
            items.push(Record::Entry(last, Fields(&fields)).into())?;
        }
        start = after(last).filter(|_| is_full);
    }
    let Some(mut info): Option<Info> = link.ask_key("XINFO", redis::cmd("XINFO").arg("STREAM").arg(key))? else {
        return Ok(None);
    };
    // Before Redis 7, a stream has only its last id.
    let state = State {
        last_id: id(field(&mut info, "last-generated-id"))?,
        max_deleted_id: id(field(&mut info, "max-deleted-entry-id")).unwrap_or_default(),
        entries_added: field(&mut info, "entries-added").unwrap_or(count),
    };
    items.push(Record::State(state).into())?;
    Ok(Some(items))
}

/// Adds a group's consumers and pending entries.
fn read_group(link: &mut Link, key: &[u8], group: &[u8], items: &mut Collected) -> Result<(), Failure> {
    let consumers: Option<Vec<Info>> =
        link.ask_key("XINFO", redis::cmd("XINFO").arg("CONSUMERS").arg(key).arg(group))?;
    let mut known = BTreeSet::new();
    for mut info in consumers.into_iter().flatten() {
        let name = name(&mut info)?;
        let idle_ms = field(&mut info, "idle").unwrap_or(0);
        // -1 stands for never.
        let inactive_ms = field::<i64>(&mut info, "inactive").map_or(Some(idle_ms), |ms| ms.try_into().ok());
        let times = Consumer {
            seen_at_ms: ago(idle_ms),
            active_at_ms: inactive_ms.map_or(0, ago),
        };
        items.push(Record::Consumer(group, &name, times).into())?;
        known.insert(name);
    }
    let mut start = Some(Id(0));
    while let Some(from) = start {
        let mut range = redis::cmd("XPENDING");
        range
            .arg(key)
            .arg(group)
            .arg(from.to_string())
            .arg("+")
            .arg(PAGE_ENTRIES);
        let page: Vec<Value> = link.ask_key("XPENDING", &range)?.unwrap_or_default();
        let is_full = page.len() == PAGE_ENTRIES;
        let mut last = from;
        for entry in page {
            let entry = <(String, Option<Vec<u8>>, i64, u64)>::from_redis_value(entry);
            let (text, consumer, idle_ms, deliveries) =
                entry.map_err(|error| bad_key(format!("a pending entry cannot be read: {error}")))?;
            // An entry that was released (`XNACK`) has no consumer and an idle time of -1. Any consumer may claim it at once.
            let consumer = consumer.as_deref().unwrap_or_default();
            let delivered_at_ms = idle_ms.try_into().map_or(0, ago);
            if known.insert(consumer.to_vec()) {
                let seen_at_ms = delivered_at_ms;
                let active_at_ms = delivered_at_ms;
                items.push(
                    Record::Consumer(
                        group,
                        consumer,
                        Consumer {
                            seen_at_ms,
                            active_at_ms,
                        },
                    )
                    .into(),
                )?;
            }
            last = id(Some(text))?;
            items.push(
                Record::Pending(
                    group,
                    last,
                    Pending {
                        consumer,
                        delivered_at_ms,
                        deliveries,
                    },
                )
                .into(),
            )?;
        }
        start = after(last).filter(|_| is_full);
    }
    Ok(())
}

fn field<T: FromRedisValue>(info: &mut Info, name: &str) -> Option<T> {
    T::from_redis_value(info.remove(name)?).ok()
}

fn name(info: &mut Info) -> Result<Vec<u8>, Failure> {
    let name = field(info, "name").filter(|name: &Vec<u8>| name.len() <= MAX_NAME_LEN);
    name.ok_or_else(|| {
        bad_key(format!(
            "a group or a consumer has no name of at most {MAX_NAME_LEN} bytes"
        ))
    })
}

fn id(text: Option<String>) -> Result<Id, Failure> {
    let id = text.and_then(|text| text.parse().ok());
    id.ok_or_else(|| bad_key("the id of an entry cannot be read"))
}

fn after(id: Id) -> Option<Id> {
    id.0.checked_add(1).map(Id)
}

/// The time that lies so many milliseconds back, by this machine's clock.
fn ago(ms: u64) -> u64 {
    now_ms().saturating_sub(ms).max(1)
}
