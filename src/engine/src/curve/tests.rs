use super::{HALF_LIFE_MS, MAX_KEYS, MissCurve};
use crate::Policy;
use crate::tests::cache::{Cache, EVICTING, skewed};

const READS: u64 = 400_000;
const ENTRIES: u64 = 20_000;

/// A read's key, the length of its value and its time to live, by the read's number and a random state.
type Trace = fn(u64, &mut u64) -> (u64, usize, u64);

/// Replays a trace with a read in each millisecond. Returns the misses and the estimate.
fn replay(policy: Policy, entries: u64, trace: Trace) -> (u64, MissCurve) {
    let mut cache = Cache::new(policy, entries);
    let mut random = 1;
    let mut misses = 0;
    cache.now_ms = 1_000_000 * HALF_LIFE_MS;
    for read in 0..READS {
        cache.now_ms += 1;
        if read % 100 == 0 {
            cache.shard.begin(cache.shard.current_index() + 1, cache.now_ms);
            cache.shard.update_usage(cache.now_ms);
        }
        let (key, len, ttl_ms) = trace(read, &mut random);
        misses += u64::from(!cache.load((0, key), len, ttl_ms));
    }
    (misses, cache.shard.miss_curve().unwrap())
}

#[test]
#[cfg_attr(miri, ignore = "it replays millions of reads")]
fn the_estimates_are_close_to_real_runs_at_half_and_twice_the_size() {
    let traces: [(&str, Trace); 3] = [
        ("drifting", |read, random| {
            (skewed(random, 150_000) + read / 50_000 * 999, 100, 0)
        }),
        ("sized", |_, random| {
            let key = skewed(random, 200_000);
            (key, 20 + key as usize % 5 * 50, 0)
        }),
        ("expiring", |_, random| {
            let key = skewed(random, 150_000);
            (key, 100, [0, 20_000, 90_000][key as usize % 3])
        }),
    ];
    for (policy, (name, trace)) in EVICTING
        .into_iter()
        .flat_map(|policy| traces.map(|trace| (policy, trace)))
    {
        let (misses, curve) = replay(policy, ENTRIES, trace);
        assert_eq!((curve.reads, curve.misses[2]), (READS, misses));
        assert!(curve.sampled_keys <= MAX_KEYS as u64 && curve.sampled_reads < READS / 16);
        for (estimate, entries) in [(curve.misses[1], ENTRIES / 2), (curve.misses[3], ENTRIES * 2)] {
            let (real, _) = replay(policy, entries, trace);
            assert!(
                estimate.abs_diff(real) < READS / 100,
                "{name}, {policy:?}, {entries} entries: {estimate} estimated, {real} real"
            );
        }
    }
}

#[test]
fn counts_fade_and_begin_anew_at_another_size() {
    let mut cache = Cache::new(Policy::Lru, 1_000);
    let reads = |cache: &mut Cache, later_ms| {
        cache.now_ms += later_ms;
        cache.shard.update_usage(cache.now_ms);
        cache.shard.miss_curve().map(|curve| curve.reads)
    };
    assert_eq!(reads(&mut cache, 0), Some(0));
    (0..4_000).for_each(|key| _ = cache.load((0, key), 100, 0));
    assert_eq!(reads(&mut cache, 2 * HALF_LIFE_MS), Some(1_000));
    cache.shard.set_budget(1 << 20, None);
    assert_eq!(reads(&mut cache, 0), Some(0));
    cache.shard.change_policy(Policy::NoEvict);
    assert_eq!(reads(&mut cache, 0), None);
}

#[test]
fn a_deleted_key_misses_at_every_size() {
    let mut cache = Cache::new(Policy::Lru, 10_000);
    cache.shard.update_usage(cache.now_ms);
    cache.fill(0, 0..20_000);
    assert!(cache.shard.miss_curve().unwrap().sampled_keys > 500);
    for key in (0..20_000_u64).map(u64::to_le_bytes) {
        let condition = crate::Condition::None;
        cache.write(0, &[crate::Command::Delete { key: &key, condition }]);
        assert!(cache.shard.get(&key).is_none());
    }
    let curve = cache.shard.miss_curve().unwrap();
    assert_eq!((curve.misses, curve.sampled_keys), ([20_000; 5], 0));
}
