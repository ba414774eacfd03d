use bytes::Bytes;
use generation_proto::Map;
use generation_proto::map::Shard;

use super::*;
use crate::core::mirror::{Decoded, Mirror};

/// Keys in the lower and in the upper half of the slots.
const LOW: &str = "b";
const HIGH: &str = "a";
const HALF: u64 = 8192;

/// One shard of the bootstrap, and the children that it has had.
fn routes(shards: u16) -> Routes {
    let shard = Shard {
        epoch: 1,
        term: 1,
        leader: 0,
        replicas: Vec::new(),
    };
    let map = Map {
        epoch: shards.into(),
        cluster: "test".to_owned(),
        nodes: Vec::new(),
        ranges: Map::even_ranges(shards),
        shards: vec![shard; shards.into()],
    };
    let mut routes = Routes::new(map).unwrap();
    routes.place(Placement::default().split_from((shards > 1).into()));
    routes
}

/// A watch with entries, and a consumer that keeps a copy.
struct Consumer {
    routes: Routes,
    sequencer: Sequencer,
    token: WatchToken,
    mirror: Mirror<()>,
    listings: BTreeMap<u16, u64>,
    gaps: Vec<u16>,
    version: u64,
}

impl Consumer {
    fn new(routes: Routes, from: WatchToken, mirror: Mirror<()>) -> Self {
        let scope = Scope {
            with_entries: true,
            from: from.clone(),
            ..Scope::default()
        };
        Self {
            sequencer: Sequencer::new(scope, &routes, Duration::ZERO),
            routes,
            token: from,
            mirror,
            listings: BTreeMap::new(),
            gaps: Vec::new(),
            version: 100,
        }
    }

    /// It has listed both keys in shard 0, which has then reported a split.
    fn split() -> Self {
        let mut this = Self::new(routes(1), WatchToken::default(), Mirror::new(usize::MAX));
        this.notice(0, NoticeKind::Mark, 0);
        this.list(0, &[LOW, HIGH]);
        this.notice(0, NoticeKind::Mark, HALF);
        this
    }

    fn learn_of_child(&mut self) {
        self.routes = routes(2);
        self.take(Vec::new());
        self.notice(1, NoticeKind::Mark, 2 * HALF);
    }

    fn take(&mut self, mut updates: Vec<Update>) {
        self.sequencer.settle(&self.routes, Duration::ZERO, &mut updates);
        self.listings.extend(self.sequencer.take_listings());
        for update in &updates {
            match *update {
                Update::At { shard, epoch, version } => self.token.set(shard, epoch, version),
                Update::Event(WatchEvent::Compacted { shard }) => self.gaps.push(shard),
                _ => {}
            }
        }
        self.mirror.apply(Decoded::new(updates, 0, |_, _| ()));
    }

    fn notice(&mut self, shard: u16, kind: NoticeKind, end_slot: u64) {
        self.version += 1;
        let notice = Notice {
            kind,
            shard,
            epoch: 1,
            version: self.version,
            expires_at_ms: end_slot,
            key: if kind.is_change() { LOW.as_bytes() } else { b"" },
            value: b"",
        };
        let mut updates = Vec::new();
        self.sequencer.follow(shard, 1);
        self.sequencer.notice(1, &notice, Duration::ZERO, &mut updates);
        self.take(updates);
    }

    fn list(&mut self, shard: u16, keys: &[&'static str]) {
        let entry = |key: &&'static str| Change {
            kind: ChangeKind::Put,
            key: Bytes::from(*key),
            value: Bytes::new(),
            version: 50,
            expires_at_ms: None,
            shard,
        };
        let page = ListedPage {
            shard,
            number: self.listings.remove(&shard).expect("the shard is to be listed"),
            entries: keys.iter().map(entry).collect(),
            is_last: true,
        };
        let mut updates = Vec::new();
        self.sequencer.page(page, self.routes.placement(), &mut updates);
        self.take(updates);
    }

    fn has(&self, key: &str) -> bool {
        self.mirror.get(key.as_bytes()).is_some()
    }
}

#[test]
fn the_first_gap_after_a_split_concerns_both_shards_and_the_next_only_one() {
    let mut consumer = Consumer::split();
    consumer.learn_of_child();
    assert!(consumer.listings.is_empty() && consumer.gaps.is_empty());
    consumer.notice(0, NoticeKind::Compacted, HALF);
    consumer.list(0, &[]);
    assert!(consumer.has(HIGH), "the child is not listed yet");
    consumer.list(1, &[HIGH]);
    assert!(consumer.has(HIGH) && !consumer.has(LOW));
    consumer.notice(1, NoticeKind::Compacted, 2 * HALF);
    consumer.list(1, &[]);
    assert!(!consumer.has(HIGH));
    assert_eq!(consumer.gaps, [0, 1, 1]);
}

#[test]
fn a_gap_in_the_child_drops_a_key_that_is_known_by_the_parent() {
    let mut consumer = Consumer::split();
    consumer.learn_of_child();
    consumer.notice(1, NoticeKind::Compacted, 2 * HALF);
    consumer.list(1, &[]);
    consumer.list(0, &[LOW]);
    assert!(consumer.has(LOW) && !consumer.has(HIGH));
}

#[test]
fn a_gap_waits_for_a_child_that_the_map_does_not_show_yet() {
    let mut consumer = Consumer::split();
    consumer.notice(0, NoticeKind::Compacted, HALF);
    consumer.list(0, &[]);
    consumer.learn_of_child();
    assert!(consumer.has(HIGH));
    consumer.list(1, &[HIGH]);
    assert!(consumer.has(HIGH) && !consumer.has(LOW));
}

#[test]
fn a_watch_that_resumes_within_a_listing_reports_the_gap_again_with_any_map() {
    for shards in [1, 2] {
        let mut earlier = Consumer::split();
        earlier.learn_of_child();
        earlier.notice(0, NoticeKind::Compacted, HALF);
        earlier.list(0, &[LOW]);
        let token = earlier.token.to_string().parse().unwrap();
        let mut consumer = Consumer::new(routes(shards), token, earlier.mirror);
        consumer.notice(0, NoticeKind::Mark, HALF);
        consumer.learn_of_child();
        consumer.list(0, &[]);
        assert!(consumer.has(HIGH));
        consumer.list(1, &[HIGH]);
        assert!(consumer.has(HIGH) && !consumer.has(LOW));
        assert_eq!(consumer.gaps, [0, 1]);
        assert!(!consumer.token.is_listing(0) && !consumer.token.is_listing(1));
    }
}

#[test]
fn keys_outlast_a_cluster_with_other_shards_until_all_of_those_are_listed() {
    let mut consumer = Consumer::split();
    consumer.routes = routes(2);
    consumer.routes.place(Placement::default());
    consumer.take(Vec::new());
    consumer.notice(0, NoticeKind::Mark, 0);
    consumer.notice(1, NoticeKind::Mark, 0);
    consumer.list(0, &[]);
    assert!(consumer.has(HIGH));
    consumer.list(1, &[HIGH]);
    assert!(consumer.has(HIGH) && !consumer.has(LOW));
}

#[test]
fn a_watch_is_current_only_while_every_shard_is_served_and_listed() {
    let answered = Duration::from_secs(7);
    let current_at = |consumer: &Consumer| consumer.sequencer.current_at(&consumer.routes, |_| answered);
    let mut consumer = Consumer::split();
    assert_eq!(current_at(&consumer), None, "the child is not watched");
    consumer.learn_of_child();
    assert_eq!(current_at(&consumer), Some(answered));
    consumer.notice(0, NoticeKind::Compacted, HALF);
    consumer.list(0, &[]);
    assert_eq!(current_at(&consumer), None);
    consumer.list(1, &[]);
    assert_eq!(current_at(&consumer), Some(answered));
    consumer.notice(0, NoticeKind::Put, 0);
    assert_eq!(current_at(&consumer), Some(Duration::ZERO), "more changes may wait");
    consumer.sequencer.leave(1, answered);
    assert_eq!(current_at(&consumer), None);
}
