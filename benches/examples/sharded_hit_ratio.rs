//! The hit ratio of 16 shards that borrow from each other, against one cache of the same size (`benches/budgets` runs it).
//!
//! `xz -dc web07.trace.xz | cargo run --release -p generation-benches --example sharded_hit_ratio -- FORMAT [NAME]`
//!
//! The formats are those of [`generation_benches::trace`]. It runs the engine's shards, gauges and ledger in virtual time, with orders that
//! take effect at once. A miss inserts an entry of fixed size. The cache holds 5, 10, 20 and 50 % of the trace's distinct keys.

use std::io::Read as _;

use generation_benches::trace::{parse, renumber};
use generation_engine::{Command, Condition, Policy, Shard, ShardConfig, Victim, cost};
use generation_placement::budget::{Gauge, Ledger, Report, Topology};
use generation_proto::{SlotTable, map::Map};

const SHARDS: u16 = 16;
const KEY_BYTES: usize = 10;
const VALUE: [u8; 100] = [0; 100];

/// The interval between a node's looks at its shards.
const LOOK_MS: u64 = 100;

/// The looks in which a trace has as many accesses as the cache has entries.
const LOOKS_PER_CAPACITY: usize = 50;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut input = Vec::new();
    let trace = arguments.first().and_then(|format| {
        std::io::stdin().read_to_end(&mut input).ok()?;
        parse(format, &input).filter(|trace| !trace.is_empty())
    });
    let Some(trace) = trace.as_deref().map(renumber) else {
        eprintln!("usage: sharded_hit_ratio u32be|lines|blocks|sized [NAME] < TRACE, with at least one access");
        std::process::exit(2);
    };
    let distinct = trace.iter().max().map_or(0, |&last| last as usize + 1);
    let name = arguments.get(1).map_or("trace", String::as_str);
    println!(
        "{name}: {} accesses, {distinct} distinct keys; hit ratio in per cent",
        trace.len()
    );
    println!("  policy  entries  one cache  even shares  borrowing  difference");
    for (policy, label) in [(Policy::Lru, "lru"), (Policy::S3Fifo, "s3-fifo")] {
        for percent in [5, 10, 20, 50] {
            let entries = (distinct * percent / 100).max(SHARDS.into());
            let [one, even, borrowing] = [(1, false), (SHARDS, false), (SHARDS, true)]
                .map(|(shards, borrows)| run(&trace, entries, policy, shards, borrows));
            println!(
                "{label:>8} {entries:>8} {one:>10.2} {even:>12.2} {borrowing:>10.2} {:>+11.2}",
                borrowing - one
            );
        }
    }
}

fn run(trace: &[u32], entries: usize, policy: Policy, count: u16, borrows: bool) -> f64 {
    let entry_bytes = cost(KEY_BYTES, VALUE.len());
    let bytes = entries as u64 * entry_bytes;
    let config = ShardConfig {
        budget_bytes: bytes / u64::from(count),
        policy,
        ..ShardConfig::default()
    };
    let mut shards: Vec<(Shard, Gauge)> = (0..count).map(|_| (Shard::new(config), Gauge::default())).collect();
    let table = SlotTable::new(&Map::even_ranges(count), count.into()).expect("invariant: even ranges cover all slots");
    let topology = Topology {
        nodes: [(1, bytes)].into(),
        shards: vec![vec![1]; count.into()],
        ..Topology::default()
    };
    let mut ledger = Ledger::default();
    let mut hits = 0_u64;
    for (look, accesses) in (1..).zip(trace.chunks(entries.div_ceil(LOOKS_PER_CAPACITY))) {
        for number in accesses {
            let key = format!("{number:0KEY_BYTES$}").into_bytes();
            let shard = &mut shards[usize::from(table.shard_of(&key))].0;
            if shard.get(&key).is_some() {
                hits += 1;
                continue;
            }
            evict(shard, entry_bytes);
            shard.apply(&Command::Put {
                key: &key,
                value: &VALUE,
                expires_at_ms: 0,
                condition: Condition::None,
            });
        }
        if borrows {
            balance(&mut shards, &mut ledger, &topology, look * LOOK_MS);
        }
    }
    100.0 * hits as f64 / trace.len() as f64
}

fn balance(shards: &mut [(Shard, Gauge)], ledger: &mut Ledger, topology: &Topology, now_ms: u64) {
    for (number, (shard, gauge)) in (0..).zip(&mut *shards) {
        gauge.measure(shard, now_ms);
        let usage = gauge.usage(shard, now_ms);
        ledger.hear(
            1,
            Report {
                shard: number,
                acknowledged: u64::MAX,
                usage,
                ..Report::default()
            },
            now_ms,
        );
    }
    for (_, order) in ledger.round(topology, now_ms).orders {
        let shard = &mut shards[usize::from(order.shard)].0;
        evict(shard, shard.config().budget_bytes.saturating_sub(order.budget_bytes));
        shard.set_budget(order.budget_bytes, None);
    }
}

/// Begins a log entry with the evictions that free `bytes` of the budget.
fn evict(shard: &mut Shard, bytes: u64) {
    let mut victims = Vec::new();
    shard.begin(shard.applied_index() + 1, 0);
    shard.propose_victims(bytes, 0, &mut victims);
    for Victim { hash, version } in victims {
        shard.apply(&Command::Evict { hash, version });
    }
}
