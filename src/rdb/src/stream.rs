//! Streams, in both directions. A number in brackets is the first revision that has the part.
//!
//! ```text
//! stream    count of nodes, nodes, length, last id, [2] first id, highest deleted id, entries added, count of groups, groups, [4] producers
//! node      its base id as a string, and a listpack: live and deleted entries, count of shared fields, those, 0, then the entries
//! entry     flags, the two halves of its id less the base's, values of the shared fields or a count of pairs and those, its element count
//! group     name, last id, [2] entries read, count of pending entries, those, count of consumers, consumers, [5] released ids
//! pending   raw id, time delivered, deliveries
//! consumer  name, time seen, [3] time active, count of raw ids, those
//! ```
//! An id is two lengths, and a raw id 16 bytes, big-endian.
//!
//! An entry that was released (`XNACK`) has no consumer. It is read as pending for the consumer without a name.

use std::collections::BTreeMap;
use std::io::Read;

use generation_proto::collection::stream::{Consumer, Fields, Group, Id, MAX_NAME_LEN, Pending, Record, State};

use crate::error::{Error, Problem};
use crate::format::{Progress, put_length, put_string};
use crate::input::Input;
use crate::packed::{Element, Elements, Listpack, Packing, is_disputed};

const IS_DELETED: i64 = 1;
const HAS_SHARED_FIELDS: i64 = 2;

/// The entries and the bytes after which a node is complete. They are Redis's defaults.
const NODE_ENTRIES: i64 = 100;
const NODE_BYTES: usize = 4096;

/// Reads a stream, and returns the number of its idempotent producers.
pub(crate) fn read<R: Read>(
    input: &mut Input<R>,
    revision: u8,
    visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
) -> Result<u64, Error> {
    let mut emit = |record: Record<'_>| {
        let (name, value) = record.encode();
        visit(&name, &value).then_some(()).ok_or(Problem::Stopped)
    };
    let mut base = Vec::new();
    let mut node = Vec::new();
    for _ in 0..input.length()? {
        input.string(&mut base)?;
        let base = base[..].try_into().map(u128::from_be_bytes);
        let base = base.map_err(|_| input.damaged("a stream's node has no id"))?;
        if input.string(&mut node)? {
            let read = read_node(Id(base), &node, &mut emit);
            let read = read.unwrap_or(Err(Problem::Damaged("a stream's node is malformed")));
            read.map_err(|problem| input.error(problem))?;
        }
    }
    let mut state = State {
        entries_added: input.length()?,
        last_id: id(input)?,
        max_deleted_id: Id(0),
    };
    if revision >= 2 {
        id(input)?;
        (state.max_deleted_id, state.entries_added) = (id(input)?, input.length()?);
    }
    emit(Record::State(state)).map_err(|problem| input.error(problem))?;
    for _ in 0..input.length()? {
        read_group(input, revision, &mut emit)?;
    }
    if revision < 4 {
        return Ok(0);
    }
    input.skip_lengths(2)?;
    let producers = input.length()?;
    for _ in 0..producers {
        input.skip_string()?;
        for _ in 0..input.length()? {
            input.skip_string()?;
            id(input)?;
        }
    }
    input.skip_lengths(2).map(|()| producers)
}

type Emit<'a> = &'a mut dyn FnMut(Record<'_>) -> Result<(), Problem>;

fn id<R: Read>(input: &mut Input<R>) -> Result<Id, Error> {
    Ok(Id::new(input.length()?, input.length()?))
}

fn raw_id<R: Read>(input: &mut Input<R>) -> Result<Id, Error> {
    Ok(Id(u128::from_be_bytes(input.array()?)))
}

/// The name of a group or a consumer. One that a record cannot hold is too long, like any other string.
fn name<R: Read>(input: &mut Input<R>) -> Result<Vec<u8>, Error> {
    let mut name = Vec::new();
    input.string(&mut name)?;
    if name.len() > MAX_NAME_LEN {
        input.too_long = Some(std::mem::take(&mut name).len() as u64);
    }
    Ok(name)
}

/// `None` if the node is malformed.
fn read_node(base: Id, node: &[u8], emit: Emit<'_>) -> Option<Result<(), Problem>> {
    let mut elements = Elements::new(Packing::Listpack, node)?;
    let count = elements.number()?.checked_add(elements.number()?)?;
    let shared_count = elements.number()?;
    let shared = elements.clone();
    elements.nth(shared_count.try_into().ok()?)?;
    let mut fields = Vec::new();
    for _ in 0..count {
        let flags = elements.number()?;
        let ms = elements.number()?;
        let sequence = elements.number()?;
        let id = Id::new(
            base.ms().wrapping_add_signed(ms),
            (base.0 as u64).wrapping_add_signed(sequence),
        );
        let mut names = (flags & HAS_SHARED_FIELDS != 0).then(|| shared.clone());
        let pairs = if names.is_some() {
            shared_count
        } else {
            elements.number()?
        };
        let is_live = flags & IS_DELETED == 0;
        fields.clear();
        for _ in 0..pairs {
            let name = names.as_mut().unwrap_or(&mut elements).next()?;
            let value = elements.next()?;
            if is_live {
                Fields::put(&mut fields, &name.text());
                Fields::put(&mut fields, &value.text());
            }
        }
        elements.number().filter(|_| pairs > 0 && id != Id(0))?;
        if is_live && let Err(problem) = emit(Record::Entry(id, Fields(&fields))) {
            return Some(Err(problem));
        }
    }
    elements.next().is_none().then_some(Ok(()))
}

fn read_group<R: Read>(input: &mut Input<R>, revision: u8, emit: Emit<'_>) -> Result<(), Error> {
    let group = name(input)?;
    let last_id = id(input)?;
    let entries_read = (revision >= 2).then(|| input.length()).transpose()?;
    let entries_read = entries_read.filter(|read| *read != u64::MAX);
    emit(Record::Group(&group, Group { last_id, entries_read })).map_err(|problem| input.error(problem))?;
    let mut unowned = BTreeMap::new();
    for _ in 0..input.length()? {
        let id = raw_id(input)?;
        let delivered_at_ms = input.time()?.unwrap_or(0);
        let deliveries = input.length()?;
        if unowned.insert(id, (delivered_at_ms, deliveries)).is_some() {
            return Err(input.damaged("an entry is pending twice"));
        }
    }
    let mut read_ids = |input: &mut Input<R>, consumer: &[u8], emit: Emit<'_>| {
        for _ in 0..input.length()? {
            let id = raw_id(input)?;
            let found = unowned.remove(&id);
            let (delivered_at_ms, deliveries) =
                found.ok_or_else(|| input.damaged("a consumer has an entry that is not pending"))?;
            let pending = Pending {
                consumer,
                delivered_at_ms,
                deliveries,
            };
            emit(Record::Pending(&group, id, pending)).map_err(|problem| input.error(problem))?;
        }
        Ok(())
    };
    for _ in 0..input.length()? {
        let consumer = name(input)?;
        let seen_at_ms = input.time()?.unwrap_or(0);
        let active_at_ms = if revision >= 3 {
            input.time()?.unwrap_or(0)
        } else {
            seen_at_ms
        };
        let times = Consumer {
            seen_at_ms,
            active_at_ms,
        };
        emit(Record::Consumer(&group, &consumer, times)).map_err(|problem| input.error(problem))?;
        read_ids(input, &consumer, emit)?;
    }
    if revision >= 5 {
        read_ids(input, &[], emit)?;
    }
    let is_complete = unowned.is_empty().then_some(());
    is_complete.ok_or_else(|| input.damaged("a pending entry has no consumer"))
}

/// Writes a stream from its records. Entries must come in the order of their ids; the others are kept until the end.
#[derive(Debug, Default)]
pub(crate) struct StreamWriter {
    node: Option<Node>,
    nodes: u64,
    len: u64,
    first_id: Id,
    /// Whether a field or a value [`is_disputed`].
    pub(crate) is_disputed: bool,
    state: State,
    groups: BTreeMap<Vec<u8>, GroupParts>,
}

#[derive(Debug)]
struct Node {
    base: Id,
    shared: Vec<Vec<u8>>,
    entries: Listpack,
    count: i64,
}

#[derive(Debug, Default)]
struct GroupParts {
    group: Group,
    /// The time delivered, and the deliveries.
    pending: BTreeMap<Id, (u64, u64)>,
    consumers: BTreeMap<Vec<u8>, (Consumer, Vec<Id>)>,
}

impl StreamWriter {
    pub(crate) fn push(&mut self, record: &Record<'_>, out: &mut Vec<u8>) {
        match *record {
            Record::Entry(id, fields) => self.push_entry(id, fields, out),
            Record::State(state) => self.state = state,
            Record::Group(name, group) => self.group(name).group = group,
            Record::Consumer(group, name, times) => {
                self.group(group).consumers.entry(name.to_vec()).or_default().0 = times;
            }
            Record::Pending(group, id, pending) => {
                let group = self.group(group);
                group.pending.insert(id, (pending.delivered_at_ms, pending.deliveries));
                group.consumers.entry(pending.consumer.to_vec()).or_default().1.push(id);
            }
        }
    }

    fn group(&mut self, name: &[u8]) -> &mut GroupParts {
        self.groups.entry(name.to_vec()).or_default()
    }

    fn push_entry(&mut self, id: Id, fields: Fields<'_>, out: &mut Vec<u8>) {
        if self.len == 0 {
            self.first_id = id;
        }
        self.len += 1;
        self.is_disputed |= fields.iter().any(|text| is_disputed(text.len()));
        let names = || fields.iter().step_by(2);
        let node = self.node.get_or_insert_with(|| Node {
            base: id,
            shared: names().map(<[u8]>::to_vec).collect(),
            entries: Listpack::default(),
            count: 0,
        });
        let is_shared = names().eq(&node.shared);
        let pairs = number(names().count());
        let head = [
            if is_shared { HAS_SHARED_FIELDS } else { 0 },
            id.ms().wrapping_sub(node.base.ms()).cast_signed(),
            (id.0 as u64).wrapping_sub(node.base.0 as u64).cast_signed(),
        ];
        for number in head.into_iter().chain((!is_shared).then_some(pairs)) {
            node.entries.push(Element::Number(number));
        }
        for text in fields.iter().skip(is_shared.into()).step_by(1 + usize::from(is_shared)) {
            node.entries.push(Element::Text(text));
        }
        node.entries
            .push(Element::Number(if is_shared { pairs + 3 } else { 2 * pairs + 4 }));
        node.count += 1;
        if node.count == NODE_ENTRIES || node.entries.len_bytes() >= NODE_BYTES {
            self.end_node(out);
        }
    }

    fn end_node(&mut self, out: &mut Vec<u8>) {
        let Some(node) = self.node.take() else { return };
        let mut head = Listpack::default();
        let counts = [node.count, 0, number(node.shared.len())].map(Element::Number);
        let names = node.shared.iter().map(|name| Element::Text(name));
        for element in counts.into_iter().chain(names).chain([Element::Number(0)]) {
            head.push(element);
        }
        put_string(out, &node.base.0.to_be_bytes());
        put_string(out, &head.join(&node.entries));
        self.nodes += 1;
    }

    /// The first revision that holds all of it. A reader of an earlier one derives the rest.
    pub(crate) fn revision(&self) -> u8 {
        let mut consumers = self.groups.values().flat_map(|group| group.consumers.values());
        let has_counts = self.groups.values().any(|parts| parts.group.entries_read.is_some());
        if consumers.any(|(times, _)| times.active_at_ms != times.seen_at_ms) {
            3
        } else if has_counts || self.state.max_deleted_id != Id(0) || self.state.entries_added != self.len {
            2
        } else {
            1
        }
    }

    /// Appends the rest, and returns the count of nodes that must precede it all.
    pub(crate) fn finish(mut self, revision: u8, out: &mut Vec<u8>, progress: Progress<'_>) -> u64 {
        self.end_node(out);
        put_length(out, self.len);
        put_id(out, self.state.last_id);
        if revision >= 2 {
            put_id(out, self.first_id);
            put_id(out, self.state.max_deleted_id);
            put_length(out, self.state.entries_added);
        }
        put_length(out, self.groups.len() as u64);
        for (name, parts) in self.groups {
            put_string(out, &name);
            progress(name.len());
            put_id(out, parts.group.last_id);
            if revision >= 2 {
                put_length(out, parts.group.entries_read.unwrap_or(u64::MAX));
            }
            put_length(out, parts.pending.len() as u64);
            for (id, (delivered_at_ms, deliveries)) in parts.pending {
                out.extend(id.0.to_be_bytes());
                out.extend(delivered_at_ms.to_le_bytes());
                put_length(out, deliveries);
                progress(size_of::<(Id, u64, u64)>());
            }
            put_length(out, parts.consumers.len() as u64);
            for (name, (times, ids)) in parts.consumers {
                put_string(out, &name);
                out.extend(times.seen_at_ms.to_le_bytes());
                if revision >= 3 {
                    let active_at_ms = Some(times.active_at_ms).filter(|at_ms| *at_ms != 0);
                    out.extend(active_at_ms.unwrap_or(u64::MAX).to_le_bytes());
                }
                put_length(out, ids.len() as u64);
                progress(name.len());
                for id in ids {
                    out.extend(id.0.to_be_bytes());
                    progress(size_of::<Id>());
                }
            }
        }
        self.nodes
    }
}

fn put_id(out: &mut Vec<u8>, id: Id) {
    put_length(out, id.ms());
    put_length(out, id.0 as u64);
}

fn number(count: usize) -> i64 {
    (count as u64).cast_signed()
}
