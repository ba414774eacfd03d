//! Watching keys: what happens to entries, of all shards, as one stream.
//!
//! One task keeps a subscription with each core that leads shards and moves them as leaders move; where nobody leads, any replica tells. What a
//! shard is known up to, and who is heard of it, is the core's ([`crate::core::watch`]).
//!
//! # What holds
//! - Of each key every change is told, in the order of versions, each once, whatever node tells it; or [`WatchEvent::Compacted`] says that
//!   some of its shard are missing.
//! - Nothing gathers here: whoever does not take events has the nodes wait, which then forget what they cannot tell.
//! - A shard of which nobody can be heard for [`Watch::patience`] ends the stream with the reason.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use generation_proto::{
    Class, Frame, Notice, NoticeKind, Operation, PlaceList, Reply, Request, RequestOptions, Status, watch,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::client::Client;
use super::dispatch::{FOREVER, Inner, lost, protocol_error};
use super::pool::Key;
use super::scan::keep_both;
use crate::core::error::{Error, NotSent, Refusal, Rejected};
use crate::core::refresh::Reason;
use crate::core::retry::{backoff, jittered};
use crate::core::routing::Target;
use crate::core::watch::{Following, Heard, Listing, WatchToken};

/// How long a shard may be without anybody who tells of it, unless set otherwise.
const PATIENCE: Duration = Duration::from_secs(30);
/// Silence after which a node that tells of shards is asked for a sign of life, and how long it may take to give one.
const QUIET: Duration = Duration::from_secs(1);
/// Batches of events that wait to be taken.
const BATCHES: usize = 4;
/// Events that may come before every shard is watched.
const EARLY: usize = 100_000;
/// Between two attempts at a page of a listing.
const AGAIN: Duration = Duration::from_millis(100);
/// Entries of a page of a listing.
const PAGE_ENTRIES: u32 = 1000;

/// How an entry has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// It was written, or its time to live has changed.
    Put,
    /// It was removed by a request.
    Delete,
    /// It was removed to make room.
    Evict,
    /// It was removed because its time was over.
    Expire,
}

impl ChangeKind {
    /// Its name, as the command line spells it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Evict => "evict",
            Self::Expire => "expire",
        }
    }
}

/// A change of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// What has happened.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// The value it has now; empty when it is gone, or where values are not wanted.
    pub value: Bytes,
    /// The version of the change; of a key each is higher than the one before.
    pub version: u64,
    /// When the entry expires, in milliseconds since the Unix epoch by the cluster's clock; `None`: never, or it is gone.
    pub expires_at_ms: Option<u64>,
    /// The shard it is in.
    pub shard: u16,
}

/// What a watch tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// An entry has changed, or is listed.
    Change(Change),
    /// Changes of this shard are missing: what was known of its keys may be wrong. What is later is told. With [`Watch::with_entries`] its
    /// entries are listed again.
    Compacted {
        /// The shard.
        shard: u16,
    },
    /// Everything that there is in this shard has been told since it was last [`WatchEvent::Compacted`], or since the beginning.
    Listed {
        /// The shard.
        shard: u16,
    },
}

/// What goes to whoever watches.
#[derive(Debug)]
pub(super) enum Told {
    Event(WatchEvent),
    /// Everything of the shard up to this version was told.
    At {
        shard: u16,
        epoch: u32,
        version: u64,
    },
    /// Somebody tells of the shard by now.
    Begun(u16),
    /// Nobody does at present.
    Lost(u16),
    Failed(Error),
}

/// A watch of keys; see [`Client::watch`].
#[must_use = "nothing is watched before it is started"]
#[derive(Debug, Clone)]
pub struct Watch {
    client: Client,
    prefix: Vec<u8>,
    is_key: bool,
    values: bool,
    with_entries: bool,
    from: WatchToken,
    patience: Duration,
}

impl Watch {
    pub(super) fn new(client: Client, prefix: &[u8], is_key: bool) -> Self {
        Self {
            client,
            prefix: prefix.to_vec(),
            is_key,
            values: true,
            with_entries: false,
            from: WatchToken::default(),
            patience: PATIENCE,
        }
    }

    /// Without values: only which keys have changed, and how.
    pub const fn keys_only(mut self) -> Self {
        self.values = false;
        self
    }

    /// Begins with what there is, as [`ChangeKind::Put`], and lists a shard again when changes of it are missing.
    pub const fn with_entries(mut self) -> Self {
        self.with_entries = true;
        self
    }

    /// Goes on where an earlier watch of the same keys stopped ([`WatchStream::token`]).
    pub fn resume(mut self, token: WatchToken) -> Self {
        self.from = token;
        self
    }

    /// How long a shard may be without anybody who tells of it before that is an error; 30 s unless set.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = patience.min(FOREVER);
        self
    }

    /// Begins to watch. When this is done every shard is watched: whatever is written afterwards is told.
    pub async fn start(self) -> Result<WatchStream, Error> {
        if self.prefix.len() > generation_proto::limits::MAX_KEY_LEN {
            return Err(Rejected::InvalidArgument("the prefix exceeds the maximum key length".to_owned()).into());
        }
        if self.is_key && self.prefix.is_empty() {
            return Err(Rejected::EmptyKey.into());
        }
        let (patience, token) = (self.patience, self.from.clone());
        let mut unheard = self.shards();
        let mut left = unheard.iter().filter(|is_watched| **is_watched).count();
        let mut stream = WatchStream {
            receiver: self.follow(),
            told: VecDeque::new(),
            token,
            is_over: false,
        };
        let deadline = Instant::now() + patience;
        while left > 0 {
            let batch = match timeout_at(deadline, stream.receiver.recv()).await {
                Ok(Some(batch)) if stream.told.len() < EARLY => batch,
                _ => return Err(NotSent::Timeout { after: patience }.into()),
            };
            for told in batch {
                match told {
                    Told::Begun(shard) => {
                        left -= usize::from(std::mem::take(&mut unheard[usize::from(shard)]));
                    }
                    Told::Failed(error) => return Err(error),
                    told => stream.told.push_back(told),
                }
            }
        }
        Ok(stream)
    }

    /// By shard: whether keys that are watched may be in it.
    fn shards(&self) -> Vec<bool> {
        let routes = self.client.inner.read_routes();
        let only = self.is_key.then(|| routes.shard_of(&self.prefix));
        (0..routes.shards())
            .map(|shard| only.is_none_or(|only| only == shard))
            .collect()
    }

    /// Has a task of its own tell what happens.
    pub(super) fn follow(self) -> Receiver {
        let (sender, receiver) = mpsc::channel(BATCHES);
        let (reports, inbox) = mpsc::channel(BATCHES);
        let wanted = self.shards();
        let now = Instant::now();
        let follower = Follower {
            following: Following::new(wanted.len() as u16, &self.from),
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
            watch: self,
        };
        Receiver {
            _task: AbortOnDrop(tokio::spawn(follower.run(inbox, sender))),
            receiver,
        }
    }
}

/// Where events arrive. The task that sends them ends with it.
pub(super) struct Receiver {
    receiver: mpsc::Receiver<Vec<Told>>,
    _task: AbortOnDrop,
}

impl Receiver {
    pub(super) async fn recv(&mut self) -> Option<Vec<Told>> {
        self.receiver.recv().await
    }
}

/// A task that ends with this.
pub(super) struct AbortOnDrop(JoinHandle<()>);

impl AbortOnDrop {
    pub(super) const fn new(task: JoinHandle<()>) -> Self {
        Self(task)
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What happens to the keys that are watched.
///
/// It ends after an error; [`Watch::resume`] with [`WatchStream::token`] goes on where it was.
pub struct WatchStream {
    receiver: Receiver,
    told: VecDeque<Told>,
    token: WatchToken,
    is_over: bool,
}

impl WatchStream {
    /// Where a watch has to go on to tell what comes after what was taken from this one. A shard that is being listed begins anew.
    pub const fn token(&self) -> &WatchToken {
        &self.token
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            while let Some(told) = this.told.pop_front() {
                match told {
                    Told::Event(event) => {
                        // Where they are says what follows.
                        while let Some(&Told::At { shard, epoch, version }) = this.told.front() {
                            this.token.advance(shard, epoch, version);
                            this.told.pop_front();
                        }
                        return Poll::Ready(Some(Ok(event)));
                    }
                    Told::At { shard, epoch, version } => this.token.advance(shard, epoch, version),
                    Told::Begun(_) | Told::Lost(_) => {}
                    Told::Failed(error) => {
                        this.is_over = true;
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
            if this.is_over {
                return Poll::Ready(None);
            }
            match this.receiver.receiver.poll_recv(cx) {
                Poll::Ready(Some(batch)) => this.told.extend(batch),
                Poll::Ready(None) => this.is_over = true,
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream")
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

/// What a feed or a listing has to say.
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
    /// Whose pages count: those of a listing that was given up may still arrive.
    number: u64,
    listing: Listing,
    /// `None` until every shard is watched: who waits for that has to keep what is told meanwhile.
    task: Option<AbortOnDrop>,
}

struct Follower {
    watch: Watch,
    following: Following,
    /// By shard.
    listings: BTreeMap<u16, Reading>,
    /// By number.
    feeds: BTreeMap<u64, Feed>,
    /// By shard: since when nobody tells of it, though it is watched.
    alone_since: Vec<Option<Instant>>,
    /// By shard: whether whoever watches knows that somebody does.
    begun: Vec<bool>,
    /// Every shard was watched at some moment.
    was_whole: bool,
    numbers: u64,
    /// Subscriptions that have ended, and shards that were given up, since all were told of.
    failures: u32,
    next_try: Instant,
    last_error: Option<Error>,
    reports: mpsc::Sender<(u64, Report)>,
}

impl Follower {
    fn inner(&self) -> &Arc<Inner> {
        &self.watch.client.inner
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<(u64, Report)>, out: mpsc::Sender<Vec<Told>>) {
        let inner = Arc::clone(self.inner());
        loop {
            let mut moved = std::pin::pin!(inner.moved.notified());
            moved.as_mut().enable();
            self.follow_leaders();
            let now = Instant::now();
            let is_alone = self.alone().next().is_some();
            if is_alone && self.next_try <= now {
                self.subscribe();
            }
            let mut told = self.lost_patience(now);
            if told.is_empty() {
                tokio::select! {
                    report = inbox.recv() => {
                        // This side keeps a sender.
                        let Some((source, report)) = report else { return };
                        self.take(source, report, &mut told);
                    }
                    () = moved => {}
                    () = sleep_until(self.next_try), if is_alone && self.next_try > now => {}
                    () = sleep_until(self.patience_ends().unwrap_or(now)), if self.patience_ends().is_some() => {}
                }
            }
            let is_over = matches!(told.last(), Some(Told::Failed(_)));
            if !told.is_empty() && out.send(told).await.is_err() || is_over {
                return;
            }
        }
    }

    /// Shards that are watched and that nobody tells of.
    fn alone(&self) -> impl Iterator<Item = u16> {
        let unheard = self.following.of(0);
        unheard.filter(|shard| self.alone_since[usize::from(*shard)].is_some())
    }

    /// When somebody has to tell of every shard.
    fn patience_ends(&self) -> Option<Instant> {
        let alone = self.alone_since.iter().flatten().min();
        alone.map(|&since| since + self.watch.patience)
    }

    /// The error that ends the watch, once nobody has told of a shard for too long.
    fn lost_patience(&self, now: Instant) -> Vec<Told> {
        if self.patience_ends().is_none_or(|end| now < end) {
            return Vec::new();
        }
        let after = self.watch.patience;
        let error = self.last_error.clone();
        vec![Told::Failed(error.unwrap_or_else(|| NotSent::Timeout { after }.into()))]
    }

    /// Gives up subscriptions with cores some of whose shards are led elsewhere by now.
    fn follow_leaders(&mut self) {
        let inner = self.inner();
        let routes = inner.read_routes();
        let is_elsewhere = |number: &u64, feed: &Feed| {
            let leaders = self.following.of(*number).filter_map(|shard| routes.leader(shard));
            // A leader that does not answer this client may do so for all others: another replica tells then.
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
            // Others are known to lead, so there is no reason to wait.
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

    /// Has every shard that nobody tells of told by its leader, or by another replica: one subscription a core.
    fn subscribe(&mut self) {
        let inner = Arc::clone(self.inner());
        let mut wanted: BTreeMap<(u64, u16), (Target, Vec<u16>)> = BTreeMap::new();
        {
            let routes = inner.read_routes();
            for shard in self.alone() {
                let leader = routes.leader(shard);
                let other = leader
                    .filter(|leader| inner.health.of(leader.node).is_down())
                    .and_then(|_| inner.replica(&routes, shard, 0, None).ok());
                if let Some(target) = other.or_else(|| routes.target(shard, self.failures)) {
                    let place = wanted.entry((target.node, target.core)).or_insert((target, Vec::new()));
                    place.1.push(shard);
                }
            }
        }
        for (target, mut shards) in wanted.into_values() {
            // With what that core tells of already: one stream for all.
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
            let (mut buffer, mut request) = (BytesMut::new(), BytesMut::new());
            let operation = Operation::Watch(watch::Watch {
                prefix: &self.watch.prefix,
                is_key: self.watch.is_key,
                values: self.watch.values,
                places: PlaceList::build(places, &mut buffer),
            });
            let options = RequestOptions::default();
            Request {
                id: 0,
                options,
                operation,
            }
            .encode(&mut request);
            let task = feed(inner.clone(), target, request.freeze(), number, self.reports.clone());
            let task = AbortOnDrop(tokio::spawn(task));
            self.feeds.insert(number, Feed { target, _task: task });
        }
        // For those of which nobody is known.
        self.next_try = Instant::now() + inner.settings.retry.initial_backoff;
    }

    fn take(&mut self, source: u64, report: Report, told: &mut Vec<Told>) {
        match report {
            Report::Reply(frame) => {
                if let Err(error) = self.reply(source, &frame, told) {
                    self.ended(source, error, told);
                }
            }
            Report::Ended(error) => self.ended(source, error, told),
            Report::Listed(shard, entries, is_last) => self.listed(source, shard, entries, is_last, told),
            Report::NotListed(error) => told.push(Told::Failed(error)),
        }
    }

    fn ended(&mut self, source: u64, error: Error, told: &mut Vec<Told>) {
        if !self.feeds.contains_key(&source) {
            return;
        }
        for shard in self.drop_feed(source) {
            if std::mem::take(&mut self.begun[usize::from(shard)]) {
                told.push(Told::Lost(shard));
            }
        }
        if matches!(error, Error::Rejected(_)) {
            return told.push(Told::Failed(error));
        }
        tracing::debug!(%error, "resuming a watch on another node");
        let inner = self.inner();
        let wait = jittered(backoff(&inner.settings.retry, self.failures), inner.random());
        self.next_try = Instant::now() + wait;
        self.failures = self.failures.saturating_add(1);
        self.last_error = Some(error);
    }

    fn reply(&mut self, source: u64, frame: &Frame, told: &mut Vec<Told>) -> Result<(), Error> {
        let Some(peer) = self.feeds.get(&source).map(|feed| feed.target) else {
            return Ok(());
        };
        let peer = peer.addr.to_string();
        let malformed = |error: generation_proto::reply::ReplyError| protocol_error(&peer, false, &error.to_string());
        let reply = Reply::decode(frame).map_err(malformed)?;
        if Status::class_of_code(reply.meta.status) != Class::Ok {
            return Err(Refusal {
                status: reply.meta.status,
                shard: 0,
                version: 0,
                peer: &peer,
                message: reply.options.message.unwrap_or_default(),
                retry_after: None,
                age: None,
                is_write: false,
                timeout: self.watch.patience,
            }
            .error());
        }
        for notice in Notice::decode_all(reply.body) {
            self.notice(source, &notice.map_err(malformed)?, told);
        }
        Ok(())
    }

    fn notice(&mut self, source: u64, notice: &Notice<'_>, told: &mut Vec<Told>) {
        let shard = notice.shard;
        let was_known = self.following.at(shard) != (0, 0);
        let heard = self.following.hear(source, notice);
        match heard {
            Heard::Stale => return,
            Heard::Gone => {
                self.alone_since[usize::from(shard)].get_or_insert_with(Instant::now);
                if std::mem::take(&mut self.begun[usize::from(shard)]) {
                    told.push(Told::Lost(shard));
                }
                let inner = self.watch.client.inner.clone();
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
        if self.alone_since.iter().all(Option::is_none) {
            self.failures = 0;
            self.was_whole = true;
            for (&shard, reading) in self.listings.iter_mut().filter(|(_, reading)| reading.task.is_none()) {
                let task = list(self.watch.clone(), shard, reading.number, self.reports.clone());
                reading.task = Some(AbortOnDrop(tokio::spawn(task)));
            }
        }
        if !std::mem::replace(&mut self.begun[usize::from(shard)], true) {
            told.push(Told::Begun(shard));
        }
        let is_new = !was_known && self.watch.with_entries;
        if heard == Heard::Compacted {
            told.push(Told::Event(WatchEvent::Compacted { shard }));
        }
        if is_new || heard == Heard::Compacted && self.watch.with_entries {
            self.list(shard, notice.version);
        }
        if let Some(kind) = change_kind(notice.kind) {
            let (key, value) = keep_both(notice.key, notice.value);
            let reading = self.listings.get_mut(&shard);
            if reading.is_none_or(|reading| reading.listing.change(&key, notice.version)) {
                told.push(Told::Event(WatchEvent::Change(Change {
                    kind,
                    key,
                    value,
                    version: notice.version,
                    expires_at_ms: Some(notice.expires_at_ms).filter(|&at| at != 0),
                    shard,
                })));
            }
        }
        self.locate(shard, told);
    }

    /// Says how far a shard was told, unless it is still being listed.
    fn locate(&mut self, shard: u16, told: &mut Vec<Told>) {
        let (epoch, version) = self.following.at(shard);
        if let Some(reading) = self.listings.get(&shard) {
            if !reading.listing.is_over(version) {
                return;
            }
            self.listings.remove(&shard);
        }
        told.push(Told::At { shard, epoch, version });
    }

    /// Begins to list a shard, anew if that is under way.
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

    fn listed(&mut self, number: u64, shard: u16, entries: Vec<Change>, is_last: bool, told: &mut Vec<Told>) {
        let reading = self.listings.get_mut(&shard);
        let Some(Reading { listing, .. }) = reading.filter(|reading| reading.number == number) else {
            return;
        };
        for entry in entries {
            if listing.entry(&entry.key, entry.version) {
                told.push(Told::Event(WatchEvent::Change(entry)));
            }
        }
        if is_last {
            listing.finish();
            told.push(Told::Event(WatchEvent::Listed { shard }));
            self.locate(shard, told);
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

/// Subscribes with one core and passes on what it tells, until it does not any more.
async fn feed(inner: Arc<Inner>, target: Target, request: Bytes, number: u64, reports: mpsc::Sender<(u64, Report)>) {
    let told = tell(&inner, target, request, number, &reports).await;
    if let Err(error) = told {
        // Nobody listens any more where this fails.
        let _ = reports.send((number, Report::Ended(error))).await;
    }
}

async fn tell(
    inner: &Arc<Inner>,
    target: Target,
    request: Bytes,
    number: u64,
    reports: &mpsc::Sender<(u64, Report)>,
) -> Result<(), Error> {
    let wait = inner.settings.connect_timeout;
    let deadline = Instant::now() + wait;
    let peer = target.addr.to_string();
    let connection = match inner.pool.get(Key::of(target), Some(target.node), deadline).await {
        Ok(connection) => connection,
        Err(error) => {
            inner.unreachable(target);
            return Err(error);
        }
    };
    let lost = |loss| {
        inner.unreachable(target);
        lost(loss, &peer, false, wait)
    };
    let mut subscription = connection.subscribe(request, deadline).await.map_err(lost)?;
    loop {
        if let Ok(frame) = timeout(QUIET, subscription.next()).await {
            let report = Report::Reply(frame.map_err(lost)?);
            if reports.send((number, report)).await.is_err() {
                return Ok(());
            }
            continue;
        }
        // Nothing may have happened, or nobody may be there.
        let until = Instant::now() + QUIET;
        let ping = |id, out: &mut _| {
            let operation = Operation::Ping { payload: &[] };
            let options = RequestOptions::default();
            Request { id, options, operation }.encode(out);
        };
        connection.request(None, 64, (until, until), ping).await.map_err(lost)?;
    }
}

/// Reads what there is of a shard.
async fn list(watch: Watch, shard: u16, number: u64, reports: mpsc::Sender<(u64, Report)>) {
    let until = Instant::now() + watch.patience;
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
        if watch.client.inner.shard_of(&key) != shard {
            let _ = report(Report::Listed(shard, Vec::new(), true)).await;
            return;
        }
        let read = watch
            .client
            .get(&key)
            .linearizable()
            .timeout(watch.patience)
            .send()
            .await;
        let listed = match read {
            Ok(read) => {
                let entry = read.entry.map(|entry| {
                    let value = if watch.values { entry.value } else { Bytes::new() };
                    change(key.clone(), value, entry.version, entry.expires_at_ms)
                });
                Report::Listed(shard, entry.into_iter().collect(), true)
            }
            Err(error) => Report::NotListed(error),
        };
        let _ = report(listed).await;
        return;
    }
    let scan = if watch.values {
        watch.client.entries()
    } else {
        watch.client.keys()
    };
    let scan = scan
        .prefix(&watch.prefix)
        .shard(shard)
        .page_size(PAGE_ENTRIES)
        .linearizable();
    let mut cursor = scan.first();
    loop {
        let page = match scan.page(cursor).await {
            Ok(page) => page,
            // A page has the time of any request; the shard may have no leader for longer.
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
            .entries
            .into_iter()
            .map(|entry| change(entry.key, entry.value, entry.version, entry.expires_at_ms));
        let sent = report(Report::Listed(shard, entries.collect(), page.next.is_none())).await;
        match page.next {
            Some(next) if sent.is_ok() => cursor = next,
            _ => return,
        }
    }
}
