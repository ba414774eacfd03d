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
//! - Watchers that [share a channel](shared) get more only while they have credit.
//! - A change wakes only the [watchers that may want it](followers).
//! - Each watcher is sent its own copy of a long value, so watchers [take turns](pacer) at those.
//! - A pass examines a bounded number of changes ([`NodeLimits::watch_scan`]), however far back watchers resume and however few changes
//!   they want. Those that have more to examine take turns.
//! - A shard that has not been watched at any replica for [`NodeLimits::watch_linger`] keeps no history.
//! - Replicas announce to each other that they are watched, so that a watcher can resume at another one. One that resumes before the
//!   start of this history waits while the other replicas are asked for the rest. While the replicas change, the announcement offers
//!   the history to the new ones.
//! - Other nodes' [polls] count as watchers.
//! - A replica that cannot know of new changes, or has stopped applying them, has no watchers: they are told that it is
//!   gone.
//!
//! Not here: what history is retained ([`generation_raft::history`]), and where requests come from.

mod delivery;
mod followers;
mod pacer;
pub(crate) mod polls;
mod shared;
mod watcher;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use generation_env::CoreId;
use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Gauge, Room};
use generation_env::types::mesh::MeshMessage;
use generation_env::types::origin::ChannelRef;
use generation_env::types::stats::NodeStats;
use generation_proto::watch::{NoticeKind, Watch};
use generation_proto::{Opcode, ReplyMeta, Status, credit, reply, shares};
use generation_raft::history::{Histories, History};

use self::delivery::{Delivery, REPLY_BYTES};
use self::followers::{Follower, Followers};
use self::pacer::Pacer;
use self::polls::Polls;
use self::shared::SharedChannels;
pub(super) use self::watcher::Sink;
use self::watcher::{PREFIX_BYTES, Wanted, Watcher};
use super::accounts::Account;
use super::channels::Channels;
use super::forward::Mailbox;
use super::replies::{LONG, Replies};
use crate::shard::local::LocalShards;

/// How often a replica announces that it is watched.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// One watcher may use this fraction of a pass's scan budget.
const SCAN_SHARES: usize = 16;

/// The scan budget that a visit to a watcher on a shared channel takes, so that a pass visits a bounded number.
const VISIT_COST: usize = 128;

/// The added weight of a watcher on a shared channel, in shards. The limits of connections and streams do not bound their number.
const SHARED_COST: usize = 3;

/// Approximate memory for one unit of weight, and the weight that a core accepts however little memory is left.
const COST_BYTES: usize = 256;
const LEAST_COST: usize = 16 << 10;

/// Progress notices that the watchers on shared channels get in one round, over all shards.
const PACED_MARKS: usize = 1024;

/// Bytes of other cores' notices that may wait here before a watcher on a shared channel is ended.
const RELAYED_BYTES: usize = 16 << 20;

/// The arguments of a new watch.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewWatch<'a> {
    pub(super) watch: &'a Watch<'a>,
    pub(super) database: u8,
    /// It is a Redis listener's.
    pub(super) has_edits: bool,
    /// Its first credit, if it shares its channel.
    pub(super) credit_bytes: Option<u32>,
    /// It names only the shard of its key or prefix.
    pub(super) is_routed: bool,
}

impl NewWatch<'_> {
    /// Its weight, in shards.
    fn cost(&self) -> usize {
        self.watch.places.len() + self.watch.prefix.len() / PREFIX_BYTES + self.credit_bytes.map_or(0, |_| SHARED_COST)
    }
}

#[derive(Debug, Default)]
struct Watched {
    followers: Followers,
    /// Until when changes are recorded.
    until: Option<Instant>,
    /// The replica was cut off, unsound or stalled when it was last checked.
    is_uninformed: bool,
    /// Until when it counts as watched for another node's poll.
    polled_until: Option<Instant>,
}

impl Watched {
    fn is_watched(&self, now: Instant) -> bool {
        !self.followers.is_empty() || self.polled_until.is_some_and(|until| now < until)
    }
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
    shared: SharedChannels,
    polls: Polls,
    /// Bytes of short notices from other cores that wait for their channels.
    relayed_bytes: Gauge,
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

    pub(super) fn new(
        shards: u16,
        limits: &NodeLimits,
        histories: Rc<Histories>,
        mailbox: Option<Rc<Mailbox>>,
    ) -> Self {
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
            shared: SharedChannels::default(),
            polls: Polls::new(mailbox),
            relayed_bytes: Gauge::default(),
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
            || self.shared.has_turn()
            || self.histories.has_ready_shards()
            || self.polls.has_work()
            || channels.has_watcher_events()
            || self.pacer.has_turn(channels)
    }

    /// Follows a reading of the memory pool, within `caps`.
    pub(super) fn follow_pool(&mut self, room: &Room, caps: &NodeLimits) {
        self.most = room.count_limit(self.cost, COST_BYTES, LEAST_COST, caps.watched_shards);
    }

    /// Whether this watch fits an account's share of the watched shards.
    pub(super) fn has_room(&self, new: &NewWatch<'_>, account: &Account) -> bool {
        shares::admits(self.most, self.cost, account.watches.get(), new.cost())
    }

    /// Starts watching this core's shards. `helpers` watch the others, and know the watcher by the returned number.
    pub(super) fn watch(
        &mut self,
        (sink, account): (Sink, Rc<Account>),
        new: NewWatch<'_>,
        is_own: impl Fn(u16) -> bool,
        helpers: Vec<CoreId>,
        now: Instant,
        shards: &mut LocalShards,
    ) -> u64 {
        let NewWatch {
            watch,
            database,
            has_edits,
            credit_bytes,
            is_routed,
        } = new;
        let prefix = Bytes::copy_from_slice(watch.prefix);
        self.number += 1;
        let number = self.number;
        if let Sink::Core { core, number: theirs } = sink {
            self.of_cores.insert((core, theirs), number);
        }
        let cost = new.cost();
        self.cost += cost;
        let mut behind = Vec::new();
        for place in watch.places.iter().filter(|place| is_own(place.shard)) {
            self.remember(place.shard, now, shards);
            self.shards[usize::from(place.shard)].is_uninformed = is_uninformed(shards, place.shard, now);
            let follower = Follower::new(place, prefix.clone(), credit_bytes.is_some());
            self.shards[usize::from(place.shard)].followers.insert(number, follower);
            behind.push(place.shard);
        }
        self.watchers.insert(
            number,
            Watcher {
                sink,
                credit_bytes: credit_bytes.map(i64::from),
                database,
                wanted: if watch.is_key {
                    Wanted::Key(prefix)
                } else {
                    Wanted::Prefix(prefix)
                },
                is_routed,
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

    /// Puts a new watcher on its channel: beside the others if it has credit, and otherwise in their place.
    pub(super) fn attach(&mut self, number: u64, replies: &mut Replies) {
        let Some(&Watcher {
            sink: Sink::Channel { channel, id },
            credit_bytes,
            ..
        }) = self.watchers.get(&number)
        else {
            return;
        };
        if credit_bytes.is_none() {
            replies.channels_mut().watch(channel, number);
        } else if let Some(replaced) = self.shared.insert(replies.channels_mut(), channel, id, number) {
            self.end(replaced, replies);
        }
    }

    /// Adds to the credit of the watcher that request `id` has started on a shared channel, or ends it.
    pub(super) fn grant(&mut self, channel: ChannelRef, id: u64, credit_bytes: u32, replies: &mut Replies) {
        if credit_bytes == credit::CANCEL {
            if let Some(number) = self.shared.remove(replies.channels(), channel, id) {
                self.end(number, replies);
            }
        } else if let Some(number) = self.shared.find(replies.channels(), channel, id)
            && let Some(watcher) = self.watchers.get_mut(&number)
        {
            watcher.credit_bytes = watcher
                .credit_bytes
                .map(|left| left.saturating_add(credit_bytes.into()));
            make_ready(&mut self.ready, number, watcher);
        }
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
            let followers = &mut self.shards[usize::from(shard)].followers;
            for number in followers.numbers() {
                if let Some(watcher) = self.watchers.get_mut(&number)
                    && watcher.is_routed
                    && let Wanted::Key(key) | Wanted::Prefix(key) = &watcher.wanted
                    && has_left(watcher.database, key, shard)
                {
                    watcher.wanted = Wanted::Moved;
                    if followers.wake(number) {
                        put_behind(&mut self.watchers, &mut self.ready, shard, number);
                    }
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
    pub(super) fn relay(&mut self, core: CoreId, number: u64, notices: Bytes, replies: &mut Replies) {
        let Some(watcher) = self.watchers.get_mut(&number) else {
            return;
        };
        if let (Sink::Channel { channel, id }, Some(_)) = (watcher.sink, watcher.credit_bytes)
            && self.relayed_bytes.get() >= RELAYED_BYTES
        {
            if let Some(out) = replies.channels_mut().push(channel) {
                let message = "too many notices are waiting to be read: resume the watch";
                reply::refusal(Opcode::Watch.code(), id, Status::Busy, message).encode(out);
            }
            return self.grant(channel, id, credit::CANCEL, replies);
        }
        // The sender's pacer bounds the long ones.
        let charge = self.relayed_bytes.charged(notices.len().min(LONG));
        watcher.relayed.push((core, notices, charge));
        make_ready(&mut self.ready, number, watcher);
    }

    /// Removes a watcher, here and on the cores that watch on its behalf.
    fn end(&mut self, number: u64, replies: &mut Replies) {
        for core in self.forget(number) {
            replies.post(core, MeshMessage::Unwatch(number));
        }
    }

    /// Removes a watcher, and returns the cores that watch on its behalf.
    fn forget(&mut self, number: u64) -> Vec<CoreId> {
        let Some(watcher) = self.watchers.remove(&number) else {
            return Vec::new();
        };
        self.cost -= watcher.cost.get();
        for &shard in &watcher.shards {
            self.shards[usize::from(shard)].followers.remove(number);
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
        for ended in replies.channels_mut().take_ended_watchers() {
            for number in self.shared.close(ended).unwrap_or_else(|| vec![ended]) {
                self.end(number, replies);
            }
        }
        for number in replies.channels_mut().take_drained_watchers() {
            if !self.shared.drained(number)
                && let Some(watcher) = self.watchers.get_mut(&number)
                && watcher.has_backlog()
            {
                make_ready(&mut self.ready, number, watcher);
            }
        }
        for shard in self.polls.take_arrivals(now) {
            if let Some(watched) = self.shards.get_mut(usize::from(shard)) {
                watched.polled_until = Some(now + ANNOUNCE_INTERVAL);
                self.remember(shard, now, shards);
            }
        }
        for shard in self.histories.take_ready_shards() {
            self.polls.note_news(shard);
            let followers = &mut self.shards[usize::from(shard)].followers;
            let mut woken = None;
            shards.with_history(shard, &mut |history, reached| {
                if let Some(history) = history {
                    history.mark_notified();
                    let mut numbers = followers.wake_if_split(reached.end_slot);
                    numbers.extend(followers.wake_concerned(history, reached.epoch));
                    woken = Some(numbers);
                }
            });
            for number in woken.unwrap_or_else(|| followers.wake_all()) {
                put_behind(&mut self.watchers, &mut self.ready, shard, number);
            }
        }
        let mut wrote = false;
        self.scan_left = self.scan;
        while self.scan_left > 0
            && let Some(number) = self.pacer.next_turn(replies.channels())
        {
            wrote |= self.notify_one(number, true, shards, replies, meta);
        }
        // Half of the budget stays for the watchers on other channels.
        while self.scan_left > self.scan / 2
            && let Some(number) = self.shared.next_turn(replies.channels())
        {
            wrote |= self.notify_one(number, false, shards, replies, meta);
        }
        let mut ready = std::mem::take(&mut self.ready).into_iter();
        while self.scan_left > 0
            && let Some(number) = ready.next()
        {
            wrote |= self.notify_one(number, false, shards, replies, meta);
        }
        // Watchers that were skipped go first in the next pass.
        self.ready.splice(..0, ready);
        self.polls.serve(shards, self.shards.len(), self.scan, now);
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
        self.scan_left = self
            .scan_left
            .saturating_sub(watcher.credit_bytes.map_or(0, |_| VISIT_COST));
        match watcher.sink {
            // It becomes ready again when it gets credit.
            Sink::Channel { .. } if watcher.credit_bytes.is_some_and(|left| left <= 0) => return false,
            Sink::Channel { channel, .. }
                if watcher.credit_bytes.is_some() && shared::has_room(replies.channels(), channel) => {}
            Sink::Channel { channel, .. } if watcher.credit_bytes.is_some() => {
                if !std::mem::replace(&mut watcher.is_ready, true) {
                    self.shared.wait(replies.channels(), channel, number);
                }
                return false;
            }
            // It becomes ready again when the channel has drained or closed.
            Sink::Channel { channel, .. } if !replies.channels().is_drained(channel) => return false,
            Sink::Core { .. } if watcher.is_waiting => return false,
            _ => {}
        }
        let to_core = matches!(watcher.sink, Sink::Core { .. });
        let may_be_long = has_turn || self.pacer.has_room(&watcher.account, to_core, replies.channels());
        let mut body = BytesMut::new();
        let mut is_held = false;
        while let Some((_, notices, _)) = watcher.relayed.last()
            && (body.is_empty() || body.len() + notices.len() <= REPLY_BYTES)
        {
            if notices.len() >= LONG && !may_be_long {
                is_held = true;
                break;
            }
            body.extend_from_slice(notices);
            if let Some((core, ..)) = watcher.relayed.pop() {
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
            let Some(follower) = followers.get_mut(number) else {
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
                if !is_here {
                    delivery.mark_position();
                }
                delivery.notice(NoticeKind::Gone, 0, 0);
                followers.remove(number);
            } else if !is_done {
                break;
            } else {
                followers.rest(number);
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
        } else if watcher.credit_bytes.is_some() && watcher.has_backlog() {
            make_ready(&mut self.ready, number, watcher);
        }
        if body.is_empty() {
            return false;
        }
        watcher.send(body, &self.pacer, replies, meta);
        true
    }

    /// Whether a shard is watched, or was lately.
    pub(super) fn needs_ticks(&self) -> bool {
        !self.remembered.is_empty()
    }

    /// Schedules progress notices, and drops the histories of unwatched shards. Announces the watched shards to their other replicas.
    pub(super) fn tick(&mut self, now: Instant, shards: &mut LocalShards) {
        self.pacer.tick(now);
        self.polls.tick(now);
        for shard in self.histories.take_watched_elsewhere() {
            if usize::from(shard) < self.shards.len() {
                self.remember(shard, now, shards);
            }
        }
        for (shard, offer) in self.histories.take_offers() {
            if usize::from(shard) < self.shards.len() {
                shards.with_history(shard, &mut |history, _| {
                    if let Some(history) = history {
                        history.accept(offer);
                    }
                });
            }
        }
        if self.remembered.is_empty() {
            return;
        }
        if self.next_marks.is_none_or(|next| next <= now) {
            self.next_marks = Some(now + self.marks);
            let is_watched = |shard: &&u16| !self.shards[usize::from(**shard)].followers.is_empty();
            let paced_marks = PACED_MARKS.div_ceil(self.remembered.iter().filter(is_watched).count().max(1));
            for &shard in &self.remembered {
                // Watchers of a replica that has left must be notified, although no more changes arrive.
                let is_here = shards.with_history(shard, &mut |history, _| {
                    history.iter_mut().for_each(History::forget_unavailable);
                });
                let watched = &mut self.shards[usize::from(shard)];
                watched.is_uninformed = is_uninformed(shards, shard, now);
                let is_gone = !is_here || watched.is_uninformed;
                let woken = if is_gone {
                    watched.followers.wake_all()
                } else {
                    watched.followers.wake_for_marks(paced_marks)
                };
                for number in woken {
                    put_behind(&mut self.watchers, &mut self.ready, shard, number);
                }
            }
        }
        let share = self.histories.share();
        let all = &mut self.shards;
        let linger = self.linger;
        let histories = &self.histories;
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
        self.announce(now, shards);
    }

    fn announce(&mut self, now: Instant, shards: &LocalShards) {
        let is_due = self.next_announcement.is_none_or(|next| next <= now);
        if is_due {
            self.next_announcement = Some(now + ANNOUNCE_INTERVAL);
        }
        for &shard in &self.remembered {
            if self.shards[usize::from(shard)].is_watched(now)
                && let Some(group) = shards.member(shard).group()
                && !group.offer_history()
                && is_due
            {
                group.announce_watched();
            }
        }
    }
}

fn is_uninformed(shards: &LocalShards, shard: u16, now: Instant) -> bool {
    shards
        .member(shard)
        .group()
        .is_some_and(|group| group.is_uninformed(now))
}

fn make_ready(ready: &mut Vec<u64>, number: u64, watcher: &mut Watcher) {
    if !std::mem::replace(&mut watcher.is_ready, true) {
        ready.push(number);
    }
}

/// Records that a shard may have changes for a watcher.
fn put_behind(watchers: &mut BTreeMap<u64, Watcher>, ready: &mut Vec<u64>, shard: u16, number: u64) {
    if let Some(watcher) = watchers.get_mut(&number) {
        watcher.behind.push(shard);
        make_ready(ready, number, watcher);
    }
}
