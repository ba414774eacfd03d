//! The rules of the near cache, one at a time.

use super::*;

const BOUND: Consistency = Consistency::Stale { max_age_ms: 100 };

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn reply(index: u64, value: &'static str, age_ms: u32) -> GetReply {
    GetReply {
        entry: Some(Entry {
            value: value.into(),
            version: index << 16,
            expires_at_ms: None,
        }),
        meta: Meta {
            index,
            shard_epoch: 1,
            consistency_code: BOUND.code(),
            age_ms: Some(age_ms),
            ..Meta::default()
        },
    }
}

fn reported(cache: &mut NearCache, index: u64) {
    cache.told(0, 1, index << 16 | 0xffff);
}

/// A cache that is told of shard 0, up to index 5.
fn cache(limit: usize) -> NearCache {
    let mut cache = NearCache::new(1, limit);
    assert_eq!(cache.read(0, b"k", BOUND, ms(0)), Err(None), "nobody tells of it yet");
    cache.set_live(0, true);
    reported(&mut cache, 5);
    cache
}

fn load(cache: &mut NearCache, key: &[u8], now: u64) -> Load {
    cache
        .read(0, key, BOUND, ms(now))
        .unwrap_err()
        .expect("a reply may be kept")
}

fn value(cache: &mut NearCache, consistency: Consistency, now: u64) -> Option<Bytes> {
    let reply = cache.read(0, b"k", consistency, ms(now)).ok()?;
    assert!(reply.meta.is_near);
    reply.into_value()
}

#[test]
fn what_is_kept_is_as_old_as_the_last_proof_of_its_shard() {
    let mut cache = cache(10_000);
    let first = load(&mut cache, b"k", 1000);
    cache.loaded(first, b"k", Some(&reply(5, "one", 20)), ms(1010));
    // The state was the newest at 980.
    assert_eq!(value(&mut cache, BOUND, 1080), Some("one".into()));
    assert_eq!(value(&mut cache, BOUND, 1081), None);
    // The read of another key is proof for all, once what led to its state was told.
    let other = load(&mut cache, b"other", 1100);
    cache.loaded(other, b"other", Some(&reply(7, "two", 0)), ms(1110));
    assert_eq!(value(&mut cache, BOUND, 1120), None);
    reported(&mut cache, 7);
    assert_eq!(value(&mut cache, BOUND, 1200), Some("one".into()));
    assert_eq!(value(&mut cache, BOUND, 1201), None);
}

#[test]
fn a_change_is_seen_whether_the_reply_or_the_watch_is_first() {
    let mut cache = cache(10_000);
    let read = load(&mut cache, b"k", 0);
    cache.changed(b"k");
    cache.loaded(read, b"k", Some(&reply(5, "old", 0)), ms(1));
    assert_eq!(value(&mut cache, BOUND, 2), None, "it has changed while it was read");
    let read = load(&mut cache, b"k", 3);
    cache.loaded(read, b"k", Some(&reply(4, "older", 0)), ms(4));
    assert_eq!(value(&mut cache, BOUND, 5), None, "of a replica that is behind");
    let read = load(&mut cache, b"k", 6);
    cache.loaded(read, b"k", Some(&reply(6, "new", 0)), ms(7));
    reported(&mut cache, 6);
    assert_eq!(value(&mut cache, BOUND, 8), Some("new".into()));
    cache.changed(b"k");
    assert_eq!(value(&mut cache, BOUND, 9), None);
    assert_eq!(cache.metrics().invalidations, 1);
}

#[test]
fn what_a_log_entry_changes_that_was_told_in_part_is_not_taken_from_before_it() {
    let mut cache = cache(10_000);
    cache.changed(b"k");
    cache.told(0, 1, 6 << 16);
    let read = load(&mut cache, b"k", 0);
    cache.loaded(read, b"k", Some(&reply(5, "old", 0)), ms(1));
    // The rest of the entry says nothing of the key any more.
    reported(&mut cache, 6);
    let other = load(&mut cache, b"other", 2);
    cache.loaded(other, b"other", Some(&reply(6, "two", 0)), ms(3));
    assert_eq!(value(&mut cache, BOUND, 4), None);
    let read = load(&mut cache, b"k", 5);
    cache.loaded(read, b"k", Some(&reply(6, "new", 0)), ms(6));
    assert_eq!(value(&mut cache, BOUND, 7), Some("new".into()));
}

#[test]
fn any_of_overlapping_reads_stores_unless_the_key_has_changed_since_it_began() {
    let mut cache = cache(10_000);
    let outdated = load(&mut cache, b"k", 0);
    cache.changed(b"k");
    let reads = [1, 2, 3].map(|now| load(&mut cache, b"k", now));
    cache.loaded(outdated, b"k", Some(&reply(5, "old", 0)), ms(4));
    assert_eq!(cache.metrics().entries, 0);
    cache.loaded(reads[0], b"k", Some(&reply(7, "newer", 0)), ms(5));
    assert_eq!(value(&mut cache, BOUND, 6), Some("newer".into()));
    cache.loaded(reads[1], b"k", Some(&reply(6, "new", 0)), ms(7));
    assert_eq!(value(&mut cache, BOUND, 8), Some("newer".into()));
    cache.loaded(reads[2], b"k", None, ms(9));
    assert!(cache.loading.is_empty());
}

#[test]
fn a_reply_is_shared_only_within_the_level_of_each_read() {
    let mut cache = cache(10_000);
    let first = load(&mut cache, b"k", 1000);
    assert_eq!(cache.look_up(0, b"k", BOUND, ms(1050)), Lookup::InFlight(first));
    let shared = cache.share(first, Some(&reply(5, "one", 50)), BOUND, ms(1050));
    assert_eq!(shared.unwrap().meta.age_ms, Some(100));
    assert_eq!(cache.share(first, Some(&reply(5, "one", 51)), BOUND, ms(1050)), None);
    let stricter = Consistency::Stale { max_age_ms: 99 };
    assert!(matches!(cache.look_up(0, b"k", stricter, ms(1050)), Lookup::Miss(_)));
    assert!(matches!(cache.look_up(0, b"k", BOUND, ms(1151)), Lookup::Miss(_)));
    cache.changed(b"k");
    assert!(matches!(cache.look_up(0, b"k", BOUND, ms(1152)), Lookup::Miss(_)));
}

#[test]
fn a_token_promises_what_was_read() {
    let mut cache = cache(10_000);
    let read = load(&mut cache, b"k", 0);
    cache.loaded(read, b"k", Some(&reply(7, "newer", 0)), ms(1));
    let session = Consistency::Session {
        shard: 0,
        epoch: 1,
        index: 5,
    };
    let near = cache.read(0, b"k", session, ms(2)).unwrap();
    assert_eq!((near.meta.index, near.into_value()), (7, Some("newer".into())));
}

#[test]
fn a_session_is_answered_what_it_has_seen_and_nobody_the_newest() {
    let mut cache = cache(10_000);
    let read = load(&mut cache, b"k", 0);
    cache.loaded(read, b"k", Some(&reply(5, "one", 0)), ms(1));
    let session = |epoch, index| Consistency::Session { shard: 0, epoch, index };
    assert_eq!(value(&mut cache, session(1, 5), 1_000_000), Some("one".into()));
    assert_eq!(value(&mut cache, session(1, 6), 2), None);
    assert_eq!(value(&mut cache, session(2, 1), 2), None);
    assert_eq!(cache.read(0, b"k", Consistency::Linearizable, ms(2)), Err(None));
    // A log entry of which a part was told is not known.
    cache.told(0, 1, 6 << 16);
    assert_eq!(value(&mut cache, session(1, 6), 2), None);
    reported(&mut cache, 6);
    assert_eq!(value(&mut cache, session(1, 6), 2), Some("one".into()));
}

#[test]
fn nothing_is_used_of_a_shard_that_nobody_tells_of() {
    let mut cache = cache(10_000);
    let read = load(&mut cache, b"k", 0);
    cache.loaded(read, b"k", Some(&reply(5, "one", 0)), ms(1));
    let late = load(&mut cache, b"late", 1);
    cache.set_live(0, false);
    assert_eq!(cache.read(0, b"k", BOUND, ms(2)), Err(None));
    cache.set_live(0, true);
    assert_eq!(value(&mut cache, BOUND, 3), Some("one".into()), "nothing was missed");
    cache.compacted(0);
    cache.loaded(late, b"late", Some(&reply(5, "one", 0)), ms(3));
    assert_eq!(value(&mut cache, BOUND, 4), None);
    assert_eq!((cache.metrics().entries, cache.metrics().bytes), (0, 0));
}

#[test]
fn the_least_recently_read_make_room() {
    let mut cache = cache(3 * (OVERHEAD + 4));
    for (now, key) in (0..).zip([b"a", b"b", b"c"]) {
        let read = load(&mut cache, key, now);
        cache.loaded(read, key, Some(&reply(5, "one", 0)), ms(now));
    }
    assert!(cache.read(0, b"a", BOUND, ms(4)).is_ok());
    let read = load(&mut cache, b"d", 5);
    cache.loaded(read, b"d", Some(&reply(5, "one", 0)), ms(5));
    let mut is_kept = |key: &[u8]| cache.read(0, key, BOUND, ms(6)).is_ok();
    assert_eq!(
        [b"a", b"b", b"c", b"d"].map(|key| is_kept(key)),
        [true, false, true, true]
    );
    assert_eq!(cache.metrics().bytes, 3 * (OVERHEAD + 4));
}

#[test]
fn an_entry_does_not_keep_its_receive_buffer() {
    let mut cache = cache(10_000);
    let buffer = Bytes::from(vec![b'v'; 4_096]);
    let read = load(&mut cache, b"k", 0);
    let mut received = reply(5, "one", 0);
    received.entry.as_mut().unwrap().value = buffer.slice(..3);
    cache.loaded(read, b"k", Some(&received), ms(0));
    drop(received);
    assert!(cache.metrics().entries == 1 && buffer.is_unique());
}

#[test]
fn nothing_is_served_past_its_time() {
    let mut cache = cache(10_000);
    let read = load(&mut cache, b"k", 0);
    let mut expiring = reply(5, "one", 0);
    expiring.meta.server_time_ms = 70_000;
    if let Some(entry) = &mut expiring.entry {
        entry.expires_at_ms = Some(70_050);
    }
    cache.loaded(read, b"k", Some(&expiring), ms(10));
    let reply = cache.read(0, b"k", BOUND, ms(59)).unwrap();
    assert_eq!(reply.ttl(), Some(ms(1)));
    assert_eq!(value(&mut cache, BOUND, 60), None);

    // A reply that has waited for its caller does not live longer for that.
    let read = load(&mut cache, b"k", 100);
    let lenient = Consistency::Stale { max_age_ms: 10_000 };
    cache.loaded(read, b"k", Some(&expiring), ms(5_000));
    assert_eq!(value(&mut cache, lenient, 5_001), None);
}

#[test]
fn keys_that_only_hit_are_read_at_a_node_now_and_then() {
    let mut cache = cache(100_000);
    let mut reports = [0; 10];
    let level = Consistency::Stale { max_age_ms: 3_600_000 };
    for key in 0..10 {
        let first = load(&mut cache, &[key], 0);
        cache.loaded(first, &[key], Some(&reply(5, "value", 0)), ms(0));
    }
    let mut hit = |key: u8, now| match cache.look_up(0, &[key], level, ms(now)) {
        Lookup::Hit(_, load) => load.map(|load| cache.loaded(load, &[key], Some(&reply(5, "value", 0)), ms(now))),
        other => panic!("{other:?}"),
    };
    for now in 0..5_500 {
        for key in 0..10 {
            reports[usize::from(key)] += usize::from(hit(key, now).is_some());
        }
    }
    assert_eq!(reports, [5; 10], "each key is reported once a second");
    let rare_hits = (10..6_410).filter_map(|second| hit(0, second * 1_000));
    assert!((100..=116).contains(&rare_hits.count()), "one in 64 is reported");
}
