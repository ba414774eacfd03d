//! Follows the changes of the shards of which this node has no replica, by [polls] at other nodes.
//!
//! A *feed* is the stream of changes of one database in one shard. Its *source* is the node that serves it: first the shard's leader, and
//! another replica whenever the source fails. A new source continues from the same position, so a failover or a move of the shard loses no
//! change that the new source still has in its history.
//!
//! # Invariants
//! - At most one poll is current for each core of another node, and it carries all feeds that this core serves. The reply to a poll that
//!   has been replaced is ignored.
//! - A feed that gets no answer for [`SILENCE`] is dropped. If it had started, the gateway is notified that changes were missed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::format::Feature;
use generation_engine::mutants::{Mutant, active};
use generation_peers::{Kind, PeerId, Peers};
use generation_proto::watch::{Notice, NoticeKind, Place};
use generation_raft::runtime::Runtime;
use generation_redis::{Feed, Gateway};
use openraft_rt::AsyncRuntime as _;

use super::{LINGER, has_replica, has_shrunk, last_slots};
use crate::service::Service;
use crate::service::polls::{self, Position};
use crate::shard::group::GroupContext;

/// The least time between the starts of two polls at one core. The changes of a busy shard come in batches of that time.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Time without an answer after which a feed changes to another source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without an answer from any source after which a feed is dropped.
const SILENCE: Duration = Duration::from_secs(2);

const _: () = assert!(polls::WAIT.as_millis() * 2 < SOURCE_TIMEOUT.as_millis());

/// A database and a shard.
type Key = (u8, u16);

struct RemoteFeed {
    /// The last slot of the shard that can hold keys of the database.
    last_slot: u16,
    /// The position up to which changes have been received. Its version is 0 until the first answer.
    place: Place,
    /// The node that serves it, and since when.
    source: Option<(u64, Instant)>,
    /// Number of times that a source has failed. It selects the next source among the live replicas.
    failures: usize,
    last_received_at: Instant,
    wanted_at: Instant,
}

impl RemoteFeed {
    const fn state(&self) -> Feed {
        if self.place.after == 0 {
            Feed::Starting
        } else {
            Feed::Ready
        }
    }

    /// Records that the source has failed. The feed gets another after the next tick.
    const fn fail(&mut self) {
        self.source = None;
        self.failures = self.failures.wrapping_add(1);
    }
}

struct Poll {
    serial: u64,
    keys: BTreeSet<Key>,
    began_at: Instant,
}

/// The end of a poll. A reply of `None` stands for a failure.
struct Arrival {
    peer: PeerId,
    serial: u64,
    reply: Option<Bytes>,
}

/// The feeds that this core polls from other nodes.
pub(super) struct RemoteFeeds {
    peers: Peers,
    feeds: BTreeMap<Key, RemoteFeed>,
    /// The feeds that are to go with the next polls.
    due: BTreeSet<Key>,
    polls: BTreeMap<PeerId, Poll>,
    serial: u64,
    arrivals: Rc<RefCell<Vec<Arrival>>>,
    /// Feeds that were dropped for silence or because of a split, each with the time until which it is not started again.
    unserved: BTreeMap<Key, Instant>,
}

impl RemoteFeeds {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            feeds: BTreeMap::new(),
            due: BTreeSet::new(),
            polls: BTreeMap::new(),
            serial: 0,
            arrivals: Rc::default(),
            unserved: BTreeMap::new(),
        }
    }

    /// The state of a feed, if there is one.
    pub(super) fn state(&self, key: Key) -> Option<Feed> {
        self.feeds.get(&key).map(RemoteFeed::state)
    }

    /// The state of a feed, which is started if there is none and this node has no replica of the shard.
    pub(super) fn want(&mut self, key: Key, service: &Service, now: Instant) -> Feed {
        if let Some(feed) = self.feeds.get_mut(&key) {
            feed.wanted_at = now;
            return feed.state();
        }
        let (database, shard) = key;
        let may_poll = |context: &Rc<GroupContext>| {
            context.agreement.get().supports(Feature::RemoteChanges) && !has_replica(service, context.node, shard)
        };
        if !service.groups().is_some_and(may_poll)
            || self.unserved.contains_key(&key)
            || active(Mutant::ChangesUnpolled)
        {
            return Feed::Unavailable;
        }
        let Some(&last_slot) = last_slots(database, service).get(&shard) else {
            return Feed::Unavailable;
        };
        let feed = RemoteFeed {
            last_slot,
            place: Place {
                shard,
                epoch: 0,
                after: 0,
            },
            source: None,
            failures: 0,
            last_received_at: now,
            wanted_at: now,
        };
        self.feeds.insert(key, feed);
        self.due.insert(key);
        Feed::Starting
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.due.is_empty() || !self.arrivals.borrow().is_empty()
    }

    /// Gives the gateway the changes that have arrived, and starts the next polls.
    pub(super) fn advance(&mut self, gateway: &mut Gateway, service: &Service, now: Instant) {
        let mut began = BTreeMap::new();
        for Arrival { peer, serial, reply } in self.arrivals.take() {
            if self.polls.get(&peer).is_some_and(|poll| poll.serial == serial)
                && let Some(poll) = self.polls.remove(&peer)
            {
                began.insert(peer, poll.began_at);
                self.end_poll(&poll.keys, reply.as_deref(), gateway, now);
            }
        }
        let due = std::mem::take(&mut self.due);
        let Some(context) = service.groups() else { return };
        let mut by_peer = BTreeMap::<PeerId, BTreeSet<Key>>::new();
        for key in due {
            if let Some(peer) = self.source_of(key, context, service, now) {
                by_peer.entry(peer).or_default().insert(key);
            }
        }
        for (peer, keys) in by_peer {
            let began_at = began.get(&peer).map_or(now, |last| now.max(*last + POLL_INTERVAL));
            self.start_poll(peer, keys, context, began_at - now, now);
        }
    }

    /// Drops the feeds that are no longer wanted, get no answer, or whose shard's slots have changed. Replaces sources that are dead or
    /// have timed out.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, service: &Service, now: Instant, is_stopping: bool) {
        self.unserved.retain(|_, until| now < *until);
        let Some(own) = service.groups().map(|context| context.node) else {
            return;
        };
        let (mut slots, mut lost, mut silent) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (&key, feed) in &mut self.feeds {
            let (database, shard) = key;
            let slots = slots.entry(database).or_insert_with(|| last_slots(database, service));
            let is_silent = |(node, since): (u64, Instant)| {
                !self.peers.is_alive(node) || since.max(feed.last_received_at) + SOURCE_TIMEOUT <= now
            };
            if feed.source.is_some_and(is_silent) {
                feed.fail();
                silent.push(key);
            }
            if feed.last_received_at + SILENCE <= now {
                // A shard that has moved here is watched at this node's replica.
                if !has_replica(service, own, shard) {
                    self.unserved.insert(key, now + LINGER);
                }
                lost.push(key);
            } else if is_stopping || feed.wanted_at + LINGER <= now || slots.get(&shard) != Some(&feed.last_slot) {
                lost.push(key);
            } else if feed.source.is_none() {
                self.due.insert(key);
            }
        }
        for key in silent {
            self.leave_polls(key);
        }
        for key in lost {
            self.lose(key, gateway);
        }
    }

    /// The core that is to serve a feed. `None`: no other replica can be reached.
    fn source_of(&mut self, key: Key, context: &GroupContext, service: &Service, now: Instant) -> Option<PeerId> {
        let feed = self.feeds.get_mut(&key)?;
        if feed.source.is_none() {
            let shard = service.map().shards.get(usize::from(feed.place.shard))?;
            let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            nodes.retain(|node| *node != context.node && self.peers.is_alive(*node));
            nodes.sort_by_key(|node| *node != shard.leader);
            feed.source = Some((nodes[feed.failures.checked_rem(nodes.len())?], now));
        }
        let (node, _) = feed.source?;
        let core = context.views.core(node, feed.place.shard).unwrap_or(0);
        Some(PeerId { node, core })
    }

    /// Polls `peer` for the feeds in `keys`, after `pause`. The new poll replaces any current poll of that peer, and takes over its feeds.
    fn start_poll(
        &mut self,
        peer: PeerId,
        mut keys: BTreeSet<Key>,
        context: &GroupContext,
        pause: Duration,
        now: Instant,
    ) {
        keys.extend(self.polls.remove(&peer).into_iter().flat_map(|poll| poll.keys));
        let mut feeds: Vec<_> = keys.iter().filter_map(|key| self.feeds.get_key_value(key)).collect();
        // A full reply omits the last feeds of the request, so those that have waited longest go first.
        feeds.sort_by_key(|(_, feed)| feed.last_received_at);
        let Some(shard) = feeds.first().map(|(_, feed)| feed.place.shard) else {
            return;
        };
        let mut request = BytesMut::new();
        for (&(database, _), feed) in feeds {
            let place = feed.place;
            Position { database, place }.encode(&mut request);
        }
        self.serial += 1;
        let (serial, began_at) = (self.serial, now + pause);
        self.polls.insert(peer, Poll { serial, keys, began_at });
        let (peers, arrivals, ready) = (self.peers.clone(), Rc::clone(&self.arrivals), Rc::clone(&context.ready));
        context.shards.spawn(async move {
            if !pause.is_zero() {
                Runtime::sleep(pause).await;
            }
            let deadline = began_at + SOURCE_TIMEOUT;
            let call = peers.call(peer, shard, Kind::Changes.code(), request.freeze(), deadline);
            let reply = call.await.ok();
            arrivals.borrow_mut().push(Arrival { peer, serial, reply });
            ready.wake();
        });
    }

    fn end_poll(&mut self, keys: &BTreeSet<Key>, reply: Option<&[u8]>, gateway: &mut Gateway, now: Instant) {
        for (database, notices) in polls::sections(reply.unwrap_or_default()) {
            for notice in Notice::decode_all(notices).map_while(Result::ok) {
                if keys.contains(&(database, notice.shard)) {
                    self.take(database, &notice, gateway, now);
                }
            }
        }
        for key in keys {
            match self.feeds.get_mut(key) {
                Some(feed) if reply.is_none() => feed.fail(),
                Some(feed) if feed.source.is_some() => drop(self.due.insert(*key)),
                _ => {}
            }
        }
    }

    fn take(&mut self, database: u8, notice: &Notice<'_>, gateway: &mut Gateway, now: Instant) {
        let key = (database, notice.shard);
        let Some(feed) = self.feeds.get_mut(&key) else { return };
        if notice.kind == NoticeKind::Gone {
            return feed.fail();
        }
        if has_shrunk(notice, feed.last_slot) {
            // It starts again when this node has learnt of the split.
            self.unserved.insert(key, now);
            return self.lose(key, gateway);
        }
        feed.last_received_at = now;
        let place = Place {
            shard: notice.shard,
            epoch: notice.epoch,
            after: notice.version,
        };
        let before = std::mem::replace(&mut feed.place, place);
        if notice.kind == NoticeKind::Compacted && before.after != 0 {
            gateway.changes_missed(database, notice.shard);
        }
        if notice.kind != NoticeKind::Mark || place != before {
            gateway.notify(database, notice);
        }
    }

    /// Removes a feed from the current polls, so that their replies are ignored for it.
    fn leave_polls(&mut self, key: Key) {
        for poll in self.polls.values_mut() {
            poll.keys.remove(&key);
        }
    }

    fn lose(&mut self, key: Key, gateway: &mut Gateway) {
        self.due.remove(&key);
        self.leave_polls(key);
        if self.feeds.remove(&key).is_some_and(|feed| feed.state() == Feed::Ready) {
            gateway.changes_missed(key.0, key.1);
        }
    }
}
