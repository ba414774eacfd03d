//! The watches behind keyspace notifications: one for each database that has subscribers on this core, at the node's own replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_proto::frame::{Decoder, Side};
use generation_proto::watch::{Notice, NoticeKind, Place, PlaceList, Watch};
use generation_proto::{Frame, Operation, Reply, Request, RequestOptions, Status};
use generation_redis::{Feed, Gateway};

use crate::env::disk::Disk;
use crate::service::{ClientId, Frontend, Intake, Service};
use crate::types::origin::ChannelRef;

/// For how long a watch outlasts the last demand for it, and for how long one that has failed is not tried again.
const LINGER: Duration = Duration::from_secs(1);

/// How long a watch may take to start.
const TIMEOUT: Duration = Duration::from_secs(5);

struct Follower {
    /// `None` once it has failed.
    watch: Option<(ClientId, ChannelRef)>,
    /// Its request, until the service has room for it.
    request: Option<Frame>,
    /// The slot of its database when it started, if that is unsharded.
    home: Option<u16>,
    /// The shards that have not reported their position.
    starting: BTreeSet<u16>,
    /// The last watched slot of each shard.
    last_slots: BTreeMap<u16, u16>,
    started_at: Instant,
    wanted_at: Instant,
}

/// See the module.
#[derive(Default)]
pub(super) struct Feeds(BTreeMap<u8, Follower>);

impl Feeds {
    /// The state of a database's watch, which is started if there is none.
    pub(super) fn want<D: Disk>(&mut self, database: u8, service: &mut Service<D>, now: Instant) -> Feed {
        let follower = self
            .0
            .entry(database)
            .or_insert_with(|| Follower::new(database, service, now));
        let Some((_, channel)) = follower.watch else {
            return Feed::Unavailable;
        };
        follower.wanted_at = now;
        if service.has_room()
            && let Intake::Open(mut submitter) = service.intake(channel)
            && let Some(request) = follower.request.take()
        {
            submitter.submit(request, now);
        }
        if follower.starting.is_empty() {
            Feed::Ready
        } else {
            Feed::Starting
        }
    }

    /// The database that a channel watches.
    #[inline]
    pub(super) fn database_of(&self, channel: ChannelRef) -> Option<u8> {
        let is_its = |follower: &Follower| follower.watch.is_some_and(|(_, own)| own == channel);
        self.0
            .iter()
            .find(|(_, follower)| is_its(follower))
            .map(|(database, _)| *database)
    }

    /// Announces the changes in a channel's output. Returns `false` if some are missing.
    pub(super) fn announce(&mut self, database: u8, mut output: &[u8], gateway: &mut Gateway) -> bool {
        let Some(follower) = self.0.get_mut(&database) else {
            return false;
        };
        while !output.is_empty() {
            let reply = Reply::decode_first(&mut output).ok();
            let Some(reply) = reply.filter(|reply| reply.meta.status() == Some(Status::Ok)) else {
                return false;
            };
            for notice in Notice::decode_all(reply.body) {
                match notice {
                    Ok(notice) if follower.is_split_by(&notice) => return false,
                    Ok(notice) if notice.kind == NoticeKind::Mark => _ = follower.starting.remove(&notice.shard),
                    Ok(notice)
                        if (notice.kind, notice.expires_at_ms) == (NoticeKind::Delete, Notice::BECAME_COLLECTION) => {}
                    Ok(notice) if notice.kind.is_change() => gateway.notify(database, notice.kind, notice.key),
                    _ => return false,
                }
            }
        }
        true
    }

    /// Ends a database's watch, and closes its subscribers.
    pub(super) fn fail<D: Disk>(&mut self, database: u8, gateway: &mut Gateway, service: &mut Service<D>) {
        if let Some((client, channel)) = self.0.get_mut(&database).and_then(|follower| follower.watch.take()) {
            service.close(channel);
            service.disconnect(client);
            gateway.notifications_missed(database);
        }
    }

    /// Ends the watch of a client that the service wants closed.
    pub(super) fn close<D: Disk>(&mut self, client: ClientId, gateway: &mut Gateway, service: &mut Service<D>) {
        let is_its = |follower: &Follower| follower.watch.is_some_and(|(own, _)| own == client);
        if let Some((&database, _)) = self.0.iter().find(|(_, follower)| is_its(follower)) {
            self.fail(database, gateway, service);
        }
    }

    /// Ends the watches that nobody wants, that do not start, or whose database has moved.
    pub(super) fn tick<D: Disk>(&mut self, gateway: &mut Gateway, service: &mut Service<D>, now: Instant) {
        if self.0.is_empty() {
            return;
        }
        let (wanted, mut ended) = (gateway.notified_databases(), Vec::new());
        for (&database, follower) in &mut self.0 {
            if wanted >> database & 1 == 1 && follower.watch.is_some() {
                follower.wanted_at = now;
            }
            let is_late = !follower.starting.is_empty() && follower.started_at + TIMEOUT <= now;
            let has_moved = follower.home != service.routing().placement.home(database);
            ended.extend((is_late || has_moved || follower.wanted_at + LINGER <= now).then_some(database));
        }
        for database in ended {
            self.fail(database, gateway, service);
        }
        self.0.retain(|_, follower| follower.wanted_at + LINGER > now);
    }
}

impl Follower {
    /// Whether a mark says that watched slots have gone to a new shard.
    fn is_split_by(&self, notice: &Notice<'_>) -> bool {
        let last = self.last_slots.get(&notice.shard).copied().unwrap_or(0);
        notice.kind == NoticeKind::Mark && (1..=u64::from(last)).contains(&notice.expires_at_ms)
    }

    fn new<D: Disk>(database: u8, service: &mut Service<D>, now: Instant) -> Self {
        let (home, map) = (service.routing().placement.home(database), service.map());
        let shards: BTreeSet<u16> = match home {
            Some(slot) => {
                let ranges = map
                    .ranges
                    .iter()
                    .filter(|range| (range.first..=range.last).contains(&slot));
                ranges.map(|range| range.shard).collect()
            }
            None => (0..map.shards.len() as u16).collect(),
        };
        let ranges = map.ranges.iter();
        let last_slots = ranges.map(|range| (range.shard, home.unwrap_or(range.last))).collect();
        let places = shards.iter().map(|&shard| Place {
            shard,
            epoch: map.shards[usize::from(shard)].epoch,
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
            watch: Some((client, service.open(client, Frontend::Redis))),
            request: decoder.next_frame().expect("invariant: it was encoded here"),
            home,
            last_slots,
            starting: shards,
            started_at: now,
            wanted_at: now,
        }
    }
}
