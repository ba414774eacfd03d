use generation_proto::backup::order::{HOTTEST, RankedKey};

use super::Purpose;
use crate::tests::cache::{Cache, EVICTING, skewed};

#[test]
fn every_use_is_sampled_and_no_inspection() {
    for policy in EVICTING {
        let mut cache = Cache::new(policy, 100);
        cache.fill(0, 0..100);
        let shard = &mut cache.shard;
        let key = 0_u64.to_le_bytes();
        let order = |shard: &mut crate::Shard| shard.export_order(0, 1_000).unwrap();
        let before = order(shard);
        shard.take_samples(64);
        shard.get_batch(&[key], |_, _| Purpose::Inspection);
        shard.get_batch(&[&key[..], b"absent"], |_, _| Purpose::Discarded);
        let opened = shard.inspect((0, &key), 0);
        assert!(shard.get(b"absent").is_none());
        assert_eq!((shard.take_samples(64), order(shard)), (vec![], before.clone()));
        shard.count_use_of(&opened);
        shard.get_batch(&[key], |_, _| ());
        shard.open((0, &key), 0, true);
        shard.get(&key);
        assert_eq!(shard.take_samples(64), [shard.hash(&key); 4]);
        assert_ne!(order(shard), before);
        assert_eq!((shard.stats().hits, shard.stats().misses), (5, 1));
    }
}

#[test]
fn the_whole_order_is_handed_over_in_pages_while_entries_are_used_and_written() {
    for (policy, quota) in EVICTING.into_iter().flat_map(|policy| [(policy, 0), (policy, 1 << 30)]) {
        let [mut sender, mut receiver] = [(); 2].map(|()| Cache::new(policy, 9_000));
        for cache in [&mut sender, &mut receiver] {
            cache.set_quota(1, quota);
            (0..2).for_each(|database| cache.fill(database, 0..3_000));
        }
        let mut random = 1;
        let mut draw = || (u8::from(skewed(&mut random, 16) == 0), skewed(&mut random, 3_000));
        (0..9_000).for_each(|_| _ = sender.get(draw()));
        let mut next = 0;
        let mut pages = 0;
        while next != 0 || pages == 0 {
            let page = sender.shard.export_order(next, 100).unwrap();
            assert!(page.entries.len() <= 100 && receiver.shard.import_order(&page, next == 0));
            (next, pages) = (page.next, pages + 1);
            // The entry at which both stand moves to another cell.
            let last = page.entries.last().map(|(hash, _)| *hash);
            let mut names = (0..2).flat_map(|database| (0..3_000_u64).map(move |key| (database, key)));
            let at = names.find(|(database, key)| Some(sender.shard.hash_in(*database, &key.to_le_bytes())) == last);
            let used = draw();
            for cache in [&mut sender, &mut receiver] {
                cache.get(used);
                at.map(|name| cache.put(name, 130, 0));
            }
            if pages % 16 == 0 {
                sender.shard.check();
                receiver.shard.check();
            }
        }
        let hashes = |cache: &mut Cache| -> Vec<u64> {
            let page = cache.shard.export_order(0, usize::MAX).unwrap();
            page.entries.into_iter().map(|(hash, _)| hash).collect()
        };
        let sent = hashes(&mut sender);
        let taken = hashes(&mut receiver);
        assert!(
            pages >= 60 && sent.len() == 6_000 && sent == taken,
            "{policy:?}, {quota}"
        );
    }
}

#[test]
fn hand_overs_are_limited_and_an_abandoned_one_ends() {
    let mut cache = Cache::new(crate::Policy::Lru, 100);
    cache.fill(0, 0..100);
    let shard = &mut cache.shard;
    let pages: Vec<_> = (0..100).map_while(|_| shard.export_order(0, 1)).collect();
    assert_eq!(pages.len(), 8);
    assert!(!shard.import_order(&pages[0], false));
    shard.update_usage(0);
    assert!(shard.export_order(pages[0].next, 1).is_some());
    shard.update_usage(60_000);
    assert!(shard.export_order(pages[0].next, 1).is_some() && shard.export_order(pages[1].next, 1).is_none());
}

#[test]
fn keys_of_a_backup_take_their_order_without_counting_as_reads() {
    let names: Vec<[u8; 8]> = (0..1_100_u64).map(u64::to_le_bytes).collect();
    // The keys that were written first are the hottest, and the last hundred are absent.
    let page = |range: std::ops::Range<usize>| {
        let level = if range.start == 0 { HOTTEST } else { 0 };
        let database = 1;
        names[range].iter().map(move |key| RankedKey { database, level, key })
    };
    for (policy, quota) in EVICTING.into_iter().flat_map(|policy| [(policy, 0), (policy, 1 << 30)]) {
        let mut cache = Cache::new(policy, 1_000);
        cache.set_quota(1, quota);
        cache.fill(1, 0..1_000);
        let shard = &mut cache.shard;
        shard.take_samples(64);
        assert!(!shard.import_ranked_keys(page(0..200), false, false));
        // A page is repeated when its reply was lost.
        for (range, is_first) in [(0..200, true), (200..600, false), (200..600, false)] {
            assert!(shard.import_ranked_keys(page(range), is_first, false));
        }
        assert!(shard.import_ranked_keys(page(600..1_100), false, true));
        shard.check();
        assert_eq!((shard.stats().hits, shard.stats().misses), (0, 0));
        assert!(shard.take_samples(64).is_empty());
        cache.fill(1, 2_000..2_400);
        assert_eq!(
            [cache.kept(1, 0..600), cache.kept(1, 600..1_000)],
            [600, 0],
            "{policy:?}"
        );
    }
    let mut store = Cache::new(crate::Policy::NoEvict, 1_000);
    assert!(!store.shard.import_ranked_keys(page(0..200), true, true));
}
