//! The task behind a watch: it merges the changes of all shards into one sequence.
//!
//! It keeps one subscription with each core that leads shards, and moves them when leaders change. Any replica serves a shard without a
//! leader. [`crate::core::watch`] tracks each shard's position and source.
//!
//! A key, and a prefix with a whole `{tag}`, are watched only in the shard of their slot. If a change of the database's placement gives such
//! a prefix another slot, the watch starts over there, and reports a gap.
//!
//! # Invariants
//! - Every change of a key is delivered once, in version order, whichever node sends it, or [`WatchEvent::Compacted`] reports a gap in
//!   its shard.
//! - No events accumulate here: a slow consumer exerts back pressure on the nodes, which then drop what they cannot send.
//! - A shard without a subscription for [`Watch::patience`](crate::Watch::patience) ends the stream with the reason.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use generation_proto::slot::has_tag;
use generation_proto::{Class, Frame, Notice, NoticeKind, Operation, Place, PlaceList, Reply, Request, Status, watch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::events::{Change, ChangeKind, WatchEvent};
use super::outbox::{Outbox, Update};
use super::subscriptions::{PING_INTERVAL, Subscription};
use crate::core::error::{ConnectError, Error, NotSent, Refusal, Rejected};
use crate::core::refresh::Reason;
use crate::core::retry::{backoff, jittered};
use crate::core::routing::Routes;
use crate::core::routing::Target;
use crate::core::succession::{Missing, Succession, lineage};
use crate::core::watch::{Following, Heard, Listing, WatchToken};
use crate::front::connections::answer::{lost, protocol_error};
use crate::front::connections::connection::Connection;
use crate::front::connections::manager::Key;
use crate::front::requests::options::in_database;
use crate::front::routing::detours::BYPASS_AFTER;
use crate::front::routing::placement::is_misrouted;
use crate::front::runtime::lifetime::AbortOnDrop;
use crate::front::scan::{Scan, keep_both};
use crate::front::state::Inner;
use crate::front::transport::streams::Loss;

/// Default for how long a shard may be without a subscription.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the channels to the task and from it, in replies or pages.
const BATCHES: usize = 1;
/// Retry delay for a page of a listing.
const AGAIN: Duration = Duration::from_millis(100);
/// Entries per page of a listing.
const PAGE_ENTRIES: u32 = 1000;

/// The kind of QUIC stream that carries a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// The one that the watches of a connection share.
    Shared,
    /// One of its own, so that its progress notices do not take turns with those of other watches. Its consumer must always read, as a
    /// near cache does.
    Dedicated,
}

/// The parameters of a watch.
#[derive(Debug, Clone)]
pub(super) struct Spec {
    pub(crate) client: Arc<Inner>,
    pub(super) stream: StreamKind,
    pub(crate) database: u8,
    pub(crate) prefix: Vec<u8>,
    pub(super) is_key: bool,
    pub(crate) values: bool,
    pub(super) with_entries: bool,
    pub(crate) from: WatchToken,
    pub(super) max_outage: Duration,
}

impl Spec {
    pub(crate) fn new(client: Arc<Inner>, prefix: &[u8], is_key: bool) -> Self {
        Self {
            client,
            stream: StreamKind::Shared,
            database: 0,
            prefix: prefix.to_vec(),
            is_key,
            values: true,
            with_entries: false,
            from: WatchToken::default(),
            max_outage: DEFAULT_TIMEOUT,
        }
    }

    /// Whether all watched keys are in one slot.
    fn has_one_slot(&self) -> bool {
        self.is_key || has_tag(&self.prefix)
    }

    /// The slot of a prefix that has a whole tag.
    fn tag_slot(&self, routes: &Routes) -> Option<u16> {
        let slot = routes.placement().slot_of_prefix(self.database, &self.prefix);
        slot.filter(|_| !self.is_key)
    }

    /// Whether a shard has watched keys, or had them before a split.
    fn concerns(&self, routes: &Routes, shard: u16) -> bool {
        let owner = || routes.shard_of_slot(routes.placement().slot_of(self.database, &self.prefix));
        !self.has_one_slot() || lineage(routes, owner()).any(|other| other == shard)
    }

    /// For each shard, whether it is watched from the start; and the shards that were split off since the token, which follow.
    fn shards(&self, routes: &Routes) -> (Vec<bool>, Succession) {
        let mut succession = Succession::default();
        let has_position = |shard| self.from.at(shard) != (0, 0);
        let is_wanted = |shard| {
            if !self.concerns(routes, shard) {
                return false;
            }
            if !has_position(shard) && lineage(routes, shard).any(has_position) {
                // Its listing may have been under way.
                succession.wait(
                    shard,
                    if self.with_entries {
                        Missing::Entries
                    } else {
                        Missing::Nothing
                    },
                );
                return false;
            }
            if !self.has_one_slot() {
                return true;
            }
            // A slot is watched where the token left it, or else where it is.
            let owner = routes.shard_of_slot(routes.placement().slot_of(self.database, &self.prefix));
            lineage(routes, owner)
                .find(|other| has_position(*other))
                .unwrap_or(owner)
                == shard
        };
        ((0..routes.shards()).map(is_wanted).collect(), succession)
    }

    /// Waits for a newer map if the token of one slot's watch names only shards that the client does not know. The watch would otherwise
    /// begin anew in their parent. The token may also be of another cluster, so it waits for half of the patience at most.
    async fn await_shard_of_token(&self) {
        let is_ahead = || {
            let routes = self.client.read_routes();
            let oldest = routes.map().shards.iter().map(|shard| shard.epoch).min();
            let first = self.from.positions().next();
            first.is_some_and(|(shard, epoch)| shard >= routes.shards() && Some(epoch) >= oldest)
        };
        let deadline = Instant::now() + self.max_outage / 2;
        while self.has_one_slot() && is_ahead() && Instant::now() < deadline {
            self.client.refresh_soon(Reason::Leader, None);
            sleep(AGAIN).await;
        }
    }

    /// Spawns the task.
    pub(crate) fn follow(self) -> Receiver {
        let (sender, receiver) = mpsc::channel(BATCHES);
        let (reports, inbox) = mpsc::channel(BATCHES);
        let closing = self.client.closing.raised();
        let running = Box::pin(async move {
            self.await_shard_of_token().await;
            Follower::new(self, reports).run(inbox, Outbox::new(sender)).await;
        });
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = closing => {}
                () = running => {}
            }
        });
        Receiver {
            _task: AbortOnDrop(task),
            updates: receiver,
        }
    }
}

/// The consumer's end of the channel. Dropping it ends the task. It closes without an error if the client is closed or the runtime ends.
pub(crate) struct Receiver {
    updates: mpsc::Receiver<Vec<Update>>,
    _task: AbortOnDrop,
}

impl Receiver {
    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<Vec<Update>>> {
        self.updates.poll_recv(cx)
    }

    pub(crate) async fn recv(&mut self) -> Option<Vec<Update>> {
        self.updates.recv().await
    }
}

/// A message from a feed or a listing to the task.
enum Report {
    Reply(Frame),
    Ended(Error),
    /// Entries of a shard, and whether they are the last.
    Listed(u16, Vec<Change>, bool),
    NotListed(Error),
}

/// A subscription with one core.
struct Feed {
    target: Target,
    _task: AbortOnDrop,
}

/// A shard that is being listed.
struct Reading {
    /// Identifies the current listing, because pages of an abandoned one may still arrive.
    number: u64,
    listing: Listing,
    /// `None` until every shard is watched, because the consumer has to buffer all events until then.
    task: Option<AbortOnDrop>,
}

struct Follower {
    watch: Arc<Spec>,
    /// The [`Routes::layout`] that its shards are of.
    layout: u32,
    /// The [`Spec::tag_slot`] that its shards are of.
    tag_slot: Option<u16>,
    following: Following,
    succession: Succession,
    /// The shards whose first notice is to report a gap.
    gaps: BTreeSet<u16>,
    /// The shards whose first notice is to start a listing, because their parent's may lack their entries.
    unlisted: BTreeSet<u16>,
    /// By shard.
    listings: BTreeMap<u16, Reading>,
    /// By number.
    feeds: BTreeMap<u64, Feed>,
    /// For each watched shard, since when it has had no subscription.
    alone_since: Vec<Option<Instant>>,
    /// For each shard, whether the consumer knows that it has a subscription.
    begun: Vec<bool>,
    /// Every shard was watched at some moment.
    was_whole: bool,
    numbers: u64,
    /// Subscriptions and shards lost since all shards were last subscribed.
    failures: u32,
    next_try: Instant,
    last_error: Option<Error>,
    reports: mpsc::Sender<(u64, Report)>,
}

impl Follower {
    fn new(watch: Spec, reports: mpsc::Sender<(u64, Report)>) -> Self {
        let inner = Arc::clone(&watch.client);
        let routes = inner.read_routes();
        let now = Instant::now();
        let (wanted, succession) = watch.shards(&routes);
        Self {
            layout: routes.layout(),
            tag_slot: watch.tag_slot(&routes),
            following: Following::new(routes.shards(), &watch.from),
            succession,
            gaps: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            listings: BTreeMap::new(),
            feeds: BTreeMap::new(),
            alone_since: wanted.iter().map(|is_wanted| is_wanted.then_some(now)).collect(),
            begun: vec![false; wanted.len()],
            was_whole: false,
            numbers: 0,
            failures: 0,
            next_try: now,
            last_error: None,
            reports,
            watch: Arc::new(watch),
        }
    }

    /// Starts over in a cluster that was initialised again, or in another slot. Each shard that had a position reports a gap at once, because its keys may be
    /// in others by now, and so does each new one when it is watched.
    fn restart(&mut self) -> Vec<Update> {
        let followed = (0..self.begun.len() as u16).filter(|shard| self.following.at(*shard) != (0, 0));
        let former: BTreeSet<u16> = followed
            .chain(self.watch.from.positions().map(|(shard, _)| shard))
            .collect();
        let has_gap = !former.is_empty() || !self.gaps.is_empty();
        let watch = Spec {
            from: WatchToken::default(),
            ..Spec::clone(&self.watch)
        };
        *self = Self {
            numbers: self.numbers,
            was_whole: self.was_whole,
            ..Self::new(watch, self.reports.clone())
        };
        self.gaps = self.alone().filter(|_| has_gap).collect();
        let mut updates = Vec::new();
        for shard in former {
            updates.extend([Update::Lost(shard), Update::Event(WatchEvent::Compacted { shard })]);
            if self.watch.with_entries && !self.gaps.contains(&shard) {
                updates.push(Update::Event(WatchEvent::Listed { shard }));
            }
        }
        updates
    }

    /// Whether the token is of an earlier history, and names other shards than are watched. For the same ones the nodes report the gaps.
    fn has_foreign_token(&self) -> bool {
        let oldest = self
            .inner()
            .read_routes()
            .map()
            .shards
            .iter()
            .map(|shard| shard.epoch)
            .min();
        let positions = || self.watch.from.positions();
        let newest = positions().map(|(_, epoch)| epoch).max();
        newest > Some(0) && newest < oldest && !positions().map(|(shard, _)| shard).eq(self.alone())
    }

    /// Whether the token of a prefix with a tag is of another placement, so that it names no shard which has had the tag's slot.
    fn has_misplaced_token(&self) -> bool {
        let routes = self.inner().read_routes();
        let mut shards = self.watch.from.positions().map(|(shard, _)| shard).peekable();
        self.tag_slot.is_some() && shards.peek().is_some() && !shards.any(|shard| self.watch.concerns(&routes, shard))
    }

    /// Hands updates to the consumer. The time that it takes to make room does not count against `max_outage`. `false`: it has gone.
    async fn deliver(&mut self, out: &mut Outbox, updates: Vec<Update>) -> bool {
        let start = Instant::now();
        let is_delivered = updates.is_empty() || out.send(updates).await;
        for since in self.alone_since.iter_mut().flatten() {
            *since += start.elapsed();
        }
        is_delivered
    }

    fn inner(&self) -> &Arc<Inner> {
        &self.watch.client
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<(u64, Report)>, mut out: Outbox) {
        let inner = Arc::clone(self.inner());
        let mut is_foreign = self.has_foreign_token() || self.has_misplaced_token();
        loop {
            let mut moved = std::pin::pin!(inner.moved.notified());
            moved.as_mut().enable();
            if std::mem::take(&mut is_foreign) || !self.follow_splits() {
                let updates = self.restart();
                if !self.deliver(&mut out, updates).await {
                    return;
                }
                continue;
            }
            self.follow_leaders();
            let now = Instant::now();
            let is_alone = self.alone().next().is_some();
            let is_map_behind = self.succession.is_map_behind(&inner.read_routes());
            if is_map_behind {
                inner.refresh_soon(Reason::Leader, None);
            }
            if is_alone && self.next_try <= now {
                self.subscribe();
            }
            let mut updates = self.end_after_outage(now);
            if updates.is_empty() && !self.was_whole {
                self.start_if_whole(&mut updates);
            }
            if updates.is_empty() {
                tokio::select! {
                    report = inbox.recv() => {
                        // Unreachable, because this task holds a sender.
                        let Some((source, report)) = report else { return };
                        self.take(source, report, &mut updates);
                    }
                    is_open = out.flush(), if out.has_unsent() => if !is_open { return },
                    () = moved => {}
                    () = sleep(AGAIN), if is_map_behind => {}
                    () = sleep_until(self.next_try), if is_alone && self.next_try > now => {}
                    () = sleep_until(self.outage_deadline().unwrap_or(now)), if self.outage_deadline().is_some() => {}
                }
            }
            let is_over = matches!(updates.last(), Some(Update::Failed(_)));
            if !self.deliver(&mut out, updates).await || is_over {
                return;
            }
        }
    }

    /// Takes on the shards that were split off, each when its turn has come. `false`: the map is that of another cluster, or
    /// the tag has another slot.
    fn follow_splits(&mut self) -> bool {
        let inner = Arc::clone(self.inner());
        let routes = inner.read_routes();
        let known = self.begun.len() as u16;
        if routes.layout() != self.layout
            || self.watch.tag_slot(&routes) != self.tag_slot
            || routes.shards() != known
                && (routes.shards() < known || routes.placement().founding().is_none_or(|founding| founding > known))
        {
            return false;
        }
        for shard in known..routes.shards() {
            self.following.add(shard, false);
            self.alone_since.push(None);
            self.begun.push(false);
            if !self.watch.concerns(&routes, shard) {
                continue;
            }
            if self.watch.from.at(shard) == (0, 0) {
                self.succession.wait(shard, Missing::Nothing);
            } else {
                // The token is newer than the map was. Its watch has had all of the parent's changes, and some of the child's.
                self.following.resume(shard, &self.watch.from);
                self.alone_since[usize::from(shard)] = Some(Instant::now());
                self.next_try = Instant::now();
            }
        }
        for (child, missing) in self.succession.take_due(&routes) {
            let has_gap = missing == Missing::Changes;
            self.following.add(child, !has_gap);
            self.unlisted.extend((missing == Missing::Entries).then_some(child));
            self.gaps.extend((has_gap && !self.is_fresh()).then_some(child));
            self.alone_since[usize::from(child)] = Some(Instant::now());
            self.next_try = Instant::now();
        }
        true
    }

    /// Whether it has no token and has not started, so that it can miss nothing yet.
    fn is_fresh(&self) -> bool {
        !self.was_whole && self.watch.from.positions().next().is_none()
    }

    /// Notes that every shard is watched, if it is. The first time, that starts the watch and its listings.
    fn start_if_whole(&mut self, updates: &mut Vec<Update>) {
        if self.alone_since.iter().any(Option::is_some) {
            return;
        }
        // A new watch that has met a split starts with the child, instead of reporting a gap in that.
        if self.is_fresh()
            && (self.succession.is_map_behind(&self.inner().read_routes())
                || !self.follow_splits()
                || self.alone_since.iter().any(Option::is_some))
        {
            return;
        }
        self.failures = 0;
        if !std::mem::replace(&mut self.was_whole, true) {
            updates.push(Update::Started);
            // A consumer may wait for the listing of every shard. Those that a tag rules out have no entries.
            if self.tag_slot.is_some() && self.watch.with_entries && self.watch.from.positions().next().is_none() {
                let others = (0..).zip(&self.begun).filter(|(_, has_begun)| !**has_begun);
                updates.extend(others.map(|(shard, _)| Update::Event(WatchEvent::Listed { shard })));
            }
        }
        for (&shard, reading) in self.listings.iter_mut().filter(|(_, reading)| reading.task.is_none()) {
            let task = list(self.watch.clone(), shard, reading.number, self.reports.clone());
            reading.task = Some(AbortOnDrop(tokio::spawn(task)));
        }
    }

    /// Has the children of a shard that was just listed start with a listing of their own.
    fn follow_splits_of(&mut self, shard: u16) {
        self.follow_splits();
        self.succession.listed(&self.watch.client.read_routes(), shard);
    }

    /// Watched shards without a subscription.
    fn alone(&self) -> impl Iterator<Item = u16> {
        let unheard = self.following.of(0);
        unheard.filter(|shard| self.alone_since[usize::from(*shard)].is_some())
    }

    /// The deadline for every shard to have a subscription.
    fn outage_deadline(&self) -> Option<Instant> {
        let alone = self.alone_since.iter().flatten().min();
        alone.map(|&since| since + self.watch.max_outage)
    }

    /// The error that ends the watch once a shard has been without a subscription for too long.
    fn end_after_outage(&self, now: Instant) -> Vec<Update> {
        if self.outage_deadline().is_none_or(|end| now < end) {
            return Vec::new();
        }
        let after = self.watch.max_outage;
        let error = self.last_error.clone();
        vec![Update::Failed(
            error.unwrap_or_else(|| NotSent::Timeout { after }.into()),
        )]
    }

    /// Drops subscriptions with cores that no longer lead one of their shards.
    fn follow_leaders(&mut self) {
        let inner = self.inner();
        let routes = inner.read_routes();
        let is_elsewhere = |number: &u64, feed: &Feed| {
            let leaders = self.following.of(*number).filter_map(|shard| routes.leader(shard));
            // A leader that is down for this client may be up for all others. Another replica then serves the watch.
            let mut leaders = leaders.filter(|leader| !inner.health.of(leader.node).is_down());
            leaders.any(|leader| leader != feed.target)
        };
        let left: Vec<u64> = self
            .feeds
            .iter()
            .filter(|(number, feed)| is_elsewhere(number, feed))
            .map(|(number, _)| *number)
            .collect();
        drop(routes);
        for number in left {
            // The new leaders are known, so no backoff is needed.
            self.next_try = Instant::now();
            self.drop_feed(number);
        }
    }

    fn drop_feed(&mut self, number: u64) -> Vec<u16> {
        self.feeds.remove(&number);
        let lost = self.following.lose(number);
        for &shard in &lost {
            self.alone_since[usize::from(shard)].get_or_insert_with(Instant::now);
        }
        lost
    }

    /// Subscribes to every unsubscribed shard at its leader or another replica, with one subscription per core.
    fn subscribe(&mut self) {
        let inner = Arc::clone(self.inner());
        let mut wanted: BTreeMap<(u64, u16), (Target, Vec<u16>)> = BTreeMap::new();
        {
            let routes = inner.read_routes();
            for shard in self.alone() {
                let first = routes.target(shard, self.failures);
                let other = first
                    .filter(|first| inner.health.of(first.node).is_down())
                    .and_then(|_| inner.replica(&routes, shard, 0, None).ok());
                if let Some(target) = other.or(first) {
                    let place = wanted.entry((target.node, target.core)).or_insert((target, Vec::new()));
                    place.1.push(shard);
                }
            }
        }
        for (target, mut shards) in wanted.into_values() {
            // Merge with the core's existing subscription, so that it needs one request.
            let same: Vec<u64> = self
                .feeds
                .iter()
                .filter(|(_, feed)| feed.target == target)
                .map(|(number, _)| *number)
                .collect();
            for number in same {
                shards.extend(self.drop_feed(number));
            }
            shards.sort_unstable();
            self.numbers += 1;
            let number = self.numbers;
            let places: Vec<_> = shards
                .iter()
                .map(|&shard| self.following.follow(shard, number))
                .collect();
            let task = feed(Arc::clone(&self.watch), target, places, number, self.reports.clone());
            let task = AbortOnDrop(tokio::spawn(task));
            self.feeds.insert(number, Feed { target, _task: task });
        }
        // For shards without a known target.
        self.next_try = Instant::now() + inner.settings.retry.initial_backoff;
    }

    fn take(&mut self, source: u64, report: Report, updates: &mut Vec<Update>) {
        match report {
            Report::Reply(frame) => {
                if let Err(error) = self.reply(source, &frame, updates) {
                    self.ended(source, error, updates);
                }
            }
            Report::Ended(error) => self.ended(source, error, updates),
            Report::Listed(shard, entries, is_last) => self.listed(source, shard, entries, is_last, updates),
            Report::NotListed(error) => updates.push(Update::Failed(error)),
        }
    }

    fn ended(&mut self, source: u64, error: Error, updates: &mut Vec<Update>) {
        if !self.feeds.contains_key(&source) {
            return;
        }
        for shard in self.drop_feed(source) {
            if std::mem::take(&mut self.begun[usize::from(shard)]) {
                updates.push(Update::Lost(shard));
            }
        }
        if self.tag_slot.is_some() && is_misrouted(&error) {
            self.inner().refresh_soon(Reason::Leader, None);
        } else if matches!(error, Error::Rejected(_)) {
            return updates.push(Update::Failed(error));
        }
        tracing::debug!(%error, "resuming a watch on another node");
        let inner = self.inner();
        let wait = jittered(backoff(&inner.settings.retry, self.failures), inner.random());
        self.next_try = Instant::now() + wait;
        self.failures = self.failures.saturating_add(1);
        self.last_error = Some(error);
    }

    fn reply(&mut self, source: u64, frame: &Frame, updates: &mut Vec<Update>) -> Result<(), Error> {
        let Some(peer) = self.feeds.get(&source).map(|feed| feed.target) else {
            return Ok(());
        };
        let malformed = |error: generation_proto::reply::ReplyError| {
            protocol_error(&peer.addr.to_string(), false, &error.to_string())
        };
        let reply = Reply::decode(frame).map_err(malformed)?;
        if Status::class_of_code(reply.meta.status) != Class::Ok {
            let peer = peer.addr.to_string();
            let routes = self.inner().read_routes();
            let is_outside = routes.epoch() == 0 || routes.layout() != self.layout;
            let is_of_other_map =
                reply.meta.map_epoch != routes.epoch() || routes.is_outdated() || routes.layout() != self.layout;
            drop(routes);
            // A node that was wiped may have other shards, or none yet.
            if (self.was_whole || is_outside)
                && is_of_other_map
                && reply.meta.status() != Some(Status::PermissionDenied)
            {
                self.inner().refresh_soon(Reason::Leader, None);
                let code = reply.meta.status;
                let message = reply.options.message.unwrap_or_default().to_owned();
                return Err(NotSent::Other { peer, code, message }.into());
            }
            return Err(Refusal {
                status: reply.meta.status,
                shard: 0,
                version: 0,
                peer: &peer,
                message: reply.options.message.unwrap_or_default(),
                retry_after: None,
                age: None,
                is_write: false,
                timeout: self.watch.max_outage,
            }
            .error());
        }
        for notice in Notice::decode_all(reply.body) {
            self.notice(source, &notice.map_err(malformed)?, updates);
        }
        Ok(())
    }

    fn notice(&mut self, source: u64, notice: &Notice<'_>, updates: &mut Vec<Update>) {
        let shard = notice.shard;
        let was_known = self.following.at(shard) != (0, 0);
        let heard = self.following.hear(source, notice);
        match heard {
            Heard::Stale => return,
            Heard::Gone => {
                self.alone_since[usize::from(shard)].get_or_insert_with(Instant::now);
                if std::mem::take(&mut self.begun[usize::from(shard)]) {
                    updates.push(Update::Lost(shard));
                }
                let inner = self.watch.client.clone();
                if let Some(feed) = self.feeds.get(&source) {
                    inner.write_routes().suspect(shard, feed.target.node);
                }
                inner.refresh_soon(Reason::Leader, None);
                self.next_try =
                    Instant::now() + jittered(backoff(&inner.settings.retry, self.failures), inner.random());
                self.failures = self.failures.saturating_add(1);
                self.last_error = Some(NotSent::NoLeader { shard }.into());
                return;
            }
            Heard::Changed | Heard::Quiet | Heard::Compacted => {}
        }
        self.alone_since[usize::from(shard)] = None;
        if self.was_whole {
            self.start_if_whole(updates);
        }
        if !std::mem::replace(&mut self.begun[usize::from(shard)], true) {
            updates.push(Update::Begun(shard));
        }
        let is_new = self.unlisted.remove(&shard) || !was_known && self.watch.with_entries;
        if self.gaps.remove(&shard) || heard == Heard::Compacted {
            updates.push(Update::Event(WatchEvent::Compacted { shard }));
        }
        if is_new || heard == Heard::Compacted && self.watch.with_entries {
            self.list(shard, notice.version);
        }
        if heard != Heard::Changed && notice.expires_at_ms != 0 {
            let missing = if !was_known || heard == Heard::Compacted {
                Missing::Changes
            } else if self.listings.contains_key(&shard) {
                Missing::Entries
            } else {
                Missing::Nothing
            };
            let is_narrower = self.succession.mark(shard, notice.expires_at_ms as u16, missing);
            updates.extend(is_narrower.then_some(Update::Narrowed(shard)));
        }
        if let Some(kind) = change_kind(notice.kind) {
            let (key, value) = keep_both(notice.key, notice.value);
            let reading = self.listings.get_mut(&shard);
            if reading.is_none_or(|reading| reading.listing.change(&key, notice.version)) {
                updates.push(Update::Event(WatchEvent::Change(Change {
                    kind,
                    key,
                    value,
                    version: notice.version,
                    expires_at_ms: Some(notice.expires_at_ms).filter(|&at| at != 0),
                    shard,
                })));
            }
        }
        self.locate(shard, updates);
    }

    /// Reports a shard's position, unless it is still being listed.
    fn locate(&mut self, shard: u16, updates: &mut Vec<Update>) {
        let (epoch, version) = self.following.at(shard);
        if let Some(reading) = self.listings.get(&shard) {
            // A watch that resumed from here would not learn of a gap in a child.
            if !reading.listing.is_over(version) || !self.gaps.is_empty() {
                return;
            }
            self.listings.remove(&shard);
        }
        updates.push(Update::At { shard, epoch, version });
    }

    /// Starts or restarts the listing of a shard.
    fn list(&mut self, shard: u16, from: u64) {
        self.numbers += 1;
        let number = self.numbers;
        let task = self.was_whole.then(|| {
            let task = list(self.watch.clone(), shard, number, self.reports.clone());
            AbortOnDrop(tokio::spawn(task))
        });
        let reading = Reading {
            number,
            listing: Listing::new(from),
            task,
        };
        self.listings.insert(shard, reading);
    }

    fn listed(&mut self, number: u64, shard: u16, entries: Vec<Change>, is_last: bool, updates: &mut Vec<Update>) {
        let reading = self.listings.get_mut(&shard);
        let Some(Reading { listing, .. }) = reading.filter(|reading| reading.number == number) else {
            return;
        };
        // A page may be older than the changes that a child has delivered. The child lists its keys itself.
        let end = self.succession.end_of(shard);
        let placement = *self.watch.client.read_routes().placement();
        let is_own = |entry: &Change| end.is_none_or(|end| placement.slot_of(self.watch.database, &entry.key) < end);
        for entry in entries.into_iter().filter(is_own) {
            if listing.entry(&entry.key, entry.version) {
                updates.push(Update::Event(WatchEvent::Change(entry)));
            }
        }
        if is_last {
            listing.finish();
            updates.push(Update::Event(WatchEvent::Listed { shard }));
            // The listing has waited for a map that shows what it lacks.
            self.follow_splits_of(shard);
            self.locate(shard, updates);
        }
    }
}

const fn change_kind(kind: NoticeKind) -> Option<ChangeKind> {
    match kind {
        NoticeKind::Put => Some(ChangeKind::Put),
        NoticeKind::Delete => Some(ChangeKind::Delete),
        NoticeKind::Evict => Some(ChangeKind::Evict),
        NoticeKind::Expire => Some(ChangeKind::Expire),
        NoticeKind::Mark | NoticeKind::Compacted | NoticeKind::Gone => None,
    }
}

/// Subscribes with one core and relays its replies until the subscription ends.
async fn feed(watch: Arc<Spec>, target: Target, places: Vec<Place>, number: u64, reports: mpsc::Sender<(u64, Report)>) {
    let inner = &watch.client;
    // Boxed, because a client may have tens of thousands of these tasks.
    let error = match Box::pin(subscribe(&watch, target, places)).await {
        Ok((connection, mut subscription)) => loop {
            match subscription.next().await {
                Ok(frame) => {
                    if reports.send((number, Report::Reply(frame))).await.is_err() {
                        return;
                    }
                }
                Err(loss) => {
                    // Otherwise the watch would return to it as soon as the map names it again.
                    if matches!(loss, Loss::TimedOut { .. }) && !connection.health.has_answered_within(PING_INTERVAL) {
                        connection.health.trip(target.addr, PING_INTERVAL, inner.random());
                    }
                    inner.unreachable(target);
                    break lost(loss, &connection.peer.addr, false, PING_INTERVAL);
                }
            }
        },
        Err(error) => error,
    };
    // This fails only if the watch has ended.
    let _ = reports.send((number, Report::Ended(error))).await;
}

async fn subscribe(watch: &Spec, target: Target, places: Vec<Place>) -> Result<(Arc<Connection>, Subscription), Error> {
    let inner = &watch.client;
    let key = Key::of(target);
    let wait = inner.settings.connect_timeout;
    let peer = || target.addr.to_string();
    let deadline = Instant::now() + wait;
    let connected = match inner.connections.open_at(key) {
        Some(connection) => Some(Ok(connection)),
        None => {
            inner
                .unless_bypassed(target, true, inner.connections.get(key, deadline))
                .await
        }
    };
    let connection = connected
        .unwrap_or_else(|| {
            Err(ConnectError::NoAnswer {
                peer: peer(),
                after: BYPASS_AFTER,
            }
            .into())
        })
        .inspect_err(|_| inner.unreachable(target))?;
    inner.ensure_background();
    let mut buffer = BytesMut::new();
    let operation = Operation::Watch(watch::Watch {
        prefix: &watch.prefix,
        is_key: watch.is_key,
        values: watch.values,
        places: PlaceList::build(places, &mut buffer),
    });
    let request = Request {
        id: 0,
        options: in_database(watch.database),
        operation,
    };
    let subscription = if watch.stream == StreamKind::Dedicated {
        let subscribed = Subscription::dedicated(Arc::clone(&connection), &request, deadline).await;
        subscribed.map_err(|loss| lost(loss, &peer(), false, wait))?
    } else {
        Subscription::shared(Arc::clone(&connection), &request)
    };
    Ok((connection, subscription))
}

/// Lists the current entries of a shard.
async fn list(watch: Arc<Spec>, shard: u16, number: u64, reports: mpsc::Sender<(u64, Report)>) {
    let mut until = Instant::now() + watch.max_outage;
    let report = |report| reports.send((number, report));
    let change = |key, value, version, expires_at_ms| Change {
        kind: ChangeKind::Put,
        key,
        value,
        version,
        expires_at_ms,
        shard,
    };
    if watch.is_key {
        let key = Bytes::from(watch.prefix.clone());
        if watch.client.route(watch.database, &key).shard != shard {
            let _ = report(Report::Listed(shard, Vec::new(), true)).await;
            return;
        }
        let read = watch
            .client
            .get_latest((watch.database, &key), Some(watch.max_outage))
            .await;
        let listed = match read {
            // A child has answered. It lists the key itself once the map shows it, in order with its changes.
            Ok(read) if read.meta.shard > shard => {
                while watch.client.route(watch.database, &key).shard == shard {
                    if Instant::now() >= until {
                        let after = watch.max_outage;
                        let _ = report(Report::NotListed(NotSent::Timeout { after }.into())).await;
                        return;
                    }
                    watch.client.refresh_soon(Reason::Leader, None);
                    sleep(AGAIN).await;
                }
                Report::Listed(shard, Vec::new(), true)
            }
            Ok(read) => {
                let entry = read.entry.map(|entry| {
                    let value = if watch.values { entry.value } else { Bytes::new() };
                    change(key.clone(), value, entry.version, entry.expires_at_ms)
                });
                Report::Listed(shard, entry.into_iter().collect(), true)
            }
            // To a watcher, a key with a collection is absent.
            Err(Error::Rejected(Rejected::WrongType)) => Report::Listed(shard, Vec::new(), true),
            Err(error) => Report::NotListed(error),
        };
        let _ = report(listed).await;
        return;
    }
    let scan = if watch.values {
        Scan::entries(Arc::clone(&watch.client))
    } else {
        Scan::keys(Arc::clone(&watch.client))
    };
    let scan = scan
        .database(watch.database)
        .prefix(&watch.prefix)
        .shard(shard)
        .page_size(PAGE_ENTRIES)
        .linearizable();
    let mut cursor = scan.first();
    loop {
        let page = match scan.listing(cursor).await {
            Ok(page) => page,
            // A page has the normal request timeout, and the shard may be without a leader for longer.
            Err(Error::NotSent(_)) if Instant::now() < until => {
                sleep(AGAIN).await;
                continue;
            }
            Err(error) => {
                let _ = report(Report::NotListed(error)).await;
                return;
            }
        };
        let entries = page
            .strings
            .into_iter()
            .map(|entry| change(entry.key, entry.value, entry.version, entry.expires_at_ms));
        let sent = report(Report::Listed(shard, entries.collect(), page.next.is_none())).await;
        // The watch itself reports a later history, and starts another listing.
        match page.next {
            Some(next) if sent.is_ok() => (cursor, until) = (next.in_any_history(), Instant::now() + watch.max_outage),
            _ => return,
        }
    }
}
