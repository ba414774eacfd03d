use std::collections::BTreeSet;

use bytes::BytesMut;
use generation_proto::slot::slot_of;

use super::*;

const ROUND_BYTES: usize = 4 << 20;

/// Keys in shards, all with the same value.
struct Cluster {
    keys: BTreeSet<Vec<u8>>,
    map: Map,
    home: Option<u16>,
    value: Vec<u8>,
}

impl Cluster {
    fn new(shards: u16, keys: impl IntoIterator<Item = String>) -> Self {
        let map = Map {
            ranges: Map::even_ranges(shards),
            ..Map::default()
        };
        Self {
            keys: keys.into_iter().map(String::into_bytes).collect(),
            map,
            home: None,
            value: Vec::new(),
        }
    }

    /// Gives the upper half of the slots of the shard with this slot to a new one.
    fn split(&mut self, slot: u16) {
        let place = self.map.ranges.partition_point(|range| range.last < slot);
        let mut child = self.map.ranges[place];
        child.shard = self.map.ranges.len() as u16;
        child.first = child.first.midpoint(child.last) + 1;
        self.map.ranges[place].last = child.first - 1;
        self.map.ranges.insert(place + 1, child);
    }

    fn page(&self, request: &PageRequest) -> Bytes {
        let slots = self.map.ranges.iter().find(|range| range.shard == request.shard);
        let slots = slots.map(|range| range.first..=range.last).unwrap();
        let is_listed =
            |key: &&Vec<u8>| request.bounds.contains(key) && slots.contains(&self.home.unwrap_or(slot_of(key)));
        let mut keys: Vec<_> = self.keys.iter().filter(is_listed).collect();
        if request.is_descending {
            keys.reverse();
        }
        let mut body = BytesMut::new();
        RangePage::begin(&mut body);
        let mut last = None;
        for (count, key) in (1..).zip(keys) {
            let entry = RangeEntry {
                key,
                value: Some(&self.value),
                kind: None,
                len_bytes: self.value.len() as u32,
                version: 1,
                expires_at_ms: 0,
            };
            entry.encode(&mut body);
            if count == request.limit || body.len() >= request.max_bytes as usize {
                last = Some(&key[..]);
                break;
            }
        }
        RangePage { home: self.home, last }.finish(&mut body);
        body.freeze()
    }

    /// Lists to the end with a client that takes the database for sharded. `before` is called ahead of each request.
    fn list(
        &mut self,
        selection: &Selection,
        wanted: u64,
        mut before: impl FnMut(&mut Self, &Merge<()>),
    ) -> Vec<Vec<u8>> {
        let mut merge = Merge::new(selection, &self.map, None);
        let mut keys = Vec::new();
        loop {
            keys.extend(std::iter::from_fn(|| merge.pop()).map(|entry| entry.key.to_vec()));
            if merge.is_done() {
                return keys;
            }
            let requests = merge.requests(wanted, ROUND_BYTES);
            assert!(!requests.is_empty());
            for request in requests {
                before(self, &merge);
                merge.accept(&request, &self.page(&request), &(), &self.map).unwrap();
            }
        }
    }
}

fn selection([prefix, start, end, after]: [&str; 4], is_descending: bool) -> Selection {
    Selection {
        prefix: prefix.into(),
        start: start.into(),
        end: end.into(),
        after: after.into(),
        is_descending,
        has_values: true,
    }
}

fn numbered(prefix: &str, count: u32) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("{prefix}{number}"))
}

#[test]
fn a_prefix_bounds_and_a_cursor_all_restrict_the_keys() {
    let mut cluster = Cluster::new(3, numbered("", 120));
    let bounds = ["", "1", "10", "115", "2", "x"];
    for case in 0..bounds.len().pow(4) * 2 {
        let parts = [0, 1, 2, 3].map(|place| bounds[case / 2 / bounds.len().pow(place) % bounds.len()]);
        let asked = selection(parts, case % 2 == 1);
        let is_selected = |key: &&Vec<u8>| {
            key.starts_with(&asked.prefix)
                && **key >= asked.start
                && (asked.end.is_empty() || **key < asked.end)
                && (asked.after.is_empty() || compare(key, &asked.after, asked.is_descending).is_gt())
        };
        let mut expected: Vec<_> = cluster.keys.iter().filter(is_selected).cloned().collect();
        expected.sort_by(|a, b| compare(a, b, asked.is_descending));
        assert_eq!(cluster.list(&asked, 7, |_, _| ()), expected, "{parts:?}");
    }
}

#[test]
fn a_split_before_any_page_loses_and_repeats_no_key() {
    // The tag `a` is in the upper half of its shard's slots.
    for (prefix, is_descending) in [("", false), ("", true), ("{a}", false), ("{a}", true)] {
        for pages_before in 0..12 {
            let mut cluster = Cluster::new(2, numbered(prefix, 80));
            let mut pages = 0;
            let mut keys = cluster.list(&selection([prefix, "", "", ""], is_descending), 5, |cluster, _| {
                if pages == pages_before {
                    cluster.split(slot_of(b"a"));
                }
                pages += 1;
            });
            if is_descending {
                keys.reverse();
            }
            assert_eq!(cluster.map.ranges.len(), 3);
            assert!(keys.iter().eq(&cluster.keys), "{prefix:?} after {pages_before} pages");
        }
    }
}

#[test]
fn a_range_within_a_tag_asks_one_shard_unless_the_database_turns_out_to_be_elsewhere() {
    let mut cluster = Cluster::new(8, numbered("{a}", 10));
    let asked = selection(["", "{a}2", "{a}7", ""], false);
    for (home, expected) in [(None, 1), (Some(0), 2)] {
        cluster.home = home;
        let mut pages = 0;
        assert_eq!(cluster.list(&asked, 100, |_, _| pages += 1).len(), 5);
        assert_eq!(pages, expected);
    }
}

#[test]
fn the_first_keys_take_one_round() {
    let cluster = Cluster::new(8, numbered("", 3_000));
    for wanted in [1, 10, 1_000] {
        let mut merge = Merge::new(&Selection::default(), &cluster.map, None);
        for request in merge.requests(wanted, ROUND_BYTES) {
            merge
                .accept(&request, &cluster.page(&request), &(), &cluster.map)
                .unwrap();
        }
        assert!(std::iter::from_fn(|| merge.pop()).count() as u64 >= wanted);
    }
}

#[test]
fn shards_that_are_far_ahead_are_not_read_further() {
    // One shard has all the first keys.
    let mut cluster = Cluster::new(32, numbered("a{a}", 200).chain(numbered("b", 1_000)));
    cluster.value = vec![0; 32 << 10];
    let mut most_bytes = 0;
    let keys = cluster.list(&Selection::default(), u64::MAX, |_, merge| {
        most_bytes = merge.held_bytes().max(most_bytes);
    });
    assert!(keys.iter().eq(&cluster.keys));
    assert!(most_bytes <= 2 * ROUND_BYTES, "{most_bytes}");
}

#[test]
fn a_page_that_does_not_advance_is_an_error() {
    let cluster = Cluster::new(1, numbered("", 10));
    let mut merge = Merge::new(&Selection::default(), &cluster.map, None);
    let first = merge.requests(2, ROUND_BYTES).remove(0);
    let body = cluster.page(&first);
    merge.accept(&first, &body, &(), &cluster.map).unwrap();
    assert_eq!(std::iter::from_fn(|| merge.pop()).count(), 2);
    let second = merge.requests(2, ROUND_BYTES).remove(0);
    assert!(merge.accept(&second, &body, &(), &cluster.map).is_err());
}
