//! Client-side caching: the keys that the connections of one core may have cached, and the invalidations that they are owed.
//!
//! # Invariants
//! - A key is tracked before its read is sent, and only while its shard's changes are [followed](crate::gateway::Host::feed). Otherwise it is
//!   invalidated right after its reply.
//! - An invalidation follows the replies to all commands that had started when it became due. So no reply with the old value overtakes it.
//! - A change invalidates a key only if a read of it has not seen that change, and ends its tracking only if none has.
//! - The keys that a script reports are tracked with its reply. One that may have changed since the script started is
//!   invalidated at once.
//! - Whatever is forgotten, by a limit or a gap in the changes, is invalidated as a whole.

mod reads;
mod recent;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;
use std::time::Instant;

use generation_proto::keyspace::DATABASES;

pub(crate) use self::reads::Seen;
use self::reads::{Read, Reads};
use self::recent::Recent;
use crate::scheduler::ConnectionId;

/// The channel on which a RESP2 connection gets the invalidations that are redirected to it.
pub(crate) const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The memory of one identity's keys on a core, and of the invalidations that wait for one connection, in bytes.
const MAX_IDENTITY_BYTES: usize = 32 << 20;
const MAX_OWED_BYTES: usize = 4 << 20;

/// The memory of a tracked key or prefix, and of an invalidation, beside the key.
const KEY_BYTES: usize = 256;
const OWED_BYTES: usize = 64;

/// The writes of a connection that `NOLOOP` remembers.
const OWN_WRITES: usize = 1_024;

type Key = Rc<[u8]>;

/// A shard, and the version of one of its changes.
pub(crate) type Stamp = (u16, u64);

/// The change that an invalidation is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cause {
    pub(crate) stamp: Stamp,
    /// A read has seen it if it has seen this version.
    pub(crate) visible_from: u64,
}

/// Which keys a connection is told of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Those that it reads.
    #[default]
    Reads,
    /// Those that it reads after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it reads, except after `CLIENT CACHING NO`.
    OptOut,
    /// All that have one of its prefixes.
    Broadcast,
}

/// The arguments of `CLIENT TRACKING ON`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) mode: Mode,
    /// The id of the client that gets the invalidations.
    pub(crate) redirect: Option<u64>,
    pub(crate) skips_own_writes: bool,
    pub(crate) prefixes: Vec<Key>,
    /// The databases in which the prefixes are followed, a bit for each.
    pub(crate) databases: u16,
}

#[derive(Debug)]
struct Owed {
    /// With its database. `None`: everything.
    key: Option<(u8, Key)>,
    cause: Option<Cause>,
    /// The end of the pipeline's entries that it follows, once that is known.
    after: Option<u64>,
}

/// A key that a connection may have cached.
#[derive(Debug)]
struct Tracked {
    /// See [`Read::number`].
    number: u64,
    /// Of its answered reads that have not been invalidated, if there are any.
    seen: Option<Seen>,
    unanswered: usize,
    /// The place of its last [`Owed`] among all of the connection's, unless a read has started since.
    owed_at: Option<u64>,
}

/// One connection that tracks.
#[derive(Debug)]
pub(crate) struct Tracker {
    identity: Rc<str>,
    options: Options,
    /// The databases that it has cached keys of, a bit for each.
    databases: u16,
    keys: BTreeMap<(u8, Key), Tracked>,
    /// How many keys it has tracked.
    numbered: u64,
    reads: Reads,
    key_bytes: usize,
    owed: VecDeque<Owed>,
    /// How many have left `owed`.
    settled: u64,
    owed_bytes: usize,
    /// Until when its invalidations wait for more of the same command.
    pub(crate) joins_until: Option<Instant>,
    own_writes: VecDeque<Stamp>,
    /// Invalidations are on their way to the target of its redirect.
    pub(crate) is_redirecting: bool,
    /// That target has gone.
    pub(crate) is_broken: bool,
}

impl Tracker {
    pub(crate) const fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn identity(&self) -> &str {
        &self.identity
    }

    /// Its memory, in bytes.
    pub(crate) fn size(&self) -> usize {
        let prefixes = self.options.prefixes.iter().map(|prefix| KEY_BYTES + prefix.len());
        self.key_bytes
            + self.reads.size()
            + self.owed_bytes
            + prefixes.sum::<usize>()
            + self.own_writes.len() * size_of::<Stamp>()
    }

    fn owe(&mut self, key: Option<(u8, Key)>, cause: Option<Cause>) {
        let key = key.filter(|_| self.owed_bytes <= MAX_OWED_BYTES);
        if key.is_none() {
            self.settled += self.owed.len() as u64;
            (self.owed, self.owed_bytes) = Default::default();
        }
        self.owed_bytes += key.as_ref().map_or(0, |(_, key)| OWED_BYTES + key.len());
        self.owed.push_back(Owed {
            cause: key.as_ref().and(cause),
            key,
            after: None,
        });
    }

    /// Owes the invalidation of a key that has changed. A later change takes the place of one that follows the same
    /// reads.
    fn owe_change(&mut self, name: (u8, Key), cause: Cause) {
        // `NOLOOP` has to know each change, since the later one may be its own.
        if let Some(tracked) = self.keys.get_mut(&name).filter(|_| !self.options.skips_own_writes) {
            let place = tracked.owed_at.and_then(|at| at.checked_sub(self.settled));
            if let Some(owed) = place
                .and_then(|place| self.owed.get_mut(place as usize))
                .filter(|owed| owed.key.is_some())
            {
                let known = owed.cause.map_or(0, |known| known.visible_from);
                owed.cause = Some(Cause {
                    visible_from: known.max(cause.visible_from),
                    ..cause
                });
                return;
            }
            tracked.owed_at = Some(self.settled + self.owed.len() as u64);
        }
        self.owe(Some(name), Some(cause));
    }

    /// Records what the reads that have been answered have seen.
    fn settle_reads(&mut self, unanswered: &Range<u64>) {
        while let Some(group) = self.reads.next_answered(unanswered) {
            for read in &group.reads {
                if let Some(tracked) = self
                    .keys
                    .get_mut(&read.name)
                    .filter(|tracked| tracked.number == read.number)
                {
                    let seen = group.seen(read.shard);
                    tracked.seen = Some(tracked.seen.map_or(seen, |known| known.union(seen)));
                    tracked.unanswered -= 1;
                }
            }
        }
    }

    /// Whether a change calls for the invalidation of a key, whose earlier reads are all answered. Only those that may
    /// have seen it count afterwards.
    fn invalidates(&mut self, name: &(u8, Key), Cause { stamp, visible_from }: Cause) -> bool {
        if self.own_writes.contains(&stamp) {
            return false;
        }
        if self.options.mode == Mode::Broadcast {
            return true;
        }
        let Some(tracked) = self.keys.get_mut(name) else {
            return false;
        };
        let Some(seen) = tracked.seen.filter(|seen| seen.least < visible_from) else {
            return false;
        };
        tracked.seen = (visible_from <= seen.most).then_some(Seen {
            least: visible_from,
            ..seen
        });
        true
    }
}

/// The keys and prefixes that connections cache, and their pending invalidations.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    trackers: BTreeMap<ConnectionId, Tracker>,
    /// By database.
    readers: [BTreeMap<Key, BTreeSet<ConnectionId>>; DATABASES as usize],
    /// By the length of a prefix.
    prefixes: BTreeMap<usize, BTreeMap<Key, BTreeSet<ConnectionId>>>,
    /// By identity: the memory of its keys.
    bytes: BTreeMap<Rc<str>, usize>,
    /// The connections that are owed more than when they were last settled.
    woken: BTreeSet<ConnectionId>,
    recent: Recent,
}

impl Tracking {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.trackers.is_empty()
    }

    /// The connections that track keys.
    pub(crate) fn len(&self) -> usize {
        self.trackers.len()
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&Tracker> {
        self.trackers.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Tracker> {
        self.trackers.get_mut(&id)
    }

    /// Starts tracking, or changes its options. The prefixes include all earlier ones.
    pub(crate) fn start(&mut self, id: ConnectionId, identity: Rc<str>, options: Options) {
        for prefix in &options.prefixes {
            let of_length = self.prefixes.entry(prefix.len()).or_default();
            of_length.entry(Rc::clone(prefix)).or_default().insert(id);
        }
        let tracker = self.trackers.entry(id).or_insert_with(|| Tracker {
            identity,
            options: Options::default(),
            databases: 0,
            keys: BTreeMap::new(),
            numbered: 0,
            reads: Reads::default(),
            key_bytes: 0,
            owed: VecDeque::new(),
            settled: 0,
            owed_bytes: 0,
            joins_until: None,
            own_writes: VecDeque::new(),
            is_redirecting: false,
            is_broken: false,
        });
        tracker.databases |= options.databases;
        (tracker.options, tracker.is_broken) = (options, false);
    }

    pub(crate) fn stop(&mut self, id: ConnectionId) {
        self.forget_all(id);
        self.woken.remove(&id);
        let Some(tracker) = self.trackers.remove(&id) else {
            return;
        };
        for prefix in tracker.options.prefixes {
            if let Some(of_length) = self.prefixes.get_mut(&prefix.len()) {
                leave(of_length, &prefix, id);
                if of_length.is_empty() {
                    self.prefixes.remove(&prefix.len());
                }
            }
        }
    }

    /// Tracks a key of a database and a shard that a connection is about to read.
    pub(crate) fn track(&mut self, id: ConnectionId, place: (u8, u16), key: &[u8]) {
        self.add_read(id, place, key, |reads| Some(&mut reads.current().reads));
    }

    /// Notes that a connection is about to run a script whose reads it may cache.
    pub(crate) fn track_script(&mut self, id: ConnectionId) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.reads.current().script_since.get_or_insert(self.recent.start());
        }
    }

    /// Whether a procedure of a connection's entries from `first` on is to report the keys that its scripts read.
    #[inline]
    pub(crate) fn wants_reads(&self, id: ConnectionId, first: u64) -> bool {
        let has_script = |tracker: &Tracker| tracker.reads.script_since(&(first..=u64::MAX)).is_some();
        !self.is_empty() && self.get(id).is_some_and(has_script)
    }

    /// Tracks a key that a script among some entries has read. The empty key stands for keys that are not known.
    pub(crate) fn track_reported(
        &mut self,
        (id, entries): (ConnectionId, &RangeInclusive<u64>),
        place: (u8, u16),
        key: &[u8],
    ) {
        let Some(since) = self.get(id).and_then(|tracker| tracker.reads.script_since(entries)) else {
            return;
        };
        if key.is_empty() {
            return self.flush(id);
        }
        self.add_read(id, place, key, |reads| {
            reads.of_script(entries).map(|group| &mut group.reads)
        });
        if !self.recent.is_unchanged(place, key, since) {
            self.refuse(id, place.0, key);
        }
    }

    /// Notes which changes a shard's reply to some of a connection's entries has seen.
    pub(crate) fn replied(&mut self, id: ConnectionId, entries: &RangeInclusive<u64>, shard: u16, seen: Seen) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.reads.replied(entries, shard, seen);
        }
    }

    /// Notes that the changes of a database in a shard arrive, or that some have not.
    pub(crate) fn follow(&mut self, place: (u8, u16), is_followed: bool) {
        self.recent.follow(place, is_followed);
    }

    /// Adds a read to the group that `choose` gives. Beyond its identity's limit, the connection with the most keys
    /// loses them.
    fn add_read(
        &mut self,
        id: ConnectionId,
        (database, shard): (u8, u16),
        key: &[u8],
        choose: impl FnOnce(&mut Reads) -> Option<&mut Vec<Read>>,
    ) {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return;
        };
        let Some(reads) = choose(&mut tracker.reads) else {
            return;
        };
        let key = Key::from(key);
        tracker.databases |= 1 << database;
        let tracked = tracker.keys.entry((database, Rc::clone(&key))).or_insert(Tracked {
            number: tracker.numbered,
            seen: None,
            unanswered: 0,
            owed_at: None,
        });
        (tracked.unanswered, tracked.owed_at) = (tracked.unanswered + 1, None);
        let name = (database, Rc::clone(&key));
        let number = tracked.number;
        reads.push(Read { name, shard, number });
        if number < tracker.numbered {
            return;
        }
        tracker.numbered += 1;
        let identity = Rc::clone(&tracker.identity);
        let total = self.bytes.entry(Rc::clone(&identity)).or_default();
        tracker.key_bytes += cost(&key);
        *total += cost(&key);
        self.readers[usize::from(database)].entry(key).or_default().insert(id);
        if *total > MAX_IDENTITY_BYTES {
            let own = self.trackers.iter().filter(|(_, tracker)| tracker.identity == identity);
            let heaviest = own.max_by_key(|(_, tracker)| tracker.key_bytes);
            self.flush(heaviest.map_or(id, |(id, _)| *id));
        }
    }

    /// Invalidates a key that a connection is about to read, because its changes would not be seen.
    pub(crate) fn refuse(&mut self, id: ConnectionId, database: u8, key: &[u8]) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.owe(Some((database, key.into())), None);
        }
    }

    /// Invalidates a key that a connection is about to write, so that it reads its own write before the change arrives here.
    pub(crate) fn overwrite(&mut self, id: ConnectionId, database: u8, key: &[u8]) {
        let is_notified = self.get(id).is_some_and(|tracker| !tracker.options.skips_own_writes);
        if is_notified && self.forget(id, database, &key.into()) {
            self.refuse(id, database, key);
        }
    }

    /// Notes the last change of a connection's write.
    pub(crate) fn written(&mut self, id: ConnectionId, stamp: Stamp) {
        if let Some(tracker) = self.get_mut(id).filter(|tracker| tracker.options.skips_own_writes) {
            if tracker.own_writes.len() == OWN_WRITES {
                tracker.own_writes.pop_front();
            }
            tracker.own_writes.push_back(stamp);
        }
    }

    /// Invalidates a key that has changed. Connections that track prefixes are told at `joins_until`, with what else
    /// has changed by then.
    pub(crate) fn changed(&mut self, (database, key): (u8, &[u8]), cause: Cause, joins_until: Option<Instant>) {
        self.recent.change(database, key);
        let lengths = self.prefixes.range(..=key.len());
        let by_prefix = lengths.filter_map(|(len, prefixes)| prefixes.get(&key[..*len]));
        let readers = self.readers[usize::from(database)].get(key);
        let ids: Vec<_> = by_prefix.chain(readers).flatten().copied().collect();
        if ids.is_empty() {
            return;
        }
        let key = Key::from(key);
        for id in ids {
            let Some(tracker) = self
                .get_mut(id)
                .filter(|tracker| tracker.databases >> database & 1 == 1)
            else {
                continue;
            };
            if tracker.options.mode == Mode::Broadcast && tracker.owed.is_empty() {
                tracker.joins_until = joins_until;
            }
            tracker.owe_change((database, Rc::clone(&key)), cause);
            self.woken.insert(id);
        }
    }

    /// Tells the connections that may have cached keys of these databases to drop everything, if `is_meant` says so of them.
    pub(crate) fn flush_where(&mut self, databases: u16, is_meant: impl Fn(ConnectionId, Mode) -> bool) {
        let all = self.trackers.iter();
        let meant =
            all.filter(|(id, tracker)| tracker.databases & databases != 0 && is_meant(**id, tracker.options.mode));
        for id in meant.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.flush(id);
        }
    }

    /// The databases whose changes are needed, a bit for each.
    pub(crate) fn databases(&self) -> u16 {
        self.databases_of(|_| true)
    }

    /// The same for some connections.
    pub(crate) fn databases_of(&self, is_meant: impl Fn(ConnectionId) -> bool) -> u16 {
        let meant = self.trackers.iter().filter(|(id, _)| is_meant(**id));
        meant.fold(0, |all, (_, tracker)| all | tracker.databases)
    }

    pub(crate) fn next_woken(&mut self) -> Option<ConnectionId> {
        self.woken.pop_first()
    }

    /// Takes the invalidations that follow no unanswered entry of a connection's pipeline. `None` stands for everything.
    pub(crate) fn take_due(&mut self, id: ConnectionId, unanswered: Range<u64>) -> Vec<Option<Key>> {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return Vec::new();
        };
        for owed in tracker.owed.iter_mut().rev().take_while(|owed| owed.after.is_none()) {
            owed.after = Some(unanswered.end);
        }
        tracker.settle_reads(&unanswered);
        let mut due = Vec::new();
        let mut dropped = Vec::new();
        while tracker.joins_until.is_none()
            && tracker
                .owed
                .front()
                .is_some_and(|owed| owed.after <= Some(unanswered.start))
            && let Some(owed) = tracker.owed.pop_front()
        {
            tracker.owed_bytes -= owed.key.as_ref().map_or(0, |(_, key)| OWED_BYTES + key.len());
            tracker.settled += 1;
            let Some(name) = owed.key else {
                due.push(None);
                continue;
            };
            if owed.cause.is_none_or(|cause| tracker.invalidates(&name, cause)) {
                due.push(Some(Rc::clone(&name.1)));
                let is_unread = |tracked: &Tracked| tracked.seen.is_none() && tracked.unanswered == 0;
                dropped.extend(tracker.keys.get(&name).is_some_and(is_unread).then_some(name));
            }
        }
        for (database, key) in dropped {
            self.forget(id, database, &key);
        }
        due
    }

    fn flush(&mut self, id: ConnectionId) {
        self.forget_all(id);
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.databases = tracker.options.databases;
            tracker.owe(None, None);
            self.woken.insert(id);
        }
    }

    fn forget_all(&mut self, id: ConnectionId) {
        while let Some((database, key)) = self.get(id).and_then(|tracker| tracker.keys.keys().next().cloned()) {
            self.forget(id, database, &key);
        }
    }

    /// Returns whether the key was tracked.
    fn forget(&mut self, id: ConnectionId, database: u8, key: &Key) -> bool {
        let Some(tracker) = self.trackers.get_mut(&id) else {
            return false;
        };
        if tracker.keys.remove(&(database, Rc::clone(key))).is_none() {
            return false;
        }
        tracker.key_bytes -= cost(key);
        if let Some(total) = self.bytes.get_mut(&tracker.identity) {
            *total -= cost(key);
            if *total == 0 {
                self.bytes.remove(&tracker.identity);
            }
        }
        leave(&mut self.readers[usize::from(database)], key, id);
        true
    }
}

const fn cost(key: &[u8]) -> usize {
    KEY_BYTES + key.len()
}

fn leave(table: &mut BTreeMap<Key, BTreeSet<ConnectionId>>, key: &[u8], id: ConnectionId) {
    if let Some(ids) = table.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            table.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracking(identities: &[&str]) -> Tracking {
        let mut tracking = Tracking::default();
        for (id, identity) in identities.iter().enumerate() {
            tracking.start(id, (*identity).into(), Options::default());
        }
        tracking
    }

    /// Reports a change of the key in the log entry `index`.
    fn change(tracking: &mut Tracking, database: u8, index: u64) {
        let cause = Cause {
            stamp: (0, index << 16),
            visible_from: index << 16,
        };
        tracking.changed((database, b"key"), cause, None);
    }

    #[test]
    fn only_a_change_that_a_read_has_not_seen_invalidates_it_and_ends_its_tracking() {
        let mut tracking = tracking(&["app"]);
        let reported = [Some(Key::from(&b"key"[..]))];
        let read = |tracking: &mut Tracking, seq: u64, index, during: Option<u64>| {
            tracking.track(0, (0, 0), b"key");
            assert_eq!(tracking.take_due(0, seq..seq + 1), []);
            if let Some(index) = during {
                change(tracking, 0, index);
            }
            tracking.replied(0, &(seq..=seq), 0, Seen::of(index, false));
            tracking.take_due(0, seq + 1..seq + 1)
        };
        assert_eq!(read(&mut tracking, 0, 6, Some(5)), []);
        change(&mut tracking, 0, 6);
        assert_eq!(tracking.take_due(0, 1..1), []);
        // The first read has not seen it, and the second one has.
        assert_eq!(read(&mut tracking, 1, 7, Some(7)), reported);
        change(&mut tracking, 0, 8);
        assert_eq!(tracking.take_due(0, 2..2), reported);
        change(&mut tracking, 0, 9);
        assert!(tracking.take_due(0, 2..2).is_empty() && tracking.bytes.is_empty());
        assert_eq!(read(&mut tracking, 2, 9, Some(10)), reported);
    }

    #[test]
    fn a_key_that_a_script_reports_is_invalidated_if_its_change_may_have_passed() {
        let mut tracking = tracking(&["app"]);
        tracking.follow((0, 0), true);
        tracking.track_script(0);
        tracking.follow((1, 0), true);
        change(&mut tracking, 0, 8);
        for (database, key) in [(0, &b"key"[..]), (0, b"unchanged"), (1, b"late")] {
            tracking.track_reported((0, &(0..=0)), (database, 0), key);
        }
        assert_eq!(
            tracking.take_due(0, 1..1),
            [&b"key"[..], b"late"].map(|key| Some(Key::from(key)))
        );
    }

    #[test]
    fn an_invalidation_waits_for_the_reads_that_were_under_way() {
        let mut tracking = tracking(&["app"]);
        tracking.track(0, (3, 0), b"key");
        change(&mut tracking, 4, 1);
        assert_eq!(tracking.next_woken(), None, "another database");
        change(&mut tracking, 3, 2);
        change(&mut tracking, 3, 3);
        assert_eq!(tracking.take_due(0, 5..7), []);
        assert_eq!(tracking.take_due(0, 6..9), []);
        assert_eq!(tracking.take_due(0, 7..9), [Some(Key::from(&b"key"[..]))]);
    }

    #[test]
    fn an_identity_beyond_its_limit_loses_the_keys_of_its_heaviest_connection_alone() {
        let mut tracking = tracking(&["app", "app", "other"]);
        let mut fill = |id: ConnectionId, bytes: usize| {
            for number in 0..bytes / 32_768 {
                tracking.track(id, (0, 0), format!("{number:032512}").as_bytes());
            }
        };
        fill(2, MAX_IDENTITY_BYTES);
        fill(0, MAX_IDENTITY_BYTES / 4 * 3);
        fill(1, MAX_IDENTITY_BYTES / 2);
        assert_eq!(
            [0, 1, 2].map(|id| tracking.take_due(id, 1..1)),
            [vec![None], vec![], vec![]]
        );
        (0..3).for_each(|id| tracking.stop(id));
        assert!(tracking.bytes.is_empty() && tracking.readers[0].is_empty());
    }
}
