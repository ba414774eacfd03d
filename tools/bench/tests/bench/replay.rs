//! A closed loop gives the hit ratio of the cache, however many operations it has in flight.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use generation_bench::compare::load_keys;
use generation_bench::engine::{Mode, RunContext, RunSettings, run};
use generation_bench::report::table;
use generation_bench::result::RunResult;
use generation_bench::target::{Completion, Connector, Outcome, Request, Target, TargetError, Token};
use generation_bench::workload::WorkloadSpec;

/// The length of a value and its TTL in milliseconds.
type Entry = (usize, u64);

/// A cache that holds everything. It carries out the requests of a round in reverse, as different connections may.
#[derive(Clone, Default)]
struct Cache {
    entries: Arc<Mutex<HashMap<Vec<u8>, Entry>>>,
    connections: usize,
    pending: Vec<(Completion, Vec<u8>, Change)>,
}

#[derive(Clone, Copy)]
enum Change {
    None,
    Put(Entry),
    Delete,
}

impl Connector for Cache {
    fn name(&self) -> String {
        "cache".to_owned()
    }

    fn connect(&self, connections: usize) -> Result<Box<dyn Target>, TargetError> {
        Ok(Box::new(Self {
            connections,
            ..self.clone()
        }))
    }
}

impl Target for Cache {
    fn connections(&self) -> usize {
        self.connections
    }

    fn submit(&mut self, connection: usize, token: Token, request: &Request<'_>) -> Result<(), TargetError> {
        let (key, change) = match *request {
            Request::Get { key, .. } => (key, Change::None),
            Request::Put { key, value, ttl_ms } => (key, Change::Put((value.len(), ttl_ms))),
            Request::Delete { key } => (key, Change::Delete),
            _ => panic!("no trace has {request:?}"),
        };
        let completion = Completion {
            token,
            connection,
            outcome: Outcome::Miss,
        };
        self.pending.push((completion, key.to_vec(), change));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), TargetError> {
        Ok(())
    }

    fn poll(&mut self, _: Duration, completions: &mut Vec<Completion>) -> Result<(), TargetError> {
        let mut entries = self.entries.lock().unwrap();
        while let Some((completion, key, change)) = self.pending.pop() {
            let outcome = match change {
                Change::None => entries.get(&key).map_or(Outcome::Miss, |_| Outcome::Hit { version: 0 }),
                Change::Delete => entries.remove(&key).map_or(Outcome::Miss, |_| Outcome::Stored),
                Change::Put(entry) => {
                    entries.insert(key, entry);
                    Outcome::Stored
                }
            };
            completions.push(Completion { outcome, ..completion });
        }
        Ok(())
    }
}

impl Cache {
    fn replay(&self, spec: &WorkloadSpec, threads: usize, mode: Mode) -> RunResult {
        let settings = RunSettings {
            mode,
            threads,
            warmup: Duration::ZERO,
            duration: Duration::from_hours(1),
            operations: spec.trace_summary.as_ref().map(|trace| trace.accesses),
            ..RunSettings::default()
        };
        let stop = AtomicBool::new(false);
        let result = run(self, spec, &settings, RunContext::plain(&stop, &mut |_| {})).unwrap();
        assert_eq!((result.sent, result.failed()), (result.completed, 0));
        result
    }

    /// The entries in the order of their keys.
    fn contents(&self) -> Vec<Entry> {
        let mut entries: Vec<_> = self.entries.lock().unwrap().clone().into_iter().collect();
        entries.sort_unstable();
        entries.into_iter().map(|(_, entry)| entry).collect()
    }
}

fn workload(trace: &str, refill: bool) -> WorkloadSpec {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, trace).unwrap();
    let spec = WorkloadSpec {
        trace: Some(file.path().to_owned()),
        refill,
        ttl_ms: 9,
        ..WorkloadSpec::default()
    };
    spec.read_trace(|| 1 << 30).unwrap()
}

const DEEP: Mode = Mode::Closed {
    depth: 32,
    window: false,
};

#[test]
fn reads_overtake_no_refill_write_or_deletion() {
    let mut keys = String::new();
    let mut operations = String::new();
    let mut present = HashSet::new();
    let mut misses = 0;
    for access in 0..2_000_u64 {
        let key = access / 20 + access * access % 7;
        let name = match access % 11 {
            3 => {
                present.insert(key);
                "set"
            }
            8 => {
                present.remove(&key);
                "delete"
            }
            _ => {
                misses += u64::from(!present.contains(&key));
                "get"
            }
        };
        writeln!(keys, "key{key}").unwrap();
        writeln!(operations, "{name} key{key}").unwrap();
    }
    let keys = workload(&keys, true);
    let operations = workload(&operations, false);
    for (threads, mode) in [(1, DEEP), (3, DEEP), (1, Mode::Closed { depth: 1, window: true })] {
        let result = Cache::default().replay(&keys, threads, mode);
        assert_eq!((result.hits, result.misses), (2_000 - keys.keys, keys.keys));
        let result = Cache::default().replay(&operations, threads, mode);
        assert_eq!((result.completed, result.misses), (2_000, misses));
    }
}

#[test]
fn writes_refills_and_loading_have_the_sizes_and_ttls_of_the_trace() {
    let trace = "op,key,size,ttl\nset,a,70,60\ndelete,a,0,0\nget,a,0,0\nset,b,5,0\nget,c,0,0\n";
    let spec = workload(trace, true);
    let cache = Cache::default();
    // One thread has no key.
    let text = table::run(&cache.replay(&spec, 4, DEEP));
    assert_eq!(cache.contents(), [(70, 60_000), (5, 9), (100, 9)]);
    for wanted in [
        "get=2,put=2,delete=1",
        "5 accesses to 3 keys, in the columns op,key,size,ttl, below line 1",
    ] {
        assert!(text.contains(wanted), "{text}");
    }
    let cache = Cache::default();
    load_keys(&cache, &spec, &[], &AtomicBool::new(false), &mut |_| {}).unwrap();
    assert_eq!(cache.contents(), [(70, 0), (5, 0), (100, 0)]);
}

#[test]
fn a_trace_in_which_nothing_can_hit_has_a_warning() {
    let text = table::run(&Cache::default().replay(&workload("a\nb\nc\n", true), 1, DEEP));
    assert!(text.contains("no key occurs twice"), "{text}");
}
