//! Consumer groups, their consumers and their pending entries: how they are stored, and the commands that manage them.

use std::ops::Range;

use generation_proto::collection::Kind::{SortedSet, Stream};
use generation_proto::collection::stream::{
    BY_CONSUMER, CONSUMER, Consumer, GROUP, Group, Id, MAX_NAME_LEN, PENDING, Pending, Record, name_in_group,
};

use super::{Head, parse_bound, parse_id, parse_ids, put};
use crate::collections::batch::{Batch, Change, Found, always};
use crate::collections::{Call, Held, Outcome, count, reply};
use crate::value::{Error, Value, shown};
use crate::word::integer;

/// A group of one of a command's keys.
#[derive(Debug, Clone, Copy)]
pub(in crate::collections) struct GroupOf<'a> {
    pub(in crate::collections) key: usize,
    pub(in crate::collections) name: &'a [u8],
}

impl GroupOf<'_> {
    /// How far it is; `None` if it or its key is absent.
    pub(in crate::collections) fn progress(self, call: &Call<'_>) -> Result<Option<Group>, Error> {
        call.count(self.key, Stream)?;
        let name = [&[GROUP], self.name].concat();
        Ok(
            match call
                .search(self.key, &name)
                .1
                .and_then(|value| Record::decode(&name, value))
            {
                Some(Record::Group(_, group)) => Some(group),
                _ => None,
            },
        )
    }

    /// How far it is. The error names the key that is the first argument.
    pub(super) fn require(self, call: &Call<'_>) -> Result<Group, Error> {
        let key = shown(call.args.at(1));
        let name = shown(self.name);
        let absent = || format!("NOGROUP No such key '{key}' or consumer group '{name}'").into();
        self.progress(call)?.ok_or_else(absent)
    }

    /// The ranks of its elements of one sort.
    pub(super) fn ranks(self, call: &Call<'_>, sort: u8) -> Range<u64> {
        call.prefixed(self.key, &name_in_group(sort, self.name, &[]))
    }

    /// What the names of its pending entries begin with, or those in a consumer's index. An id follows.
    fn pending_prefix(self, consumer: Option<&[u8]>) -> Vec<u8> {
        match consumer {
            None => name_in_group(PENDING, self.name, &[]),
            Some(name) => name_in_group(
                BY_CONSUMER,
                self.name,
                &[&(name.len() as u16).to_be_bytes(), name].concat(),
            ),
        }
    }

    fn pending_name(self, consumer: Option<&[u8]>, id: Id) -> Vec<u8> {
        let mut name = self.pending_prefix(consumer);
        name.extend(id.0.to_be_bytes());
        name
    }

    /// The ranks of its pending entries between two ids, both included; or of a consumer's. Each name ends with its id.
    pub(super) fn pending_ranks(self, call: &Call<'_>, consumer: Option<&[u8]>, (first, last): (Id, Id)) -> Range<u64> {
        let (start, _) = call.search(self.key, &self.pending_name(consumer, first));
        let (end, found) = call.search(self.key, &self.pending_name(consumer, last));
        start..(end + u64::from(found.is_some())).max(start)
    }

    /// The id of the pending entry at a rank.
    pub(super) fn id_at(self, call: &Call<'_>, rank: u64) -> Id {
        Id::ending(call.element(self.key, rank).0)
    }

    /// An entry's owner, when it was last delivered, and how often.
    pub(super) fn pending(self, call: &Call<'_>, id: Id) -> Option<(Vec<u8>, u64, u64)> {
        let name = self.pending_name(None, id);
        match Record::decode(&name, call.search(self.key, &name).1?)? {
            Record::Pending(_, _, pending) => {
                call.spend_bytes(pending.consumer.len());
                Some((pending.consumer.to_vec(), pending.delivered_at_ms, pending.deliveries))
            }
            _ => None,
        }
    }

    /// Makes an entry pending, or changes that.
    pub(in crate::collections) fn assign(self, call: &mut Call<'_>, id: Id, pending: Pending<'_>) -> Result<(), Error> {
        let mut batch = self.batch(1);
        self.assign_in(call, &mut batch, id, pending)?;
        batch.apply(call, always())
    }

    /// A batch for changes to at most so many pending entries.
    pub(super) const fn batch(self, entries: usize) -> Batch {
        Batch::new((self.key, Stream), entries)
    }

    /// [`GroupOf::assign`] in a batch that has no change to this entry.
    pub(super) fn assign_in(
        self,
        call: &mut Call<'_>,
        batch: &mut Batch,
        id: Id,
        pending: Pending<'_>,
    ) -> Result<(), Error> {
        let owner = self.pending(call, id).map(|(owner, ..)| owner);
        let (name, value) = Record::Pending(self.name, id, pending).encode();
        batch.add(call, Change::put((&name, &value)), always())?;
        if owner.as_deref() != Some(pending.consumer) {
            if let Some(owner) = owner {
                batch.add(call, Change::removal(&self.pending_name(Some(&owner), id)), always())?;
            }
            let name = self.pending_name(Some(pending.consumer), id);
            batch.add(call, Change::put((&name, &[])), always())?;
        }
        Ok(())
    }

    /// The names of an entry in its consumer's index and among the pending ones, if it is pending.
    fn pending_names(self, call: &Call<'_>, id: Id) -> Option<[Vec<u8>; 2]> {
        let (owner, ..) = self.pending(call, id)?;
        Some([self.pending_name(Some(&owner), id), self.pending_name(None, id)])
    }

    /// Returns whether the entry was pending.
    pub(super) fn acknowledge(self, call: &mut Call<'_>, id: Id) -> Result<bool, Error> {
        let Some([indexed, pending]) = self.pending_names(call, id) else {
            return Ok(false);
        };
        call.delete(self.key, Stream, &indexed)?;
        call.delete(self.key, Stream, &pending)
    }

    pub(in crate::collections) fn consumer(self, call: &Call<'_>, consumer: &[u8]) -> Option<Consumer> {
        let name = name_in_group(CONSUMER, self.name, consumer);
        match Record::decode(&name, call.search(self.key, &name).1?)? {
            Record::Consumer(_, _, times) => Some(times),
            _ => None,
        }
    }

    /// Notes that a consumer was here, and adds it if it is new.
    pub(in crate::collections) fn see(
        self,
        call: &mut Call<'_>,
        consumer: &[u8],
        has_got_entries: bool,
    ) -> Result<(), Error> {
        let earlier = self.consumer(call, consumer);
        let now_ms = call.setting.unix_ms;
        call.noted.extend(earlier.is_none().then_some(self.key));
        let earlier = earlier.unwrap_or_default();
        let times = Consumer {
            seen_at_ms: now_ms,
            active_at_ms: if has_got_entries { now_ms } else { earlier.active_at_ms },
        };
        put(call, self.key, &Record::Consumer(self.name, consumer, times)).map(drop)
    }
}

/// The name of a group or a consumer.
pub(super) fn checked(name: &[u8]) -> Result<&[u8], Error> {
    let too_long = || format!("ERR the name of a group or a consumer may have {MAX_NAME_LEN} bytes").into();
    (name.len() <= MAX_NAME_LEN).then_some(name).ok_or_else(too_long)
}

impl Head {
    /// Whether an entry from this id on may have been deleted.
    pub(super) fn has_gaps_from(self, id: Id) -> bool {
        self.len > 0 && self.state.max_deleted_id != Id(0) && id <= self.state.max_deleted_id
    }

    /// How many entries the stream has had up to an id, where that can be told. `first` is the id of its first entry.
    pub(super) fn entries_up_to(self, id: Id, first: Id) -> Option<u64> {
        let added = self.state.entries_added;
        let last = self.state.last_id;
        let deleted = self.state.max_deleted_id;
        match id {
            _ if added == 0 => Some(0),
            _ if id == last || (self.len == 0 && id < last) => Some(added),
            _ if id > last || id > first || (deleted != Id(0) && deleted >= first) => None,
            _ => Some(added.saturating_sub(self.len) + u64::from(id == first)),
        }
    }
}

pub(crate) fn acknowledge(call: &mut Call<'_>) -> Outcome {
    let group = GroupOf {
        key: 0,
        name: call.args.at(2),
    };
    if group.progress(call)?.is_none() {
        return count(0);
    }
    let ids = parse_ids(call, 3)?;
    let mut batch = group.batch(ids.len());
    let mut done = 0_usize;
    let mut accept = |_: &Call<'_>, change: Change<'_>, found: Found<'_>| {
        done += usize::from(found.value.is_some() && change.name[0] == PENDING);
        Ok(true)
    };
    for id in ids {
        call.pace()?;
        for name in group.pending_names(call, id).iter().flatten() {
            batch.add(call, Change::removal(name), &mut accept)?;
        }
    }
    batch.apply(call, accept)?;
    count(done)
}

/// The options of `XGROUP CREATE` and `SETID`: whether to make the stream, and the entries read.
fn options(call: &Call<'_>, may_make: bool) -> Result<(bool, Option<u64>), Error> {
    let mut makes = false;
    let mut read = None;
    let mut at = 5;
    while at < call.args.len() {
        match (call.word(at).as_str(), call.args.get(at + 1)) {
            ("mkstream", _) if may_make => (makes, at) = (true, at + 1),
            ("entriesread", Some(value)) if integer(value)? < -1 => {
                return Err(Error::new("ERR value for ENTRIESREAD must be positive or -1"));
            }
            ("entriesread", Some(value)) => (read, at) = (u64::try_from(integer(value)?).ok(), at + 2),
            _ => return Err(Error::SYNTAX),
        }
    }
    Ok((makes, read))
}

/// `XGROUP`.
pub(crate) fn manage(call: &mut Call<'_>) -> Outcome {
    let args = call.args;
    let word = call.word(1);
    let verb = word.as_str();
    let (makes, entries_read) = match (verb, args.len()) {
        ("pin", 3) => return pin(call),
        ("create" | "setid", 5..) => options(call, verb == "create")?,
        ("destroy", 4) | ("createconsumer" | "delconsumer", 5) => (false, None),
        ("create" | "setid" | "destroy" | "createconsumer" | "delconsumer", _) => {
            return Err(Error::arity(&format!("xgroup|{verb}")));
        }
        _ => return Err(Error::subcommand(args.at(1))),
    };
    let found = Head::of(call, 0)?;
    let head = found.or(makes.then(Head::default)).ok_or(Error::new(
        "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an \
         empty stream automatically.",
    ))?;
    let group = GroupOf {
        key: 0,
        name: checked(args.at(3))?,
    };
    let exists = group.progress(call)?.is_some();
    match verb {
        "destroy" => return destroy(call, group),
        _ if !exists && verb != "create" => return Err(no_group(group.name, args.at(2))),
        "createconsumer" => {
            let is_new = group.consumer(call, checked(args.at(4))?).is_none();
            return is_new
                .then(|| group.see(call, args.at(4), false))
                .transpose()
                .and_then(|_| count(is_new));
        }
        "delconsumer" => return remove_consumer(call, group, checked(args.at(4))?),
        _ => {}
    }
    let last_id = match args.at(4) {
        b"$" => head.state.last_id,
        end @ (b"-" | b"+") if verb == "setid" => parse_bound(end, false)?,
        id => parse_id(id, 0)?,
    };
    if exists && verb == "create" {
        return Err(Error::new("BUSYGROUP Consumer Group name already exists"));
    }
    if found.is_none() {
        put(call, 0, &Record::State(head.state))?;
    }
    put(call, 0, &Record::Group(group.name, Group { last_id, entries_read }))?;
    reply(Value::OK)
}

/// `XGROUP PIN key`, by which the typed queue of the native client exempts its stream, or its sorted set of delayed jobs, from eviction.
/// Replies whether the key exists.
fn pin(call: &mut Call<'_>) -> Outcome {
    match call.held(0) {
        Held::Absent => count(0),
        Held::Collection(Stream | SortedSet, _) => call.edit(|keys| keys.pin(0)).and_then(|()| count(1)),
        Held::Collection(..) | Held::String(_) => Err(Error::WRONG_TYPE),
    }
}

pub(super) fn no_group(group: &[u8], key: &[u8]) -> Error {
    format!(
        "NOGROUP No such consumer group '{}' for key name '{}'",
        shown(group),
        shown(key)
    )
    .into()
}

fn destroy(call: &mut Call<'_>, group: GroupOf<'_>) -> Outcome {
    for sort in [BY_CONSUMER, PENDING, CONSUMER] {
        call.splice(0, Stream, group.ranks(call, sort), &[])?;
    }
    count(call.delete(0, Stream, &[&[GROUP], group.name].concat())?)
}

fn remove_consumer(call: &mut Call<'_>, group: GroupOf<'_>, consumer: &[u8]) -> Outcome {
    let prefix = group.pending_prefix(Some(consumer));
    let mut removed = 0_u64;
    while let Some(rank) = call.prefixed(0, &prefix).next()
        && group.acknowledge(call, group.id_at(call, rank))?
    {
        call.pace()?;
        removed += 1;
    }
    call.delete(0, Stream, &name_in_group(CONSUMER, group.name, consumer))?;
    count(removed)
}
