//! A live copy of all keys, kept by the client library's [`Sequencer`] and [`Mirror`], and its check.
//!
//! The copy is served by any replica. It neglects single shards until they have gaps, stops between two events and resumes from its token,
//! and begins new watches. It must never drop an entry that exists, and in the end it must equal the replicas' state.

mod listings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_client::core::events::{ChangeKind, Update, WatchEvent};
use generation_client::core::mirror::{Decoded, Mirror};
use generation_client::core::sequencer::{Scope, Sequencer, Settled};
use generation_client::core::watch::WatchToken;
use generation_engine::Cursor;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::Notice;

use self::listings::Listings;
use crate::check::Violation;
use crate::dice::Dice;
use crate::sim::{Replicas, Sim};
use crate::workload::{Endpoint, Sources};

/// The time between two turns, and between two requests for the map.
const TURN: Duration = Duration::from_millis(25);
const MAP_INTERVAL: Duration = Duration::from_millis(500);

/// The longest time between two disturbances, and for which a shard is neglected, in milliseconds.
const CALM_MS: u64 = 1_200;
const NEGLECT_MS: u64 = 2_500;

/// How long the copy may take in the end to equal the replicas. It includes the sweep of expired entries.
const CATCH_UP: Duration = Duration::from_secs(30);

/// The copy, its watch, and what was wrong with it.
#[derive(Debug)]
pub(crate) struct LiveCopy {
    endpoint: Endpoint,
    dice: Dice,
    sequencer: Option<Sequencer>,
    sources: Sources,
    listings: Listings,
    token: WatchToken,
    mirror: Mirror<Bytes>,
    next_turn: Instant,
    next_map: Instant,
    next_disturbance: Instant,
    /// A shard that is not subscribed to, and until when.
    neglected: Option<(u16, Instant)>,
    /// The watch stops within its next events.
    is_stopping: bool,
    is_ending: bool,
    /// The shards that are to be listed because of another's gap.
    relatives: BTreeSet<u16>,
    /// The version of each key of the copy.
    versions: BTreeMap<Bytes, u64>,
    /// The entries that were dropped without an event, with their versions.
    dropped: BTreeSet<(Bytes, u64)>,
    fault: Option<String>,
    judged: BTreeMap<&'static str, u64>,
}

impl LiveCopy {
    pub(crate) fn new(sim: &mut Sim, nodes: usize, seed: u64) -> Self {
        let now = sim.now();
        Self {
            endpoint: Endpoint::of_workload(sim, nodes),
            dice: Dice::new(seed),
            sequencer: None,
            sources: Sources::default(),
            listings: Listings::default(),
            token: WatchToken::default(),
            mirror: Mirror::new(usize::MAX),
            next_turn: now,
            next_map: now,
            next_disturbance: now,
            neglected: None,
            is_stopping: false,
            is_ending: false,
            relatives: BTreeSet::new(),
            versions: BTreeMap::new(),
            dropped: BTreeSet::new(),
            fault: None,
            judged: BTreeMap::new(),
        }
    }

    /// Does what is due. Returns whether that was a turn.
    pub(crate) fn turn(&mut self, sim: &mut Sim) -> bool {
        let now = sim.now();
        if now < self.next_turn {
            return false;
        }
        self.next_turn = now + TURN;
        sim.wake_at(self.next_turn);
        if self.next_map <= now {
            self.next_map = now + MAP_INTERVAL;
            self.endpoint.renew_map();
        }
        self.endpoint.tick_map(sim);
        self.endpoint.listen(sim);
        let Some(routes) = &self.endpoint.routes else {
            return true;
        };
        let mut sequencer = self.sequencer.take().unwrap_or_else(|| {
            let scope = Scope {
                with_entries: true,
                from: self.token.clone(),
                ..Scope::default()
            };
            Sequencer::new(scope, routes, sim.elapsed())
        });
        let mut updates = self.receive(sim, &mut sequencer);
        let has_stopped = self.stop_within(&mut updates);
        self.apply(updates);
        if has_stopped || self.next_disturbance <= now && !self.disturb(sim, &mut sequencer) {
            self.cancel_requests(sim);
            return true;
        }
        self.request(sim, &mut sequencer);
        self.sequencer = Some(sequencer);
        true
    }

    /// Passes on the notices and the pages that have arrived, and returns the updates.
    fn receive(&mut self, sim: &mut Sim, sequencer: &mut Sequencer) -> Vec<Update> {
        let now = sim.elapsed();
        let mut updates = Vec::new();
        for source in self.sources.numbers() {
            let (bodies, is_over) = self.sources.take(sim, &self.endpoint, source);
            for notice in bodies.iter().flat_map(|body| Notice::decode_all(body)) {
                let notice = notice.expect("a node's notices can be read");
                let earlier = updates.len();
                sequencer.notice(source, &notice, now, &mut updates);
                for update in &updates[earlier..] {
                    match *update {
                        Update::Event(WatchEvent::Compacted { shard }) if shard == notice.shard => {
                            self.relatives.remove(&shard)
                        }
                        Update::Event(WatchEvent::Compacted { shard }) => self.relatives.insert(shard),
                        _ => continue,
                    };
                }
            }
            if is_over || sequencer.shards_of(source).next().is_none() {
                self.sources.close(sim, &self.endpoint, source);
                sequencer.lose(source, now, &mut updates);
            }
        }
        let pages = self.listings.turn(sim, &mut self.endpoint);
        for entry in pages.iter().flat_map(|page| &page.entries) {
            self.check_kept(&entry.key, entry.version);
        }
        let routes = self.endpoint.routes.as_ref().expect("invariant: a watch has a map");
        for page in pages {
            sequencer.page(page, routes.placement(), &mut updates);
        }
        let settled = sequencer.settle(routes, now, &mut updates);
        updates.extend(sequencer.current_at(routes, |_| now).map(Update::Current));
        if settled == Settled::Restarted {
            self.cancel_requests(sim);
        }
        updates
    }

    /// Drops the updates from some event on, if the watch is to stop. Returns whether it has.
    fn stop_within(&mut self, updates: &mut Vec<Update>) -> bool {
        let is_event = |place: &usize| matches!(updates[*place], Update::Event(_));
        let events: Vec<usize> = (0..updates.len()).filter(is_event).collect();
        if !self.is_stopping || events.len() < 2 {
            return false;
        }
        self.is_stopping = false;
        updates.truncate(events[self.dice.below(events.len() as u64) as usize]);
        true
    }

    fn apply(&mut self, updates: Vec<Update>) {
        for update in &updates {
            match update {
                &Update::At { shard, epoch, version } => self.token.set(shard, epoch, version),
                Update::Event(WatchEvent::Change(change)) if change.kind == ChangeKind::Put => {
                    self.versions.insert(change.key.clone(), change.version);
                }
                Update::Event(WatchEvent::Change(change)) => {
                    self.versions.remove(&change.key);
                    *self.judged.entry("live_evictions").or_default() += u64::from(change.kind == ChangeKind::Evict);
                }
                _ => {}
            }
        }
        if self.mirror.apply(Decoded::new(updates, 0, |_, value| value.clone())) {
            let dropped = self.versions.extract_if(.., |key, _| self.mirror.get(key).is_none());
            self.dropped.extend(dropped);
        }
    }

    /// Leaves a source, and may make more trouble. Returns whether the watch goes on.
    fn disturb(&mut self, sim: &mut Sim, sequencer: &mut Sequencer) -> bool {
        let now = sim.now();
        self.next_disturbance = now + Duration::from_millis(self.dice.below(CALM_MS));
        let Some(&source) = self.sources.numbers().first() else {
            return true;
        };
        self.sources.close(sim, &self.endpoint, source);
        let shards = sequencer.leave(source, sim.elapsed());
        match self.dice.below(100) {
            _ if self.is_ending => {}
            0..60 if self.neglected.is_none() && !shards.is_empty() => {
                let shard = shards[self.dice.below(shards.len() as u64) as usize];
                self.neglected = Some((shard, now + Duration::from_millis(self.dice.below(NEGLECT_MS))));
            }
            60..80 => self.is_stopping = true,
            80..84 => {
                self.token = WatchToken::default();
                self.mirror.begin_watch();
                return false;
            }
            _ => {}
        }
        true
    }

    /// Subscribes to the shards without a source, and begins the listings that are due.
    fn request(&mut self, sim: &mut Sim, sequencer: &mut Sequencer) {
        self.neglected.take_if(|(_, until)| *until <= sim.now());
        let is_tended = |shard: &u16| self.neglected.is_none_or(|(neglected, _)| neglected != *shard);
        let alone: Vec<u16> = sequencer.alone().filter(is_tended).collect();
        let follow = |shard, source| sequencer.follow(shard, source);
        self.sources
            .subscribe(sim, &mut self.endpoint, &alone, self.dice.roll(), follow);
        for (shard, number) in sequencer.take_listings() {
            let is_relative = self.relatives.remove(&shard);
            *self.judged.entry("live_relatives").or_default() += u64::from(is_relative);
            self.listings.begin(shard, number);
            if is_relative && active(Mutant::RelativeUnlisted) {
                self.listings.skip(shard);
            }
        }
    }

    fn cancel_requests(&mut self, sim: &mut Sim) {
        for source in self.sources.numbers() {
            self.sources.close(sim, &self.endpoint, source);
        }
        self.listings = Listings::default();
        self.relatives.clear();
    }

    /// An entry that exists cannot have been gone earlier.
    fn check_kept(&mut self, key: &Bytes, version: u64) {
        *self.judged.entry("live").or_default() += 1;
        if self.dropped.contains(&(key.clone(), version)) {
            let key = key.escape_ascii();
            self.fault
                .get_or_insert_with(|| format!("the copy has dropped `{key}` at version {version}, which exists"));
        }
    }

    /// Lets the copy catch up after the last write, and compares it with the replicas.
    pub(crate) fn finish(&mut self, sim: &mut Sim) {
        self.is_ending = true;
        let deadline = sim.now() + CATCH_UP;
        let (stored, difference) = sim.until(|sim| {
            let stored = self.turn(sim).then(|| stored(sim))?;
            let difference = self.difference(&stored);
            (difference.is_none() || sim.now() >= deadline).then_some((stored, difference))
        });
        for (key, (_, version)) in &stored {
            self.check_kept(key, *version);
        }
        self.fault = self.fault.take().or(difference);
    }

    fn difference(&self, stored: &BTreeMap<Bytes, (Bytes, u64)>) -> Option<String> {
        let routes = self.endpoint.routes.as_ref();
        let watch = self.sequencer.as_ref().zip(routes);
        let current_at = watch.and_then(|(sequencer, routes)| sequencer.current_at(routes, |_| Duration::ZERO));
        if current_at.is_none() || !self.mirror.is_complete() {
            return Some(format!("the copy is not complete: {:?}", self.sequencer));
        }
        stored.keys().chain(self.versions.keys()).find_map(|key| {
            let copied = self.mirror.get(key).cloned().zip(self.versions.get(key).copied());
            let stored = stored.get(key);
            let key = key.escape_ascii();
            (copied.as_ref() != stored)
                .then(|| format!("`{key}` is {copied:?} in the copy, and {stored:?} in its shard"))
        })
    }

    /// What was wrong, and how much was judged.
    pub(crate) fn judge(self) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
        let violation = self.fault.map(|what| Violation { property: "live", what });
        (violation.into_iter().collect(), self.judged)
    }
}

/// The value and the version of each key, from the replica of its shard that has applied the most.
fn stored(sim: &Sim) -> BTreeMap<Bytes, (Bytes, u64)> {
    let cores: Vec<Replicas> = (0..sim.nodes()).flat_map(|node| sim.replicas(node)).collect();
    let mut replicas: Vec<_> = cores.iter().flat_map(Replicas::replicas).collect();
    replicas.sort_by_key(|(_, replica)| replica.status().applied.map(|applied| applied.index));
    let mut entries = BTreeMap::new();
    for replica in replicas.into_iter().collect::<BTreeMap<_, _>>().values() {
        replica.machine().with(|machine| {
            let most = usize::MAX;
            machine
                .shard()
                .scan(Cursor::START, b"", most, most, most, |key, entry| {
                    let value = Bytes::copy_from_slice(&entry.value.to_cow());
                    entries.insert(Bytes::copy_from_slice(key), (value, entry.version.get()));
                });
        });
    }
    entries
}
