//! From requests to shards and back: the only translator between the protocol and the engine.
//!
//! A turn's requests are decoded and sorted by shard first. Then each shard executes its writes as one log entry, its reads as
//! one batched lookup, and its pages. Writes go first, so a read sees every write that arrived with it; all of them were under
//! way at the same time, so any order is linearizable.
//!
//! Nothing here waits: a request is answered, forwarded to the core that owns its shard, or put off, and then forgotten.

mod backup;
mod images;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::session::{self, SessionWrite};
use generation_engine::{Command, Condition, Progress, Shard, Version, batch};
use generation_proto::cluster::Verb;
use generation_proto::limits::SESSION_WINDOW;
use generation_proto::map::{Map, Node, NodeState, Replica as MapReplica, Shard as MapShard};
use generation_proto::reply::HelloReply;
use generation_proto::request::{Hello, Scan, ShardSession, put_parts};
use generation_proto::{
    Condition as WireCondition, Consistency, Frame, Limits, MAJOR, MINOR, Opcode, Operation, ReplyOptions, Request,
    Session, SlotTable, Status, Watch, close_code,
};
use generation_quic::ConnectionKey;

use crate::cluster::controller::report::Led;
use crate::cluster::controller::{Answer, Controller};
use crate::env::CoreId;
use crate::env::disk::Disk;
use crate::peers::{PeerId, Peers};
use crate::raft::history::{Histories, History};
use crate::raft::shards::Shards;
use crate::raft::transport::PeerTransport;
use crate::service::announcer::Announcer;
use crate::service::channels::{ChannelRef, HEAVY, Streams, is_heavy};
use crate::service::replies::{Origin, Replies};
use crate::service::watches::{Reached, Sink, Visit, Watches};
use crate::shard::assignment::Assignment;
use crate::shard::group::{Group, GroupContext, Hints, Read, ReadySet, What};
use crate::shard::relocator::RelocationError;
use crate::shard::standalone::Replica;
use crate::types::config::{CoreConfig, NodeLimits, ScheduleReport};
use crate::types::gossip::{Gossip, LeaderHint};
use crate::types::identity::Role;
use crate::types::ids::home;
use crate::types::mesh::{MeshMessage, ShardView, WatchRequest};
use crate::types::stats::{self, NodeStats};
use crate::types::time::{Reading, ShardTime};
use crate::types::view::View;

const _: () = assert!(
    SESSION_WINDOW == session::SESSION_WINDOW,
    "clients fill the window that the table keeps"
);

/// Entries of a shard that a step of the expiry sweep looks at, at least.
const LEAST_SWEPT: u64 = 256;

/// Entries of all shards that the expiry sweep looks at in one turn. Where all of them are due, that takes about half a millisecond.
const SWEPT_PER_TURN: u64 = 4_096;

/// Where a request came from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source {
    Stream(ChannelRef),
    Mesh { core: CoreId, ticket: u32 },
}

/// A request that has been read and not decoded.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) source: Source,
    /// When it arrived, or earlier: deadlines run from here.
    pub(crate) arrival: Instant,
    /// The deadline, where another core has worked it out already.
    pub(crate) deadline: Option<Instant>,
    /// Of a request of another core's with several keys: the places of those that this core is to answer, ascending.
    pub(crate) positions: Box<[u32]>,
    pub(crate) frame: Frame,
}

/// When a turn takes place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub(crate) now: Instant,
    /// The wall clock, and the clock that expiry goes by.
    pub(crate) clock: Reading,
    /// Whether new requests are refused because the node is stopping.
    pub(crate) stopping: bool,
}

/// A connection to be closed once its last reply is out.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) connection: ConnectionKey,
    pub(crate) code: u32,
    pub(crate) reason: String,
}

impl Closing {
    /// The same when requests are left unanswered or replies unacknowledged: it must not promise that all is done.
    pub(crate) fn unfinished(mut self) -> Self {
        if self.code == close_code::SHUTTING_DOWN {
            self.code = close_code::STOPPED;
            "the node stopped before all requests were answered".clone_into(&mut self.reason);
        }
        self
    }
}

/// What one turn's requests ask of one shard.
#[derive(Debug, Default)]
pub(crate) struct Batch<'t> {
    pub(crate) keys: Vec<&'t [u8]>,
    /// The hash of each key.
    pub(crate) hashes: Vec<u64>,
    pub(crate) readers: Vec<Reader>,
    pub(crate) writes: Vec<(Origin, Command<'t>)>,
    /// The hash of each of them, of a shard that is alone: one with a group writes when it is applied.
    pub(crate) write_hashes: Vec<u64>,
    /// Writes in sessions, and what opens and ends sessions, in the order they came in.
    pub(crate) in_sessions: Vec<(Origin, batch::Operation<'t>)>,
    pub(crate) pages: Vec<(Reader, bool, Scan<'t>)>,
    /// Of a shard with a group, reads that are content with less than the newest, or have a deadline.
    pub(crate) lax: Vec<Read>,
}

/// Who reads, and by which request of the turn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader {
    pub(crate) origin: Origin,
    pub(crate) incoming: u32,
    /// Code of the consistency asked for.
    pub(crate) consistency: u8,
}

impl Batch<'_> {
    /// The same memory, for another turn.
    fn recycle<'b>(self) -> Batch<'b> {
        Batch {
            keys: recycle(self.keys, |_| -> &'b [u8] { &[] }),
            hashes: self.hashes,
            readers: self.readers,
            writes: recycle(self.writes, |(origin, _)| {
                (
                    origin,
                    Command::Delete {
                        key: &[],
                        condition: Condition::None,
                    },
                )
            }),
            write_hashes: self.write_hashes,
            in_sessions: recycle(self.in_sessions, |(origin, _)| {
                (origin, batch::Operation::CloseSession { session: 0 })
            }),
            pages: recycle(self.pages, |(reader, values, scan)| {
                (reader, values, Scan { prefix: &[], ..scan })
            }),
            lax: self.lax,
        }
    }
}

/// Empties a vector and gives its memory another element type: collecting in place does not allocate when the sizes agree.
fn recycle<A, B>(mut vec: Vec<A>, never: impl FnMut(A) -> B) -> Vec<B> {
    vec.clear();
    vec.into_iter().map(never).collect()
}

/// A shard as this core knows it.
#[derive(Debug)]
pub(crate) enum Member<D: Disk> {
    /// It belongs to another core.
    Elsewhere,
    /// It is here alone: the node is not replicated and keeps nothing.
    Alone(Box<Replica<Origin>>),
    /// It has a replica of a group here.
    Group(Box<Group<D>>),
}

impl<D: Disk> Member<D> {
    pub(crate) fn group(&self) -> Option<&Group<D>> {
        match self {
            Self::Group(group) => Some(group),
            Self::Alone(_) | Self::Elsewhere => None,
        }
    }

    /// The shard's time, where it is this core's.
    pub(crate) fn time(&mut self, reading: &Reading) -> ShardTime {
        match self {
            Self::Elsewhere => ShardTime::default(),
            Self::Alone(replica) => replica.time(reading),
            Self::Group(group) => group.time(reading),
        }
    }

    /// Works with the state, where there is one.
    fn with<T>(&mut self, work: impl FnOnce(&mut Shard) -> T) -> Option<T> {
        match self {
            Self::Elsewhere => None,
            Self::Alone(replica) => Some(work(replica.shard_mut())),
            Self::Group(group) => {
                let replica = group.replica()?;
                Some(replica.machine().with(|machine| work(machine.shard_mut())))
            }
        }
    }

    /// Works with what is remembered for watchers, and how far the shard is; `epoch` is that of one that is alone. `false`: nothing will be
    /// applied here.
    fn with_history(&mut self, epoch: u32, mut work: impl FnMut(&mut Option<History>, Reached)) -> bool {
        match self {
            Self::Elsewhere => return false,
            Self::Alone(replica) => {
                let time = replica.clock.last();
                replica.with_history(|history, index| work(history, Reached { epoch, index, time }));
            }
            Self::Group(group) => match group.replica().filter(|replica| !replica.has_ended()) {
                Some(replica) => {
                    let epoch = replica.config().machine.epoch;
                    let (machine, time) = (replica.machine(), group.clock.last());
                    machine.with_history(|history, index| work(history, Reached { epoch, index, time }));
                }
                None => return false,
            },
        }
        true
    }
}

/// Gives access to what the shards of this core remember for watchers.
fn look<D: Disk>(epoch: u32, members: &mut [Member<D>]) -> impl FnMut(u16, &mut Visit<'_>) -> bool {
    move |shard, work| members[usize::from(shard)].with_history(epoch, work)
}

pub(crate) struct Dispatch<D: Disk> {
    pub(crate) core: CoreId,
    cores: CoreId,
    /// By shard: the core that has it, and how often one had moved when this was looked at.
    owners: Vec<CoreId>,
    moves: u64,
    cluster: String,
    software: String,
    node: u64,
    epoch: u32,
    pub(crate) limits: Limits,
    pub(crate) node_limits: NodeLimits,
    table: SlotTable,
    /// By shard.
    pub(crate) members: Vec<Member<D>>,
    /// Which groups have news; `None` without groups.
    pub(crate) news: Option<Rc<ReadySet>>,
    pub(crate) newsworthy: Vec<u16>,
    /// The groups that something waits for, or did until lately: a turn costs nothing for the others.
    occupied: Vec<u16>,
    /// The map, with what the other cores have said of their shards.
    map: Map,
    /// How often it was said which nodes there are, and who leads on the others.
    said_of_view: u64,
    said_of_leaders: u64,
    /// What had been said, of nodes too, when the map was last brought up to date, and the shards that were active then.
    looked: Option<(u64, u64, u64)>,
    active: Vec<u16>,
    /// All replicas of this core, if the node is replicated.
    replicas: Option<Shards<D, PeerTransport>>,
    /// What has changed about this core's shards and the other cores have not been told.
    changed: Vec<ShardView>,
    announcer: Announcer,
    pub(crate) watches: Watches,
    /// By shard: what is to be known of it where this node leads it.
    led: Vec<Option<Led>>,
    hints: Option<Hints>,
    controller: Option<Rc<Controller<D>>>,
    /// Whether the nodes are as the controller's records say.
    is_managed: bool,
    /// What was said to administrators, and how many wait.
    said: Rc<RefCell<Vec<(Origin, Answer)>>>,
    asking: usize,
    images: images::Images<D>,
    backup_schedule: Option<ScheduleReport>,
    /// What the turn asks of each shard, and which shards it asks at all.
    batches: Vec<Batch<'static>>,
    busy_shards: Vec<u16>,
    pub(crate) page: BytesMut,
    /// Reads that met an entry past its time: place in the batch, version.
    pub(crate) late: Vec<(usize, Version)>,
    pub(crate) put_off: Vec<u32>,
    /// Requests that had arrived at the last sweep.
    requests_swept: u64,
    /// How many entries of which shards the sweep has yet to look at.
    sweeping: BTreeMap<u16, u64>,
    pub(crate) stats: NodeStats,
    /// The size of the step of the wall clock that is being held back, or 0.
    pub(crate) clock_step_ms: u64,
    peers: Peers,
    /// The node's gossip, where it is this core's to say what that counts.
    gossip: Option<Arc<dyn Gossip>>,
    /// What this core's groups have in common, if the node is replicated.
    pub(crate) common: Option<Rc<GroupContext<D>>>,
}

impl<D: Disk> Dispatch<D> {
    /// `common`: what this core's groups have in common, if the node is replicated.
    pub(crate) fn new(
        config: &CoreConfig,
        core: CoreId,
        cores: CoreId,
        peers: Peers,
        common: Option<Rc<GroupContext<D>>>,
    ) -> Self {
        let groups = common.as_deref();
        let assignment = groups.map_or_else(
            || Assignment::at_home(config.shards, cores),
            |common| common.assignment.clone(),
        );
        let map = first_map(config, cores);
        let table = SlotTable::new(&map.ranges, map.shards.len()).expect("invariant: even ranges cover every slot");
        let member = |shard| match groups {
            _ if assignment.core(shard) != core => Member::Elsewhere,
            None => Member::Alone(Box::new(Replica::new(config.shard, config.node_limits.sessions()))),
            Some(common) => Member::Group(Box::new(Group::new(shard, common))),
        };
        let histories = match groups {
            Some(common) => Rc::clone(&common.histories),
            // What is applied in a turn is told in it.
            None => Histories::new(config.node_limits.watch_history_bytes, || ()),
        };
        Self {
            core,
            cores,
            owners: assignment.cores(),
            moves: assignment.changes(),
            cluster: config.cluster.clone(),
            software: config.software.clone(),
            node: config.node,
            epoch: config.epoch,
            limits: config.limits,
            node_limits: config.node_limits.clone(),
            table,
            members: (0..config.shards).map(member).collect(),
            said_of_view: 0,
            said_of_leaders: 0,
            looked: None,
            active: Vec::new(),
            replicas: groups.map(|common| common.shards.clone()),
            changed: Vec::new(),
            announcer: Announcer::new(&map.shards),
            watches: Watches::new(config.shards, &config.node_limits, histories),
            news: groups.map(|common| Rc::clone(&common.ready)),
            newsworthy: Vec::new(),
            occupied: Vec::new(),
            map,
            led: vec![None; usize::from(config.shards)],
            hints: groups.map(|common| Rc::clone(&common.hints)),
            controller: groups.and_then(|common| common.controller.clone()),
            is_managed: groups.is_some_and(|common| common.views.with(|view| view.managed)),
            said: Rc::default(),
            asking: 0,
            images: images::Images::new(),
            backup_schedule: config.backup_schedule.clone(),
            batches: (0..config.shards).map(|_| Batch::default()).collect(),
            busy_shards: Vec::new(),
            page: BytesMut::new(),
            late: Vec::new(),
            put_off: Vec::new(),
            requests_swept: 0,
            sweeping: BTreeMap::new(),
            stats: NodeStats::default(),
            clock_step_ms: 0,
            peers,
            gossip: config.gossip.clone().filter(|_| core == 0),
            common,
        }
    }

    /// Takes in which shards have moved between the cores, before anything else of the turn.
    pub(crate) fn reassign(&mut self) {
        let Some(common) = &self.common else { return };
        if self.moves != common.assignment.changes() {
            self.moves = common.assignment.changes();
            self.owners = common.assignment.cores();
            for (shard, member) in (0..).zip(&mut self.members) {
                match member {
                    Member::Elsewhere if self.owners[usize::from(shard)] == self.core => {
                        *member = Member::Group(Box::new(Group::new(shard, common)));
                    }
                    // Whoever still waits for it is answered first.
                    Member::Group(group) if self.owners[usize::from(shard)] != self.core => group.mark_ready(),
                    _ => {}
                }
            }
        }
    }

    /// Forgets the shards that have moved to other cores, once nobody waits for them here any more.
    fn let_go(&mut self) {
        for (owner, member) in self.owners.iter().zip(&mut self.members) {
            if *owner != self.core && member.group().is_some_and(Group::is_idle) {
                *member = Member::Elsewhere;
            }
        }
    }

    /// Executes one turn's requests, and answers those of earlier turns of which there is news.
    pub(crate) fn turn(
        &mut self,
        moment: Moment,
        incoming: &[Incoming],
        streams: &mut Streams,
        replies: &mut Replies,
        closing: &mut Vec<Closing>,
    ) {
        replies.server_time_ms = moment.clock.wall_ms;
        let mut turn = Turn {
            dispatch: self,
            moment,
            incoming,
            batches: Vec::new(),
            admitted: None,
            streams,
            replies,
            closing,
            work: 0,
            time: ShardTime::default(),
        };
        let batches = std::mem::take(&mut turn.dispatch.batches);
        turn.batches = batches;
        turn.news();
        turn.say_to_administrators();
        for (place, request) in incoming.iter().enumerate() {
            turn.route(place as u32, request);
        }
        let mut shards = std::mem::take(&mut turn.dispatch.busy_shards);
        turn.fetch_ahead(&shards);
        for shard in shards.drain(..) {
            turn.execute(shard);
            turn.dispatch.occupy(shard);
        }
        let Turn {
            batches,
            dispatch,
            streams,
            ..
        } = turn;
        dispatch.busy_shards = shards;
        // Writes to one shard may have ended the wait of others.
        for &shard in &dispatch.occupied {
            if let Member::Group(group) = &mut dispatch.members[usize::from(shard)] {
                group.propose_gathered(moment.now, &moment.clock);
            }
        }
        dispatch.batches = batches.into_iter().map(Batch::recycle).collect();
        // What is put off comes before what has been waiting behind it.
        for place in dispatch.put_off.drain(..).rev() {
            let request = &incoming[place as usize];
            let Source::Stream(stream) = request.source else {
                continue;
            };
            if let Some(stream) = streams.get(stream) {
                stream.deferred.push_front((request.frame.clone(), request.arrival));
            }
        }
    }

    /// Whether requests of earlier turns may be answered now.
    pub(crate) fn has_news(&self) -> bool {
        let news = self.news.as_ref();
        news.is_some_and(|news| !news.is_empty() || self.unserved().next().is_some()) || !self.said.borrow().is_empty()
    }

    fn groups(&self) -> impl Iterator<Item = &Group<D>> {
        self.members.iter().filter_map(Member::group)
    }

    fn occupied(&self) -> impl Iterator<Item = (u16, &Group<D>)> {
        let groups = self.occupied.iter().copied();
        groups.filter_map(|shard| Some((shard, self.members[usize::from(shard)].group()?)))
    }

    /// The groups with reads that may be served now.
    pub(crate) fn unserved(&self) -> impl Iterator<Item = u16> {
        let unserved = self.occupied().filter(|(_, group)| !group.unserved.is_empty());
        unserved.map(|(shard, _)| shard)
    }

    /// Something was asked of a shard, or has come to its end there.
    pub(crate) fn occupy(&mut self, shard: u16) {
        if let Member::Group(group) = &mut self.members[usize::from(shard)]
            && !group.is_occupied
            && !group.is_idle()
        {
            group.is_occupied = true;
            self.occupied.push(shard);
        }
    }

    /// Forgets the groups that nothing waits for any more.
    fn vacate(&mut self) {
        let members = &mut self.members;
        self.occupied.retain(|shard| {
            let Member::Group(group) = &mut members[usize::from(*shard)] else {
                return false;
            };
            group.is_occupied = !group.is_idle();
            group.is_occupied
        });
    }

    /// Whether nothing waits for a group.
    pub(crate) fn is_idle(&self) -> bool {
        self.asking == 0 && self.groups().all(Group::is_idle)
    }

    /// When something that waits for a group is to be given up, at the latest.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.occupied().filter_map(|(_, group)| group.next_deadline()).min()
    }

    /// Looks at every group that waits for something that may be over by now.
    pub(crate) fn expire(&self, now: Instant) {
        for (_, group) in self.occupied() {
            if group.next_deadline().is_some_and(|deadline| deadline <= now) {
                group.mark_ready();
            }
        }
    }

    /// Hands leaderships over that other nodes should have.
    pub(crate) fn tend_leaderships(&mut self, now: Instant) {
        self.let_go();
        for shard in self.active() {
            if let Member::Group(group) = &mut self.members[usize::from(shard)] {
                group.tick_leadership(now);
            }
        }
    }

    /// The shards that there may be something to do for: those with a replica here or somebody who waits, and all where the node is alone.
    fn active(&self) -> Vec<u16> {
        let Some(replicas) = &self.replicas else {
            return (0..self.members.len() as u16).collect();
        };
        let mut active = replicas.here();
        active.extend(&self.occupied);
        active.sort_unstable();
        active.dedup();
        active
    }

    /// Brings the map up to date with this core's shards: with those that have no replica here only where there is news.
    fn look(&mut self) {
        let said = (self.said_of_view, self.said_of_leaders, self.peers.news());
        let active = self.active();
        let before = std::mem::replace(&mut self.active, active.clone());
        let shards = if self.looked.replace(said) == Some(said) {
            // A replica that has left is shown no more.
            let mut shards = [before, active].concat();
            shards.sort_unstable();
            shards.dedup();
            shards
        } else {
            (0..self.members.len() as u16).collect()
        };
        for number in shards.into_iter().map(usize::from) {
            let Member::Group(group) = &mut self.members[number] else {
                continue;
            };
            if self.owners[number] != self.core {
                continue;
            }
            group.watch();
            let Some(shard) = group.view() else { continue };
            let led = if self.is_managed { group.led() } else { None };
            if self.map.shards[number] != shard || self.led[number] != led {
                self.map.shards[number].clone_from(&shard);
                self.led[number].clone_from(&led);
                let number = number as u16;
                self.announcer.note(number, &shard);
                self.changed.push(ShardView { number, shard, led });
            }
        }
    }

    /// What has changed about this core's shards since this was asked last, for the other cores.
    pub(crate) fn changed(&mut self) -> Vec<ShardView> {
        self.look();
        std::mem::take(&mut self.changed)
    }

    /// Whether some replica of this core's knows another leader than when this was asked last.
    pub(crate) fn has_other_leaders(&self) -> bool {
        self.news.as_ref().is_some_and(|news| news.take_leader_change())
    }

    /// Tells clients that want to know who leads by now. `true`: there is something to be written for it.
    pub(crate) fn announce(&mut self, now_ms: u64, streams: &mut Streams, replies: &mut Replies) -> bool {
        replies.server_time_ms = now_ms;
        let told = self.announcer.tell(streams, &replies.meta(Status::Ok));
        self.stats.leaders_told += told;
        told > 0
    }

    /// Whether somebody who watches keys can be told something.
    pub(crate) fn has_news_for_watchers(&self, streams: &Streams) -> bool {
        self.watches.has_work(streams)
    }

    /// Tells watchers what has happened. `true`: there is something to be written for it.
    pub(crate) fn tell_watchers(&mut self, now_ms: u64, streams: &mut Streams, replies: &mut Replies) -> bool {
        replies.server_time_ms = now_ms;
        let meta = replies.meta(Status::Ok);
        self.watches
            .tell(&mut look(self.epoch, &mut self.members), streams, replies, &meta)
    }

    /// Has shards remember what happens as long as they are watched, here or at another replica. `true`: somebody is to be told something.
    pub(crate) fn tend_watches(&mut self, now: Instant, streams: &Streams) -> bool {
        let watched = self.watches.tend(now, &mut look(self.epoch, &mut self.members));
        for shard in watched {
            if let Some(group) = self.members[usize::from(shard)].group() {
                group.announce_watched();
            }
        }
        self.watches.has_work(streams)
    }

    /// Watches shards of this core for a client of another's.
    pub(crate) fn watch_for(&mut self, core: CoreId, request: &WatchRequest, now: Instant) {
        if let Ok(decoded) = Request::decode(&request.frame, &self.limits)
            && let Operation::Watch(watch) = decoded.operation
        {
            // One that has moved on meanwhile is said to be gone.
            let is_own = |shard| request.shards.contains(&shard);
            let look = &mut look(self.epoch, &mut self.members);
            let number = request.number;
            self.watches
                .watch(Sink::Core { core, number }, &watch, is_own, Vec::new(), now, look);
        }
    }

    /// The shards that this node leads.
    pub(crate) fn led(&self) -> Vec<Led> {
        self.led.iter().flatten().cloned().collect()
    }

    /// The nodes with a replica of a shard that this node has one of too, as it is seen here.
    pub(crate) fn fellows(&self) -> impl Iterator<Item = u64> {
        let is_own = |replica: &MapReplica| replica.node == self.node;
        let shared = self
            .map
            .shards
            .iter()
            .filter(move |shard| shard.replicas.iter().any(is_own));
        let fellows = shared.flat_map(|shard| &shard.replicas).map(|replica| replica.node);
        fellows.filter(|node| *node != self.node)
    }

    /// Takes in who leads shards on other nodes, as these say.
    pub(crate) fn set_hints(&mut self, hints: &[(LeaderHint, PeerId)]) {
        self.said_of_leaders += 1;
        let Some(known) = &self.hints else { return };
        let mut known = known.borrow_mut();
        known.clear();
        for (hint, leader) in hints {
            let newest = known.entry(hint.shard).or_default();
            *newest = (*newest).max((hint.epoch, hint.term, leader.node));
            if let Some(common) = &self.common {
                common.views.learn(leader.node, hint.shard, leader.core);
            }
        }
    }

    /// Takes in which nodes there are.
    pub(crate) fn set_view(&mut self, view: &View) {
        // Without a majority, the records cannot follow a change of this node's address.
        let own = self.controller.as_ref().map(|controller| controller.addr());
        let nodes = view.members.iter().map(|(id, member)| Node {
            id: *id,
            addr: own.filter(|_| *id == self.node).unwrap_or(member.addr),
            cores: member.cores,
            state: if member.may_lead {
                NodeState::Up
            } else {
                NodeState::Draining
            },
            zone: member.zone.clone(),
        });
        if !view.members.is_empty() {
            // Until it belongs to a cluster, a node knows itself.
            self.map.nodes = nodes.collect();
        }
        self.map.epoch = view.epoch;
        self.said_of_view += 1;
    }

    /// The map, with what is known now.
    fn newest_map(&mut self) -> Map {
        // What this core sees it sees at once.
        self.look();
        let mut map = self.map.clone();
        for node in &mut map.nodes {
            if node.id != self.node && self.is_managed && !self.peers.is_alive(node.id) {
                node.state = NodeState::Down;
            }
        }
        map
    }

    /// Takes in what another core says of its shards.
    pub(crate) fn told(&mut self, views: Vec<ShardView>) {
        for ShardView { number, shard, led } in views {
            let place = usize::from(number);
            self.announcer.note(number, &shard);
            self.map.shards[place] = shard;
            self.led[place] = led;
        }
    }

    /// Begins another step of the expiry sweep over this core's shards, if the last one is over. [`Dispatch::sweep`] does it.
    /// A core that nobody asks for anything does now what its engine has to do when it is idle.
    pub(crate) fn begin_sweep(&mut self, now: Instant, reading: &Reading) {
        self.vacate();
        self.images.expire(&mut self.members, now);
        let steps = self.node_limits.sweep_steps.max(1);
        let active = self.active();
        let is_over = self.sweeping.is_empty();
        for number in active.iter().copied() {
            let member = &mut self.members[usize::from(number)];
            let Some(records) = member.with(|shard| shard.stats().records) else {
                continue;
            };
            member.time(reading);
            if let Member::Group(group) = member {
                group.measure(now);
                group.adjust(now, reading);
                self.occupy(number);
            }
            if is_over {
                self.sweeping.insert(number, (records / steps).max(LEAST_SWEPT));
            }
        }
        if std::mem::replace(&mut self.requests_swept, self.stats.requests) == self.stats.requests {
            // Nobody has asked for anything since the last sweep: a step that nobody waits for, on the first shard that has one.
            for number in active {
                if self.members[usize::from(number)].with(Shard::tidy) == Some(Progress::More) {
                    break;
                }
            }
        }
    }

    /// Goes on with the expiry sweep: looks at so many entries of all shards together as a turn can bear, since all of them may be due. Says
    /// whether there is more.
    pub(crate) fn sweep(&mut self, now: Instant, reading: &Reading) -> bool {
        if let Some(common) = &self.common {
            common.views.set_unix_ms(reading.wall_ms);
        }
        let mut budget = SWEPT_PER_TURN;
        while budget > 0
            && let Some((number, left)) = self.sweeping.pop_first()
        {
            let step = left.min(budget);
            let now_ms = self.members[usize::from(number)].time(reading).now_ms;
            match &mut self.members[usize::from(number)] {
                Member::Elsewhere => continue,
                Member::Alone(replica) => replica.sweep(now_ms, step as usize),
                Member::Group(group) => {
                    let wake = group.wake();
                    let Some(replica) = group.replica().filter(|_| !group.proposer.is_full()) else {
                        continue;
                    };
                    group.proposer.sweep(&replica, now, now_ms, step as usize, &wake);
                }
            }
            budget -= step;
            if left > step {
                self.sweeping.insert(number, left - step);
            }
        }
        !self.sweeping.is_empty()
    }

    /// Appends this core's counters.
    fn encode_stats(&mut self, out: &mut BytesMut) {
        self.stats.log_entries = self
            .members
            .iter()
            .map(|member| match member {
                Member::Elsewhere => 0,
                Member::Alone(replica) => replica.entries(),
                Member::Group(group) => group.replica().map_or(0, |replica| replica.machine().entries()),
            })
            .sum();
        self.stats.watchers = self.watches.len() as u64;
        self.stats.watch_history_bytes = self.watches.histories.used() as u64;
        self.stats.watch_notices = self.watches.notices;
        self.stats.watch_compactions = self.watches.compacted;
        stats::encode_core(self.core, &self.stats, out);
        if let Some(group) = self.groups().next() {
            let (flags, journal_bytes) = (group.flags(), group.journal_bytes());
            stats::encode_flags(self.core, flags, out);
            stats::encode_of_core(self.core, "journal_bytes", journal_bytes, out);
        }
        if let Some(common) = &self.common {
            let of_controller = self
                .controller
                .as_ref()
                .map_or(0, |controller| controller.shards.rebuilt());
            stats::encode_of_core(
                self.core,
                "replicas_rebuilt",
                common.shards.rebuilt() + of_controller,
                out,
            );
        }
        if self.core == 0 {
            stats::encode_of_node("clock_step_ms", self.clock_step_ms, out);
            if let Some(common) = &self.common {
                stats::encode_of_node("format", common.agreement.get().format.into(), out);
                stats::encode_of_node("newest_format", generation_engine::format::NEWEST.into(), out);
                stats::encode_of_node("differing_settings", common.agreement.differing(), out);
            }
        }
        for (number, member) in self.members.iter_mut().enumerate() {
            let number = number as u16;
            if let Member::Group(group) = member {
                group.encode_stats(out);
            }
            let state = match member {
                Member::Group(group) => group.replica().map(|replica| {
                    let index = replica.machine().with(|machine| machine.log_index());
                    (index, replica.status().state_hash)
                }),
                Member::Alone(_) | Member::Elsewhere => None,
            };
            let core = self.core;
            member.with(|shard| {
                let state = state.unwrap_or_else(|| (shard.applied_index(), shard.state_hash()));
                stats::encode_shard(number, shard, core, state, out);
            });
        }
        self.peers.encode_stats(self.core, out);
        if let Some(controller) = &self.controller {
            controller.encode_stats(out);
        }
        if let Some(gossip) = &self.gossip {
            stats::encode_gossip(&**gossip, out);
        }
    }
}

/// The map before anything is known of leaders.
fn first_map(config: &CoreConfig, cores: CoreId) -> Map {
    let own = Node {
        id: config.node,
        addr: config.addr,
        cores,
        state: NodeState::Up,
        zone: String::new(),
    };
    let others = config.peers.nodes.iter().map(|node| Node {
        id: node.id,
        addr: node.addr,
        cores: node.cores,
        state: NodeState::Up,
        zone: String::new(),
    });
    let alone = config.replication.is_none();
    let mut nodes: Vec<Node> = if alone {
        vec![own]
    } else {
        others.chain([own]).collect()
    };
    nodes.sort_by_key(|node| node.id);
    let shard = |shard| MapShard {
        epoch: config.epoch,
        term: u64::from(alone),
        leader: if alone { config.node } else { 0 },
        replicas: if alone {
            vec![MapReplica {
                id: 1,
                node: config.node,
                core: home(shard, cores),
            }]
        } else {
            Vec::new()
        },
    };
    Map {
        epoch: config.epoch,
        cluster: config.cluster.clone(),
        ranges: Map::even_ranges(config.shards),
        shards: (0..config.shards).map(shard).collect(),
        nodes,
    }
}

/// A request with all that its execution needs.
#[derive(Debug, Clone, Copy)]
struct Asked<'t> {
    /// Its place among the turn's requests.
    place: u32,
    incoming: &'t Incoming,
    request: Request<'t>,
    origin: Origin,
    /// From when on it is too late.
    deadline: Option<Instant>,
}

/// One turn: the batches borrow from the turn's requests.
pub(crate) struct Turn<'d, 't, D: Disk> {
    pub(crate) dispatch: &'d mut Dispatch<D>,
    pub(crate) moment: Moment,
    pub(crate) incoming: &'t [Incoming],
    pub(crate) batches: Vec<Batch<'t>>,
    /// The stream whose plain reads were last found fit for execution in this turn.
    admitted: Option<ChannelRef>,
    pub(crate) streams: &'d mut Streams,
    pub(crate) replies: &'d mut Replies,
    closing: &'d mut Vec<Closing>,
    /// What the reads of earlier turns that are served in this one count for.
    pub(crate) work: usize,
    /// The time of the shard that is being worked on.
    pub(crate) time: ShardTime,
}

impl<'t, D: Disk> Turn<'_, 't, D> {
    /// Decodes a request and gives it to whoever executes it.
    fn route(&mut self, place: u32, incoming: &'t Incoming) {
        let frame = &incoming.frame;
        let (id, opcode) = (frame.request_id, frame.opcode);
        let origin = match incoming.source {
            Source::Stream(stream) => Origin::Stream { stream, id, opcode },
            Source::Mesh { core, ticket } => Origin::Mesh {
                core,
                ticket,
                id,
                opcode,
            },
        };
        if frame.options_len == 0 && self.plain(place, incoming, origin) {
            return;
        }
        let request = match Request::decode(frame, &self.dispatch.limits) {
            Ok(request) => request,
            Err(error) => {
                self.dispatch.stats.requests_rejected += 1;
                if let (Source::Stream(stream), true) = (incoming.source, is_heavy(opcode))
                    && let Some(stream) = self.streams.get(stream)
                {
                    stream.heavy += 1;
                }
                return self
                    .replies
                    .refuse(self.streams, origin, error.status(), &error.to_string());
            }
        };
        let allowed = match incoming.source {
            Source::Stream(stream) => self.admit(place, stream, origin, &request),
            Source::Mesh { .. } => true,
        };
        if !allowed {
            return;
        }
        let own = request.options.deadline_ms;
        let own = own.map(|ms| incoming.arrival + Duration::from_millis(u64::from(ms)));
        let deadline = incoming.deadline.or(own);
        let asked = Asked {
            place,
            incoming,
            request,
            origin,
            deadline,
        };
        if let Some(key) = request.operation.key() {
            return self.single(&asked, key);
        }
        match request.operation {
            Operation::Ping { payload } => self.answer(origin, payload),
            Operation::Map => self.map(origin),
            Operation::Cluster { verb, body } => self.cluster(&asked, verb, body),
            Operation::Leaders => self.leaders(incoming, origin),
            Operation::Stats => self.stats(incoming, origin),
            Operation::MultiGet(keys) => self.multi(&asked, keys.len(), keys.iter(), |_, _| None),
            Operation::MultiDelete(keys) => self.multi(&asked, keys.len(), keys.iter(), |_, key| {
                Some(Command::Delete {
                    key,
                    condition: Condition::None,
                })
            }),
            Operation::MultiPut(items) => {
                let condition = condition(request.options.condition);
                let mut rest = items.iter();
                let keys = items.iter().map(|item| item.key);
                self.multi(&asked, items.len(), keys, |now_ms, key| {
                    let item = rest.next()?;
                    let expires_at_ms = expires_at(now_ms, item.ttl_ms);
                    Some(Command::Put {
                        key,
                        value: item.value,
                        expires_at_ms,
                        condition,
                    })
                });
            }
            Operation::OpenSession(ShardSession { id: session, shard }) => {
                self.in_shard(&asked, shard, batch::Operation::OpenSession { session });
            }
            Operation::CloseSession(ShardSession { id: session, shard }) => {
                self.in_shard(&asked, shard, batch::Operation::CloseSession { session });
            }
            Operation::TakeSnapshot { shard } => self.at_owner(&asked, shard, |turn| turn.take_snapshot(shard, origin)),
            Operation::MoveShard { shard, core } => {
                self.at_owner(&asked, shard, |turn| turn.move_shard(shard, core, origin));
            }
            Operation::Backup(request) => self.backup(&asked, request),
            Operation::Keys(scan) => self.page(&asked, scan, false),
            Operation::Entries(scan) => self.page(&asked, scan, true),
            Operation::Watch(watch) => self.watch(&asked, &watch),
            // Hello never leaves the core it arrived at, and operations with one key are above.
            _ => self.replies.refuse(
                self.streams,
                origin,
                Status::Internal,
                "internal error: misrouted operation",
            ),
        }
    }

    /// The commonest requests by far, a `Get` or a `Put` without options of a shard of this core, without the detour over a
    /// [`Request`]. `false`: it is not that, or not for execution now, and nothing was done.
    #[inline]
    fn plain(&mut self, place: u32, incoming: &'t Incoming, origin: Origin) -> bool {
        const GET: u8 = Opcode::Get.code();
        const PUT: u8 = Opcode::Put.code();
        let payload = &incoming.frame.payload[..];
        let (key, value) = match incoming.frame.opcode {
            GET => (payload, None),
            PUT => match put_parts(payload) {
                Some((key, value)) => (key, Some(value)),
                None => return false,
            },
            _ => return false,
        };
        let limits = &self.dispatch.limits;
        if key.is_empty()
            || key.len() > limits.max_key_len
            || value.is_some_and(|value| value.len() > limits.max_value_len)
            || incoming.deadline.is_some()
        {
            return false;
        }
        if let Source::Stream(stream) = incoming.source
            && self.admitted != Some(stream)
        {
            // Requests of one stream come in runs; nothing that decides changes while they are routed.
            let Some(found) = self.streams.get(stream) else {
                return false;
            };
            let connection = found.connection;
            if found.output.len() > self.dispatch.node_limits.stream_reply_bytes
                || !self.streams.has_said_hello(connection)
                || self.moment.stopping
            {
                return false;
            }
            self.admitted = Some(stream);
        }
        let shard = self.dispatch.table.shard_of(key);
        if self.dispatch.owners[usize::from(shard)] != self.dispatch.core {
            return false;
        }
        match value {
            None => {
                let reader = Reader {
                    origin,
                    incoming: place,
                    consistency: 0,
                };
                self.read_later(shard, key, reader);
            }
            Some(value) => {
                let command = Command::Put {
                    key,
                    value,
                    expires_at_ms: 0,
                    condition: Condition::None,
                };
                self.write_later(shard, origin, command);
            }
        }
        true
    }

    /// Decides whether a stream's request is executed now. If not, it has been answered, or put off.
    fn admit(&mut self, place: u32, stream: ChannelRef, origin: Origin, request: &Request<'_>) -> bool {
        let Some(found) = self.streams.get(stream) else {
            return false;
        };
        let connection = found.connection;
        let is_heavy = is_heavy(request.operation.opcode().code());
        if found.output.len() > self.dispatch.node_limits.stream_reply_bytes || (is_heavy && found.heavy >= HEAVY) {
            self.dispatch.put_off.push(place);
            return false;
        }
        found.heavy += u32::from(is_heavy);
        if let Operation::Hello(hello) = &request.operation {
            self.hello(connection, origin, hello);
            return false;
        }
        let (status, message) = if !self.streams.has_said_hello(connection) {
            self.dispatch.stats.requests_rejected += 1;
            (Status::HelloRequired, "the first request on a connection must be Hello")
        } else if self.moment.stopping {
            self.dispatch.stats.requests_shutting_down += 1;
            (Status::ShuttingDown, "the node is stopping")
        } else if !is_permitted(self.streams.role(connection), &request.operation) {
            self.dispatch.stats.requests_rejected += 1;
            let message =
                "this operation requires an administrator certificate; create one with `generation certs admin`";
            (Status::PermissionDenied, message)
        } else {
            return true;
        };
        self.replies.refuse(self.streams, origin, status, message);
        false
    }

    /// A request with one key.
    fn single(&mut self, asked: &Asked<'t>, key: &'t [u8]) {
        let &Asked {
            place,
            incoming,
            request,
            origin,
            deadline,
        } = asked;
        let shard = self.dispatch.table.shard_of(key);
        let core = self.dispatch.owners[usize::from(shard)];
        if self.is_late(deadline) {
            return self.late(origin);
        }
        if core != self.dispatch.core {
            return self.forward(core, incoming, origin, deadline);
        }
        let options = &request.options;
        let command = match request.operation {
            Operation::Put { key, value } => {
                let expires_at_ms = self.expires_at(shard, options.ttl_ms);
                Command::Put {
                    key,
                    value,
                    expires_at_ms,
                    condition: condition(options.condition),
                }
            }
            Operation::Delete { key } => Command::Delete {
                key,
                condition: condition(options.condition),
            },
            Operation::Incr { key, delta } => Command::Incr { key, delta },
            Operation::Touch { key } => Command::Touch {
                key,
                expires_at_ms: self.expires_at(shard, options.ttl_ms),
            },
            _ => {
                return self.read_of(shard, place, origin, key, options.consistency, deadline);
            }
        };
        self.write(shard, origin, command, options.session, 0);
    }

    /// A write of a shard of this core's; `position` is its key's among the request's.
    fn write(&mut self, shard: u16, origin: Origin, command: Command<'t>, session: Option<Session>, position: u32) {
        let Some(session) = session else {
            return self.write_later(shard, origin, command);
        };
        let session = SessionWrite {
            session: session.id,
            // The numbers of a request's keys are checked when it is decoded.
            seq: session.seq.saturating_add(u64::from(position)),
            first_unacked: session.first_unacked,
        };
        let window = self.dispatch.node_limits.session_window;
        if session.in_window() && session.seq - session.first_unacked < window {
            let session = Some(session);
            let operation = batch::Operation::Command { command, session };
            return self.batch(shard).in_sessions.push((origin, operation));
        }
        self.dispatch.stats.requests_busy += 1;
        let message = format!("the session has {window} unacknowledged writes; wait for their replies");
        self.replies.refuse(self.streams, origin, Status::Busy, &message);
    }

    /// A read of one key of a shard of this core's.
    fn read_of(
        &mut self,
        shard: u16,
        place: u32,
        origin: Origin,
        key: &'t [u8],
        consistency: Consistency,
        deadline: Option<Instant>,
    ) {
        let what = |payload: &Bytes| What::Entry(payload.slice_ref(key));
        if let Some(reader) = self.reader(shard, place, origin, consistency, deadline, what) {
            self.read_later(shard, key, reader);
        }
    }

    /// A reader whom this turn's batch answers. `None`: who asks for `what`, a part of the request's payload, waits for the shard's group,
    /// or was refused.
    #[inline]
    fn reader(
        &mut self,
        shard: u16,
        place: u32,
        origin: Origin,
        consistency: Consistency,
        deadline: Option<Instant>,
        what: impl FnOnce(&Bytes) -> What,
    ) -> Option<Reader> {
        let grouped = matches!(self.dispatch.members[usize::from(shard)], Member::Group(_));
        // What waits for a group has to know how long it may.
        if grouped && (consistency != Consistency::Linearizable || deadline.is_some()) {
            let what = what(&self.incoming[place as usize].frame.payload);
            self.batch(shard).lax.push(Read {
                origin,
                what,
                consistency,
                deadline,
            });
            return None;
        }
        if self.is_ahead(shard, consistency) {
            self.too_stale(shard, origin, None);
            return None;
        }
        Some(Reader {
            origin,
            incoming: place,
            consistency: consistency.code(),
        })
    }

    /// A request with several keys: what this core owns is executed here; of a request of this core's the rest is forwarded.
    /// `command` makes a write of each key in turn, or `None` of a read.
    fn multi(
        &mut self,
        asked: &Asked<'t>,
        count: usize,
        keys: impl Iterator<Item = &'t [u8]>,
        mut command: impl FnMut(u64, &'t [u8]) -> Option<Command<'t>>,
    ) {
        let &Asked {
            place,
            incoming,
            request,
            deadline,
            ..
        } = asked;
        let gather = match incoming.source {
            Source::Stream(stream) => Some(self.replies.gather(stream, request.id, incoming.frame.opcode, count)),
            Source::Mesh { .. } => None,
        };
        let late = self.is_late(deadline);
        let consistency = request.options.consistency;
        let mut elsewhere: Vec<Vec<u32>> = Vec::new();
        for (position, key) in keys.enumerate() {
            let position = position as u32;
            let shard = self.dispatch.table.shard_of(key);
            let core = self.dispatch.owners[usize::from(shard)];
            let command = command(self.shard_clock(shard), key);
            let origin = match (gather, incoming.source) {
                (Some(gather), _) => Origin::Gather { gather, position },
                (None, Source::Mesh { core: from, ticket }) if incoming.positions.binary_search(&position).is_ok() => {
                    Origin::MeshGather {
                        core: from,
                        ticket,
                        position,
                    }
                }
                (None, _) => continue,
            };
            if late {
                self.late(origin);
            } else if core != self.dispatch.core && gather.is_none() {
                self.moving(origin);
            } else if core != self.dispatch.core {
                elsewhere.resize_with(usize::from(self.dispatch.cores), Vec::new);
                elsewhere[usize::from(core)].push(position);
            } else if let Some(command) = command {
                self.write(shard, origin, command, request.options.session, position);
            } else {
                self.read_of(shard, place, origin, key, consistency, deadline);
            }
        }
        let Some(gather) = gather else { return };
        for (core, positions) in elsewhere.into_iter().enumerate() {
            let core = core as CoreId;
            if positions.is_empty() {
                continue;
            }
            if self.replies.may_forward(core, self.dispatch.node_limits.forwarded) {
                self.replies
                    .forward_parts(core, gather, positions, &incoming.frame, deadline);
            } else {
                for position in positions {
                    self.busy(Origin::Gather { gather, position });
                }
            }
        }
    }

    /// A page of keys or entries.
    fn page(&mut self, asked: &Asked<'t>, scan: Scan<'t>, values: bool) {
        let &Asked {
            place,
            request,
            origin,
            deadline,
            ..
        } = asked;
        let consistency = request.options.consistency;
        self.at_owner(asked, scan.shard, |turn| {
            let what = |payload: &Bytes| What::Page {
                values,
                limit: scan.limit,
                cursor: scan.cursor,
                prefix: payload.slice_ref(scan.prefix),
            };
            if let Some(reader) = turn.reader(scan.shard, place, origin, consistency, deadline, what) {
                turn.batch(scan.shard).pages.push((reader, values, scan));
            }
        });
    }

    /// What an administrator asks about the cluster: core 0 answers.
    fn cluster(&mut self, asked: &Asked<'t>, verb: Verb, body: &'t [u8]) {
        const MOST: usize = 64;
        let &Asked {
            place,
            incoming,
            origin,
            deadline,
            ..
        } = asked;
        if self.dispatch.core != 0 {
            return self.forward(0, incoming, origin, deadline);
        }
        let Some(controller) = self.dispatch.controller.clone() else {
            let message = "this node is standalone or has a static node list, so its cluster cannot be changed; for dynamic \
                 membership, set `cluster.id` without `cluster.nodes`";
            return self
                .replies
                .refuse(self.streams, origin, Status::InvalidArgument, message);
        };
        if self.dispatch.asking >= MOST {
            return self.busy(origin);
        }
        self.dispatch.asking += 1;
        let body = self.incoming[place as usize].frame.payload.slice_ref(body);
        let (said, asked) = (Rc::clone(&self.dispatch.said), Rc::clone(&controller));
        controller.shards.spawn(async move {
            let answer = asked.ask(verb, body).await;
            said.borrow_mut().push((origin, answer));
            asked.wake();
        });
    }

    /// Moves a shard of this core's to another.
    fn move_shard(&mut self, shard: u16, core: CoreId, origin: Origin) {
        let Some(common) = &self.dispatch.common else {
            let message = "this node stores nothing on disk, so its shards cannot be moved; moving a shard requires \
                 replication or durability \"sync\"";
            return self
                .replies
                .refuse(self.streams, origin, Status::InvalidArgument, message);
        };
        self.dispatch.asking += 1;
        let said = Rc::clone(&self.dispatch.said);
        let (relocator, news) = (Rc::clone(&common.relocator), Rc::clone(&common.ready));
        common.shards.spawn(async move {
            let moved = relocator.relocate(shard, core).await;
            let answer = moved.map(|()| Bytes::new()).map_err(|error| {
                let status = match error {
                    RelocationError::NoSuchCore { .. } => Status::InvalidArgument,
                    RelocationError::Undecided(_) => Status::DiskFailed,
                    _ => Status::Busy,
                };
                (status, error.to_string())
            });
            said.borrow_mut().push((origin, answer));
            news.wake();
        });
    }

    /// Says to administrators what came of what they have asked.
    fn say_to_administrators(&mut self) {
        for (origin, answer) in self.dispatch.said.take() {
            self.dispatch.asking -= 1;
            match answer {
                Ok(body) => self.answer(origin, &body),
                Err((status, message)) => self.replies.refuse(self.streams, origin, status, &message),
            }
        }
    }

    /// Does what is asked of a whole shard, `here` where it belongs to this core; or says why not.
    fn at_owner(&mut self, asked: &Asked<'t>, shard: u16, here: impl FnOnce(&mut Self)) {
        let &Asked {
            incoming,
            origin,
            deadline,
            ..
        } = asked;
        if !self.is_shard(shard, origin) {
            return;
        }
        let core = self.dispatch.owners[usize::from(shard)];
        if self.is_late(deadline) {
            self.late(origin);
        } else if core == self.dispatch.core {
            here(self);
        } else {
            self.forward(core, incoming, origin, deadline);
        }
    }

    /// What opens or ends a session in a shard.
    fn in_shard(&mut self, asked: &Asked<'t>, shard: u16, operation: batch::Operation<'t>) {
        let origin = asked.origin;
        self.at_owner(asked, shard, |turn| {
            turn.batch(shard).in_sessions.push((origin, operation));
        });
    }

    /// Whether a request names a shard there is; else it has been refused.
    fn is_shard(&mut self, shard: u16, origin: Origin) -> bool {
        let shards = self.dispatch.members.len();
        let is = usize::from(shard) < shards;
        if !is {
            self.dispatch.stats.requests_rejected += 1;
            let message = format!("there is no shard {shard}; shards are 0 to {}", shards - 1);
            self.replies
                .refuse(self.streams, origin, Status::InvalidArgument, &message);
        }
        is
    }

    fn hello(&mut self, connection: ConnectionKey, origin: Origin, hello: &Hello<'_>) {
        let supported = hello.major == MAJOR;
        let reply = HelloReply {
            major: MAJOR,
            minor: MINOR,
            node: self.dispatch.node,
            core: self.dispatch.core,
            cores: self.dispatch.cores,
            max_key_len: self.dispatch.limits.max_key_len as u32,
            max_value_len: self.dispatch.limits.max_value_len as u32,
            max_frame_len: self.dispatch.limits.max_frame_len() as u32,
            cluster: &self.dispatch.cluster,
            server: &self.dispatch.software,
        };
        let mut body = BytesMut::new();
        reply.encode(&mut body);
        if supported {
            tracing::debug!(client = hello.name, minor = hello.minor, "hello");
            self.streams.said_hello(connection);
            self.answer(origin, &body);
        } else {
            self.dispatch.stats.requests_rejected += 1;
            let reason = format!(
                "this node supports protocol version {MAJOR}.{MINOR}, not {}.{}",
                hello.major, hello.minor
            );
            let meta = self.replies.meta(Status::UnsupportedVersion);
            self.replies
                .reply(self.streams, origin, &meta, &ReplyOptions::message(&reason), &body);
            self.closing.push(Closing {
                connection,
                code: close_code::VERSION,
                reason,
            });
        }
    }

    fn map(&mut self, origin: Origin) {
        let mut map = BytesMut::new();
        self.dispatch.newest_map().encode(&mut map);
        self.answer(origin, &map);
    }

    /// Who leads, now and from now on.
    fn leaders(&mut self, incoming: &Incoming, origin: Origin) {
        self.dispatch.look();
        let (body, changes) = self.dispatch.announcer.all();
        self.answer(origin, &body);
        if let Source::Stream(stream) = incoming.source {
            self.streams.listen(stream, incoming.frame.request_id, changes);
        }
    }

    /// What happens to entries, from now on.
    fn watch(&mut self, asked: &Asked<'t>, watch: &Watch<'_>) {
        let &Asked { incoming, origin, .. } = asked;
        let own = self.dispatch.core;
        // They ascend.
        let last = watch.places.iter().last().map_or(0, |place| place.shard);
        if !self.is_shard(last, origin) {
            return;
        }
        if !self.dispatch.watches.has_room(watch) {
            return self.busy(origin);
        }
        self.answer(origin, &[]);
        // Cores ask each other with messages of their own.
        let Source::Stream(stream) = incoming.source else {
            return;
        };
        let owners = &self.dispatch.owners;
        let mut elsewhere: BTreeMap<CoreId, Vec<u16>> = BTreeMap::new();
        for place in watch.places.iter() {
            let core = owners[usize::from(place.shard)];
            if core != own {
                elsewhere.entry(core).or_default().push(place.shard);
            }
        }
        let look = &mut look(self.dispatch.epoch, &mut self.dispatch.members);
        let is_own = |shard| owners[usize::from(shard)] == own;
        let number = self.dispatch.watches.watch(
            Sink::Stream {
                stream,
                id: incoming.frame.request_id,
            },
            watch,
            is_own,
            elsewhere.keys().copied().collect(),
            self.moment.now,
            look,
        );
        self.streams.watch(stream, number);
        for (core, shards) in elsewhere {
            let frame = incoming.frame.clone();
            let request = WatchRequest { number, shards, frame };
            self.replies.post(core, MeshMessage::Watch(request));
        }
    }

    /// Counters of all cores; each core answers for itself.
    fn stats(&mut self, incoming: &Incoming, origin: Origin) {
        let mut own = BytesMut::new();
        self.dispatch.encode_stats(&mut own);
        match incoming.source {
            Source::Mesh { core, ticket } => {
                let position = u32::from(self.dispatch.core);
                self.replies
                    .reply_part(self.streams, Origin::MeshGather { core, ticket, position }, &own);
            }
            Source::Stream(stream) => {
                let cores = self.dispatch.cores;
                let others = (0..cores).filter(|&core| core != self.dispatch.core);
                if !others
                    .clone()
                    .all(|core| self.replies.may_forward(core, self.dispatch.node_limits.forwarded))
                {
                    return self.busy(origin);
                }
                let frame = &incoming.frame;
                let gather = self
                    .replies
                    .gather(stream, frame.request_id, frame.opcode, usize::from(cores));
                for core in others {
                    self.replies
                        .forward_parts(core, gather, vec![u32::from(core)], frame, None);
                }
                let position = u32::from(self.dispatch.core);
                self.replies
                    .reply_part(self.streams, Origin::Gather { gather, position }, &own);
            }
        }
    }

    fn forward(&mut self, core: CoreId, incoming: &Incoming, origin: Origin, deadline: Option<Instant>) {
        match incoming.source {
            Source::Stream(stream) if self.replies.may_forward(core, self.dispatch.node_limits.forwarded) => {
                self.replies.forward(core, stream, &incoming.frame, deadline);
            }
            Source::Stream(_) => self.busy(origin),
            Source::Mesh { .. } => self.moving(origin),
        }
    }

    /// Adds a lookup to the turn.
    #[inline]
    fn read_later(&mut self, shard: u16, key: &'t [u8], reader: Reader) {
        let hash = match &self.dispatch.members[usize::from(shard)] {
            Member::Alone(replica) => replica.shard().hash(key),
            // Read when a majority has said that it may be, and looked for then.
            Member::Group(_) | Member::Elsewhere => 0,
        };
        let batch = self.batch(shard);
        batch.keys.push(key);
        batch.hashes.push(hash);
        batch.readers.push(reader);
    }

    fn write_later(&mut self, shard: u16, origin: Origin, command: Command<'t>) {
        let hash = match &self.dispatch.members[usize::from(shard)] {
            Member::Alone(replica) => Some(replica.shard().command_hash(&command)),
            Member::Group(_) | Member::Elsewhere => None,
        };
        let batch = self.batch(shard);
        batch.writes.push((origin, command));
        batch.write_hashes.extend(hash);
    }

    /// Has memory begin with what the lookups and writes of all these shards need first, so that none waits for it alone.
    fn fetch_ahead(&self, shards: &[u16]) {
        let alone = |&shard: &u16| {
            let Member::Alone(replica) = &self.dispatch.members[usize::from(shard)] else {
                return None;
            };
            let batch = &self.batches[usize::from(shard)];
            Some((replica.shard(), [&batch.write_hashes[..], &batch.hashes[..]]))
        };
        for (shard, hashes) in shards.iter().filter_map(alone) {
            for hashes in hashes {
                shard.prefetch_index(hashes);
            }
        }
        for (shard, hashes) in shards.iter().filter_map(alone) {
            for hashes in hashes {
                shard.prefetch_entries(hashes);
            }
        }
    }

    #[inline]
    fn batch(&mut self, shard: u16) -> &mut Batch<'t> {
        let batch = &mut self.batches[usize::from(shard)];
        let is_new = batch.keys.is_empty()
            && batch.writes.is_empty()
            && batch.in_sessions.is_empty()
            && batch.pages.is_empty()
            && batch.lax.is_empty();
        if is_new {
            self.dispatch.busy_shards.push(shard);
        }
        batch
    }

    /// The time a write of this turn is stamped with. For a shard of another core it means nothing; that core stamps anew.
    fn shard_clock(&mut self, shard: u16) -> u64 {
        self.dispatch.members[usize::from(shard)]
            .time(&self.moment.clock)
            .now_ms
    }

    fn expires_at(&mut self, shard: u16, ttl_ms: Option<u64>) -> u64 {
        expires_at(self.shard_clock(shard), ttl_ms)
    }

    pub(crate) fn is_late(&self, deadline: Option<Instant>) -> bool {
        deadline.is_some_and(|deadline| deadline <= self.moment.now)
    }

    pub(crate) fn late(&mut self, origin: Origin) {
        self.dispatch.stats.requests_late += 1;
        self.replies.refuse(
            self.streams,
            origin,
            Status::DeadlineExceeded,
            "the deadline passed before the request was executed",
        );
    }

    pub(crate) fn busy(&mut self, origin: Origin) {
        self.dispatch.stats.requests_busy += 1;
        self.replies.refuse(
            self.streams,
            origin,
            Status::Busy,
            "too many requests are queued for the core that owns the shard",
        );
    }

    /// Another core has asked for a shard that is not here any more, or not yet. It is about to hear of that; to forward the request further
    /// could take it round for ever.
    fn moving(&mut self, origin: Origin) {
        self.dispatch.stats.requests_busy += 1;
        let message = "the shard is moving to another core of the node";
        self.replies.refuse(self.streams, origin, Status::Busy, message);
    }

    /// Whether a session has seen more of a shard than there is here, which only a lost state can explain.
    fn is_ahead(&mut self, shard: u16, consistency: Consistency) -> bool {
        let Consistency::Session {
            shard: of,
            epoch,
            index,
        } = consistency
        else {
            return false;
        };
        let applied = self.dispatch.members[usize::from(shard)].with(|shard| shard.applied_index());
        of == shard && (epoch, index) > (self.dispatch.epoch, applied.unwrap_or(0))
    }

    /// `age`: how old what is here may be.
    pub(crate) fn too_stale(&mut self, shard: u16, origin: Origin, age: Option<Duration>) {
        let mut meta = self.replies.meta(Status::TooStale);
        meta.shard = shard;
        let message = "this replica is staler than the read allows";
        let options = ReplyOptions {
            age_ms: age.map(|age| u32::try_from(age.as_millis()).unwrap_or(u32::MAX)),
            ..ReplyOptions::message(message)
        };
        self.replies.reply(self.streams, origin, &meta, &options, &[]);
    }

    fn answer(&mut self, origin: Origin, body: &[u8]) {
        let meta = self.replies.meta(Status::Ok);
        self.replies
            .reply(self.streams, origin, &meta, &ReplyOptions::default(), body);
    }
}

/// Whether a certificate permits an operation. Nodes read images for the backup schedule; they hold the data anyway.
fn is_permitted(role: Role, operation: &Operation<'_>) -> bool {
    match (role, operation) {
        (Role::Admin, _) => true,
        (Role::Node, Operation::Backup(request)) => request.is_read_only(),
        _ => !operation.opcode().is_administrative(),
    }
}

fn condition(condition: WireCondition) -> Condition {
    match condition {
        WireCondition::None => Condition::None,
        WireCondition::IfAbsent => Condition::IfAbsent,
        WireCondition::IfVersion(version) => Condition::IfVersion(Version::from(version)),
    }
}

/// When an entry with this time to live expires; 0: never.
fn expires_at(now_ms: u64, ttl_ms: Option<u64>) -> u64 {
    ttl_ms.map_or(0, |ttl_ms| now_ms.saturating_add(ttl_ms))
}
