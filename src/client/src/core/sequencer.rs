//! Merges the notices and the listings of all shards into the one sequence of a watch.
//!
//! Its driver subscribes to the shards that are [alone](Sequencer::alone), reads the [listings that are due](Sequencer::take_listings),
//! passes on what arrives, and calls [`Sequencer::settle`] after that and after each new map.
//!
//! A key, and a prefix with a whole `{tag}`, are watched only in the shard of their slot. If a change of the database's placement gives such
//! a prefix another slot, the watch starts over there, and reports a gap.
//!
//! # Invariants
//! - Every change of a key is delivered once, in version order, whichever node sends it, or [`WatchEvent::Compacted`] reports a gap in
//!   its shard.
//! - In a watch with entries, each `Compacted` is followed by a [`WatchEvent::Listed`] of its shard. Between them, every key has an event
//!   if it exists and its last event named that shard, wherever splits have taken it ([`super::attribution`]).
//! - From the first event of a listing to its end the shard's position is [`UNLISTED`], so a watch that resumes there reports a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use generation_proto::placement::Placement;
use generation_proto::slot::has_tag;
use generation_proto::{Notice, NoticeKind, Place};

use super::attribution::Attribution;
use super::events::{Change, ChangeKind, Update, WatchEvent};
use super::reply::keep_both;
use super::routing::Routes;
use super::succession::{Missing, Succession, lineage, parent};
use super::watch::{Following, Heard, Listing, UNLISTED, WatchToken};

/// The parameters of a watch that decide its shards and its events.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// The database of the keys.
    pub database: u8,
    /// The beginning of the keys.
    pub prefix: Vec<u8>,
    /// Whether `prefix` is a whole key.
    pub is_key: bool,
    /// Whether the existing entries are listed.
    pub with_entries: bool,
    /// The position to resume from.
    pub from: WatchToken,
}

impl Scope {
    /// The shard of the watched keys, if all are in one slot.
    fn owner(&self, routes: &Routes) -> Option<u16> {
        let slot = || routes.placement().slot_of(self.database, &self.prefix);
        (self.is_key || has_tag(&self.prefix)).then(|| routes.shard_of_slot(slot()))
    }

    /// The slot of a prefix that has a whole tag.
    fn tag_slot(&self, routes: &Routes) -> Option<u16> {
        let slot = routes.placement().slot_of_prefix(self.database, &self.prefix);
        slot.filter(|_| !self.is_key)
    }

    /// Whether a shard has watched keys, or had them before a split.
    fn concerns(&self, routes: &Routes, shard: u16) -> bool {
        self.owner(routes)
            .is_none_or(|owner| lineage(routes, owner).any(|other| other == shard))
    }

    fn has_position(&self, shard: u16) -> bool {
        self.from.at(shard) != (0, 0)
    }

    /// Whether the earlier watch stopped within a listing of this shard.
    fn is_unlisted(&self, shard: u16) -> bool {
        self.with_entries && self.from.is_listing(shard)
    }
}

/// The subscription of one shard.
#[derive(Debug, Clone, Copy, Default)]
struct Subscription {
    is_wanted: bool,
    /// Since when no node has served it, although it is wanted.
    alone_since: Option<Duration>,
    /// The consumer knows that a node serves it.
    is_begun: bool,
    /// When a node last said that it had sent all changes.
    marked_at: Duration,
    /// A change has arrived since then, so more may be waiting.
    is_behind: bool,
}

/// A shard that is being listed.
#[derive(Debug)]
struct Reading {
    /// Identifies the listing, because pages of an abandoned one may still arrive.
    number: u64,
    epoch: u32,
    listing: Listing,
    stage: Stage,
    /// The consumer has the position [`UNLISTED`] for it.
    is_announced: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The driver has yet to take it.
    Due,
    Running,
    /// Its last page has arrived.
    Read,
    /// The children that it may lack know of that. It lasts while changes can repeat its entries.
    Settled,
}

/// The effect of [`Sequencer::settle`] on the shards to subscribe to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settled {
    /// They are the same.
    Same,
    /// There are more.
    Grown,
    /// The cluster was initialised again, or the tag has another slot. All subscriptions and listings are void.
    Restarted,
}

/// The state of one watch over all shards.
#[derive(Debug)]
pub struct Sequencer {
    scope: Scope,
    /// The [`Routes::layout`] that its shards are of.
    layout: u32,
    /// The [`Scope::tag_slot`] that its shards are of.
    tag_slot: Option<u16>,
    following: Following,
    succession: Succession,
    attribution: Attribution,
    /// By shard.
    subscriptions: Vec<Subscription>,
    /// The shards whose first notice is to report a gap.
    gaps: BTreeSet<u16>,
    /// The shards whose first notice is to start a listing, because their parent's may lack their entries.
    unlisted: BTreeSet<u16>,
    /// By shard.
    listings: BTreeMap<u16, Reading>,
    listings_begun: u64,
    /// The shards that have had a `Compacted`, and not yet the `Listed` that follows it.
    owed: BTreeSet<u16>,
    /// The keys of those may be in any shard, because the watch has started over.
    is_rearranged: bool,
    /// The token is of an earlier cluster, or of another placement.
    is_foreign: bool,
    /// Every shard was watched at some moment.
    has_started: bool,
}

impl Sequencer {
    /// Starts a watch of the shards in `routes`.
    pub fn new(scope: Scope, routes: &Routes, now: Duration) -> Self {
        let mut this = Self {
            layout: routes.layout(),
            tag_slot: scope.tag_slot(routes),
            following: Following::new(routes.shards(), &scope.from),
            succession: Succession::default(),
            attribution: Attribution::default(),
            subscriptions: vec![Subscription::default(); routes.shards().into()],
            gaps: BTreeSet::new(),
            unlisted: BTreeSet::new(),
            listings: BTreeMap::new(),
            listings_begun: 0,
            owed: BTreeSet::new(),
            is_rearranged: false,
            is_foreign: false,
            has_started: false,
            scope,
        };
        if this.scope.with_entries {
            this.attribution.grow(routes);
        }
        for shard in 0..routes.shards() {
            this.begin(shard, routes, now);
        }
        this.is_foreign = this.has_foreign_token(routes) || this.has_misplaced_token(routes);
        this
    }

    /// Decides whether a shard is watched from the start, or after its parent, or not at all.
    fn begin(&mut self, shard: u16, routes: &Routes, now: Duration) {
        let scope = &self.scope;
        if !scope.concerns(routes, shard) {
            return;
        }
        let has_position = |shard| scope.has_position(shard);
        if !has_position(shard) && lineage(routes, shard).any(has_position) {
            // Its listing may have been due.
            let missing = if scope.with_entries {
                Missing::Entries
            } else {
                Missing::Nothing
            };
            return self.succession.wait(shard, missing);
        }
        if scope.with_entries && has_position(shard) {
            // The token does not say which splits came after the listings.
            self.attribution.mix(shard);
        }
        // A slot is watched where the token left it, or else where it is.
        let start_of = |owner| {
            lineage(routes, owner)
                .find(|other| has_position(*other))
                .unwrap_or(owner)
        };
        if scope.owner(routes).is_none_or(|owner| start_of(owner) == shard) {
            if scope.is_unlisted(shard) {
                self.skip_to_present(shard);
            }
            self.want(shard, now);
        }
    }

    fn want(&mut self, shard: u16, now: Duration) {
        let subscription = &mut self.subscriptions[usize::from(shard)];
        subscription.is_wanted = true;
        subscription.alone_since = Some(now);
    }

    fn is_wanted(&self, shard: u16) -> bool {
        let subscription = self.subscriptions.get(usize::from(shard));
        subscription.is_some_and(|subscription| subscription.is_wanted)
    }

    /// Has a shard begin at its present state, with a gap.
    fn skip_to_present(&mut self, shard: u16) {
        self.following.resume(shard, &WatchToken::default());
        self.gaps.insert(shard);
    }

    /// Whether the token is of an earlier history, and names other shards than are watched. For the same ones the nodes report the gaps.
    fn has_foreign_token(&self, routes: &Routes) -> bool {
        let oldest = routes.map().shards.iter().map(|shard| shard.epoch).min();
        let positions = || self.scope.from.positions();
        let newest = positions().map(|(_, epoch)| epoch).max();
        // The earlier watch had met the new history, and stopped before it had listed that.
        let is_left_over =
            |(shard, epoch)| shard >= routes.shards() && Some(epoch) < oldest && self.scope.is_unlisted(shard);
        newest > Some(0) && newest < oldest && !positions().map(|(shard, _)| shard).eq(self.alone())
            || positions().any(is_left_over)
    }

    /// Whether the token of a prefix with a tag is of another placement. It names no shard which has had the tag's slot, or its watch
    /// stopped while it was leaving another.
    fn has_misplaced_token(&self, routes: &Routes) -> bool {
        let shards = || self.scope.from.positions().map(|(shard, _)| shard);
        let is_other = |shard| !self.scope.concerns(routes, shard);
        let was_being_left = |shard| shard < routes.shards() && is_other(shard) && self.scope.is_unlisted(shard);
        self.follows_tag() && shards().next().is_some() && (shards().all(is_other) || shards().any(was_being_left))
    }

    /// Whether it watches a prefix with a whole tag, which it follows to another slot.
    pub const fn follows_tag(&self) -> bool {
        self.tag_slot.is_some()
    }

    /// Follows the map, and appends the updates that depend on more than one shard.
    pub fn settle(&mut self, routes: &Routes, now: Duration, updates: &mut Vec<Update>) -> Settled {
        let known = self.subscriptions.len() as u16;
        let founding = routes.placement().founding();
        if self.is_foreign
            || routes.layout() != self.layout
            || self.scope.tag_slot(routes) != self.tag_slot
            || routes.shards() < known
            || routes.shards() > known && founding.is_none_or(|founding| founding > known)
        {
            self.restart(routes, now, updates);
            return Settled::Restarted;
        }
        let settled = self.follow_splits(routes, now);
        // A new watch that has met a split starts with the child, instead of reporting a gap in that.
        if !self.has_started && self.is_whole() && !(self.is_fresh() && self.is_map_behind(routes)) {
            self.has_started = true;
            updates.push(Update::Started);
            // A consumer may wait for the listing of every shard. Those that a tag rules out have no entries.
            if self.follows_tag() && self.scope.with_entries && self.scope.from.positions().next().is_none() {
                let others = (0..routes.shards()).filter(|shard| !self.is_wanted(*shard) && !self.owed.contains(shard));
                updates.extend(others.map(|shard| Update::Event(WatchEvent::Listed { shard })));
            }
        }
        self.end_listings(routes, updates);
        self.close_gaps(routes, updates);
        settled
    }

    /// Starts over in a cluster that was initialised again, or in another slot. Each shard that had a position reports a gap at once,
    /// because its keys may be in others by now, and so does each new one when it is watched.
    fn restart(&mut self, routes: &Routes, now: Duration, updates: &mut Vec<Update>) {
        let followed = (0..self.subscriptions.len() as u16).filter(|shard| self.following.at(*shard) != (0, 0));
        let former: BTreeSet<u16> = followed
            .chain(self.scope.from.positions().map(|(shard, _)| shard))
            .chain(self.owed.iter().copied())
            .collect();
        let has_gap = !former.is_empty() || !self.gaps.is_empty();
        for &shard in &former {
            updates.extend([Update::Lost(shard), Update::Event(WatchEvent::Compacted { shard })]);
            updates.extend(self.scope.with_entries.then(|| self.unlisted_position(shard)));
        }
        let scope = Scope {
            from: WatchToken::default(),
            ..self.scope.clone()
        };
        *self = Self {
            listings_begun: self.listings_begun,
            has_started: self.has_started,
            ..Self::new(scope, routes, now)
        };
        self.gaps = self.alone().filter(|_| has_gap).collect();
        if self.scope.with_entries {
            self.is_rearranged = !former.is_empty();
            self.owed = former;
        }
    }

    /// Takes on the shards that were split off, each when its turn has come.
    fn follow_splits(&mut self, routes: &Routes, now: Duration) -> Settled {
        let mut settled = Settled::Same;
        let with_entries = self.scope.with_entries;
        if with_entries {
            self.attribution.grow(routes);
        }
        for shard in self.subscriptions.len() as u16..routes.shards() {
            self.following.add(shard, false);
            self.subscriptions.push(Subscription::default());
            if !self.scope.concerns(routes, shard) {
                continue;
            }
            if !self.scope.has_position(shard) {
                self.succession.wait(shard, Missing::Nothing);
                continue;
            }
            // The token is newer than the map was. Its watch has had all of the parent's changes, and some of the child's.
            self.following.resume(shard, &self.scope.from);
            if with_entries {
                self.attribution.mix(shard);
                if self.scope.is_unlisted(shard) || self.attribution.has_had_gap(shard) {
                    self.skip_to_present(shard);
                }
            }
            self.want(shard, now);
            settled = Settled::Grown;
        }
        for (child, missing) in self.succession.take_due(routes) {
            let has_gap = missing == Missing::Changes;
            self.following.add(child, !has_gap);
            self.unlisted.extend((missing == Missing::Entries).then_some(child));
            self.gaps.extend((has_gap && !self.is_fresh()).then_some(child));
            // After a gap the consumer knows none of the child's keys by the parent.
            if with_entries && !has_gap {
                lineage(routes, child)
                    .take(2)
                    .for_each(|shard| self.attribution.mix(shard));
            }
            self.want(child, now);
            settled = Settled::Grown;
        }
        settled
    }

    /// Whether it has no token and has not started, so that it can miss nothing yet.
    fn is_fresh(&self) -> bool {
        !self.has_started && self.scope.from.positions().next().is_none()
    }

    /// Whether every shard was watched at some moment.
    pub const fn has_started(&self) -> bool {
        self.has_started
    }

    /// Whether a node serves every shard.
    pub fn is_whole(&self) -> bool {
        self.alone_since().is_none()
    }

    /// The [`Routes::layout`] that its shards are of.
    pub const fn layout(&self) -> u32 {
        self.layout
    }

    /// Whether a notice has shown a split that the map does not. The driver then fetches the map.
    pub fn is_map_behind(&self, routes: &Routes) -> bool {
        self.succession.is_map_behind(routes)
    }

    /// The watched shards without a source.
    pub fn alone(&self) -> impl Iterator<Item = u16> {
        self.following.of(0).filter(|shard| self.is_wanted(*shard))
    }

    /// The earliest time since which no node has served some shard.
    pub fn alone_since(&self) -> Option<Duration> {
        self.subscriptions.iter().filter_map(|shard| shard.alone_since).min()
    }

    /// Leaves a time out of the shards' outages.
    pub fn excuse(&mut self, time: Duration) {
        for since in self.subscriptions.iter_mut().flat_map(|shard| &mut shard.alone_since) {
            *since += time;
        }
    }

    /// Makes `source` (not 0) the only source of a shard, and returns the position to subscribe from.
    pub fn follow(&mut self, shard: u16, source: u64) -> Place {
        self.following.follow(shard, source)
    }

    /// The shards that a source serves.
    pub fn shards_of(&self, source: u64) -> impl Iterator<Item = u16> {
        self.following.of(source)
    }

    /// Removes a source for another that takes over at once, and returns its shards.
    pub fn leave(&mut self, source: u64, now: Duration) -> Vec<u16> {
        let shards = self.following.lose(source);
        for &shard in &shards {
            self.subscriptions[usize::from(shard)].alone_since.get_or_insert(now);
        }
        shards
    }

    /// Removes a source that has failed.
    pub fn lose(&mut self, source: u64, now: Duration, updates: &mut Vec<Update>) {
        for shard in self.following.lose(source) {
            self.lose_shard(shard, now, updates);
        }
    }

    fn lose_shard(&mut self, shard: u16, now: Duration, updates: &mut Vec<Update>) {
        let subscription = &mut self.subscriptions[usize::from(shard)];
        subscription.alone_since.get_or_insert(now);
        updates.extend(std::mem::take(&mut subscription.is_begun).then_some(Update::Lost(shard)));
    }

    /// Processes a notice from a source.
    pub fn notice(&mut self, source: u64, notice: &Notice<'_>, now: Duration, updates: &mut Vec<Update>) -> Heard {
        let shard = notice.shard;
        let was_known = self.following.at(shard) != (0, 0);
        let heard = self.following.hear(source, notice);
        match heard {
            Heard::Stale => return heard,
            Heard::Gone => {
                self.lose_shard(shard, now, updates);
                return heard;
            }
            Heard::Changed | Heard::Quiet | Heard::Compacted => {}
        }
        let subscription = &mut self.subscriptions[usize::from(shard)];
        subscription.alone_since = None;
        subscription.is_behind = heard == Heard::Changed;
        if heard == Heard::Quiet {
            subscription.marked_at = now;
        }
        if !std::mem::replace(&mut subscription.is_begun, true) {
            updates.push(Update::Begun(shard));
        }
        let has_gap = self.gaps.remove(&shard) || heard == Heard::Compacted;
        if self.unlisted.remove(&shard) || self.scope.with_entries && (has_gap || !was_known) {
            self.list(shard);
        }
        if has_gap {
            self.report_gap(shard, updates);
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
        if let Some(change) = change_of(notice) {
            let reading = self.listings.get_mut(&shard);
            if reading.is_none_or(|reading| reading.listing.change(&change.key, change.version)) {
                self.deliver(change, updates);
            }
        }
        self.locate(shard, updates);
        heard
    }

    /// Reports a gap in a shard. With entries it extends to the shards that have exchanged keys with that one.
    fn report_gap(&mut self, shard: u16, updates: &mut Vec<Update>) {
        updates.push(Update::Event(WatchEvent::Compacted { shard }));
        if !self.scope.with_entries {
            return;
        }
        let others = self.attribution.gap(shard);
        // The first event can make the consumer forget keys of them all.
        for &shard in others.iter().chain([&shard]) {
            self.owed.insert(shard);
            updates.push(self.unlisted_position(shard));
        }
        for shard in others {
            updates.push(Update::Event(WatchEvent::Compacted { shard }));
            self.gaps.remove(&shard);
            // Without a position it is listed at its first notice.
            if self.is_wanted(shard) && self.following.at(shard) != (0, 0) {
                self.unlisted.remove(&shard);
                self.list(shard);
            }
        }
    }

    fn unlisted_position(&self, shard: u16) -> Update {
        Update::At {
            shard,
            epoch: self.following.at(shard).0.max(self.scope.from.at(shard).0),
            version: UNLISTED,
        }
    }

    fn deliver(&mut self, change: Change, updates: &mut Vec<Update>) {
        let shard = change.shard;
        updates.push(Update::Event(WatchEvent::Change(change)));
        let reading = self.listings.get_mut(&shard);
        if reading.is_some_and(|reading| !std::mem::replace(&mut reading.is_announced, true)) {
            updates.push(self.unlisted_position(shard));
        }
    }

    /// Reports a shard's position, unless it is still being listed.
    fn locate(&mut self, shard: u16, updates: &mut Vec<Update>) {
        let (epoch, version) = self.following.at(shard);
        if self.owed.contains(&shard) {
            return;
        }
        if let Some(reading) = self.listings.get(&shard) {
            if reading.stage != Stage::Settled || !reading.listing.is_over(version) {
                return;
            }
            self.listings.remove(&shard);
        }
        updates.push(Update::At { shard, epoch, version });
    }

    /// Starts or restarts the listing of a shard at its position.
    fn list(&mut self, shard: u16) {
        let (epoch, from) = self.following.at(shard);
        let earlier = self.listings.remove(&shard).filter(|earlier| earlier.epoch == epoch);
        self.listings_begun += 1;
        let reading = Reading {
            number: self.listings_begun,
            epoch,
            listing: earlier.map_or_else(|| Listing::new(from), |earlier| earlier.listing.again(from)),
            stage: Stage::Due,
            is_announced: false,
        };
        self.listings.insert(shard, reading);
        self.succession.listing(shard);
    }

    /// The shards that the driver is to list linearizably, each with the number of its listing. That replaces an earlier listing of the
    /// shard. Before it passes on the last page, the driver has a map as new as that page's.
    ///
    /// There is none before the watch has started, because the consumer has to buffer all events until then.
    pub fn take_listings(&mut self) -> Vec<(u16, u64)> {
        let mut due = Vec::new();
        for (&shard, reading) in &mut self.listings {
            if self.has_started && reading.stage == Stage::Due {
                reading.stage = Stage::Running;
                due.push((shard, reading.number));
            }
        }
        due
    }

    /// Processes a page of a listing.
    pub fn page(&mut self, page: ListedPage, placement: &Placement, updates: &mut Vec<Update>) {
        let reading = self.listings.get_mut(&page.shard);
        let Some(reading) = reading.filter(|reading| reading.number == page.number) else {
            return;
        };
        // A page may be older than the changes that a child has delivered. The child lists its keys itself.
        let end = self.succession.end_of(page.shard);
        let mut entries = page.entries;
        entries.retain(|entry| {
            end.is_none_or(|end| placement.slot_of(self.scope.database, &entry.key) < end)
                && reading.listing.entry(&entry.key, entry.version)
        });
        if page.is_last {
            reading.listing.finish();
            reading.stage = Stage::Read;
        }
        for entry in entries {
            self.deliver(entry, updates);
        }
    }

    /// Ends the listings whose last page has arrived. The map shows the children that they may lack, which list their keys themselves.
    fn end_listings(&mut self, routes: &Routes, updates: &mut Vec<Update>) {
        let mut ended = Vec::new();
        for (&shard, reading) in &mut self.listings {
            if reading.stage == Stage::Read {
                reading.stage = Stage::Settled;
                ended.push(shard);
            }
        }
        for shard in ended {
            self.succession.listed(routes, shard);
            if !self.owed.contains(&shard) {
                updates.push(Update::Event(WatchEvent::Listed { shard }));
                self.locate(shard, updates);
            }
        }
    }

    /// Reports the end of the listings that follow a gap, once every shard that can have their keys is listed.
    fn close_gaps(&mut self, routes: &Routes, updates: &mut Vec<Update>) {
        if self.owed.is_empty() || self.is_map_behind(routes) {
            return;
        }
        let family = |shard| self.attribution.family(shard);
        let unfinished: BTreeSet<u16> = self.unfinished(routes).map(family).collect();
        if self.is_rearranged && !unfinished.is_empty() {
            return;
        }
        self.is_rearranged = false;
        let closed = self.owed.extract_if(.., |shard| !unfinished.contains(&family(*shard)));
        for shard in closed.collect::<Vec<_>>() {
            updates.push(Update::Event(WatchEvent::Listed { shard }));
            if self.is_wanted(shard) {
                self.locate(shard, updates);
            } else {
                updates.push(Update::At {
                    shard,
                    epoch: 0,
                    version: 0,
                });
            }
        }
    }

    /// The shards whose entries may not all have been delivered.
    fn unfinished(&self, routes: &Routes) -> impl Iterator<Item = u16> {
        let is_unlisted = |shard: &u16| {
            let is_read = |reading: &Reading| reading.stage == Stage::Settled;
            self.is_wanted(*shard)
                && (self.following.at(*shard) == (0, 0)
                    || self.unlisted.contains(shard)
                    || !self.listings.get(shard).is_none_or(is_read))
        };
        let is_next = |child: &u16| parent(routes, *child).is_some_and(|parent| self.is_wanted(parent));
        let watched = (0..self.subscriptions.len() as u16).filter(is_unlisted);
        watched.chain(self.succession.waiting().filter(is_next))
    }

    /// The time up to which all entries and changes were delivered, as far as the nodes knew them. `answered_at` says when a source's
    /// node last answered. `None`: some shard is not served, or not listed.
    pub fn current_at(&self, routes: &Routes, answered_at: impl Fn(u64) -> Duration) -> Option<Duration> {
        let is_complete = self.has_started
            && self.is_whole()
            && self.owed.is_empty()
            && !self.is_map_behind(routes)
            && self.unfinished(routes).next().is_none();
        let wanted = (0..)
            .zip(&self.subscriptions)
            .filter(|(_, shard)| is_complete && shard.is_wanted);
        let times = wanted.map(|(shard, subscription)| {
            if subscription.is_behind {
                subscription.marked_at
            } else {
                // A node sends no marks while nothing is written.
                subscription.marked_at.max(answered_at(self.following.source(shard)))
            }
        });
        times.min()
    }
}

/// A page of a shard's listing.
#[derive(Debug)]
pub struct ListedPage {
    /// The shard.
    pub shard: u16,
    /// The number of the listing, from [`Sequencer::take_listings`].
    pub number: u64,
    /// The entries, as puts.
    pub entries: Vec<Change>,
    /// Whether the listing ends with it.
    pub is_last: bool,
}

fn change_of(notice: &Notice<'_>) -> Option<Change> {
    let kind = match notice.kind {
        NoticeKind::Put => ChangeKind::Put,
        NoticeKind::Delete => ChangeKind::Delete,
        NoticeKind::Evict => ChangeKind::Evict,
        NoticeKind::Expire => ChangeKind::Expire,
        NoticeKind::Mark | NoticeKind::Compacted | NoticeKind::Gone => return None,
    };
    let (key, value) = keep_both(notice.key, notice.value);
    Some(Change {
        kind,
        key,
        value,
        version: notice.version,
        expires_at_ms: Some(notice.expires_at_ms).filter(|&at| at != 0),
        shard: notice.shard,
    })
}

#[cfg(test)]
mod tests;
