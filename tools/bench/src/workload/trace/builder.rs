//! Collects the accesses of a trace within a limit of memory, and numbers their keys.
//!
//! Every allocation that grows with the trace is checked against the limit first, and may also fail without ending the process.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;

use super::{Detail, Fault, Trace, TraceColumn, TraceOptions, TraceSummary};
use crate::workload::{Class, MAX_VALUE_BYTES};

/// The most accesses of a trace, so that the number of a key has 32 bits.
const MAX_ACCESSES: usize = u32::MAX as usize;
/// The most different TTLs. A further one is replaced by the closest.
const MAX_TTLS: usize = 1 << u16::BITS;
/// The fewest elements by which a collection grows.
const LEAST_GROWTH: usize = 1_024;

/// An access as a file has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) name: &'a [u8],
    pub(super) class: Option<Class>,
    pub(super) size: Option<u32>,
    /// 0 for none.
    pub(super) ttl_ms: u64,
}

impl<'a> Record<'a> {
    /// An access that has only the name of its key.
    pub(super) const fn of(name: &'a [u8]) -> Self {
        Self {
            name,
            class: None,
            size: None,
            ttl_ms: 0,
        }
    }
}

/// The bytes that may still be allocated.
struct Allowance(u64);

impl Allowance {
    /// Accounts for replacing an allocation by a larger one. Returns `None` unless both fit at once, as they must during the copy.
    fn replace(&mut self, old_bytes: usize, new_bytes: usize) -> Option<()> {
        self.0 = self.0.checked_sub(new_bytes as u64)? + old_bytes as u64;
        Some(())
    }

    /// Makes room for `more` elements.
    fn reserve<T>(&mut self, list: &mut Vec<T>, more: usize) -> Option<()> {
        if list.capacity() - list.len() >= more {
            return Some(());
        }
        let growth = more.max(list.len() / 2).max(LEAST_GROWTH);
        self.replace(list.capacity() * size_of::<T>(), (list.len() + growth) * size_of::<T>())?;
        list.try_reserve_exact(growth).ok()
    }

    fn push<T>(&mut self, list: &mut Vec<T>, element: T) -> Option<()> {
        self.reserve(list, 1).map(|()| list.push(element))
    }
}

/// An interning table, which assigns consecutive numbers to the names of keys.
#[derive(Default)]
struct Numbers {
    table: HashTable<u32>,
    hasher: RandomState,
    /// All names in the order of their numbers, and where each ends.
    names: Vec<u8>,
    ends: Vec<usize>,
}

impl Numbers {
    /// Finds or assigns the number; `None` if there is no memory for a new one.
    fn of(&mut self, name: &[u8], allowance: &mut Allowance) -> Option<u32> {
        let name_of = |number: &u32| {
            let number = *number as usize;
            let start = number.checked_sub(1).map_or(0, |before| self.ends[before]);
            &self.names[start..self.ends[number]]
        };
        let hash = self.hasher.hash_one(name);
        if let Some(number) = self.table.find(hash, |number| name_of(number) == name) {
            return Some(*number);
        }
        let rehash = |number: &u32| self.hasher.hash_one(name_of(number));
        if self.table.len() == self.table.capacity() {
            let bytes = self.table.allocation_size();
            allowance.replace(bytes, 2 * bytes)?;
            self.table.try_reserve(1, rehash).ok()?;
        }
        let number = self.ends.len() as u32;
        self.table.insert_unique(hash, number, rehash);
        allowance.reserve(&mut self.names, name.len())?;
        self.names.extend_from_slice(name);
        allowance.push(&mut self.ends, self.names.len())?;
        Some(number)
    }
}

/// A trace that is being read. It is of no use after an error.
pub(super) struct Builder {
    trace: Trace,
    numbers: Numbers,
    /// Position of each TTL in the trace's list.
    ttls: BTreeMap<u64, u16>,
    /// The latest size and TTL of each key, in a trace with operations.
    latest: Vec<Detail>,
    allowance: Allowance,
    memory_bytes: u64,
    max_accesses: u64,
}

impl Builder {
    pub(super) fn new(options: TraceOptions<'_>) -> Self {
        Self {
            trace: Trace {
                keys: Vec::new(),
                details: Vec::new(),
                ttls_ms: vec![0],
                distinct: 0,
                summary: TraceSummary::default(),
            },
            numbers: Numbers::default(),
            ttls: BTreeMap::new(),
            latest: Vec::new(),
            allowance: Allowance(options.memory_bytes),
            memory_bytes: options.memory_bytes,
            max_accesses: options.max_accesses.unwrap_or(u64::MAX),
        }
    }

    /// Whether it has as many accesses as were asked for. It ignores further ones.
    pub(super) fn is_full(&self) -> bool {
        self.trace.keys.len() as u64 >= self.max_accesses
    }

    /// Records the columns and the number of header lines of a text trace, for the summary.
    pub(super) fn describe(&mut self, columns: &[TraceColumn], header_lines: u64) {
        self.trace.summary.columns = columns.to_vec();
        self.trace.summary.header_lines = header_lines;
    }

    pub(super) const fn count_comment(&mut self) {
        self.trace.summary.comments += 1;
    }

    pub(super) fn push(&mut self, record: Record<'_>) -> Result<(), Fault> {
        let accesses = self.trace.keys.len();
        if self.is_full() || accesses < MAX_ACCESSES && self.try_push(record).is_some() {
            return Ok(());
        }
        Err(Fault::TooLarge {
            accesses,
            memory_bytes: self.memory_bytes,
        })
    }

    fn try_push(&mut self, record: Record<'_>) -> Option<()> {
        let key = self.numbers.of(record.name, &mut self.allowance)?;
        let size = record.size.map(|size| size.min(MAX_VALUE_BYTES));
        let mut detail = Detail {
            size: size.unwrap_or(Detail::NO_SIZE),
            ttl: self.position_of(record.ttl_ms),
            class: record.class,
        };
        self.trace.summary.max_size = self.trace.summary.max_size.max(size);
        if let Some(class) = record.class {
            *self.trace.summary.operations.entry(class).or_default() += 1;
            detail = self.complete(key as usize, detail)?;
        }
        let Trace { keys, details, .. } = &mut self.trace;
        if detail != Detail::NONE || !details.is_empty() {
            self.allowance.reserve(details, keys.len() + 1 - details.len())?;
            details.resize(keys.len(), Detail::NONE);
            details.push(detail);
        }
        self.allowance.push(keys, key)
    }

    /// Fills in the missing size and TTL of a read or a deletion from the key's previous access, so that the write after a miss can use
    /// them. Published traces have no TTL in a read, and the size 0 if it missed.
    fn complete(&mut self, key: usize, mut detail: Detail) -> Option<Detail> {
        while self.latest.len() <= key {
            self.allowance.push(&mut self.latest, Detail::NONE)?;
        }
        let latest = &mut self.latest[key];
        if detail.class != Some(Class::Put) {
            if matches!(detail.size, 0 | Detail::NO_SIZE) {
                detail.size = latest.size;
            }
            if detail.ttl == 0 {
                detail.ttl = latest.ttl;
            }
        }
        *latest = detail;
        Some(detail)
    }

    fn position_of(&mut self, ttl_ms: u64) -> u16 {
        let listed = &mut self.trace.ttls_ms;
        if ttl_ms == 0 {
            0
        } else if listed.len() < MAX_TTLS {
            *self.ttls.entry(ttl_ms).or_insert_with(|| {
                listed.push(ttl_ms);
                (listed.len() - 1) as u16
            })
        } else {
            let around = [self.ttls.range(..ttl_ms).next_back(), self.ttls.range(ttl_ms..).next()];
            let closest = around.into_iter().flatten().min_by_key(|(ms, _)| ms.abs_diff(ttl_ms));
            closest.map_or(0, |(_, position)| *position)
        }
    }

    pub(super) fn finish(self) -> Result<Trace, Fault> {
        let mut trace = self.trace;
        if trace.keys.is_empty() {
            return Err(Fault::Empty);
        }
        trace.distinct = self.numbers.ends.len() as u32;
        trace.summary.accesses = trace.keys.len() as u64;
        trace.summary.has_ttls = !self.ttls.is_empty();
        Ok(trace)
    }
}
