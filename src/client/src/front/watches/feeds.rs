//! The task behind a watch: it feeds a [`Sequencer`] with the notices and the listings of all shards.
//!
//! It keeps one subscription with each core that leads shards, and moves them when leaders change. Any replica serves a shard without a
//! leader.
//!
//! # Invariants
//! - No events accumulate here: a slow consumer exerts back pressure on the nodes, which then drop what they cannot send.
//! - A shard without a subscription for [`Watch::patience`](crate::Watch::patience) ends the stream with the reason.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use generation_proto::limits::MAX_KEY_LEN;
use generation_proto::slot::has_tag;
use generation_proto::{Class, Frame, Notice, Operation, Place, PlaceList, Reply, Request, Status, watch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::outbox::Outbox;
use super::subscriptions::{PING_INTERVAL, Subscription};
use crate::core::error::{ConnectError, Error, NotSent, Refusal, Rejected};
use crate::core::events::{Change, ChangeKind, Update};
use crate::core::refresh::Reason;
use crate::core::retry::{backoff, jittered};
use crate::core::routing::Target;
use crate::core::sequencer::{ListedPage, Scope, Sequencer, Settled};
use crate::core::watch::{Heard, WatchToken};
use crate::front::connections::answer::{lost, protocol_error};
use crate::front::connections::connection::Connection;
use crate::front::connections::manager::Key;
use crate::front::requests::options::in_database;
use crate::front::routing::detours::BYPASS_AFTER;
use crate::front::routing::placement::is_misrouted;
use crate::front::runtime::lifetime::AbortOnDrop;
use crate::front::scan::Scan;
use crate::front::state::{FOREVER, Inner};
use crate::front::transport::streams::Loss;

/// Default for how long a shard may be without a subscription.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the channels to the task and from it, in replies or pages.
const BATCHES: usize = 1;
/// Retry delay for a page of a listing.
const AGAIN: Duration = Duration::from_millis(100);
/// Entries per page of a listing.
const PAGE_ENTRIES: u32 = 1000;
/// The time between two [`Update::Current`].
const CURRENT_INTERVAL: Duration = Duration::from_millis(500);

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
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub(crate) struct Spec {
    pub(crate) client: Arc<Inner>,
    pub(super) stream: StreamKind,
    pub(crate) database: u8,
    pub(crate) prefix: Vec<u8>,
    pub(super) is_key: bool,
    pub(crate) values: bool,
    pub(super) with_entries: bool,
    /// Whether the consumer gets [`Update::Current`].
    pub(super) reports_currency: bool,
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
            reports_currency: false,
            from: WatchToken::default(),
            max_outage: DEFAULT_TIMEOUT,
        }
    }

    /// The watch of a live map, which waits through any outage.
    pub(crate) fn of_live_map(client: Arc<Inner>, database: u8, prefix: &[u8]) -> Self {
        Self {
            database,
            with_entries: true,
            reports_currency: true,
            max_outage: FOREVER,
            ..Self::new(client, prefix, false)
        }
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
        while (self.is_key || has_tag(&self.prefix)) && is_ahead() && Instant::now() < deadline {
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
            if self.prefix.len() > MAX_KEY_LEN {
                let error = Rejected::InvalidArgument("the prefix exceeds the maximum key length".to_owned());
                Outbox::new(sender).send(vec![Update::Failed(error.into())]).await;
                return;
            }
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
    Listed(ListedPage),
    NotListed(Error),
}

/// A subscription with one core.
struct Feed {
    target: Target,
    _task: AbortOnDrop,
}

struct Follower {
    watch: Arc<Spec>,
    sequencer: Sequencer,
    /// By shard: the number of its listing, and the task that reads it.
    listings: BTreeMap<u16, (u64, AbortOnDrop)>,
    /// By number.
    feeds: BTreeMap<u64, Feed>,
    numbers: u64,
    /// Subscriptions and shards lost since all shards were last subscribed.
    failures: u32,
    next_try: Instant,
    /// When the next [`Update::Current`] is due, if the consumer wants any.
    next_current: Option<Instant>,
    last_error: Option<Error>,
    reports: mpsc::Sender<(u64, Report)>,
}

impl Follower {
    fn new(watch: Spec, reports: mpsc::Sender<(u64, Report)>) -> Self {
        let scope = Scope {
            database: watch.database,
            prefix: watch.prefix.clone(),
            is_key: watch.is_key,
            with_entries: watch.with_entries,
            from: watch.from.clone(),
        };
        let sequencer = Sequencer::new(scope, &watch.client.read_routes(), watch.client.now());
        let now = Instant::now();
        Self {
            sequencer,
            listings: BTreeMap::new(),
            feeds: BTreeMap::new(),
            numbers: 0,
            failures: 0,
            next_try: now,
            next_current: watch.reports_currency.then_some(now),
            last_error: None,
            reports,
            watch: Arc::new(watch),
        }
    }

    /// Hands updates to the consumer. The time that it takes to make room does not count against `max_outage`. `false`: it has gone.
    async fn deliver(&mut self, out: &mut Outbox, updates: Vec<Update>) -> bool {
        let start = Instant::now();
        let is_delivered = updates.is_empty() || out.send(updates).await;
        self.sequencer.excuse(start.elapsed());
        is_delivered
    }

    fn inner(&self) -> &Arc<Inner> {
        &self.watch.client
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<(u64, Report)>, mut out: Outbox) {
        let inner = Arc::clone(self.inner());
        loop {
            let mut moved = std::pin::pin!(inner.moved.notified());
            moved.as_mut().enable();
            let mut updates = Vec::new();
            self.settle(&mut updates);
            self.follow_leaders();
            let now = Instant::now();
            let is_alone = self.sequencer.alone().next().is_some();
            let is_map_behind = self.sequencer.is_map_behind(&inner.read_routes());
            if is_map_behind {
                inner.refresh_soon(Reason::Leader, None);
            }
            if is_alone && self.next_try <= now {
                self.subscribe();
            }
            updates.extend(self.current(now));
            let patience = self.patience_left();
            if patience == Some(Duration::ZERO) {
                let after = self.watch.max_outage;
                let error = self.last_error.take();
                updates.push(Update::Failed(
                    error.unwrap_or_else(|| NotSent::Timeout { after }.into()),
                ));
            }
            if updates.is_empty() {
                let next_try = Some(self.next_try).filter(|at| is_alone && *at > now);
                let next_current = self.next_current.filter(|at| *at > now);
                let next_map = is_map_behind.then(|| now + AGAIN);
                let timers = [next_try, next_current, next_map, patience.map(|left| now + left)];
                let wake_at = timers.into_iter().flatten().min();
                tokio::select! {
                    report = inbox.recv() => {
                        // Unreachable, because this task holds a sender.
                        let Some((source, report)) = report else { return };
                        self.take(source, report, &mut updates);
                    }
                    is_open = out.flush(), if out.has_unsent() => if !is_open { return },
                    () = moved => {}
                    () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
                }
            }
            let is_over = matches!(updates.last(), Some(Update::Failed(_)));
            if !self.deliver(&mut out, updates).await || is_over {
                return;
            }
        }
    }

    /// Shows the map to the sequencer, and starts the listings that it wants.
    fn settle(&mut self, updates: &mut Vec<Update>) {
        let inner = &self.watch.client;
        let settled = self.sequencer.settle(&inner.read_routes(), inner.now(), updates);
        if settled != Settled::Same {
            self.next_try = Instant::now();
        }
        if settled == Settled::Restarted {
            self.feeds.clear();
            self.listings.clear();
            self.last_error = None;
        }
        if settled == Settled::Restarted || self.failures > 0 && self.sequencer.is_whole() {
            self.failures = 0;
        }
        for (shard, number) in self.sequencer.take_listings() {
            let task = list(Arc::clone(&self.watch), shard, number, self.reports.clone());
            self.listings.insert(shard, (number, AbortOnDrop(tokio::spawn(task))));
        }
    }

    /// The next [`Update::Current`], if it is due and the watch is complete.
    fn current(&mut self, now: Instant) -> Option<Update> {
        self.next_current.filter(|at| *at <= now)?;
        let inner = self.inner();
        let answered_at = |source| {
            let feed = self.feeds.get(&source);
            feed.map_or(Duration::ZERO, |feed| inner.health.of(feed.target.node).answered_at())
        };
        let at = self.sequencer.current_at(&inner.read_routes(), answered_at)?;
        self.next_current = Some(now + CURRENT_INTERVAL);
        Some(Update::Current(at))
    }

    /// The time that is left for every shard to get a subscription, if one has none.
    fn patience_left(&self) -> Option<Duration> {
        let deadline = self.sequencer.alone_since()? + self.watch.max_outage;
        Some(deadline.saturating_sub(self.inner().now()))
    }

    /// Drops subscriptions with cores that no longer lead one of their shards.
    fn follow_leaders(&mut self) {
        let inner = self.inner();
        let routes = inner.read_routes();
        let is_elsewhere = |number: &u64, feed: &Feed| {
            let leaders = self
                .sequencer
                .shards_of(*number)
                .filter_map(|shard| routes.leader(shard));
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
        self.sequencer.leave(number, self.watch.client.now())
    }

    /// Subscribes to every unsubscribed shard at its leader or another replica, with one subscription per core.
    fn subscribe(&mut self) {
        let inner = Arc::clone(self.inner());
        let mut wanted: BTreeMap<(u64, u16), (Target, Vec<u16>)> = BTreeMap::new();
        {
            let routes = inner.read_routes();
            for shard in self.sequencer.alone() {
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
                .map(|&shard| self.sequencer.follow(shard, number))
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
            Report::Listed(page) => {
                let is_current = |(number, _): &(u64, _)| *number == page.number;
                if page.is_last && self.listings.get(&page.shard).is_some_and(is_current) {
                    self.listings.remove(&page.shard);
                }
                self.sequencer.page(page, &self.watch.client.placement(), updates);
            }
            Report::NotListed(error) => updates.push(Update::Failed(error)),
        }
    }

    fn ended(&mut self, source: u64, error: Error, updates: &mut Vec<Update>) {
        if self.feeds.remove(&source).is_none() {
            return;
        }
        self.sequencer.lose(source, self.watch.client.now(), updates);
        if self.sequencer.follows_tag() && is_misrouted(&error) {
            self.inner().refresh_soon(Reason::Leader, None);
        } else if matches!(error, Error::Rejected(_)) {
            return updates.push(Update::Failed(error));
        }
        tracing::debug!(%error, "resuming a watch on another node");
        self.back_off(error);
    }

    /// Delays the next subscription after a failure.
    fn back_off(&mut self, error: Error) {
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
            let is_outside = routes.epoch() == 0 || routes.layout() != self.sequencer.layout();
            let is_of_other_map = reply.meta.map_epoch != routes.epoch()
                || routes.is_outdated()
                || routes.layout() != self.sequencer.layout();
            drop(routes);
            // A node that was wiped may have other shards, or none yet.
            if (self.sequencer.has_started() || is_outside)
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
        let now = self.inner().now();
        for notice in Notice::decode_all(reply.body) {
            let notice = notice.map_err(malformed)?;
            if self.sequencer.notice(source, &notice, now, updates) == Heard::Gone {
                let shard = notice.shard;
                self.inner().write_routes().suspect(shard, peer.node);
                self.inner().refresh_soon(Reason::Leader, None);
                self.back_off(NotSent::NoLeader { shard }.into());
            }
        }
        Ok(())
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
    let listed = |entries, is_last| {
        Report::Listed(ListedPage {
            shard,
            number,
            entries,
            is_last,
        })
    };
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
            let _ = report(listed(Vec::new(), true)).await;
            return;
        }
        let read = watch
            .client
            .get_latest((watch.database, &key), Some(watch.max_outage))
            .await;
        let outcome = match read {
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
                listed(Vec::new(), true)
            }
            Ok(read) => {
                let entry = read.entry.map(|entry| {
                    let value = if watch.values { entry.value } else { Bytes::new() };
                    change(key.clone(), value, entry.version, entry.expires_at_ms)
                });
                listed(entry.into_iter().collect(), true)
            }
            // To a watcher, a key with a collection is absent.
            Err(Error::Rejected(Rejected::WrongType)) => listed(Vec::new(), true),
            Err(error) => Report::NotListed(error),
        };
        let _ = report(outcome).await;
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
        let sent = report(listed(entries.collect(), page.next.is_none())).await;
        // The watch itself reports a later history, and starts another listing.
        match page.next {
            Some(next) if sent.is_ok() => (cursor, until) = (next.in_any_history(), Instant::now() + watch.max_outage),
            _ => return,
        }
    }
}
