//! The watches behind keyspace notifications and client-side caching: for each database that this core's clients need, at the node's own
//! replicas. The other shards are followed at [other nodes](remote), for the clients that need them. A shard that leaves or is split is
//! [handed over](handovers). One that is lost is reported to the gateway, and watched again once the node has a replica of it.

mod handovers;
mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::origin::ChannelRef;
use generation_peers::Peers;
use generation_proto::frame::{Decoder, Side};
use generation_proto::watch::{Notice, NoticeKind, PlaceList, Watch};
use generation_proto::{Frame, Operation, Reply, Request, RequestOptions, Status};
use generation_redis::{Feed, FeedOrigin, Gateway};

use self::handovers::{Handover, Handovers, Progress};
use self::remote::RemoteFeeds;
use crate::service::{ClientId, Frontend, Intake, Service};

/// For how long a watch outlasts the last demand for it, and the pause between attempts at the shards that it lacks.
const LINGER: Duration = Duration::from_secs(1);

/// How long a watch may take to start, and a shard that was split off to appear in the map.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long other nodes stand in for a replica that the map still shows on this node. The map lags behind a replica that leaves. One that
/// stays without serving may answer reads with old values, which caches must not keep.
const STAND_IN: Duration = Duration::from_secs(2);

/// A database and a shard.
type Key = (u8, u16);

/// The feeds of one database, by shard.
type Shards = BTreeMap<u16, Progress>;

/// One request for the changes of some shards.
struct Stream {
    client: ClientId,
    channel: ChannelRef,
    /// Until the service has room for it.
    request: Option<Frame>,
    /// The shards that it has not lost.
    shards: Shards,
    /// Those of which it has had a mark.
    answered: BTreeSet<u16>,
    started_at: Instant,
}

struct Follower {
    /// The slot of its database, if that is unsharded.
    home: Option<u16>,
    streams: Vec<Stream>,
    /// The shards that were split off and are not followed yet, but will be from their first change on.
    awaited: BTreeSet<u16>,
    /// How many shards there were when those were determined.
    known_shards: usize,
    wanted_at: Instant,
    attempted_at: Instant,
}

/// See the module.
pub(super) struct Feeds {
    node: u64,
    followers: BTreeMap<u8, Follower>,
    remote: RemoteFeeds,
    handovers: Handovers,
}

impl Feeds {
    pub(super) fn new(node: u64, peers: Peers) -> Self {
        Self {
            node,
            followers: BTreeMap::new(),
            remote: RemoteFeeds::new(peers),
            handovers: Handovers::default(),
        }
    }

    /// Whether [`Feeds::advance`] has something to do.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.remote.has_work()
    }

    /// Gives the gateway the changes that other nodes have sent, and asks for more.
    #[cold]
    pub(super) fn advance(&mut self, gateway: &mut Gateway, service: &Service, now: Instant) {
        self.remote.advance(&mut self.handovers, gateway, service, now);
    }

    /// The state of a shard in a database's watch, which is started if there is none.
    pub(super) fn want(
        &mut self,
        (database, shard): Key,
        origin: FeedOrigin,
        service: &mut Service,
        now: Instant,
    ) -> Feed {
        let follower = self.followers.entry(database).or_insert_with(|| Follower {
            home: service.routing().placement.home(database),
            streams: vec![Stream::new(database, shards_of(database, service), service, now)],
            awaited: BTreeSet::new(),
            known_shards: service.ranges().len(),
            wanted_at: now,
            attempted_at: now,
        });
        follower.wanted_at = now;
        if follower.known_shards != service.ranges().len() {
            let awaited = follower.find_awaited(database, &self.remote, &self.handovers, service);
            follower.awaited.extend(awaited);
            follower.known_shards = service.ranges().len();
        }
        if follower.awaited.contains(&shard) {
            // Its parent may not be asked for any more.
            self.remote.keep(database, now);
            return Feed::Ready;
        }
        if let Some(progress) = self.handovers.progress((database, shard)) {
            return progress.state();
        }
        let mut streams = follower.streams.iter_mut();
        let Some(stream) = streams.find(|stream| stream.shards.contains_key(&shard)) else {
            return match origin {
                FeedOrigin::Local => self
                    .remote
                    .progress((database, shard))
                    .map_or(Feed::Unavailable, Progress::state),
                FeedOrigin::Anywhere => self.remote.want((database, shard), service, now),
            };
        };
        stream.submit(service, now);
        stream.shards[&shard].state()
    }

    /// Gives the gateway the changes in a channel's output. Returns whether the channel is a watch's.
    pub(super) fn announce(&mut self, channel: ChannelRef, output: &[u8], gateway: &mut Gateway) -> bool {
        let found = streams(&mut self.followers).find(|(_, stream)| stream.channel == channel);
        let Some((database, stream)) = found else { return false };
        if stream.read(database, output, &mut self.handovers, gateway).is_none() {
            stream.lose(database, gateway);
        }
        true
    }

    /// Ends the watch of a client that the service wants closed.
    pub(super) fn close(&mut self, client: ClientId, gateway: &mut Gateway, service: &mut Service) {
        for (database, stream) in streams(&mut self.followers).filter(|(_, stream)| stream.client == client) {
            stream.lose(database, gateway);
        }
        for follower in self.followers.values_mut() {
            follower.end_empty_streams(service);
        }
    }

    /// Gives up the databases that nobody wants or whose placement has changed, and the shards that do not start. Finds sources for the
    /// shards that are handed over or missing.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, service: &mut Service, now: Instant, is_stopping: bool) {
        let node = self.node;
        let remote = &mut self.remote;
        let handovers = &mut self.handovers;
        remote.tick(handovers, gateway, service, now);
        self.followers.retain(|&database, follower| {
            let is_wanted = follower.wanted_at + LINGER > now
                && !is_stopping
                && follower.home == service.routing().placement.home(database);
            for stream in &mut follower.streams {
                if !is_wanted {
                    stream.lose(database, gateway);
                } else if stream.started_at + TIMEOUT <= now {
                    stream.lose_unanswered(database, gateway);
                }
                stream.submit(service, now);
            }
            follower.end_empty_streams(service);
            if !is_wanted {
                remote.lose_all(database, gateway);
                handovers.lose(database, gateway);
                return false;
            }
            let mut local = Shards::new();
            for Handover {
                mut progress,
                is_refused,
            } in handovers.take(database, gateway, service, now)
            {
                let key = (database, progress.place.shard);
                if follower.progress(key, remote, handovers).is_some() {
                    continue;
                }
                let is_here = has_replica(service, node, key.1);
                if is_here && !is_refused {
                    local.insert(key.1, progress);
                    continue;
                }
                let is_overdue = is_here && *progress.refused_since.get_or_insert(now) + STAND_IN <= now;
                if is_overdue || !remote::may_poll(service) {
                    progress.lose(database, gateway);
                } else {
                    remote.start(database, progress, now);
                }
            }
            if !local.is_empty() {
                follower.start(database, local, service, now);
            }
            let awaited = follower.find_awaited(database, remote, handovers, service);
            let mut missing = shards_of(database, service);
            missing.retain(|&shard, _| {
                !awaited.contains(&shard) && follower.progress((database, shard), remote, handovers).is_none()
            });
            for shard in std::mem::replace(&mut follower.awaited, awaited) {
                if missing.contains_key(&shard) {
                    gateway.changes_missed(database, shard);
                }
            }
            missing.retain(|&shard, _| has_replica(service, node, shard));
            if !missing.is_empty() && follower.attempted_at + LINGER <= now {
                follower.attempted_at = now;
                follower.start(database, missing, service, now);
            }
            true
        });
    }
}

fn streams(followers: &mut BTreeMap<u8, Follower>) -> impl Iterator<Item = (u8, &mut Stream)> {
    let followers = followers.iter_mut();
    followers.flat_map(|(&database, follower)| follower.streams.iter_mut().map(move |stream| (database, stream)))
}

impl Follower {
    fn start(&mut self, database: u8, shards: Shards, service: &mut Service, now: Instant) {
        self.streams.push(Stream::new(database, shards, service, now));
    }

    /// That of one of its shards, whichever source that has.
    fn progress(&self, key: Key, remote: &RemoteFeeds, handovers: &Handovers) -> Option<Progress> {
        let local = self.streams.iter().find_map(|stream| stream.shards.get(&key.1));
        local
            .or_else(|| remote.progress(key))
            .or_else(|| handovers.progress(key))
            .copied()
    }

    /// The shards without a feed whose slots are still those of another feed, or have just left one.
    fn find_awaited(
        &self,
        database: u8,
        remote: &RemoteFeeds,
        handovers: &Handovers,
        service: &Service,
    ) -> BTreeSet<u16> {
        let mut awaited = BTreeSet::new();
        let mut last_followed = None;
        for range in service.ranges() {
            if let Some(progress) = self.progress((database, range.shard), remote, handovers) {
                last_followed = last_followed.max(progress.is_ready().then_some(progress.last_slot));
            } else if Some(range.first) <= last_followed || handovers.has_split_off(database, range.first) {
                awaited.insert(range.shard);
            }
        }
        awaited
    }

    fn end_empty_streams(&mut self, service: &mut Service) {
        for stream in self.streams.extract_if(.., |stream| stream.shards.is_empty()) {
            service.close(stream.channel);
            service.disconnect(stream.client);
        }
    }
}

impl Stream {
    fn new(database: u8, shards: Shards, service: &mut Service, now: Instant) -> Self {
        let places = shards.values().map(|progress| progress.place);
        let mut buffer = BytesMut::new();
        let mut bytes = BytesMut::new();
        let operation = Operation::Watch(Watch {
            prefix: &[],
            is_key: false,
            values: false,
            places: PlaceList::build(places, &mut buffer),
        });
        let options = RequestOptions {
            database,
            ..RequestOptions::default()
        };
        Request {
            id: 0,
            options,
            operation,
        }
        .encode(&mut bytes);
        let mut decoder = Decoder::new(Side::Server, generation_proto::limits::MIN_FRAME_LIMIT);
        decoder.feed(bytes.freeze());
        let client = service.connect_notifier();
        Self {
            client,
            channel: service.open(client, Frontend::Redis),
            request: decoder.next_frame().expect("invariant: it was encoded here"),
            shards,
            answered: BTreeSet::new(),
            started_at: now,
        }
    }

    fn submit(&mut self, service: &mut Service, now: Instant) {
        if self.request.is_some()
            && service.has_room()
            && let Intake::Open(mut submitter) = service.intake(self.channel)
            && let Some(request) = self.request.take()
        {
            submitter.submit(request, now);
        }
    }

    /// Passes on the notices in some output. `None`: the watch has failed.
    fn read(
        &mut self,
        database: u8,
        mut output: &[u8],
        handovers: &mut Handovers,
        gateway: &mut Gateway,
    ) -> Option<()> {
        while !output.is_empty() {
            let reply = Reply::decode_first(&mut output).ok();
            let reply = reply.filter(|reply| reply.meta.status() == Some(Status::Ok))?;
            for notice in Notice::decode_all(reply.body) {
                let notice = notice.ok()?;
                let Some(progress) = self.shards.get_mut(&notice.shard) else {
                    continue;
                };
                if notice.kind == NoticeKind::Gone {
                    if progress.is_ready() {
                        let progress = *progress;
                        let is_refused = true;
                        handovers.add(database, Handover { progress, is_refused });
                    }
                } else if handovers.pass_on(database, progress, &notice, gateway) {
                    progress.refused_since = None;
                    if !notice.kind.is_change() {
                        self.answered.insert(notice.shard);
                    }
                    continue;
                }
                self.shards.remove(&notice.shard);
            }
        }
        Some(())
    }

    fn lose(&mut self, database: u8, gateway: &mut Gateway) {
        self.answered.clear();
        self.lose_unanswered(database, gateway);
    }

    fn lose_unanswered(&mut self, database: u8, gateway: &mut Gateway) {
        for (_, progress) in self.shards.extract_if(.., |shard, _| !self.answered.contains(shard)) {
            progress.lose(database, gateway);
        }
    }
}

/// Whether the map shows a replica of a shard on `node`.
fn has_replica(service: &Service, node: u64, shard: u16) -> bool {
    let shard = service.map().shards.get(usize::from(shard));
    shard.is_some_and(|shard| shard.replicas.iter().any(|replica| replica.node == node))
}

/// New feeds for the shards that can hold keys of a database.
fn shards_of(database: u8, service: &Service) -> Shards {
    let home = service.routing().placement.home(database);
    let ranges = service.ranges().iter();
    let ranges = ranges.filter(|range| home.is_none_or(|slot| (range.first..=range.last).contains(&slot)));
    ranges.map(|range| (range.shard, Progress::new(*range, home))).collect()
}
