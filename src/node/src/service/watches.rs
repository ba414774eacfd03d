//! The watchers of one core, and their positions in each shard.
//!
//! ```text
//! apply ─▶ history (of a shard) ─▶ notices for each watcher ─┬▶ its channel
//!                                                            └▶ mesh ─▶ the core that has its channel
//! ```
//!
//! # Invariants
//! - A watcher gets every matching change of a shard once, in version order, or a notice that changes are missing.
//! - The changes of one transaction are sent in one reply, unless they exceed [`TXN_REPLY_BYTES`].
//! - A watcher gets more only after the transport has accepted its previous notices. Until then it costs only its position: history is kept
//!   per shard, not per watcher. A watcher that is too slow finds its changes dropped, and delays no other.
//! - Each watcher is sent its own copy of a long value, so watchers [take turns](pacer) at those.
//! - A pass examines a bounded number of changes ([`NodeLimits::watch_scan`]), however far back watchers resume and however few changes
//!   they want. Those that have more to examine take turns.
//! - A shard that has not been watched at any replica for [`NodeLimits::watch_linger`] keeps no history.
//! - Replicas announce to each other that they are watched, so that a watcher can resume at another one. One that resumes before the
//!   start of this history waits while the other replicas are asked for the rest.
//! - A replica that cannot know of new changes, or has stopped applying them, has no watchers: they are told that it is
//!   gone.
//!
//! Not here: what history is retained ([`generation_raft::history`]), and where requests come from.

mod pacer;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_engine::mutants::{Mutant, active};
use generation_engine::{ChangeKind, Prior, Text, Version};
use generation_env::CoreId;
use generation_env::types::config::NodeLimits;
use generation_env::types::memory::Charge;
use generation_env::types::mesh::MeshMessage;
use generation_env::types::origin::ChannelRef;
use generation_env::types::stats::NodeStats;
use generation_proto::limits::{FRAME_OVERHEAD, MIN_FRAME_LIMIT};
use generation_proto::watch::{Notice, NoticeKind, Watch};
use generation_proto::{Opcode, Reply, ReplyMeta, ReplyOptions, shares};
use generation_raft::history::{Histories, History, Remembered, end_of};
use generation_redis::ChangeNote;

use self::pacer::Pacer;
use super::accounts::Account;
use super::channels::Channels;
use super::replies::{LONG, Replies};
use crate::shard::local::{LocalShards, Reached};

/// How often a replica announces that it is watched.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes of notices after which a reply is sent.
const REPLY_BYTES: usize = 64 << 10;

/// Bytes of notices after which even a transaction continues in the next reply: every client reads a frame of this length.
const TXN_REPLY_BYTES: usize = MIN_FRAME_LIMIT;

/// Bytes of a prefix that count as much as a shard.
const PREFIX_BYTES: usize = 32;

/// One watcher may use this fraction of a pass's scan budget.
const SCAN_SHARES: usize = 16;

/// Where notices go.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sink {
    /// To a channel of this core, as replies to the request of this id.
    Channel { channel: ChannelRef, id: u64 },
    /// To the core that has the channel, where the watcher has this number.
    Core { core: CoreId, number: u64 },
}

/// Which keys are watched.
#[derive(Debug)]
enum Wanted {
    Key(Bytes),
    Prefix(Bytes),
    /// A key that has moved to another shard.
    Moved,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Watcher {
    sink: Sink,
    database: u8,
    wanted: Wanted,
    values: bool,
    /// It is a Redis listener's. It is told of the edits of collections too, as of their creation, and gets a
    /// [`ChangeNote`] as each value.
    has_edits: bool,
    account: Rc<Account>,
    /// Its weight against the limit of watched shards, in its account.
    cost: Charge,
    /// The long notices that another core has not taken, in its account and in the core's sum.
    in_transit: Option<[Charge; 2]>,
    /// The shards of this core that it watches.
    shards: Box<[u16]>,
    /// Shards that may have changes to send.
    behind: Vec<u16>,
    /// Whether it is in the ready list.
    is_ready: bool,
    /// Notices sent to another core have not been acknowledged yet.
    is_waiting: bool,
    /// Notices from other cores that wait for room in its channel.
    relayed: Vec<(CoreId, Bytes)>,
    /// Other cores that watch on its behalf.
    helpers: Vec<CoreId>,
}

impl Watcher {
    /// Sends notices to its sink.
    fn send(&mut self, body: BytesMut, pacer: &Pacer, replies: &mut Replies, meta: &ReplyMeta) {
        let long = Some(body.len()).filter(|len| *len >= LONG);
        match self.sink {
            Sink::Channel { channel, id } => {
                if let Some(out) = replies.channels_mut().push(channel) {
                    Reply {
                        id,
                        opcode: Opcode::Watch.code(),
                        meta: *meta,
                        options: ReplyOptions::default(),
                        body: &body,
                    }
                    .encode(out);
                }
                if let Some(len) = long {
                    replies.channels_mut().add_unread(channel, len);
                }
            }
            Sink::Core { core, number } => {
                self.is_waiting = true;
                self.in_transit = long.map(|len| pacer.charge(&self.account, len));
                replies.post(core, MeshMessage::Notices(number, body.freeze()));
            }
        }
    }

    /// What examining one change counts against the scan budget: comparing a long prefix takes longer.
    fn scan_cost(&self) -> usize {
        let (Wanted::Key(bytes) | Wanted::Prefix(bytes)) = &self.wanted else {
            return 1;
        };
        1 + bytes.len() / (8 * PREFIX_BYTES)
    }

    fn wants(&self, change: &Remembered) -> bool {
        change.database == self.database
            && (change.kind != ChangeKind::Edit || self.has_edits)
            && match &self.wanted {
                Wanted::Key(_) | Wanted::Prefix(_) if change.kind == ChangeKind::Flush => true,
                Wanted::Key(key) => change.key() == &key[..],
                Wanted::Prefix(prefix) => change.key().starts_with(prefix),
                Wanted::Moved => false,
            }
    }

    fn value<'c>(&self, change: &'c Remembered) -> Text<'c> {
        if self.values && change.kind == ChangeKind::Put {
            change.value()
        } else {
            Text::EMPTY
        }
    }

    fn notice_len(&self, change: &Remembered) -> usize {
        let value_len = if self.has_edits {
            ChangeNote::LEN
        } else {
            self.value(change).len()
        };
        Notice::OVERHEAD + change.key().len() + value_len
    }

    /// Bytes of the notices for the changes up to the end of the current transaction.
    fn txn_len<'c>(&self, changes: impl Iterator<Item = &'c Remembered>) -> usize {
        let mut len = 0;
        for change in changes {
            len += if self.wants(change) { self.notice_len(change) } else { 0 };
            if !change.continues {
                break;
            }
        }
        len
    }
}

/// A watcher's position in one shard.
#[derive(Debug)]
struct Follower {
    /// All changes up to this version were delivered. `None`: it starts at the current version.
    sent: Option<u64>,
    /// The epoch of that version.
    epoch: u32,
    /// The last position that the watcher was sent.
    marked: u64,
    /// Whether the shard is in the watcher's `behind` list.
    is_behind: bool,
    /// A progress notice is due, although there is no matching change.
    is_due: bool,
}

#[derive(Debug, Default)]
struct Watched {
    /// By watcher.
    followers: BTreeMap<u64, Follower>,
    /// Until when changes are recorded.
    until: Option<Instant>,
    /// The replica was cut off, unsound or stalled when it was last checked.
    is_uninformed: bool,
}

/// The watchers of one core.
pub(super) struct Watches {
    histories: Rc<Histories>,
    linger: Duration,
    marks: Duration,
    most: usize,
    /// The scan budget of a pass, and what is left of it in this one.
    scan: usize,
    scan_left: usize,
    watchers: BTreeMap<u64, Watcher>,
    /// The watchers on behalf of other cores' channels.
    of_cores: BTreeMap<(CoreId, u64), u64>,
    number: u64,
    cost: usize,
    /// By shard.
    shards: Vec<Watched>,
    /// Shards that are watched, or were recently.
    remembered: Vec<u16>,
    ready: Vec<u64>,
    pacer: Pacer,
    next_marks: Option<Instant>,
    next_announcement: Option<Instant>,
    /// Notices sent, and how many of them reported missing changes.
    notices: u64,
    compacted: u64,
}

impl std::fmt::Debug for Watches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watches")
            .field("watchers", &self.watchers.len())
            .finish_non_exhaustive()
    }
}

impl Watches {
    pub(super) fn histories(&self) -> &Histories {
        &self.histories
    }

    pub(super) fn new(shards: u16, limits: &NodeLimits, histories: Rc<Histories>) -> Self {
        Self {
            histories,
            linger: limits.watch_linger,
            marks: limits.watch_marks,
            most: limits.watched_shards,
            scan: limits.watch_scan.max(SCAN_SHARES),
            scan_left: 0,
            watchers: BTreeMap::new(),
            of_cores: BTreeMap::new(),
            number: 0,
            cost: 0,
            shards: (0..shards).map(|_| Watched::default()).collect(),
            remembered: Vec::new(),
            ready: Vec::new(),
            pacer: Pacer::new(limits.unread_bytes),
            next_marks: None,
            next_announcement: None,
            notices: 0,
            compacted: 0,
        }
    }

    pub(super) fn grow(&mut self, shards: usize) {
        self.shards.resize_with(shards, Watched::default);
    }

    pub(super) fn copy_counters(&self, stats: &mut NodeStats) {
        stats.watchers = self.watchers.len() as u64;
        stats.watch_history_bytes = self.histories.used() as u64;
        (stats.watch_notices, stats.watch_compactions) = (self.notices, self.compacted);
    }

    /// Whether there are notices to send.
    pub(super) fn has_work(&self, channels: &Channels) -> bool {
        !self.ready.is_empty()
            || self.histories.has_news()
            || channels.has_watcher_events()
            || self.pacer.has_turn(channels)
    }

    /// Whether this watch fits an account's share of the watched shards.
    pub(super) fn has_room(&self, watch: &Watch<'_>, account: &Account) -> bool {
        shares::admits(self.most, self.cost, account.watches.get(), cost(watch))
    }

    /// Starts watching this core's shards. `helpers` watch the others, and know the watcher by the returned number.
    pub(super) fn watch(
        &mut self,
        (sink, account): (Sink, Rc<Account>),
        (database, watch, has_edits): (u8, &Watch<'_>, bool),
        is_own: impl Fn(u16) -> bool,
        helpers: Vec<CoreId>,
        now: Instant,
        shards: &mut LocalShards,
    ) -> u64 {
        self.number += 1;
        let number = self.number;
        if let Sink::Core { core, number: theirs } = sink {
            self.of_cores.insert((core, theirs), number);
        }
        let cost = cost(watch);
        self.cost += cost;
        let mut behind = Vec::new();
        for place in watch.places.iter().filter(|place| is_own(place.shard)) {
            self.remember(place.shard, now, shards);
            self.shards[usize::from(place.shard)].is_uninformed = is_uninformed(shards, place.shard, now);
            let follower = Follower {
                sent: (place.after != 0).then_some(place.after),
                epoch: place.epoch,
                marked: 0,
                is_behind: true,
                is_due: true,
            };
            self.shards[usize::from(place.shard)].followers.insert(number, follower);
            behind.push(place.shard);
        }
        let prefix = Bytes::copy_from_slice(watch.prefix);
        self.watchers.insert(
            number,
            Watcher {
                sink,
                database,
                wanted: if watch.is_key {
                    Wanted::Key(prefix)
                } else {
                    Wanted::Prefix(prefix)
                },
                values: watch.values,
                has_edits,
                cost: account.watches.charged(cost),
                account,
                in_transit: None,
                shards: behind.clone().into(),
                behind,
                is_ready: true,
                is_waiting: false,
                relayed: Vec::new(),
                helpers,
            },
        );
        self.ready.push(number);
        number
    }

    /// Makes a shard record its changes, if it does not already.
    fn remember(&mut self, shard: u16, now: Instant, shards: &mut LocalShards) {
        let histories = &self.histories;
        shards.with_history(shard, &mut |history, reached| {
            history.get_or_insert_with(|| History::new(shard, reached.index, histories));
        });
        if self.shards[usize::from(shard)]
            .until
            .replace(now + self.linger)
            .is_none()
        {
            self.remembered.push(shard);
            // The other replicas begin their histories with the next tick.
            self.next_announcement = None;
        }
    }

    /// Has the watchers of a key told that their shard is gone, if `has_left` says so of their database, key and shard.
    pub(super) fn end_misplaced(&mut self, has_left: impl Fn(u8, &[u8], u16) -> bool) {
        for &shard in &self.remembered {
            for (number, follower) in &mut self.shards[usize::from(shard)].followers {
                let Some(watcher) = self.watchers.get_mut(number) else {
                    continue;
                };
                if matches!(&watcher.wanted, Wanted::Key(key) if has_left(watcher.database, key, shard)) {
                    watcher.wanted = Wanted::Moved;
                    put_behind(&mut self.watchers, &mut self.ready, shard, *number, follower);
                }
            }
        }
    }

    /// Ends a watch on behalf of another core.
    pub(super) fn unwatch_for(&mut self, core: CoreId, number: u64) {
        if let Some(own) = self.of_cores.remove(&(core, number)) {
            self.forget(own);
        }
    }

    /// Handles another core's acknowledgement of notices.
    pub(super) fn taken(&mut self, core: CoreId, number: u64) {
        let own = self.of_cores.get(&(core, number)).copied();
        if let Some((own, watcher)) = own.and_then(|own| Some((own, self.watchers.get_mut(&own)?))) {
            (watcher.is_waiting, watcher.in_transit) = (false, None);
            make_ready(&mut self.ready, own, watcher);
        }
    }

    /// Queues another core's notices for a channel of this core.
    pub(super) fn relay(&mut self, core: CoreId, number: u64, notices: Bytes) {
        if let Some(watcher) = self.watchers.get_mut(&number) {
            watcher.relayed.push((core, notices));
            make_ready(&mut self.ready, number, watcher);
        }
    }

    /// Removes a watcher, and returns the cores that watch on its behalf.
    fn forget(&mut self, number: u64) -> Vec<CoreId> {
        let Some(watcher) = self.watchers.remove(&number) else {
            return Vec::new();
        };
        self.cost -= watcher.cost.get();
        for &shard in &watcher.shards {
            self.shards[usize::from(shard)].followers.remove(&number);
        }
        watcher.helpers
    }

    /// Sends changes to the watchers that have room. Returns whether anything was written.
    pub(super) fn notify(
        &mut self,
        shards: &mut LocalShards,
        replies: &mut Replies,
        meta: &ReplyMeta,
        now: Instant,
    ) -> bool {
        for number in replies.channels_mut().take_ended_watchers() {
            for core in self.forget(number) {
                replies.post(core, MeshMessage::Unwatch(number));
            }
        }
        for number in replies.channels_mut().take_drained_watchers() {
            if let Some(watcher) = self.watchers.get_mut(&number)
                && !(watcher.behind.is_empty() && watcher.relayed.is_empty())
            {
                make_ready(&mut self.ready, number, watcher);
            }
        }
        for shard in self.histories.take_news() {
            shards.with_history(shard, &mut |history, _| {
                if let Some(history) = history {
                    history.told();
                }
            });
            for (number, follower) in &mut self.shards[usize::from(shard)].followers {
                put_behind(&mut self.watchers, &mut self.ready, shard, *number, follower);
            }
        }
        let mut wrote = false;
        self.scan_left = self.scan;
        while self.scan_left > 0
            && let Some(number) = self.pacer.next_turn(replies.channels())
        {
            wrote |= self.notify_one(number, true, shards, replies, meta);
        }
        let mut ready = std::mem::take(&mut self.ready).into_iter();
        while self.scan_left > 0
            && let Some(number) = ready.next()
        {
            wrote |= self.notify_one(number, false, shards, replies, meta);
        }
        // Watchers that were skipped go first in the next pass.
        self.ready.splice(..0, ready);
        for shard in self.histories.take_gaps() {
            if !shards.member(shard).group().is_some_and(|group| group.backfill(now)) {
                shards.with_history(shard, &mut |history, _| {
                    if let Some(history) = history
                        && let Some(gap) = history.gap()
                    {
                        history.fill(gap, None);
                    }
                });
            }
        }
        wrote
    }

    /// `has_turn`: the watcher has waited for the pacer.
    fn notify_one(
        &mut self,
        number: u64,
        has_turn: bool,
        shards: &mut LocalShards,
        replies: &mut Replies,
        meta: &ReplyMeta,
    ) -> bool {
        let Some(watcher) = self.watchers.get_mut(&number) else {
            return false;
        };
        watcher.is_ready &= has_turn;
        match watcher.sink {
            // It becomes ready again when the channel has drained or closed.
            Sink::Channel { channel, .. } if !replies.channels().is_drained(channel) => return false,
            Sink::Core { .. } if watcher.is_waiting => return false,
            _ => {}
        }
        let to_core = matches!(watcher.sink, Sink::Core { .. });
        let may_be_long = has_turn || self.pacer.has_room(&watcher.account, to_core, replies.channels());
        let (mut body, mut is_held) = (BytesMut::new(), false);
        while let Some((_, notices)) = watcher.relayed.last()
            && (body.is_empty() || body.len() + notices.len() <= REPLY_BYTES)
        {
            if notices.len() >= LONG && !may_be_long {
                is_held = true;
                break;
            }
            body.extend_from_slice(notices);
            if let Some((core, _)) = watcher.relayed.pop() {
                replies.post(core, MeshMessage::NoticesTaken(number));
            }
        }
        let share = self.scan / SCAN_SHARES;
        let mut scan_left = share;
        while let Some(&shard) = watcher.behind.last()
            && body.len() < REPLY_BYTES
        {
            let Watched {
                followers,
                is_uninformed,
                ..
            } = &mut self.shards[usize::from(shard)];
            let Some(follower) = followers.get_mut(&number) else {
                watcher.behind.pop();
                continue;
            };
            let mut delivery = Delivery {
                watcher,
                follower,
                shard,
                end_slot: 0,
                body: &mut body,
                scan_left: &mut scan_left,
                is_held: (!may_be_long).then_some(&mut is_held),
                notices: &mut self.notices,
                compacted: &mut self.compacted,
            };
            let histories = &self.histories;
            let mut is_done = true;
            let is_here = !*is_uninformed
                && shards.with_history(shard, &mut |history, reached| {
                    // The previous history may have belonged to a replica that has left.
                    let history = history.get_or_insert_with(|| History::new(shard, reached.index, histories));
                    is_done = delivery.append(history, reached);
                });
            if !is_here || matches!(delivery.watcher.wanted, Wanted::Moved) {
                delivery.notice(NoticeKind::Gone, 0, 0);
                followers.remove(&number);
            } else if !is_done {
                break;
            } else {
                delivery.follower.is_behind = false;
            }
            watcher.behind.pop();
        }
        self.scan_left = self.scan_left.saturating_sub(share - scan_left);
        if scan_left == 0 && !watcher.behind.is_empty() {
            // Give its other shards a turn, and keep it ready even if no output would wake it again.
            watcher.behind.rotate_right(1);
            make_ready(&mut self.ready, number, watcher);
        }
        if is_held {
            self.pacer.hold(&watcher.account, to_core, number);
        }
        if body.is_empty() {
            return false;
        }
        watcher.send(body, &self.pacer, replies, meta);
        true
    }

    /// Schedules progress notices, and drops the histories of unwatched shards. Returns the shards to announce as watched to their other
    /// replicas.
    pub(super) fn tick(&mut self, now: Instant, shards: &mut LocalShards) -> Vec<u16> {
        self.pacer.tick(now);
        for shard in self.histories.take_watched_elsewhere() {
            if usize::from(shard) < self.shards.len() {
                self.remember(shard, now, shards);
            }
        }
        if self.remembered.is_empty() {
            return Vec::new();
        }
        if self.next_marks.is_none_or(|next| next <= now) {
            self.next_marks = Some(now + self.marks);
            for &shard in &self.remembered {
                // Watchers of a replica that has left must be notified, although no more changes arrive.
                let is_here = shards.with_history(shard, &mut |history, _| {
                    history.iter_mut().for_each(History::forget_unavailable);
                });
                let watched = &mut self.shards[usize::from(shard)];
                watched.is_uninformed = is_uninformed(shards, shard, now);
                let is_gone = !is_here || watched.is_uninformed;
                for (number, follower) in &mut watched.followers {
                    if is_gone || follower.sent.is_none_or(|sent| sent > follower.marked) {
                        follower.is_due = true;
                        put_behind(&mut self.watchers, &mut self.ready, shard, *number, follower);
                    }
                }
            }
        }
        let share = self.histories.share();
        let (all, linger, histories) = (&mut self.shards, self.linger, &self.histories);
        self.remembered.retain(|&shard| {
            let watched = &mut all[usize::from(shard)];
            if !watched.followers.is_empty() {
                watched.until = Some(now + linger);
            }
            let is_over = watched.until.is_none_or(|until| until <= now);
            shards.with_history(shard, &mut |history, reached| {
                if is_over {
                    *history = None;
                } else {
                    let history = history.get_or_insert_with(|| History::new(shard, reached.index, histories));
                    if let Some(bytes) = share {
                        history.shrink(bytes);
                    }
                }
            });
            if is_over {
                watched.until = None;
            }
            !is_over
        });
        if self.next_announcement.is_some_and(|next| next > now) {
            return Vec::new();
        }
        self.next_announcement = Some(now + ANNOUNCE_INTERVAL);
        let is_watched = |shard: &&u16| !self.shards[usize::from(**shard)].followers.is_empty();
        self.remembered.iter().filter(is_watched).copied().collect()
    }
}

fn is_uninformed(shards: &LocalShards, shard: u16, now: Instant) -> bool {
    shards
        .member(shard)
        .group()
        .is_some_and(|group| group.is_uninformed(now))
}

fn note_of(change: &Remembered) -> ChangeNote {
    let index = if active(Mutant::UnitEndUnnamed) {
        Version::from(change.version).index()
    } else {
        change.index
    };
    ChangeNote {
        index: index + u64::from(active(Mutant::ChangePostdated)),
        was_absent: matches!(change.prior, Prior::Absent | Prior::Expired),
        had_expired: change.prior == Prior::Expired,
        has_lost_fields: change.prior == Prior::ExpiredFields,
    }
}

/// A watcher's weight, in shards.
fn cost(watch: &Watch<'_>) -> usize {
    watch.places.len() + watch.prefix.len() / PREFIX_BYTES
}

fn make_ready(ready: &mut Vec<u64>, number: u64, watcher: &mut Watcher) {
    if !std::mem::replace(&mut watcher.is_ready, true) {
        ready.push(number);
    }
}

/// Records that a shard may have changes for a watcher.
fn put_behind(
    watchers: &mut BTreeMap<u64, Watcher>,
    ready: &mut Vec<u64>,
    shard: u16,
    number: u64,
    follower: &mut Follower,
) {
    if std::mem::replace(&mut follower.is_behind, true) {
        return;
    }
    if let Some(watcher) = watchers.get_mut(&number) {
        watcher.behind.push(shard);
        make_ready(ready, number, watcher);
    }
}

/// Delivers one shard's changes to one watcher.
struct Delivery<'t> {
    watcher: &'t Watcher,
    follower: &'t mut Follower,
    shard: u16,
    /// See [`Reached::end_slot`]. It goes into the marks that reach the applied index.
    end_slot: u16,
    body: &'t mut BytesMut,
    scan_left: &'t mut usize,
    /// `None` if a long notice may be sent. Otherwise it is set when one is next.
    is_held: Option<&'t mut bool>,
    notices: &'t mut u64,
    compacted: &'t mut u64,
}

impl Delivery<'_> {
    /// Appends the pending notices. Returns `false` if it ran out of room or scan budget.
    fn append(&mut self, history: &mut History, reached: Reached) -> bool {
        let index = history.final_in(self.watcher.database).unwrap_or(reached.index);
        let end = end_of(index);
        if std::mem::replace(&mut self.follower.epoch, reached.epoch) != reached.epoch {
            // No version of the other epoch is known here.
            self.follower.sent = self.follower.sent.map(|_| 0);
        }
        if reached.born > 0 {
            // What is older is in the parent's history.
            self.follower.sent = self.follower.sent.map(|sent| sent.max(end_of(reached.born)));
        }
        self.end_slot = reached.end_slot;
        let Some(sent) = self.follower.sent else {
            self.mark(NoticeKind::Mark, end);
            return true;
        };
        if sent > end {
            // This replica is behind the one that was watched before.
            return true;
        }
        if history.after(sent).is_none() && history.ask_for(sent) {
            // The shard has news when the backfill has ended.
            return true;
        }
        let Some(mut changes) = history.between(sent, index) else {
            *self.compacted += 1;
            self.mark(NoticeKind::Compacted, end);
            return true;
        };
        let mut has_sent = false;
        let scan_cost = self.watcher.scan_cost();
        // A change of the current transaction is in this reply.
        let mut is_within = false;
        while let Some(change) = changes.next() {
            if *self.scan_left == 0 && !is_within {
                self.follower.is_due |= has_sent;
                return false;
            }
            *self.scan_left = self.scan_left.saturating_sub(scan_cost);
            let is_untold = change.kind == ChangeKind::Flush || (change.is_long && self.watcher.values);
            if is_untold && self.watcher.wants(change) {
                // No notice holds its keys or its value, so the watcher has to read again.
                self.mark(NoticeKind::Compacted, change.version);
                has_sent = true;
            } else if self.watcher.wants(change) {
                let mut len = self.watcher.notice_len(change);
                if change.continues && !is_within {
                    len += self.watcher.txn_len(changes.clone());
                }
                let limit = if is_within { TXN_REPLY_BYTES } else { REPLY_BYTES };
                // The largest entry fits a frame alone.
                if !self.body.is_empty() && self.body.len() + len + FRAME_OVERHEAD / 2 > limit {
                    return false;
                }
                if len >= LONG
                    && !is_within
                    && let Some(is_held) = &mut self.is_held
                {
                    **is_held = true;
                    // A watch that has just resumed would otherwise hear nothing until its turn, and give up.
                    if !has_sent && std::mem::take(&mut self.follower.is_due) {
                        self.notice(NoticeKind::Mark, sent, 0);
                    }
                    return false;
                }
                *self.notices += 1;
                let note = self.watcher.has_edits.then(|| note_of(change).to_bytes());
                let value = note
                    .as_ref()
                    .map_or_else(|| self.watcher.value(change), |note| Text::Flat(note));
                Notice {
                    kind: match change.kind {
                        ChangeKind::Put => NoticeKind::Put,
                        // To a watcher a collection is absent.
                        ChangeKind::Delete | ChangeKind::Create | ChangeKind::Edit => NoticeKind::Delete,
                        ChangeKind::Evict => NoticeKind::Evict,
                        ChangeKind::Expire => NoticeKind::Expire,
                        ChangeKind::Flush => NoticeKind::Compacted,
                    },
                    shard: self.shard,
                    epoch: reached.epoch,
                    version: change.version,
                    expires_at_ms: match change.kind {
                        ChangeKind::Put => reached.time.to_wall(change.expires_at_ms),
                        ChangeKind::Create | ChangeKind::Edit => Notice::BECAME_COLLECTION,
                        _ => 0,
                    },
                    key: change.key(),
                    value: &value.to_cow(),
                }
                .encode(self.body);
                (has_sent, is_within) = (true, true);
            }
            is_within &= change.continues;
            self.follower.sent = Some(change.version);
        }
        if has_sent || self.follower.is_due {
            self.mark(NoticeKind::Mark, end);
        }
        self.follower.sent = Some(end);
        true
    }

    /// Appends a notice that the watcher has reached `version`.
    fn mark(&mut self, kind: NoticeKind, version: u64) {
        self.notice(kind, version, self.end_slot);
        self.follower.sent = Some(version);
        self.follower.marked = version;
        self.follower.is_due = false;
    }

    fn notice(&mut self, kind: NoticeKind, version: u64, end_slot: u16) {
        *self.notices += 1;
        Notice {
            kind,
            shard: self.shard,
            epoch: self.follower.epoch,
            version,
            expires_at_ms: end_slot.into(),
            key: &[],
            value: &[],
        }
        .encode(self.body);
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::Change;
    use generation_env::types::time::ShardTime;

    use super::*;

    #[test]
    fn a_resumed_watch_examines_history_in_bounded_steps() {
        let histories = Histories::new(1 << 20, || ());
        let mut history = History::new(0, 0, &histories);
        for index in 1..=1_000 {
            history.hold(
                index,
                &Change {
                    kind: ChangeKind::Put,
                    database: 0,
                    key: if index == 150 { b"wanted" } else { b"other" },
                    value: Text::EMPTY,
                    version: Version::new(index, 0),
                    expires_at_ms: 0,
                    continues: false,
                    prior: Prior::Present,
                },
            );
            history.show(index);
        }
        let watcher = Watcher {
            sink: Sink::Core { core: 1, number: 1 },
            database: 0,
            wanted: Wanted::Prefix(Bytes::from_static(b"want")),
            values: false,
            has_edits: false,
            account: Rc::default(),
            cost: Charge::default(),
            in_transit: None,
            shards: [0].into(),
            behind: vec![0],
            is_ready: false,
            is_waiting: false,
            relayed: Vec::new(),
            helpers: Vec::new(),
        };
        let mut follower = Follower {
            sent: Some(end_of(0)),
            epoch: 1,
            marked: 0,
            is_behind: true,
            is_due: false,
        };
        let mut body = BytesMut::new();
        for step in 1..=10 {
            let mut delivery = Delivery {
                watcher: &watcher,
                follower: &mut follower,
                shard: 0,
                end_slot: 0,
                body: &mut body,
                scan_left: &mut 100,
                is_held: None,
                notices: &mut 0,
                compacted: &mut 0,
            };
            let is_done = delivery.append(
                &mut history,
                Reached {
                    epoch: 1,
                    index: 1_000,
                    time: ShardTime::default(),
                    born: 0,
                    end_slot: 0,
                },
            );
            assert_eq!((is_done, follower.sent.unwrap() >> 16), (step == 10, step * 100));
        }
        let sent = Notice::decode_all(&body).map(|notice| notice.map(|notice| (notice.kind, notice.version >> 16)));
        let sent: Vec<_> = sent.map(Result::unwrap).collect();
        assert_eq!(sent, [(NoticeKind::Put, 150), (NoticeKind::Mark, 1_000)]);
    }

    #[test]
    fn a_reply_ends_between_transactions() {
        let histories = Histories::new(8 << 20, || ());
        let mut history = History::new(0, 0, &histories);
        // Transactions of three changes, some longer than a reply usually is.
        for (index, len) in (1..).zip([10, 10, 30_000, 9_000, 9_000, 9_000, 30_000]) {
            for position in 0..3 {
                history.hold(
                    index,
                    &Change {
                        kind: ChangeKind::Put,
                        database: 0,
                        key: b"k",
                        value: vec![0; len].as_slice().into(),
                        version: Version::new(index, position),
                        expires_at_ms: 0,
                        continues: position < 2,
                        prior: Prior::Present,
                    },
                );
            }
            history.show(index);
        }
        let watcher = Watcher {
            sink: Sink::Core { core: 1, number: 1 },
            database: 0,
            wanted: Wanted::Prefix(Bytes::new()),
            values: true,
            has_edits: false,
            account: Rc::default(),
            cost: Charge::default(),
            in_transit: None,
            shards: [0].into(),
            behind: vec![0],
            is_ready: false,
            is_waiting: false,
            relayed: Vec::new(),
            helpers: Vec::new(),
        };
        for scan in [1, 4, 1_000] {
            let mut follower = Follower {
                sent: Some(end_of(0)),
                epoch: 1,
                marked: 0,
                is_behind: true,
                is_due: false,
            };
            let (mut is_done, mut total) = (false, 0);
            while !is_done {
                let (mut body, mut scan_left) = (BytesMut::new(), scan);
                let mut delivery = Delivery {
                    watcher: &watcher,
                    follower: &mut follower,
                    shard: 0,
                    end_slot: 0,
                    body: &mut body,
                    scan_left: &mut scan_left,
                    is_held: None,
                    notices: &mut 0,
                    compacted: &mut 0,
                };
                is_done = delivery.append(
                    &mut history,
                    Reached {
                        epoch: 1,
                        index: 7,
                        time: ShardTime::default(),
                        born: 0,
                        end_slot: 0,
                    },
                );
                let puts = Notice::decode_all(&body)
                    .filter(|notice| notice.unwrap().kind == NoticeKind::Put)
                    .count();
                assert_eq!(puts % 3, 0, "half a transaction with a scan budget of {scan}");
                total += puts;
            }
            assert_eq!(total, 21);
        }
    }
}
