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
use generation_env::types::ids::PeerId;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Kind, Peers};
use generation_proto::watch::{Notice, NoticeKind};
use generation_raft::runtime::Runtime;
use generation_redis::{Feed, Gateway};
use openraft_rt::AsyncRuntime as _;

use super::handovers::{Handover, Handovers, Progress};
use super::{Key, LINGER, STAND_IN, has_replica, shards_of};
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

struct RemoteFeed {
    progress: Progress,
    /// The node that serves it, and since when.
    source: Option<(u64, Instant)>,
    /// Number of times that a source has failed. It selects the next source among the live replicas.
    failures: usize,
    last_received_at: Instant,
    wanted_at: Instant,
}

impl RemoteFeed {
    /// Leaves its source. It gets another with the next tick.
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

    pub(super) fn progress(&self, key: Key) -> Option<&Progress> {
        self.feeds.get(&key).map(|feed| &feed.progress)
    }

    /// The state of a feed, which is started if there is none and this node has no replica of the shard.
    pub(super) fn want(&mut self, key: Key, service: &Service, now: Instant) -> Feed {
        if let Some(feed) = self.feeds.get_mut(&key) {
            feed.wanted_at = now;
            return feed.progress.state();
        }
        let (database, shard) = key;
        let is_here = |context: &Rc<GroupContext>| has_replica(service, context.node, shard);
        if !may_poll(service) || service.groups().is_some_and(is_here) || self.unserved.contains_key(&key) {
            return Feed::Unavailable;
        }
        let Some(&progress) = shards_of(database, service).get(&shard) else {
            return Feed::Unavailable;
        };
        self.start(database, progress, now);
        Feed::Starting
    }

    /// Takes on a feed, which may have come some way elsewhere.
    pub(super) fn start(&mut self, database: u8, progress: Progress, now: Instant) {
        let key = (database, progress.place.shard);
        let feed = RemoteFeed {
            progress,
            source: None,
            failures: 0,
            last_received_at: now,
            wanted_at: now,
        };
        self.feeds.insert(key, feed);
        self.due.insert(key);
    }

    /// Has all feeds of a database count as wanted.
    pub(super) fn keep(&mut self, database: u8, now: Instant) {
        for (_, feed) in self.feeds.range_mut((database, 0)..=(database, u16::MAX)) {
            feed.wanted_at = now;
        }
    }

    /// Ends the feeds of a database.
    pub(super) fn lose_all(&mut self, database: u8, gateway: &mut Gateway) {
        while let Some((&key, _)) = self.feeds.range((database, 0)..=(database, u16::MAX)).next() {
            self.lose(key, gateway);
        }
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.due.is_empty() || !self.arrivals.borrow().is_empty()
    }

    /// Gives the gateway the changes that have arrived, and starts the next polls.
    pub(super) fn advance(
        &mut self,
        handovers: &mut Handovers,
        gateway: &mut Gateway,
        service: &Service,
        now: Instant,
    ) {
        let mut began = BTreeMap::new();
        for Arrival { peer, serial, reply } in self.arrivals.take() {
            if self.polls.get(&peer).is_some_and(|poll| poll.serial == serial)
                && let Some(poll) = self.polls.remove(&peer)
            {
                began.insert(peer, poll.began_at);
                self.end_poll(&poll.keys, reply.as_deref(), handovers, gateway, now);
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

    /// Gives up the feeds that nobody wants or serves, and moves those whose sources are silent. Hands a feed over to this node's replica
    /// if no other can serve it, or if the others have stood in for long enough.
    pub(super) fn tick(&mut self, handovers: &mut Handovers, gateway: &mut Gateway, service: &Service, now: Instant) {
        self.unserved.retain(|_, until| now < *until);
        let Some(own) = service.groups().map(|context| context.node) else {
            return;
        };
        let mut returning = Vec::new();
        let mut lost = Vec::new();
        let mut silent = Vec::new();
        for (&key, feed) in &mut self.feeds {
            let is_here = has_replica(service, own, key.1);
            let refused_since = feed.progress.refused_since.filter(|_| is_here);
            feed.progress.refused_since = refused_since;
            let is_silent = |(node, since): (u64, Instant)| {
                !self.peers.is_alive(node) || since.max(feed.last_received_at) + SOURCE_TIMEOUT <= now
            };
            if feed.source.is_some_and(is_silent) {
                feed.fail();
                silent.push(key);
            }
            let is_only_here = is_here && service.map().shards[usize::from(key.1)].replicas.len() == 1;
            if feed.last_received_at + SILENCE <= now {
                // A shard that has moved here is watched at this node's replica.
                if !is_here {
                    self.unserved.insert(key, now + LINGER);
                }
                lost.push(key);
            } else if is_only_here || refused_since.is_some_and(|since| since + STAND_IN <= now) {
                returning.push(key);
            } else if feed.wanted_at + LINGER <= now && refused_since.is_none() {
                lost.push(key);
            } else if feed.source.is_none() {
                self.due.insert(key);
            }
        }
        for key in silent {
            self.leave_polls(key);
        }
        for key in returning {
            if let Some(progress) = self.remove(key) {
                let is_refused = false;
                handovers.add(key.0, Handover { progress, is_refused });
            }
        }
        for key in lost {
            self.lose(key, gateway);
        }
    }

    /// The core that is to serve a feed. `None`: no other replica can be reached.
    fn source_of(&mut self, key: Key, context: &GroupContext, service: &Service, now: Instant) -> Option<PeerId> {
        let feed = self.feeds.get_mut(&key)?;
        if feed.source.is_none() {
            let shard = service.map().shards.get(usize::from(feed.progress.place.shard))?;
            let mut nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node).collect();
            nodes.retain(|node| *node != context.node && self.peers.is_alive(*node));
            nodes.sort_by_key(|node| *node != shard.leader);
            feed.source = Some((nodes[feed.failures.checked_rem(nodes.len())?], now));
        }
        let (node, _) = feed.source?;
        let core = context.views.core(node, feed.progress.place.shard).unwrap_or(0);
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
        let Some(shard) = feeds.first().map(|(_, feed)| feed.progress.place.shard) else {
            return;
        };
        let mut request = BytesMut::new();
        for (&(database, _), feed) in feeds {
            let place = feed.progress.place;
            Position { database, place }.encode(&mut request);
        }
        self.serial += 1;
        let serial = self.serial;
        let began_at = now + pause;
        self.polls.insert(peer, Poll { serial, keys, began_at });
        let peers = self.peers.clone();
        let arrivals = Rc::clone(&self.arrivals);
        let ready = Rc::clone(&context.ready);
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

    fn end_poll(
        &mut self,
        keys: &BTreeSet<Key>,
        reply: Option<&[u8]>,
        handovers: &mut Handovers,
        gateway: &mut Gateway,
        now: Instant,
    ) {
        for (database, notices) in polls::sections(reply.unwrap_or_default()) {
            for notice in Notice::decode_all(notices).map_while(Result::ok) {
                if keys.contains(&(database, notice.shard)) {
                    self.take(database, &notice, handovers, gateway, now);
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

    fn take(
        &mut self,
        database: u8,
        notice: &Notice<'_>,
        handovers: &mut Handovers,
        gateway: &mut Gateway,
        now: Instant,
    ) {
        let key = (database, notice.shard);
        let Some(feed) = self.feeds.get_mut(&key) else { return };
        if notice.kind == NoticeKind::Gone {
            return feed.fail();
        }
        feed.last_received_at = now;
        if !handovers.pass_on(database, &mut feed.progress, notice, gateway) {
            self.unserved.insert(key, now);
            self.remove(key);
        }
    }

    /// Removes a feed from the current polls, so that their replies are ignored for it.
    fn leave_polls(&mut self, key: Key) {
        for poll in self.polls.values_mut() {
            poll.keys.remove(&key);
        }
    }

    fn remove(&mut self, key: Key) -> Option<Progress> {
        self.due.remove(&key);
        self.leave_polls(key);
        self.feeds.remove(&key).map(|feed| feed.progress)
    }

    fn lose(&mut self, key: Key, gateway: &mut Gateway) {
        if let Some(progress) = self.remove(key) {
            progress.lose(key.0, gateway);
        }
    }
}

/// Whether this node has others to poll.
pub(super) fn may_poll(service: &Service) -> bool {
    service.groups().is_some() && !active(Mutant::ChangesUnpolled)
}
