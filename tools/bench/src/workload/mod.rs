//! What is asked of the target: which operations, on which keys, with values of which size.
//!
//! Owns the description of a workload ([`WorkloadSpec`]), the stream of operations drawn from it
//! ([`Workload`]) and the encoding of key numbers and values as bytes. The same seed gives every target
//! the same stream. Nothing here knows a protocol, a clock or a socket.

mod command;
mod keys;
mod preset;
mod sizes;
mod trace;
mod ycsb;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::settings::Part;

pub use command::{CommandTemplate, MAX_COMMANDS, Words};
pub use keys::{KeyDistribution, KeySource};
pub use preset::Preset;
pub use sizes::{MAX_VALUE_BYTES, SizeDistribution, SizeSource};
use trace::TraceOptions;
pub use trace::{Trace, TraceColumn, TraceError, TraceFormat, TraceSummary};

/// Kinds of operation, and the order in which reports list them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// Read one key.
    Get,
    /// Write one key unconditionally.
    Put,
    /// Read a key, then write it on condition that its version did not change: timed as one operation.
    Cas,
    /// Add one to a counter.
    Incr,
    /// Read several keys in one request.
    MultiGet,
    /// Write that follows a missed read (`refill`).
    Refill,
    /// Read a key, then write it unconditionally: timed as one operation.
    Rmw,
    /// One of the user's own commands.
    Command,
    /// Delete one key; only a trace has it.
    Delete,
}

impl Class {
    /// Every class, in report order.
    pub const ALL: [Self; 9] = [
        Self::Get,
        Self::Put,
        Self::Cas,
        Self::Incr,
        Self::MultiGet,
        Self::Refill,
        Self::Rmw,
        Self::Command,
        Self::Delete,
    ];

    /// Position in [`Class::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }

    /// The name used on the command line and in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Cas => "cas",
            Self::Incr => "incr",
            Self::MultiGet => "multiget",
            Self::Refill => "refill",
            Self::Rmw => "rmw",
            Self::Command => "command",
            Self::Delete => "delete",
        }
    }
}

/// Relative weights of the operation classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mix {
    /// Weights in the order of [`Class::ALL`], up to `Refill`. That one is always zero, since misses cause refills.
    pub weights: [u32; 6],
}

impl Mix {
    /// The mix of a workload that has only commands.
    pub const NONE: Self = Self { weights: [0; 6] };

    /// A mix of one class alone, which must be one that has a weight.
    pub const fn only(class: Class) -> Self {
        let mut weights = [0; 6];
        weights[class.index()] = 1;
        Self { weights }
    }

    fn total(self) -> u32 {
        self.weights.iter().sum()
    }

    /// Whether the class can be drawn.
    pub const fn has(self, class: Class) -> bool {
        class.index() < self.weights.len() && self.weights[class.index()] > 0
    }
}

impl std::str::FromStr for Mix {
    type Err = String;

    /// Parses `get=90,put=10`, or a class alone: `get`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut weights = [0_u32; 6];
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let class = Class::ALL
                .into_iter()
                .find(|class| class.name() == name && *class < Class::Refill)
                .ok_or_else(|| format!("unknown operation {name:?}: use get, put, cas, incr or multiget"))?;
            let weight: u32 = weight
                .parse()
                .map_err(|_| format!("{weight:?} is not a weight: use get=90,put=10"))?;
            if weight > 1_000_000 {
                return Err(format!("the weight {weight} is above 1000000"));
            }
            weights[class.index()] += weight;
        }
        let mix = Self { weights };
        if mix.total() == 0 {
            Err("a mix needs at least one operation: get=90,put=10".to_owned())
        } else {
            Ok(mix)
        }
    }
}

impl std::fmt::Display for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut drawn = Class::ALL.into_iter().filter(|class| self.has(*class));
        if let (Some(only), None) = (drawn.next(), drawn.next()) {
            return f.write_str(only.name());
        }
        let mut first = true;
        for class in Class::ALL.into_iter().filter(|class| self.has(*class)) {
            write!(
                f,
                "{}{}={}",
                if first { "" } else { "," },
                class.name(),
                self.weights[class.index()]
            )?;
            first = false;
        }
        Ok(())
    }
}

/// A complete description of a workload; part of every report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkloadSpec {
    /// Which operations.
    pub mix: Mix,
    /// Number of distinct keys (ignored by a trace, which brings its own).
    pub keys: u64,
    /// How often each key is asked for.
    pub distribution: KeyDistribution,
    /// Length of a key in bytes.
    pub key_len: usize,
    /// Text in front of every key. It counts towards the length.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key_prefix: String,
    /// Sizes of values in bytes.
    pub value_size: SizeDistribution,
    /// Time to live given to every write, in milliseconds; 0 = none.
    pub ttl_ms: u64,
    /// Keys in one multi-get.
    pub multiget_keys: usize,
    /// Whether a missed read is followed by a write of that key, as an application in front of a database does.
    pub refill: bool,
    /// Whether each put is a transaction that writes two keys.
    #[serde(default)]
    pub transactions: bool,
    /// Whether each put reads its key first, which makes it a [`Class::Rmw`].
    #[serde(default)]
    pub read_modify_write: bool,
    /// The user's own commands, which are drawn like the classes of the mix.
    #[serde(default)]
    pub commands: Vec<CommandTemplate>,
    /// A trace to replay instead of drawing keys.
    pub trace: Option<PathBuf>,
    /// Format of the trace; by its name and first lines when absent.
    pub trace_format: Option<TraceFormat>,
    /// Columns of a text trace; by its first lines when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trace_columns: Vec<TraceColumn>,
    /// The most accesses that are read of the trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_limit: Option<u64>,
    /// What [`Self::read_trace`] has found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_summary: Option<TraceSummary>,
    /// The trace that it has read, which all runs and threads share.
    #[serde(skip)]
    pub accesses: Option<Arc<Trace>>,
    /// Seed of every random choice.
    pub seed: u64,
}

impl Default for WorkloadSpec {
    fn default() -> Self {
        Self {
            mix: Mix::only(Class::Get),
            keys: 1_000_000,
            distribution: KeyDistribution::Uniform,
            key_len: 16,
            key_prefix: String::new(),
            value_size: SizeDistribution::Fixed { bytes: 100 },
            ttl_ms: 0,
            multiget_keys: 16,
            refill: false,
            transactions: false,
            read_modify_write: false,
            commands: Vec::new(),
            trace: None,
            trace_format: None,
            trace_columns: Vec::new(),
            trace_limit: None,
            trace_summary: None,
            accesses: None,
            seed: 42,
        }
    }
}

/// First byte of every key that is read.
pub const KEY_PREFIX: u8 = b'k';
/// Longest key a workload may ask for, in bytes (contract: 1 to 65,535).
pub const MAX_KEY_LEN: usize = 65_535;
/// Shortest key: enough decimal digits for any key number.
pub const MIN_KEY_LEN: usize = 8;
/// Most keys in one multi-get.
pub const MAX_MULTIGET_KEYS: usize = 4_096;

/// A workload that cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadError {
    /// A number outside its bounds.
    #[error("{0}")]
    Invalid(String),
    /// The trace could not be read.
    #[error(transparent)]
    Trace(#[from] TraceError),
}

impl WorkloadSpec {
    /// Checks every bound, so that drawing operations cannot fail.
    pub fn validate(&self) -> Result<(), WorkloadError> {
        let fail = |message: String| Err(WorkloadError::Invalid(message));
        if self.commands.len() > MAX_COMMANDS {
            return fail(format!("--command may be given at most {MAX_COMMANDS} times"));
        }
        if self.keys == 0 {
            return fail("a workload needs at least one key (--keys)".to_owned());
        }
        if !(MIN_KEY_LEN..=MAX_KEY_LEN).contains(&self.key_len) {
            return fail(format!(
                "--key-len must be {MIN_KEY_LEN} to {MAX_KEY_LEN} bytes, not {}",
                self.key_len
            ));
        }
        if !(1..=MAX_MULTIGET_KEYS).contains(&self.multiget_keys) {
            return fail(format!(
                "--multiget-keys must be 1 to {MAX_MULTIGET_KEYS}, not {}",
                self.multiget_keys
            ));
        }
        let digits = self.key_len.saturating_sub(self.key_prefix.len() + 1);
        if digits == 0 || digits < 19 && self.keys > 10_u64.pow(digits as u32) {
            return fail(format!(
                "{} keys do not fit into {} bytes (--key-len)",
                self.keys, self.key_len
            ));
        }
        if !self.trace_columns.is_empty() && !TraceColumn::are_clear(&self.trace_columns) {
            return fail("--trace-columns needs a key, and no column twice but time and skip".to_owned());
        }
        self.distribution.validate().map_err(WorkloadError::Invalid)?;
        self.value_size.validate().map_err(WorkloadError::Invalid)
    }

    /// The operations that are drawn, with their weights.
    pub fn weights(&self) -> impl Iterator<Item = (Series, u32)> {
        let classes = Class::ALL
            .into_iter()
            .filter(|class| self.mix.has(*class))
            .map(|class| {
                let reads_first = class == Class::Put && self.read_modify_write;
                (
                    if reads_first { Class::Rmw } else { class }.into(),
                    self.mix.weights[class.index()],
                )
            });
        let commands = self.commands.iter().zip(0..);
        classes.chain(commands.map(|(template, command)| {
            (
                Series {
                    class: Class::Command,
                    command,
                },
                template.weight(),
            )
        }))
    }

    /// The name of a class, or the first word of a command.
    pub fn name_of(&self, series: Series) -> &str {
        self.command_of(series)
            .map_or(series.class.name(), CommandTemplate::name)
    }

    /// The command of a series, if it has one.
    pub fn command_of(&self, series: Series) -> Option<&CommandTemplate> {
        self.commands
            .get(usize::from(series.command))
            .filter(|_| series.class == Class::Command)
    }

    /// Reads the trace that the workload names, unless it has been read, and takes its number of keys.
    ///
    /// A trace may take half of the memory that is `available_bytes`. The rest is for the run, and for a server on the same machine.
    pub fn read_trace(mut self, available_bytes: impl FnOnce() -> u64) -> Result<Self, WorkloadError> {
        self.validate()?;
        let (Some(path), None) = (&self.trace, &self.accesses) else {
            return Ok(self);
        };
        let options = TraceOptions {
            format: self.trace_format,
            columns: &self.trace_columns,
            max_accesses: self.trace_limit,
            memory_bytes: available_bytes() / 2,
        };
        let trace = Trace::read(path, options)?;
        self.keys = trace.distinct();
        self.trace_summary = Some(trace.summary().clone());
        self.accesses = Some(Arc::new(trace));
        self.validate().map(|()| self)
    }

    /// The workload that visits each key once, in order. Values have the sizes of a trace that was read, and no time to live.
    #[must_use]
    pub fn data_set(&self) -> Self {
        let accesses = self.accesses.as_ref().map(|trace| Arc::new(trace.data_set()));
        Self {
            read_modify_write: false,
            distribution: KeyDistribution::Sequential,
            refill: false,
            ttl_ms: 0,
            trace: self.trace.clone().filter(|_| accesses.is_some()),
            trace_summary: accesses.as_ref().map(|trace| trace.summary().clone()),
            accesses,
            ..self.clone()
        }
    }

    /// The numbers of a trace's operations, if it has any. They replace the mix, but not the user's commands.
    pub fn traced_operations(&self) -> Option<&BTreeMap<Class, u64>> {
        let operations = &self.trace_summary.as_ref()?.operations;
        (self.commands.is_empty() && !operations.is_empty()).then_some(operations)
    }

    /// Whether the mix, or the trace that replaces it, has a class.
    pub fn has(&self, class: Class) -> bool {
        self.traced_operations()
            .map_or(self.mix.has(class), |operations| operations.contains_key(&class))
    }

    /// The names of the operations that are sent, with their weights.
    pub fn operations(&self) -> Vec<(&str, u64)> {
        match self.traced_operations() {
            Some(operations) => operations.iter().map(|(class, count)| (class.name(), *count)).collect(),
            None => self
                .weights()
                .map(|(series, weight)| (self.name_of(series), weight.into()))
                .collect(),
        }
    }

    /// Whether its hit ratio is right only if the operations on a key keep their order.
    pub fn depends_on_order(&self) -> bool {
        self.refill || self.traced_operations().is_some()
    }

    /// The times to live of writes; 0 = none. The first is the workload's own, and any others are its trace's.
    pub fn ttls_ms(&self) -> Vec<u64> {
        let traced = self.accesses.iter().flat_map(|trace| &trace.ttls_ms()[1..]);
        std::iter::once(&self.ttl_ms).chain(traced).copied().collect()
    }
}

/// Operations whose latencies are reported together: a class, or one of the user's commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    /// The kind of operation.
    pub class: Class,
    /// Position in [`WorkloadSpec::commands`]; 0 for other classes.
    pub command: u8,
}

impl From<Class> for Series {
    fn from(class: Class) -> Self {
        Self { class, command: 0 }
    }
}

/// One operation to send; the key is a number until it is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// What to do.
    pub series: Series,
    /// Number of the key.
    pub key: u64,
    /// Length of the value a write carries.
    pub value_len: u32,
    /// Position of a write's time to live in [`WorkloadSpec::ttls_ms`].
    pub ttl: u16,
}

/// The stream of operations of one generator thread.
#[derive(Debug)]
pub struct Workload {
    classes: Vec<(u32, Series)>,
    total: u32,
    keys: KeySource,
    sizes: SizeSource,
    rng: SmallRng,
    trace: Option<Replay>,
}

/// A thread's way through a trace.
#[derive(Debug)]
struct Replay {
    trace: Arc<Trace>,
    position: usize,
    step: usize,
    /// Whether the trace's operations replace those that are drawn.
    has_operations: bool,
}

impl Workload {
    /// The stream of thread `thread` of `threads`, over all generators. A trace or a scan is dealt out to the threads in turn.
    pub fn new(spec: &WorkloadSpec, trace: Option<Arc<Trace>>, thread: usize, threads: usize) -> Self {
        let mut total = 0;
        let mut classes = Vec::new();
        for (series, weight) in spec.weights() {
            total += weight;
            classes.push((total, series));
        }
        let stream = Part {
            index: thread,
            count: threads,
        };
        Self {
            classes,
            total,
            keys: KeySource::of_stream(&spec.distribution, spec.keys, stream),
            sizes: SizeSource::new(&spec.value_size),
            rng: SmallRng::seed_from_u64(stream.seed(spec.seed)),
            trace: trace.map(|trace| Replay {
                trace,
                position: thread,
                step: threads,
                has_operations: spec.traced_operations().is_some(),
            }),
        }
    }

    /// The next operation. A trace starts again at its end.
    #[inline]
    pub fn next_operation(&mut self) -> Operation {
        let series = if let [(_, class)] = self.classes[..] {
            class
        } else {
            let at = self.rng.random_range(0..self.total);
            self.classes
                .iter()
                .find(|(below, _)| at < *below)
                .map_or(Class::Get.into(), |(_, class)| *class)
        };
        if let Some(replay) = &mut self.trace {
            let access = replay.trace.access(replay.position % replay.trace.len());
            replay.position += replay.step;
            let value_len = access.size.unwrap_or_else(|| self.sizes.draw(&mut self.rng));
            return Operation {
                series: access
                    .class
                    .filter(|_| replay.has_operations)
                    .map_or(series, Series::from),
                key: access.key,
                value_len,
                ttl: access.ttl,
            };
        }
        Operation {
            series,
            key: self.keys.draw(&mut self.rng),
            value_len: self.sizes.draw(&mut self.rng),
            ttl: 0,
        }
    }

    /// One more key from the same distribution, for requests of several keys.
    #[inline]
    pub fn next_key(&mut self) -> u64 {
        if self.trace.is_some() {
            self.next_operation().key
        } else {
            self.keys.draw(&mut self.rng)
        }
    }

    /// A value length from the same distribution, for loading the data set.
    #[inline]
    pub fn next_value_len(&mut self) -> u32 {
        self.sizes.draw(&mut self.rng)
    }
}

/// Encodes key numbers as zero-padded decimal text of one length, into a buffer it reuses.
#[derive(Debug)]
pub struct KeyBuffer {
    len: usize,
    prefix: Vec<u8>,
    bytes: Vec<u8>,
}

impl KeyBuffer {
    /// A buffer for up to `capacity` keys of `len` bytes.
    pub fn new(len: usize, capacity: usize) -> Self {
        Self {
            len,
            prefix: Vec::new(),
            bytes: Vec::with_capacity(len * capacity),
        }
    }

    /// A buffer for up to `capacity` keys of a valid workload.
    pub fn of(spec: &WorkloadSpec, capacity: usize) -> Self {
        Self {
            prefix: spec.key_prefix.clone().into_bytes(),
            ..Self::new(spec.key_len, capacity)
        }
    }

    /// Forgets the keys encoded so far.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Appends the key of a counter: counters have names of their own, since the values of other keys are
    /// not numbers.
    #[inline]
    pub fn push_counter(&mut self, key: u64) {
        let start = self.bytes.len();
        self.push(key);
        self.bytes[start + self.prefix.len()] = b'c';
    }

    /// Replaces the one key in the buffer by two of its slot, `{KEY}a` and `{KEY}b`, and returns them.
    pub fn pair(&mut self) -> [&[u8]; 2] {
        self.bytes.insert(self.prefix.len(), b'{');
        self.bytes.extend_from_slice(b"}a");
        let len = self.bytes.len();
        self.bytes.extend_from_within(..len - 1);
        self.bytes.push(b'b');
        self.bytes.split_at(len).into()
    }

    /// Appends one key.
    #[inline]
    pub fn push(&mut self, key: u64) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&self.prefix);
        self.bytes.resize(start + self.len, b'0');
        let name = &mut self.bytes[start + self.prefix.len()..];
        name[0] = KEY_PREFIX;
        let mut rest = key;
        for digit in name[1..].iter_mut().rev() {
            if rest == 0 {
                break;
            }
            *digit = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
    }

    /// The keys, one after the other.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Incompressible bytes that values are cut from.
#[derive(Debug)]
pub struct ValueSource {
    bytes: Vec<u8>,
}

impl ValueSource {
    /// A source of values of up to `max_len` bytes.
    pub fn new(max_len: usize, seed: u64) -> Self {
        let mut bytes = vec![0; max_len + 4_096];
        SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        Self { bytes }
    }

    /// A value of `len` bytes for `key`; the same key and length give the same value.
    #[inline]
    pub fn value(&self, key: u64, len: u32) -> &[u8] {
        let len = (len as usize).min(self.bytes.len());
        let start = (key as usize).wrapping_mul(64) % (self.bytes.len() - len).clamp(1, 4_096);
        &self.bytes[start..start + len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_key_starts_with_the_prefix() {
        let spec = WorkloadSpec {
            key_prefix: "own:".to_owned(),
            key_len: 8,
            ..WorkloadSpec::default()
        };
        assert!(spec.validate().is_err(), "three digits do not hold a million keys");
        let mut keys = KeyBuffer::of(&spec, 2);
        keys.push(7);
        keys.push_counter(12);
        assert_eq!(keys.as_bytes(), b"own:k007own:c012");
        keys.clear();
        keys.push(7);
        assert_eq!(keys.pair(), [b"own:{k007}a", b"own:{k007}b"]);
    }

    #[test]
    fn a_mix_reads_as_it_prints() {
        let mix: Mix = "get=90,put=10".parse().unwrap();
        assert_eq!(mix.to_string(), "get=90,put=10");
        assert_eq!("get".parse::<Mix>().unwrap(), Mix::only(Class::Get));
        assert_eq!(Mix::only(Class::Get).to_string(), "get");
        assert!("".parse::<Mix>().is_err());
        assert!("get=0".parse::<Mix>().is_err());
        assert!("refill=1".parse::<Mix>().is_err());
        assert!("get=x".parse::<Mix>().is_err());
        assert!("get=4294967295,put=4294967295".parse::<Mix>().is_err());
    }

    #[test]
    fn the_same_seed_gives_the_same_stream_and_the_mix_is_kept() {
        let spec = WorkloadSpec {
            mix: "get=90,put=10".parse().unwrap(),
            keys: 1_000,
            ..WorkloadSpec::default()
        };
        let draw = || {
            let mut workload = Workload::new(&spec, None, 0, 1);
            (0..10_000).map(|_| workload.next_operation()).collect::<Vec<_>>()
        };
        let operations = draw();
        assert_eq!(operations, draw());
        let puts = operations
            .iter()
            .filter(|operation| operation.series.class == Class::Put)
            .count();
        assert!((850..1_150).contains(&puts), "{puts}");
        assert!(
            operations
                .iter()
                .all(|operation| operation.key < 1_000 && operation.value_len == 100)
        );
    }

    #[test]
    fn keys_are_distinct_and_of_one_length() {
        let mut keys = KeyBuffer::new(16, 2);
        keys.push(0);
        keys.push(9_876_543);
        assert_eq!(keys.as_bytes(), b"k000000000000000k000000009876543");
    }

    #[test]
    fn values_are_stable_and_never_out_of_bounds() {
        let source = ValueSource::new(100, 1);
        for key in 0..10_000 {
            assert_eq!(source.value(key, 100).len(), 100);
            assert_eq!(source.value(key, 0).len(), 0);
        }
        assert_eq!(source.value(5, 64), source.value(5, 64));
        assert_eq!(source.value(5, u32::MAX).len(), 4_196);
    }

    #[test]
    fn numbers_outside_their_bounds_are_refused() {
        let spec = WorkloadSpec::default();
        assert!(
            WorkloadSpec {
                keys: 0,
                ..spec.clone()
            }
            .validate()
            .is_err()
        );
        assert!(
            WorkloadSpec {
                key_len: 7,
                ..spec.clone()
            }
            .validate()
            .is_err()
        );
        assert!(
            WorkloadSpec {
                key_len: 8,
                keys: 10_000_001,
                ..spec.clone()
            }
            .validate()
            .is_err()
        );
        assert!(
            WorkloadSpec {
                multiget_keys: 0,
                ..spec.clone()
            }
            .validate()
            .is_err()
        );
        assert!(spec.validate().is_ok());
    }

    /// How often each key is drawn by three generators of two threads, the most frequent first.
    fn counts_of_six_threads(distribution: &str, keys: u64, each: usize) -> Vec<u32> {
        let spec = WorkloadSpec {
            distribution: distribution.parse().unwrap(),
            keys,
            ..WorkloadSpec::default()
        };
        let mut counts = vec![0; keys as usize];
        for (index, thread) in (0..3).flat_map(|index| [(index, 0), (index, 1)]) {
            let settings = crate::settings::RunSettings {
                threads: 2,
                generator: Part { index, count: 3 },
                ..Default::default()
            };
            let stream = settings.stream_of(thread);
            let mut workload = Workload::new(&spec, None, stream.index, stream.count);
            (0..each).for_each(|_| counts[workload.next_key() as usize] += 1);
        }
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts
    }

    #[test]
    fn threads_and_generators_take_turns_in_a_scan() {
        assert_eq!(counts_of_six_threads("sequential", 600, 100), [1; 600]);
        assert_eq!(counts_of_six_threads("sequential", 100, 50), [3; 100]);
        assert_eq!(counts_of_six_threads("sequential", 4, 2), [3; 4]);
    }

    #[test]
    fn every_skew_holds_over_threads_and_generators() {
        for (distribution, hottest, wanted) in [
            ("ycsb", 1, 0.038),
            ("ycsb", 10, 0.118),
            ("zipf:0.99", 1, 0.078),
            ("hotspot:0.001:0.9", 100, 0.9),
        ] {
            let counts = counts_of_six_threads(distribution, 100_000, 30_000);
            let share = f64::from(counts[..hottest].iter().sum::<u32>()) / 180_000.0;
            assert!((share / wanted - 1.0).abs() < 0.04, "{distribution}: {share}");
        }
        // Independent draws, as many as there are keys, reach 63 % of them.
        let counts = counts_of_six_threads("uniform", 60_000, 10_000);
        let reached = counts.iter().filter(|count| **count > 0).count();
        assert!((37_400..38_400).contains(&reached), "{reached}");
    }
}
