use crate::databases::Retention;
use crate::tests::cache::{Cache, EVICTING, skewed};
use crate::{Command, Condition, Outcome, Policy, Version, cost};

#[test]
fn expired_entries_go_before_live_ones() {
    let evicting = EVICTING
        .into_iter()
        .flat_map(|policy| [(policy, false), (policy, true)]);
    for (policy, has_quota) in evicting.chain([(Policy::NoEvict, false)]) {
        let mut cache = Cache::new(policy, if has_quota { 50_000 } else { 5_000 });
        if has_quota {
            cache.set_quota(0, 5_000 * cost(8, 100));
        }
        cache.fill(0, 0..3_200);
        for key in 10_000..30_000 {
            cache.now_ms += 1;
            let outcome = cache.put((0, key), 100, 500);
            assert!(matches!(outcome, Outcome::Applied { .. }), "{policy:?}, {has_quota}");
        }
        let stats = cache.shard.stats();
        assert_eq!((stats.evictions, cache.kept(0, 0..3_200)), (0, 3_200), "{policy:?}");
        assert!(stats.expirations > 18_000);
        cache.shard.check();
    }
}

#[test]
fn expired_entries_make_room_under_the_quota_of_a_database_that_does_not_evict() {
    for policy in [Policy::NoEvict, Policy::Lru, Policy::S3Fifo] {
        let mut cache = Cache::new(policy, 5_000);
        cache.set_quota(1, 1_000 * cost(8, 100));
        let mut rule = cache.shard.rules()[1];
        rule.database.retention = Retention::NoEvict;
        cache.shard.set_rule(1, rule);
        let is_stored = |cache: &mut Cache, key, len| matches!(cache.put((1, key), len, 0), Outcome::Applied { .. });
        cache.fill(1, 0..500);
        for key in 500..1_000 {
            cache.put((0, key), 100, 5_000);
            cache.put((1, key), 100, 5_000);
        }
        assert!(!is_stored(&mut cache, 1_000, 100), "{policy:?}");
        assert!(!cache.shard.may_need_room((cost(8, 100), 1)));

        cache.now_ms += 10_000;
        assert!((1_000..1_490).all(|key| is_stored(&mut cache, key, 100)), "{policy:?}");
        assert_eq!(cache.shard.stats().expirations, 490, "{policy:?}");
        // This value needs the room of the last ten.
        assert!(is_stored(&mut cache, 1_490, 1_350), "{policy:?}");
        assert!(!is_stored(&mut cache, 1_491, 100), "{policy:?}");
        let stats = cache.shard.stats();
        assert_eq!((stats.expirations, stats.evictions), (500, 0), "{policy:?}");
        assert_eq!(cache.kept(1, 0..1_491), 991);
        cache.shard.check();
    }
}

#[test]
fn hot_keys_stay_beside_the_churn_of_another_database() {
    for (policy, governed) in EVICTING.into_iter().flat_map(|policy| [(policy, 0), (policy, 1)]) {
        let mut cache = Cache::new(policy, 5_000);
        cache.set_quota(governed, 1 << 30);
        cache.fill(0, 0..6_500);
        let mut misses = 0;
        for turn in 0..60 {
            (5_000..6_500).for_each(|key| _ = cache.load((0, key), 100, 0));
            cache.fill(0, 10_000 + turn * 250..10_250 + turn * 250);
            misses += (0..500)
                .filter(|key| !cache.load((1, *key), 100, 0) && turn > 5)
                .count();
        }
        assert_eq!(misses, 0, "{policy:?}, quota on database {governed}");
        // Once they are no longer read, they go like any others.
        (20_000..60_000).for_each(|key| (0..3).for_each(|_| _ = cache.load((0, key), 100, 0)));
        assert_eq!(cache.kept(1, 0..500), 0, "{policy:?}, quota on database {governed}");
        cache.shard.check();
    }
}

#[test]
fn a_quota_costs_no_hits() {
    for policy in EVICTING {
        let hits = |entries, quota_entries| {
            let mut cache = Cache::new(policy, entries);
            let mut random = 1;
            cache.set_quota(1, quota_entries * cost(8, 100));
            let hits = (0..60_000).filter(|_| cache.load((1, skewed(&mut random, 30_000)), 100, 0));
            hits.count()
        };
        let usual = hits(1_000, 0);
        for with_quota in [hits(1_000, 5_000), hits(5_000, 1_000)] {
            assert!(with_quota.abs_diff(usual) < 200, "{policy:?}: {with_quota} and {usual}");
        }
    }
}

#[test]
fn keys_that_are_loaded_behind_a_pinned_placeholder_come_to_hit() {
    for policy in EVICTING {
        let mut cache = Cache::new(policy, 2_000);
        cache.fill(0, 0..3_000);
        let mut pass = || {
            let missing = (10_000..10_750_u64).filter(|&key| {
                if cache.get((0, key)) {
                    return false;
                }
                let shard = &mut cache.shard;
                let name = key.to_le_bytes();
                shard.begin(shard.current_index() + 1, cache.now_ms);
                let version = Version::new(shard.current_index(), 0);
                shard.write_pinned(version, shard.hash(&name), None, &name, b"", cache.now_ms + 9_000, true);
                assert!(shard.is_pinned(&name));
                cache.put((0, key), 100, 0);
                true
            });
            missing.count()
        };
        let misses = [(); 6].map(|()| pass());
        assert!(misses[5] < 40, "{policy:?}: {misses:?}");
        cache.shard.check();
    }
}

#[test]
fn a_put_whose_condition_fails_evicts_nothing() {
    for (policy, has_quota) in EVICTING
        .into_iter()
        .flat_map(|policy| [(policy, false), (policy, true)])
    {
        let mut cache = Cache::new(policy, if has_quota { 9_000 } else { 1_000 });
        if has_quota {
            cache.set_quota(0, 1_000 * cost(8, 100));
        }
        cache.fill(0, 0..1_000);
        let present = &999_u64.to_le_bytes()[..];
        let absent = &b"absent"[..];
        let value = &vec![0; 50_000];
        let put = |key, condition| Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition,
        };
        let other = Condition::IfVersion(Version::new(1, 7));
        for refused in [
            put(present, Condition::IfAbsent),
            put(present, other),
            put(absent, other),
        ] {
            assert_eq!(cache.shard.need_of(&refused.into()).bytes, 0);
            assert!(matches!(cache.write(0, &[refused]), Outcome::ConditionFailed { .. }));
        }
        assert_eq!(cache.shard.stats().evictions, 0, "{policy:?}");
        // The condition holds by the time the put is applied, so it needs its room.
        let delete = Command::Delete {
            key: present,
            condition: Condition::None,
        };
        let outcome = cache.write(0, &[delete, put(present, Condition::IfAbsent)]);
        assert!(matches!(outcome, Outcome::Applied { .. }), "{policy:?}");
    }
}

#[test]
fn s3_fifo_prefers_small_entries_only_where_bytes_are_the_limit() {
    let is_large = |key: u64| key.is_multiple_of(4);
    let percent_large = |max_records: Option<u64>| {
        let mut cache = Cache::new(Policy::S3Fifo, 4_000);
        let mut random = 1;
        if max_records.is_some() {
            cache.shard.set_budget(1 << 30, max_records);
        }
        for _ in 0..60_000 {
            let key = skewed(&mut random, 30_000);
            cache.load((0, key), if is_large(key) { 2_000 } else { 20 }, 0);
        }
        let large = (0..30_000).filter(|key| is_large(*key) && cache.kept(0, *key..key + 1) == 1);
        100 * large.count() as u64 / cache.shard.stats().records
    };
    let shares = [percent_large(None), percent_large(Some(1_000))];
    assert!(shares[0] < 15 && shares[1] > 20, "{shares:?}");
}
