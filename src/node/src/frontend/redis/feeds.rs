//! The watches behind keyspace notifications and client-side caching: for each database that this core's clients need, at the node's own
//! replicas. A shard that is lost is reported to the gateway, and watched again once the node has a replica of it. The other shards are
//! followed at [other nodes](remote), for the clients that need them.

mod remote;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_env::types::origin::ChannelRef;
use generation_peers::Peers;
use generation_proto::frame::{Decoder, Side};
use generation_proto::watch::{Notice, NoticeKind, Place, PlaceList, Watch};
use generation_proto::{Frame, Operation, Reply, Request, RequestOptions, Status};
use generation_redis::{Feed, FeedOrigin, Gateway};

use self::remote::RemoteFeeds;
use crate::service::{ClientId, Frontend, Intake, Service};

/// For how long a watch outlasts the last demand for it, and the pause between attempts at the shards that it lacks.
const LINGER: Duration = Duration::from_secs(1);

/// How long a watch may take to start.
const TIMEOUT: Duration = Duration::from_secs(5);

/// By shard: the last of its slots that can hold keys of a database.
type LastSlots = BTreeMap<u16, u16>;

/// One request for the changes of some shards.
struct Stream {
    client: ClientId,
    channel: ChannelRef,
    /// Until the service has room for it.
    request: Option<Frame>,
    /// The shards that it has not lost: the last watched slot of each, and whether it has reported its position.
    shards: BTreeMap<u16, (u16, bool)>,
    started_at: Instant,
}

struct Follower {
    streams: Vec<Stream>,
    wanted_at: Instant,
    attempted_at: Instant,
}

/// See the module.
pub(super) struct Feeds {
    node: u64,
    followers: BTreeMap<u8, Follower>,
    remote: RemoteFeeds,
}

impl Feeds {
    pub(super) fn new(node: u64, peers: Peers) -> Self {
        Self {
            node,
            followers: BTreeMap::new(),
            remote: RemoteFeeds::new(peers),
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
        self.remote.advance(gateway, service, now);
    }

    /// The state of a shard in a database's watch, which is started if there is none.
    pub(super) fn want(
        &mut self,
        (database, shard): (u8, u16),
        origin: FeedOrigin,
        service: &mut Service,
        now: Instant,
    ) -> Feed {
        let follower = self.followers.entry(database).or_insert_with(|| Follower {
            streams: vec![Stream::new(database, &last_slots(database, service), service, now)],
            wanted_at: now,
            attempted_at: now,
        });
        follower.wanted_at = now;
        let mut streams = follower.streams.iter_mut();
        let Some(stream) = streams.find(|stream| stream.shards.contains_key(&shard)) else {
            return match origin {
                FeedOrigin::Local => self.remote.state((database, shard)).unwrap_or(Feed::Unavailable),
                FeedOrigin::Anywhere => self.remote.want((database, shard), service, now),
            };
        };
        stream.submit(service, now);
        if stream.shards[&shard].1 {
            Feed::Ready
        } else {
            Feed::Starting
        }
    }

    /// Gives the gateway the changes in a channel's output. Returns whether the channel is a watch's.
    pub(super) fn announce(&mut self, channel: ChannelRef, output: &[u8], gateway: &mut Gateway) -> bool {
        let found = self.streams().find(|(_, stream)| stream.channel == channel);
        let Some((database, stream)) = found else { return false };
        if stream.read(database, output, gateway).is_none() {
            stream.lose(database, gateway, |_, _| true);
        }
        true
    }

    /// Ends the watch of a client that the service wants closed.
    pub(super) fn close(&mut self, client: ClientId, gateway: &mut Gateway, service: &mut Service) {
        for (database, stream) in self.streams().filter(|(_, stream)| stream.client == client) {
            stream.lose(database, gateway, |_, _| true);
        }
        for follower in self.followers.values_mut() {
            follower.end_empty_streams(service);
        }
    }

    /// Gives up the shards that nobody wants, that do not start, or whose slots have changed, and takes on those that are missing.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, service: &mut Service, now: Instant, is_stopping: bool) {
        self.remote.tick(gateway, service, now, is_stopping);
        self.followers.retain(|&database, follower| {
            let is_wanted = follower.wanted_at + LINGER > now && !is_stopping;
            let mut wanted = if is_wanted {
                last_slots(database, service)
            } else {
                LastSlots::new()
            };
            for stream in &mut follower.streams {
                let is_late = stream.started_at + TIMEOUT <= now;
                stream.lose(database, gateway, |shard, (last, is_ready)| {
                    wanted.get(&shard) != Some(&last) || (is_late && !is_ready)
                });
                wanted.retain(|shard, _| !stream.shards.contains_key(shard));
                stream.submit(service, now);
            }
            follower.end_empty_streams(service);
            wanted.retain(|&shard, _| {
                has_replica(service, self.node, shard) && self.remote.state((database, shard)).is_none()
            });
            if !wanted.is_empty() && follower.attempted_at + LINGER <= now {
                follower.attempted_at = now;
                follower.streams.push(Stream::new(database, &wanted, service, now));
            }
            is_wanted
        });
    }

    fn streams(&mut self) -> impl Iterator<Item = (u8, &mut Stream)> {
        let followers = self.followers.iter_mut();
        followers.flat_map(|(&database, follower)| follower.streams.iter_mut().map(move |stream| (database, stream)))
    }
}

impl Follower {
    fn end_empty_streams(&mut self, service: &mut Service) {
        for stream in self.streams.extract_if(.., |stream| stream.shards.is_empty()) {
            service.close(stream.channel);
            service.disconnect(stream.client);
        }
    }
}

impl Stream {
    fn new(database: u8, shards: &LastSlots, service: &mut Service, now: Instant) -> Self {
        let map = service.map();
        let places = shards.keys().map(|&shard| Place {
            shard,
            epoch: map.shards.get(usize::from(shard)).map_or(0, |shard| shard.epoch),
            after: 0,
        });
        let (mut buffer, mut bytes) = (BytesMut::new(), BytesMut::new());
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
            shards: shards.iter().map(|(shard, last)| (*shard, (*last, false))).collect(),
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
    fn read(&mut self, database: u8, mut output: &[u8], gateway: &mut Gateway) -> Option<()> {
        while !output.is_empty() {
            let reply = Reply::decode_first(&mut output).ok();
            let reply = reply.filter(|reply| reply.meta.status() == Some(Status::Ok))?;
            for notice in Notice::decode_all(reply.body) {
                let notice = notice.ok()?;
                let Some((last, is_ready)) = self.shards.get_mut(&notice.shard) else {
                    continue;
                };
                if has_shrunk(&notice, *last) || notice.kind == NoticeKind::Gone {
                    self.lose(database, gateway, |shard, _| shard == notice.shard);
                    continue;
                }
                if std::mem::replace(is_ready, true) && notice.kind == NoticeKind::Compacted {
                    gateway.changes_missed(database, notice.shard);
                }
                gateway.notify(database, &notice);
            }
        }
        Some(())
    }

    fn lose(&mut self, database: u8, gateway: &mut Gateway, is_lost: impl Fn(u16, (u16, bool)) -> bool) {
        for (shard, (_, was_ready)) in self.shards.extract_if(.., |shard, state| is_lost(*shard, *state)) {
            if was_ready {
                gateway.changes_missed(database, shard);
            }
        }
    }
}

/// Whether a notice shows that its shard no longer has `last_slot`. A mark names the end of the slots of a shard that was split.
fn has_shrunk(notice: &Notice<'_>, last_slot: u16) -> bool {
    !notice.kind.is_change() && (1..=u64::from(last_slot)).contains(&notice.expires_at_ms)
}

/// Whether the map shows a replica of a shard on `node`.
fn has_replica(service: &Service, node: u64, shard: u16) -> bool {
    let shard = service.map().shards.get(usize::from(shard));
    shard.is_some_and(|shard| shard.replicas.iter().any(|replica| replica.node == node))
}

fn last_slots(database: u8, service: &Service) -> LastSlots {
    let (home, ranges) = (service.routing().placement.home(database), service.ranges().iter());
    let ranges = ranges.filter(|range| home.is_none_or(|slot| (range.first..=range.last).contains(&slot)));
    ranges.map(|range| (range.shard, home.unwrap_or(range.last))).collect()
}
